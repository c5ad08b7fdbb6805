//! Controls the software on one database host: PostgreSQL's files and programs, Patroni, poolers and load balancers. It
//! also has the agent's stored state and its task driver, on which these depend.

pub mod balancer;
pub mod fence;
pub mod installation;
pub mod patroni;
pub mod pg;
pub mod pgbackrest;
pub mod pooler;
pub mod service;
pub mod state;
pub mod task;
pub mod upgrade;
