//! Whether the application works on the other cluster, and as well. This module calls the agents and keeps the latest
//! review; [`pgleap_workload`] judges.

mod before_start;
mod calls;
mod command;
mod memory;
mod reads;
mod review;
mod status;
mod trial;
mod watch;

pub(super) use before_start::{BeforeStart, findings};
pub(super) use memory::Reviews;
pub(super) use review::Wish;
