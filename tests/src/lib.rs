//! Runs real fleets on one machine, and checks what happened to their data. Contains no product code.
//!
//! | module | purpose |
//! | --- | --- |
//! | `harness` | starts and terminates processes |
//! | `ledger` | writes a load, and verifies every acknowledged commit afterwards |
//! | `schema` | creates databases with many kinds of objects |
//! | `snapshot` | checks whether a cluster is exactly as it was |
//! | `world` | checks the same for a whole fleet |
//! | `cleanup` | checks what remains after `cancel` and `finish` |
//! | `scenario` | combines these modules |
//! | `switching` | common parts of scenarios that move traffic |
//! | `patroni_fleets` | common parts of scenarios with Patroni |
//! | `swarm` | combines features, DDL and faults at random |
//! | `group_load` | runs real coordinators with any number of simulated agents |

pub mod applications;
pub mod benchmark;
pub mod busy;
pub mod by_hand;
pub mod by_hand_switchover;
pub mod cleanup;
pub mod collations;
pub mod crashes;
pub mod failovers;
pub mod faults;
pub mod group_load;
pub mod harness;
pub mod hosts;
pub mod ledger;
pub mod managed;
pub mod partitions;
pub mod patroni_fleets;
pub mod plan_statements;
pub mod playground;
pub mod readers;
pub mod scenario;
pub mod schema;
pub mod secrets;
pub mod snapshot;
pub mod stalls;
pub mod swarm;
pub mod switching;
pub mod world;
