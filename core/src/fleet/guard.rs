//! `[cluster.guard]`: how much disk space the operation's slots must leave free on a primary.

use std::fmt;

use pgleap_common::units::parse_size;
use pgleap_proto::traffic::{Room, WalGuard};
use serde::{Deserialize, Serialize};

use super::section::Section;

const DEFAULT_BUDGET_BYTES: u64 = 20 << 30;
/// Healthy slots retain a few WAL segments.
const MIN_BUDGET_BYTES: u64 = 64 << 20;

/// Limits for the free space of the file system that holds a primary's WAL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuardSpec {
    /// The status shows "needs attention".
    pub warn_free: FreeSpace,
    /// Steps that would retain more WAL do not start.
    pub hold_free: FreeSpace,
    /// The agent drops the operation's slots.
    pub release_free: FreeSpace,
    /// See [`GuardSpec::budget`].
    pub wal_budget: Option<u64>,
}

/// Free space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FreeSpace {
    /// A share of its size. 0: the limit is never passed.
    Percent(u32),
    /// An amount. 0: the limit is never passed.
    Bytes(u64),
}

impl Default for FreeSpace {
    fn default() -> Self {
        FreeSpace::Percent(0)
    }
}

impl Default for GuardSpec {
    fn default() -> Self {
        GuardSpec {
            warn_free: FreeSpace::Percent(20),
            hold_free: FreeSpace::Percent(10),
            release_free: FreeSpace::Percent(5),
            wal_budget: None,
        }
    }
}

impl FreeSpace {
    /// Parses a string such as `20%` or `50GB`. A number without a unit is ambiguous and is rejected.
    pub(super) fn parse(text: &str) -> Option<FreeSpace> {
        let text = text.trim();
        if !text.starts_with(|c: char| c.is_ascii_digit()) || text.ends_with(|c: char| c.is_ascii_digit()) {
            return None;
        }
        match text.strip_suffix('%') {
            Some(share) => share.trim().parse().ok().filter(|share| *share <= 100).map(FreeSpace::Percent),
            None => parse_size(text).ok().map(FreeSpace::Bytes),
        }
    }

    /// The amount on a file system of this size.
    pub fn of(self, total_bytes: u64) -> u64 {
        match self {
            FreeSpace::Percent(percent) => total_bytes / 100 * u64::from(percent),
            FreeSpace::Bytes(bytes) => bytes,
        }
    }

    /// Whether the limit is never passed.
    pub fn is_never(self) -> bool {
        matches!(self, FreeSpace::Percent(0) | FreeSpace::Bytes(0))
    }

    /// Whether this limit is passed before `other`, whatever the size of the disk. None: that depends on it.
    pub(super) fn is_less_than(self, other: FreeSpace) -> Option<bool> {
        match (self, other) {
            (FreeSpace::Percent(this), FreeSpace::Percent(other)) => Some(this < other),
            (FreeSpace::Bytes(this), FreeSpace::Bytes(other)) => Some(this < other),
            _ => None,
        }
    }

    fn message(self) -> Option<Room> {
        Some(match self {
            FreeSpace::Percent(percent) => Room { percent, bytes: 0 },
            FreeSpace::Bytes(bytes) => Room { percent: 0, bytes },
        })
    }
}

impl fmt::Display for FreeSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FreeSpace::Percent(share) => write!(f, "{share}%"),
            FreeSpace::Bytes(bytes) if bytes.trailing_zeros() >= 30 => write!(f, "{}GB", bytes >> 30),
            FreeSpace::Bytes(bytes) if bytes.trailing_zeros() >= 20 => write!(f, "{}MB", bytes >> 20),
            FreeSpace::Bytes(bytes) if bytes.trailing_zeros() >= 10 => write!(f, "{}kB", bytes >> 10),
            FreeSpace::Bytes(bytes) => write!(f, "{bytes}B"),
        }
    }
}

impl GuardSpec {
    /// The WAL that the slots may retain on a remote node, whose disk cannot be seen. The limits apply to what is left.
    pub fn budget(&self) -> u64 {
        self.wal_budget.unwrap_or(DEFAULT_BUDGET_BYTES)
    }

    /// The limits, as agents need them.
    pub fn message(&self) -> WalGuard {
        WalGuard {
            warn_free: self.warn_free.message(),
            hold_free: self.hold_free.message(),
            release_free: self.release_free.message(),
            budget_bytes: self.budget(),
        }
    }
}

/// Reads the section.
pub(super) fn guard(mut section: Section<'_, '_>) -> GuardSpec {
    let defaults = GuardSpec::default();
    let guard = GuardSpec {
        warn_free: section.optional_free_space("warn_free", defaults.warn_free),
        hold_free: section.optional_free_space("hold_free", defaults.hold_free),
        release_free: section.optional_free_space("release_free", defaults.release_free),
        wal_budget: section.optional_size("wal_budget", MIN_BUDGET_BYTES),
    };
    section.finish();
    guard
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_or_an_amount() {
        assert_eq!(FreeSpace::parse("20%"), Some(FreeSpace::Percent(20)));
        assert_eq!(FreeSpace::parse("50 GB"), Some(FreeSpace::Bytes(50 << 30)));
        for (text, shown) in
            [("512MB", "512MB"), ("2 gib", "2GB"), ("1536kB", "1536kB"), ("7B", "7B"), ("5 % ", "5%")]
        {
            assert_eq!(FreeSpace::parse(text).map(|free| free.to_string()).as_deref(), Some(shown));
        }
        for text in ["", "20", "101%", "-1%", "1.5GB", "5 gigabytes", "99999999999999999999TB", "%"] {
            assert_eq!(FreeSpace::parse(text), None, "{text}");
        }
        assert!(FreeSpace::Percent(0).is_never() && !FreeSpace::Bytes(1).is_never());
    }
}
