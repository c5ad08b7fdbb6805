//! Steps that start logical replication and validate its result.

pub mod analyze;
pub mod catch_up;
pub mod enable_subscriptions;
pub mod subscribe;
pub mod validate;
