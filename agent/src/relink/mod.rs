//! Relinks standbys after `pg_upgrade --link`: runs rsync through the agents' own connections, and proves
//! that the result equals the primary.
//!
//! The primary's agent *offers* its stopped seed and its upgraded data directory ([`offer`]). The standby's
//! agent runs the stock rsync ([`command`]) with `pgleap-agent rsh` ([`rsh`]) as its remote shell, which
//! opens `Peer.Rsync` to the primary's agent. That agent checks the reader, the operation, every argument
//! ([`arguments`]) and every filter rule ([`filters`]), and starts a read-only sender ([`serve`]). Afterwards
//! both hosts list and hash their files ([`walk`], [`digest`], [`mask`], [`manifest`]), and the standby
//! compares them ([`compare`]).
//!
//! This module never writes to an offered directory. It serves nothing while a server runs in such a
//! directory, or after one has run there.

pub mod arguments;
pub mod command;
pub mod compare;
pub mod destination;
pub mod digest;
pub mod filters;
pub mod layout;
pub mod manifest;
pub mod mask;
pub mod offer;
pub mod remote;
pub mod rsh;
pub mod serve;
pub mod walk;

pub use manifest::serve_manifest;
pub use rsh::{RshArguments, rsh_main};
pub use serve::serve_rsync;
