//! The health endpoints, which say who may serve reads.

pub(super) mod agent_check;
pub(super) mod bounds;
pub(super) mod http;
pub mod stand_in;
