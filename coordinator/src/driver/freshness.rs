//! When each fact about an operation was last known, and whether it has been unknown for too long. Callers pass
//! the time, which is that of the Raft leader's monotonic clock.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

/// An older fact is unknown, and a fact that is unknown for longer needs attention. It covers two rounds of polls.
pub const MAX_FACT_AGE: Duration = Duration::from_secs(15);
/// The time between two polls if a call times out. After a longer time, polling was suspended.
const MAX_ROUND: Duration = Duration::from_secs(7);
/// Why a fact is unknown although its latest poll succeeded.
pub const STALE: &str = "the latest observation is too old";

/// Something that the driver polls about a node or a balancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fact {
    /// The agent's sample of a node, even of a stopped one.
    Sample,
    /// The state of the running server.
    Server,
    /// How far the node is behind.
    Lag,
    /// The state of the apply worker of every enabled subscription.
    Apply,
    /// The WAL that the operation's slots retain.
    Wal,
    /// Where a balancer sends reads.
    Reads,
}

/// A fact that is not known now.
#[derive(Debug, Clone, PartialEq)]
pub struct Unknown {
    /// The cause.
    pub why: String,
    /// The time since it was known. None: this Raft leader has never known it.
    pub age: Option<Duration>,
    /// It has been unknown for too long to be transient.
    pub overdue: bool,
}

#[derive(Debug, Clone, PartialEq)]
struct Polls {
    first: Instant,
    latest: Instant,
    /// When the fact was last received, and how old it was then.
    known: Option<(Instant, Duration)>,
    /// How long it has been polled without success since then.
    failing: Duration,
    /// Why the latest poll failed.
    error: Option<String>,
}

/// The ages of one operation's facts, by the name of the node or balancer.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Freshness {
    polls: BTreeMap<(Fact, String), Polls>,
    /// The Raft term and the operation's `status_since`, and when the driver first saw them.
    period: Option<((u64, Timestamp), Instant)>,
}

impl Freshness {
    /// Notes that the driver runs the tasks for this term and this state of the operation.
    pub fn monitor(&mut self, period: (u64, Timestamp), now: Instant) {
        match self.period {
            Some((known, _)) if known == period => return,
            Some(((term, _), _)) if term != period.0 => self.polls.clear(),
            _ => {}
        }
        self.period = Some((period, now));
    }

    /// How long the driver has run those tasks.
    pub fn monitored_for(&self, period: (u64, Timestamp), now: Instant) -> Duration {
        self.period.filter(|(known, _)| *known == period).map_or(Duration::ZERO, |(_, since)| now - since)
    }

    /// Records a poll: the age of the fact on arrival, or why it is unknown.
    pub fn record(&mut self, fact: Fact, name: &str, result: Result<Duration, String>, now: Instant) {
        let new = Polls { first: now, latest: now, known: None, failing: Duration::ZERO, error: None };
        let polls = self.polls.entry((fact, name.to_owned())).or_insert(new);
        match result {
            Ok(age) => (polls.known, polls.failing) = (Some((now, age)), Duration::ZERO),
            Err(_) if polls.known.is_some() => polls.failing += MAX_ROUND.min(now - polls.latest),
            Err(_) => {}
        }
        (polls.latest, polls.error) = (now, result.err());
    }

    /// Whether any poll of the fact has completed.
    pub fn was_polled(&self, fact: Fact, name: &str) -> bool {
        self.polls.contains_key(&(fact, name.to_owned()))
    }

    /// The time since the fact was known.
    pub fn age(&self, fact: Fact, name: &str, now: Instant) -> Option<Duration> {
        let (received, age) = self.polls.get(&(fact, name.to_owned()))?.known?;
        Some(age.saturating_add(now - received))
    }

    /// Whether the last known value is too old to be shown.
    pub fn is_stale(&self, fact: Fact, name: &str, now: Instant) -> bool {
        self.age(fact, name, now).is_none_or(|age| age >= MAX_FACT_AGE)
    }

    /// None if the fact is known. `monitored`: see [`Freshness::monitored_for`].
    pub fn unknown(&self, fact: Fact, name: &str, monitored: Duration, now: Instant) -> Option<Unknown> {
        let Some(polls) = self.polls.get(&(fact, name.to_owned())) else {
            return Some(Unknown {
                why: "not polled yet".to_owned(),
                age: None,
                overdue: monitored >= MAX_FACT_AGE,
            });
        };
        let why = polls.error.clone().or_else(|| self.is_stale(fact, name, now).then(|| STALE.to_owned()))?;
        let age = self.age(fact, name, now);
        // A change of state restarts the grace period, but does not cancel the polls that have failed.
        let missing = age.unwrap_or(now - polls.first).min(monitored).max(polls.failing);
        Some(Unknown { why, age, overdue: missing >= MAX_FACT_AGE })
    }
}
