//! A PostgreSQL [`Server`], and what pgleap does with it by SQL.

mod authentication;
pub mod catalog_writes;
pub mod collations;
mod connector;
pub mod counters;
pub mod ddl;
pub mod encoding;
pub mod extensions;
pub mod facts;
pub mod hazards;
pub mod identities;
pub mod labels;
pub mod large_objects;
pub mod lease;
pub mod libpq;
pub mod neighbors;
pub mod pgoutput;
pub mod ranges;
pub mod relations;
pub mod remote;
pub mod run_as;
mod server;
pub mod setting_syntax;
pub mod shared;
pub mod slots;
mod socket;
pub mod sql;
pub mod subscription_owner;
pub mod subscriptions;
pub mod unlogged;
pub mod unlogged_sequences;
pub mod unread;
pub mod upstream;
pub mod wire;

pub use server::{LocalHost, Server, ServerId, client_program, pg_dump};
