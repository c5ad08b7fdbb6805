//! Compares every table of the two clusters by row hashes, while writes continue. The *publisher* is the
//! primary that accepts writes. The comparison runs on the host of the *subscriber*.
//!
//! The module has two halves. The *serving* half ([`tables`], [`hash`], [`crate::replication::validate::positions`])
//! reads one node of this host, over its local socket, and knows nothing of the other cluster. The
//! *comparing* half ([`run`] and what it uses) queries both clusters and decides. Rows never leave their host; only
//! keys and hashes do.
//!
//! A table is read in ranges of its key ([`keyed`]), in ranges of pages (`paged`), or as a whole (`keyless`).
//! `docs/design/validation.md` explains when, and what each method guarantees.
//!
//! A mismatch proves nothing while writes continue. So the comparison narrows it down to single rows and reads
//! these again: on the publisher, then on the subscriber as soon as the subscription has applied everything that
//! the publisher had, and then on the publisher again. It repeats this until each row is settled ([`settle`]).

pub mod applied;
pub mod hash;
pub(super) mod identity;
pub mod indexes;
mod job;
pub mod keyed;
mod keyless;
pub mod limit;
pub mod located;
mod paged;
mod pairing;
pub mod positions;
pub mod record;
pub mod request;
pub mod run;
mod scan;
pub mod scope;
pub mod settle;
pub mod side;
mod snapshot;
mod spool;
mod standby_read;
pub mod standbys;
pub mod statement;
pub mod subscription;
pub mod sums;
mod suspects;
pub mod tables;
pub mod tally;
mod unmatched;
