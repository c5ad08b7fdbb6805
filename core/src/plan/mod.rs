//! Builds a plan from the fleet file and the facts, without I/O, clock or randomness. Afterwards only
//! `databases` changes its list of databases, `routes` its poolers, and `redirect` gives it another primary after a failover.
//! `adoption` decides about that.
//!
//! [`table`] alone defines the steps and their order. The other modules fill it in: `action` for agents,
//! `commands` for users, and `bind` with values that only earlier steps can determine.

mod action;
mod adoption;
mod bind;
mod build;
mod commands;
mod databases;
mod draft;
mod gaps;
mod guarded;
mod present;
mod provider;
mod quote;
mod redirect;
mod routes;
mod same_host;
mod subject;
mod switchover_positions;
pub mod table;
mod traffic;
pub mod types;

pub use adoption::{Adoption, NodeReport, Primary, only_primary, primary};
pub use bind::{BindError, bind, for_finish};
pub use build::{PlanError, build};
pub(crate) use databases::slot_of;
pub use gaps::check_no_gap;
pub use present::present;
pub use provider::Resources;
pub use redirect::redirect;
pub use switchover_positions::switchover_positions;
pub use traffic::by_host;
pub use traffic::{OnHost, Side, TrafficTopology, catalogs};
pub use types::{Finish, Phase, Plan, PlannedStep};

#[cfg(test)]
mod redirect_tests;
#[cfg(test)]
pub(crate) mod tests;
