//! Steps that prepare nodes, poolers and load balancers for a switchover.

pub mod keep_traffic;
pub mod stage_balancer;
pub mod stage_pooler;
