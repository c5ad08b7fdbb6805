//! `[cluster.guard]`: how much room the operation's slots leave on the disk of a leader.

use std::fmt;

use pgleap_proto::traffic::{Room, WalGuard};
use serde::{Deserialize, Serialize};

use super::section::Section;

/// Limits for the free space of the file system that holds a leader's WAL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuardSpec {
    /// The status asks for a person.
    pub warn_free: FreeSpace,
    /// No step begins that would keep more WAL.
    pub hold_free: FreeSpace,
    /// The agent drops the operation's slots.
    pub release_free: FreeSpace,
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
        }
    }
}

impl FreeSpace {
    /// Reads a text such as `20%` or `50GB`. None: it is neither.
    pub(super) fn parse(text: &str) -> Option<FreeSpace> {
        let end = text.find(|c: char| !c.is_ascii_digit())?;
        let (number, unit) = text.split_at(end);
        let shift = match unit.trim() {
            "%" => return number.parse().ok().filter(|share| *share <= 100).map(FreeSpace::Percent),
            "MB" => 20,
            "GB" => 30,
            "TB" => 40,
            _ => return None,
        };
        number.parse::<u64>().ok()?.checked_mul(1 << shift).map(FreeSpace::Bytes)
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
            FreeSpace::Bytes(bytes) => write!(f, "{}MB", bytes >> 20),
        }
    }
}

impl GuardSpec {
    /// The limits, as agents need them.
    pub fn message(&self) -> WalGuard {
        WalGuard {
            warn_free: self.warn_free.message(),
            hold_free: self.hold_free.message(),
            release_free: self.release_free.message(),
        }
    }
}

/// Reads the section.
pub(super) fn guard(mut section: Section<'_, '_>) -> GuardSpec {
    let usual = GuardSpec::default();
    let guard = GuardSpec {
        warn_free: section.optional_free_space("warn_free").unwrap_or(usual.warn_free),
        hold_free: section.optional_free_space("hold_free").unwrap_or(usual.hold_free),
        release_free: section.optional_free_space("release_free").unwrap_or(usual.release_free),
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
        assert_eq!(FreeSpace::parse("512MB").map(|free| free.to_string()), Some("512MB".into()));
        for text in ["", "20", "101%", "-1%", "1.5GB", "5 gigabytes", "99999999999999999999TB", "%"] {
            assert_eq!(FreeSpace::parse(text), None, "{text}");
        }
        assert!(FreeSpace::Percent(0).is_never() && !FreeSpace::Bytes(1).is_never());
    }
}
