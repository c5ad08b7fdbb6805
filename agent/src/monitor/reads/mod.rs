//! Decides who may serve reads: the health endpoints, and the weights of HAProxy's servers.

pub(super) mod agent_check;
pub mod balancer;
pub(super) mod bounds;
mod fallback;
pub(super) mod haproxy;
pub(super) mod http;
mod weights;
