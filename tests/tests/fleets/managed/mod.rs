//! Servers that are reached only by SQL, without a superuser.

mod application;
mod ddl;
mod fence;
pub(crate) mod journeys;
mod one_machine;
mod plan;
mod roles;
pub(crate) mod schema;
mod sync;
mod watch;
