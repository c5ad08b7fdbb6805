//! Computes how far a node is behind the cluster that accepts writes, over both hops: logical replication to
//! the node's own primary, and physical replication to the node. If the lag is unknown, the result is an
//! error and never a small number.
//!
//! Why the bounds hold: a cluster writes its marker row only while it accepts writes, and commits are applied
//! in order. So if a database has the marker row written at T, it has every transaction that was committed
//! before T. The two clusters never accept writes at the same time. So the newer of the two rows counts: the
//! earlier writer had stopped before the later one started.
//!
//! In bytes, a database of the subscriber has everything before its origin's `remote_lsn`. It also has
//! everything before the writer's position at any moment before T. The higher of the two positions counts. So
//! an idle database, whose origin does not advance, is not behind.

use std::collections::VecDeque;

use pgleap_proto::Lsn;
use pgleap_proto::side::Side;

/// How long positions of a primary are remembered, and the most positions to remember.
const TRAIL_RETENTION_US: i64 = 120_000_000;
const MAX_TRAIL_POSITIONS: usize = 1_000;

/// Earlier positions of a primary, with the times at which they were known.
#[derive(Debug, Clone, Default)]
pub struct Trail(VecDeque<(i64, Lsn)>);

impl Trail {
    /// Adds the newest position. If it is lower than the last one (another timeline, another server), all
    /// earlier positions are dropped.
    pub fn push(&mut self, at_us: i64, lsn: Lsn) {
        if self.0.back().is_some_and(|(_, last)| *last > lsn) {
            self.0.clear();
        }
        self.0.push_back((at_us, lsn));
        while self.0.len() > MAX_TRAIL_POSITIONS
            || self.0.front().is_some_and(|(first, _)| at_us - first > TRAIL_RETENTION_US)
        {
            self.0.pop_front();
        }
    }

    /// The highest position that the primary is known to have reached at that time.
    pub fn at(&self, time_us: i64) -> Option<Lsn> {
        self.0.iter().rev().find(|(at, _)| *at <= time_us).map(|(_, lsn)| *lsn)
    }
}

/// The cluster that accepts writes.
#[derive(Debug, Clone)]
pub struct Writer {
    /// Which cluster it is.
    pub side: Side,
    /// The newest known position of its primary.
    pub lsn: Lsn,
    /// Earlier positions of its primary.
    pub trail: Trail,
}

/// How far one database of a node has been replicated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseProgress {
    /// Name of the database.
    pub database: String,
    /// Time of the younger marker row, on this agent's clock. `None` if no row has a known time.
    pub mark_us: Option<i64>,
    /// The position of the subscription of the node's cluster. `None` if there is no subscription,
    /// or if it has never applied anything.
    pub origin: Option<Lsn>,
}

/// The state of a node.
#[derive(Debug, Clone)]
pub struct NodeProgress {
    /// The cluster that the node belongs to.
    pub side: Side,
    /// Whether the node is in recovery, which means that it is a physical replica.
    pub in_recovery: bool,
    /// The position that a replica has replayed, or that a primary has written.
    pub lsn: Lsn,
    /// Every database of the cluster.
    pub databases: Vec<DatabaseProgress>,
}

/// How far a node is behind the writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lag {
    /// WAL of the writer's primary that has not arrived, in bytes.
    pub bytes: u64,
    /// Everything older than this many milliseconds has arrived.
    pub ms: u64,
}

/// Computes the lag of a node. The caller must treat an error as infinite lag.
pub fn hybrid(now_us: i64, own: &NodeProgress, writer: &Writer) -> Result<Lag, String> {
    if own.side == writer.side && !own.in_recovery {
        return Ok(Lag { bytes: 0, ms: 0 });
    }
    let mut lag = Lag { bytes: 0, ms: 0 };
    if own.databases.is_empty() {
        return Err("there is no database whose marker could be read".to_owned());
    }
    if own.side == writer.side {
        if !own.lsn.is_valid() {
            return Err("the standby has not replayed any WAL yet".to_owned());
        }
        lag.bytes = writer.lsn.since(own.lsn);
    }
    for held in &own.databases {
        let mark = held.mark_us.ok_or_else(|| {
            format!("database \"{}\" has no marker row from a cluster whose clock is known", held.database)
        })?;
        // The difference may be negative: the agent compares clocks over a network, and the network delay
        // makes that inexact.
        lag.ms = lag.ms.max(u64::try_from((now_us - mark) / 1000).unwrap_or(0));
        if own.side != writer.side {
            let reached = held.origin.max(writer.trail.at(mark)).ok_or_else(|| {
                format!(
                    "database \"{}\" has a replication origin without a position, and its marker is older \
                     than the known WAL positions of the publisher",
                    held.database
                )
            })?;
            lag.bytes = lag.bytes.max(writer.lsn.since(reached));
        }
    }
    Ok(lag)
}

#[cfg(test)]
mod tests;
