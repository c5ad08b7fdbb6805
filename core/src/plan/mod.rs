//! Builds a plan from the fleet file and the facts, without I/O, clock or randomness. A plan never changes,
//! with one exception: it gets another old primary if the old cluster fails over and the operation survives.
//! `survival` decides whether it does, and `redirect` changes the plan.
//!
//! [`table`] alone defines the steps and their order. The other modules fill it in: `action` for agents,
//! `commands` for users, and `bind` with values that only earlier steps can determine.

mod action;
mod bind;
mod build;
mod commands;
mod draft;
mod guarded;
mod present;
mod quote;
mod redirect;
mod subject;
mod survival;
pub mod table;
mod traffic;
pub mod types;

pub use bind::{BindError, bind, for_finish};
pub use build::{PlanError, build};
pub use present::present;
pub use redirect::redirect;
pub use survival::{NodeReport, Survival, survival};
pub use traffic::by_host;
pub use traffic::{OnHost, Side, TrafficTopology, catalogs};
pub use types::{Finish, Phase, Plan, PlannedStep};

#[cfg(test)]
mod redirect_tests;
#[cfg(test)]
pub(crate) mod tests;
