//! The retry policy of steps and tasks.

use std::time::Duration;

use tokio_postgres::error::SqlState;

use super::{Code, StepError};

/// Work is given up after this many failures in a row that are not transient.
pub const MAX_FAILURES: u32 = 3;
/// A task needs attention when it has failed for this long, which is longer than a restart takes.
pub const ATTENTION_DELAY: Duration = Duration::from_secs(30);
const MAX_DOUBLINGS: u32 = 3;
const DELAYS: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(20));

/// Connection exception, transaction rollback, too many connections, operator intervention.
const TRANSIENT_STATES: [&str; 4] = ["08", "40", "53300", "57"];
/// Feature not supported, data exception, constraint violation, syntax or access rule, program limit, corruption.
const PERMANENT_STATES: [&str; 7] = ["0A", "22", "23", "42", "54", "XX001", "XX002"];

/// Whether a statement may succeed later: after a transient error, a lack of resources, or a lock timeout.
pub fn may_pass(sqlstate: &str) -> bool {
    TRANSIENT_STATES.iter().chain(&["53", "55P03"]).any(|state| sqlstate.starts_with(state))
}

impl StepError {
    /// Whether a process, a connection or a lock has failed, rather than the work itself.
    pub fn is_transient(&self) -> bool {
        let codes = [Code::CopyInterrupted, Code::ServerDown, Code::StatementInterrupted];
        self.is_peer_unavailable()
            || codes.into_iter().any(|code| self.is(code))
            || TRANSIENT_STATES.iter().any(|state| self.sqlstate.starts_with(state))
    }

    /// Whether another agent is unreachable, or has another protocol number.
    pub fn is_peer_unavailable(&self) -> bool {
        self.is(Code::PeerAgentUnreachable) || self.is(Code::AgentTooOld)
    }

    /// Whether the same statement would fail again. Some errors, such as a full disk, are neither this nor transient.
    pub fn is_permanent(&self) -> bool {
        // A value above 1 GB.
        self.is_internal("invalid memory alloc")
            || self.is(Code::ReplicationObjectMissing)
            || PERMANENT_STATES.iter().any(|state| self.sqlstate.starts_with(state))
    }

    /// Whether an object that was listed a moment earlier may have been dropped or renamed since.
    pub fn is_concurrent_ddl(&self) -> bool {
        [SqlState::UNDEFINED_TABLE, SqlState::INVALID_SCHEMA_NAME]
            .iter()
            .any(|state| self.has_sqlstate(state))
            || ["could not open relation with OID", "cache lookup failed"]
                .iter()
                .any(|text| self.is_internal(text))
    }

    /// PostgreSQL does not translate internal errors.
    fn is_internal(&self, text: &str) -> bool {
        self.has_sqlstate(&SqlState::INTERNAL_ERROR) && self.message.contains(text)
    }
}

/// Counts the failures of one piece of work.
#[derive(Debug, Default)]
pub struct Failures(u32);

impl Failures {
    /// Whether to try again after this one.
    pub fn allow_retry(&mut self, error: &StepError) -> bool {
        self.0 = if error.is_transient() { 0 } else { self.0 + 1 };
        self.0 < MAX_FAILURES
    }
}

/// The time until a task's next round. A server that returns must be noticed within the usual period.
pub fn delay(period: Duration, failures: u32, error: &StepError) -> Duration {
    let doublings = if error.is_transient() { 0 } else { failures.saturating_sub(1).min(MAX_DOUBLINGS) };
    let first = if period.is_zero() { DELAYS.0 } else { period };
    (first * 2_u32.pow(doublings)).min(DELAYS.1).max(period)
}

/// Repeats work that lists objects and then uses them, while DDL gets in between.
pub async fn despite_ddl<T, F: Future<Output = Result<T, StepError>>>(
    work: impl Fn() -> F,
) -> Result<T, StepError> {
    let mut failures = Failures::default();
    loop {
        match Box::pin(work()).await {
            Err(error) if error.is_concurrent_ddl() && failures.allow_retry(&error) => {}
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_errors_are_retried_without_a_limit_or_a_backoff() {
        for (state, is_permanent, retries, seconds) in [
            (SqlState::T_R_DEADLOCK_DETECTED, false, 9, 1),
            (SqlState::DISK_FULL, false, 2, 8),
            (SqlState::DATA_CORRUPTED, true, 2, 8),
        ] {
            let error = StepError::unspecified("").with_sqlstate(&state);
            let mut failures = Failures::default();
            assert_eq!(error.is_permanent(), is_permanent, "{state:?}");
            assert_eq!((0..9).take_while(|_| failures.allow_retry(&error)).count(), retries, "{state:?}");
            assert_eq!(delay(Duration::from_secs(1), 9, &error).as_secs(), seconds, "{state:?}");
        }
    }
}
