//! The results of one task's rounds, and whether they need attention.

use std::time::Duration;

use jiff::Timestamp;
use pgleap_proto::agent::TaskState;
use pgleap_system::error::retry::ATTENTION_DELAY;
use pgleap_system::error::{Result, StepError};
use tokio::time::Instant;

use super::table::Spec;

/// A round that takes longer counts as failing until it ends.
const STUCK_AFTER: Duration = Duration::from_secs(45);

#[derive(Debug, Default)]
pub(super) struct History {
    /// The start of the round in progress.
    pub running: Option<Instant>,
    pub failures: u32,
    failing: Option<(Instant, Timestamp)>,
    last_success: Option<Timestamp>,
    last_error: Option<(StepError, Timestamp)>,
}

impl History {
    /// Returns whether the result differs from the previous one.
    pub fn record(&mut self, result: &Result<()>) -> bool {
        let now = Timestamp::now();
        let previous = self.last_error.as_ref().filter(|_| self.failures > 0).map(|(error, _)| error);
        let has_changed = previous != result.as_ref().err();
        let started = self.running.take().unwrap_or_else(Instant::now);
        if let Err(error) = result {
            self.failures = self.failures.saturating_add(1);
            self.failing.get_or_insert((started, now));
            self.last_error = Some((error.clone(), now));
        } else {
            self.failures = 0;
            self.failing = None;
            self.last_success = Some(now);
        }
        has_changed
    }

    pub fn state(&self, spec: &Spec) -> TaskState {
        let text = |at: Option<Timestamp>| at.map(|at| at.to_string()).unwrap_or_default();
        let is_stuck = !spec.is_long && self.running.is_some_and(|since| since.elapsed() >= STUCK_AFTER);
        // A long task is given time for the round after a single failure.
        let keeps_failing = self.failures > u32::from(spec.is_long)
            && self.failing.is_some_and(|(since, _)| since.elapsed() >= ATTENTION_DELAY);
        let error = match &self.last_error {
            _ if is_stuck && self.failures == 0 => Some(StepError::unspecified(format!(
                "its round has not ended within {} s",
                STUCK_AFTER.as_secs()
            ))),
            last => last.as_ref().map(|(error, _)| error.clone()),
        };
        TaskState {
            name: spec.name.to_owned(),
            code: spec.code.to_string(),
            last_success: text(self.last_success),
            last_error_at: text(self.last_error.as_ref().map(|(_, at)| *at)),
            is_transient: error.as_ref().is_some_and(StepError::is_transient),
            last_error: error.map(|error| error.diagnostic),
            failures: self.failures,
            failing_since: text(self.failing.map(|(_, at)| at)),
            needs_attention: !spec.is_optional && (is_stuck || keeps_failing),
            ..TaskState::default()
        }
    }
}
