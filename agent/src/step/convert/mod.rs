//! Steps that convert the physical standby into the starting point of logical replication.

pub mod clean_promoted;
pub mod create_marker;
pub mod create_slots;
pub mod drop_physical_slot;
pub mod halt_standby;
pub mod publish;
pub mod recover_to;
