//! Measures how long clients of a pooler waited in its latest pause. It does not matter who ended the pause:
//! a coordinator, or the agent at the deadline.

use std::time::Duration;

use pgleap_proto::traffic;
use tokio::time::Instant;

use super::state::PauseLease;

/// The latest pause since the pooler was armed, if there was one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Waited {
    /// The attempt in the fencing token that armed the pooler.
    attempt: u64,
    from: Option<Instant>,
    to: Option<Instant>,
}

impl Waited {
    /// The pooler is armed, and no client has waited yet.
    pub(super) fn armed(attempt: u64) -> Waited {
        Waited { attempt, from: None, to: None }
    }

    /// Clients have been waiting since `from`.
    pub(super) fn since(attempt: u64, from: Instant) -> Waited {
        Waited { attempt, from: Some(from), to: None }
    }

    /// A pause that an earlier agent began, measured by the clock of the host.
    pub(super) fn taken_over(lease: &PauseLease, now_us: i64) -> Option<Waited> {
        let attempt = lease.armed.as_ref()?.token.as_ref()?.attempt;
        let begun_us = lease.deadline_us.saturating_sub_unsigned(lease.hold_ms.saturating_mul(1000));
        let ago = Duration::from_micros(u64::try_from(now_us.saturating_sub(begun_us)).unwrap_or(0));
        Some(Waited { attempt, from: Instant::now().checked_sub(ago), to: None })
    }

    /// Records the end of the pause. Later calls change nothing, since a pause ends only once.
    pub(super) fn end(&mut self) {
        if self.from.is_some() {
            self.to.get_or_insert_with(Instant::now);
        }
    }

    /// The message for the coordinator.
    pub(super) fn message(&self) -> traffic::Waited {
        let since = |at: Option<Instant>| at.map_or(0, |at| micros(at.elapsed()));
        traffic::Waited {
            attempt: self.attempt,
            since_pause_us: since(self.from),
            since_resume_us: since(self.to),
        }
    }
}

pub(super) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
