//! The journal's entry for one step, and the rules by which fencing tokens and verbs change it.

use pgleap_proto::agent::{FencingToken, Finished, Verb, finished};
use serde::{Deserialize, Serialize};

/// How far the newest accepted start of a step has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The start was accepted, and its outcome is unknown. After a crash, it was interrupted at some point.
    Running,
    /// The work is done.
    Done,
    /// The act, or the undo, failed.
    Failed,
    /// The step is blocked, and the coordinator will repeat it.
    Blocked,
    /// The work is undone.
    Undone,
}

/// One step's entry.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StepRecord {
    /// Term of the newest accepted fencing token.
    pub term: u64,
    /// Attempt of the newest accepted fencing token.
    pub attempt: u64,
    /// Whether that start is an undo.
    pub undo: bool,
    /// How far that start has come.
    pub state: State,
    /// The outcome, once the run has ended.
    pub outcome: Option<Finished>,
}

/// What to do with an accepted start.
#[derive(Debug, Clone, PartialEq)]
pub enum Accepted {
    /// Run the step, or join its current run.
    Run,
    /// This very start has already ended, with this outcome.
    Ended(Box<Finished>),
}

/// Why a start was refused. The messages name the step and the newer term or attempt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// A later leader has already acted on this host.
    #[error(
        "step {step} of operation {operation} was requested in term {term}, but term {newest} has already acted on \
         this host, so this coordinator is no longer the leader"
    )]
    OldTerm {
        /// Operation.
        operation: String,
        /// Step.
        step: String,
        /// The refused term.
        term: u64,
        /// The newest term that has acted on the host.
        newest: u64,
    },
    /// A later start of the same step was accepted.
    #[error(
        "attempt {attempt} of step {step} of operation {operation} is older than the accepted attempt {newest}"
    )]
    OldAttempt {
        /// Operation.
        operation: String,
        /// Step.
        step: String,
        /// The refused attempt.
        attempt: u64,
        /// The newest attempt of the step.
        newest: u64,
    },
    /// One start cannot be both do and undo.
    #[error(
        "attempt {attempt} of step {step} of operation {operation} was already accepted for the opposite direction; \
         an undo needs its own attempt"
    )]
    OtherVerb {
        /// Operation.
        operation: String,
        /// Step.
        step: String,
        /// The attempt that was used twice.
        attempt: u64,
    },
}

/// A requested start.
#[derive(Debug, Clone, Copy)]
pub struct Start<'a> {
    /// Operation.
    pub operation: &'a str,
    /// Step, unique within the operation.
    pub step: &'a str,
    /// Fencing token of the start.
    pub token: FencingToken,
    /// Undo instead of do.
    pub undo: bool,
}

/// The entry to write for this start, and what to do with it. If the start has ended already, there is
/// nothing to write.
pub(super) fn decide(
    start: Start<'_>,
    newest_term: u64,
    record: Option<StepRecord>,
) -> Result<(StepRecord, Accepted), Refused> {
    let (operation, step) = (start.operation.to_owned(), start.step.to_owned());
    let FencingToken { term, attempt } = start.token;
    if term < newest_term {
        return Err(Refused::OldTerm { operation, step, term, newest: newest_term });
    }
    let fresh = StepRecord { term, attempt, undo: start.undo, state: State::Running, outcome: None };
    let Some(record) = record else { return Ok((fresh, Accepted::Run)) };
    if attempt < record.attempt {
        return Err(Refused::OldAttempt { operation, step, attempt, newest: record.attempt });
    }
    if attempt == record.attempt && start.undo != record.undo {
        return Err(Refused::OtherVerb { operation, step, attempt });
    }
    let same = (term, attempt) == (record.term, record.attempt);
    match (same, record.state, &record.outcome) {
        // A blocked step changed nothing, and may be ready by now. So this start runs again.
        (true, State::Done | State::Failed | State::Undone, Some(outcome)) => {
            let ended = Accepted::Ended(Box::new(outcome.clone()));
            Ok((record, ended))
        }
        _ => Ok((fresh, Accepted::Run)),
    }
}

/// The state that follows from an outcome.
pub(super) fn state_after(undo: bool, outcome: &Finished) -> State {
    match &outcome.outcome {
        Some(finished::Outcome::Done(_)) if undo => State::Undone,
        Some(finished::Outcome::Done(_)) => State::Done,
        Some(finished::Outcome::Blocked(_)) => State::Blocked,
        Some(finished::Outcome::Failed(_)) | None => State::Failed,
    }
}

/// Whether a request's verb is undo; `None` for an unknown verb.
pub fn is_undo(verb: i32) -> Option<bool> {
    match Verb::try_from(verb) {
        Ok(Verb::Do) => Some(false),
        Ok(Verb::Undo) => Some(true),
        Ok(Verb::Unspecified) | Err(_) => None,
    }
}
