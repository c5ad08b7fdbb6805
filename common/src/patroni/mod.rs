//! A client for Patroni's REST API ([`Rest`]), and the parts of its responses and of its configuration file
//! ([`Config`]) that pgleap uses. No error message contains a password.

mod address;
mod answers;
mod config;
mod rest;
#[cfg(test)]
mod tests;

pub use address::{Address, AddressError};
pub use answers::{Cluster, Member, Status};
pub use config::{Config, ConfigError, Ctl, STORES, document};
/// The method that changes a part of the dynamic configuration.
pub const PATCH: hyper::Method = hyper::Method::PATCH;
/// The method that triggers an action.
pub const POST: hyper::Method = hyper::Method::POST;
/// Replaces the dynamic configuration.
pub const PUT: hyper::Method = hyper::Method::PUT;

pub use rest::{Access, Rest, RestError};
