//! PURE: makes a plan from fleet file and facts, without I/O, clock or randomness. A plan never changes, with
//! one exception: it gets another old leader if the old cluster fails over and the operation survives that.
//! `survival` decides whether it does, and `redirect` changes the plan.
//!
//! [`table`] is the one place that says which steps there are and in what order. The other modules fill it
//! in: `action` for agents, `commands` for people, `bind` with values that only earlier steps can find out.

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
pub use survival::{Seen, Survival, survival};
pub(crate) use traffic::by_host;
pub use traffic::{OnHost, Side, TrafficTopology, catalogs};
pub use types::{Finish, Phase, Plan, PlannedStep};

#[cfg(test)]
mod redirect_tests;
#[cfg(test)]
pub(crate) mod tests;
