//! Compares every table of the two clusters by row hashes, while writes continue. The *publisher* is the
//! primary that accepts writes. The comparison runs on the host of the *subscriber*.
//!
//! The module has two halves. The *serving* half ([`tables`], [`hash`], [`crate::replication::validate::positions`])
//! reads one node of this host, over its local socket, and knows nothing of the other cluster. The
//! *comparing* half ([`run`] and what it uses) queries both clusters and decides. Rows never leave their host; only
//! keys and hashes do.
//!
//! There are two ways to compare a table:
//! - **By key** ([`keyed`]), if it has a primary key or a unique index over NOT NULL columns whose order is
//!   the same on both clusters. The comparison takes chunks in key order, with bounds from the publisher, and
//!   hashes them on both clusters. If these bounds ascend on the subscriber, too, they cut its rows into the same
//!   number of disjoint ranges, so that no row of either cluster is missed. If they do not, the table is
//!   compared by buckets.
//! - **By buckets** ([`keyless`]) otherwise. One scan on each cluster sums the rows by hash modulo the number of
//!   buckets.
//!
//! A mismatch proves nothing while writes continue. So the comparison narrows it down to single rows and reads
//! these again: on the publisher, then on the subscriber as soon as the subscription has applied everything that
//! the publisher had, and then on the publisher again. It repeats this until each row is settled ([`settle`]).

pub mod applied;
pub mod hash;
pub mod indexes;
pub mod keyed;
pub mod keyless;
pub mod limit;
mod pairing;
pub mod positions;
pub mod record;
pub mod request;
pub mod run;
pub mod scope;
pub mod settle;
pub mod side;
pub mod statement;
pub mod subscription;
pub mod sums;
pub mod suspects;
pub mod tables;
pub mod tally;
