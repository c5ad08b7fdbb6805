//! Asks this host's servers about an application's statements and functions. [`pgleap_workload`] decides what to ask, and
//! the coordinator judges the answers.

pub mod collect;
mod names;
mod probe;
pub mod reads;
mod routines;
pub mod run_sql;
pub mod samples;
mod statements;
pub mod trial;
