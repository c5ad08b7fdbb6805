//! Decides whether the agent that responds for a host is the one that the log knows, at most restarted. If it
//! is another one, its operation stops. The driver makes the handshakes. The agent itself reports whether a
//! point is in its history.

use pgleap_proto::agent::AgentIdentity;
use pgleap_proto::{Code, Diagnostic};

use super::command::Verb;
use super::operation::{Operation, Status, StepState, Stop};
use super::reason::Reason;
use super::switchover;
use super::traffic::Side;
use super::transition::{EntryContext, enter, note_error};

/// What a handshake reveals about the agent of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The log knows no agent of this host yet.
    First,
    /// It is the known agent, perhaps restarted. Its memory is complete.
    Known,
    /// It has another journal: its disk or state directory was lost or replaced.
    OtherJournal,
    /// Its journal lacks records that the coordinators know it wrote. The host was restored from an older
    /// image, or a second copy of it answers.
    Forked,
}

/// Compares the agent that responded with the known one. `remembers`: the agent says that `known` is a point
/// of its own past or present.
pub fn evaluate(known: Option<&AgentIdentity>, seen: &AgentIdentity, remembers: bool) -> Verdict {
    match known {
        None => Verdict::First,
        Some(known) if known.journal != seen.journal => Verdict::OtherJournal,
        Some(_) if remembers => Verdict::Known,
        Some(_) => Verdict::Forked,
    }
}

/// Why an operation must not continue with an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IdentityMismatch {
    /// The kind of the event.
    pub(super) kind: &'static str,
    /// What happened; [`IdentityMismatch::reason`] adds the hint.
    what: Diagnostic,
    evidence: Vec<String>,
}

impl IdentityMismatch {
    /// Compares the agent that responded with the known one. None: it is the same agent, or the first one.
    pub(super) fn of(
        host: &str,
        known: Option<&AgentIdentity>,
        seen: &AgentIdentity,
        remembers: bool,
    ) -> Option<IdentityMismatch> {
        let (kind, what) = match evaluate(known, seen, remembers) {
            Verdict::First | Verdict::Known => return None,
            Verdict::OtherJournal => (
                "journal-lost",
                Diagnostic::new(
                    Code::JournalReplaced,
                    format!("the agent on host \"{host}\" has a new journal"),
                )
                .with_detail(
                    "Its state directory was lost or replaced after the operation had started work there.",
                ),
            ),
            Verdict::Forked => (
                "agent-forked",
                Diagnostic::new(
                    Code::JournalRolledBack,
                    format!("the agent on host \"{host}\" has lost part of its journal"),
                )
                .with_detail(
                    "The host or its state directory was restored from an older image, or a second copy of \
                     the host responds at its address.",
                ),
            ),
        };
        let line = |label: &str, agent: &AgentIdentity| {
            let AgentIdentity { journal, incarnation, generation } = agent;
            format!("{label}: journal {journal}, start {incarnation}, record {generation}")
        };
        let mut evidence: Vec<String> = known.iter().map(|known| line("expected", known)).collect();
        evidence.push(line("found", seen));
        Some(IdentityMismatch { kind, what, evidence })
    }

    /// The whole error, with the next command to run.
    fn reason(&self, operation: &Operation, cancelling: bool, finishing: bool) -> Reason {
        let id = &operation.id;
        let error = self.what.clone().with_hint(format!(
            "Make sure that exactly one such host is running and check its servers, then run \
             \"pgleap retry {id}\" to continue with the agent as it is."
        ));
        if cancelling || finishing || operation.traffic.writer == Side::New {
            return error.into();
        }
        let hint = format!(
            "If its PostgreSQL data was restored too, run \"pgleap cancel {id}\" and start again, because a \
             replication slot does not send changes twice."
        );
        error.with_hint(hint).into()
    }
}

/// Stops the operation, whatever it is doing. A running switchover first ends as the write owner in the log
/// requires, because clients are waiting.
pub(super) fn stop_for_mismatch(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    host: &str,
    mismatch: &IdentityMismatch,
) {
    let (cancelling, finishing) = match &operation.status {
        Status::Stopped(stop) => (stop.cancelling, stop.finishing),
        status => (*status == Status::Cancelling, *status == Status::Finishing),
    };
    let reason = mismatch.reason(operation, cancelling, finishing);
    note_error(operation, entry, "", mismatch.kind, &reason, &[]);
    let stop = Stop {
        step: None,
        reason: reason.clone(),
        evidence: mismatch.evidence.clone(),
        cancelling,
        finishing,
        failover: false,
    };
    match &mut operation.status {
        Status::Stopped(stopped) => {
            // The operation has stopped already, and that cause has to be fixed first. Add this one to the
            // evidence.
            stopped.evidence.push(reason.to_string());
            stopped.evidence.extend(mismatch.evidence.iter().cloned());
        }
        Status::Switching => {
            operation.doubted = Some(stop);
            switchover::identity_mismatch(operation, entry, &reason, &mismatch.evidence);
            return;
        }
        Status::Running | Status::Ready | Status::Cancelling | Status::Finishing => {
            enter(operation, entry, Status::Stopped(stop));
        }
        // A queued operation has not started anything on any host.
        Status::Queued | Status::Cancelled | Status::Finished => return,
    }
    // Mark the steps that ran on that host as failed, so that only a later start calls the agent for them
    // again.
    let plan = operation.plan.clone();
    for step in plan.steps.iter().filter(|step| step.host == host) {
        if let Some(record) = operation.steps.get_mut(&step.id)
            && let StepState::Started(run) = &record.state
        {
            let verb: Verb = run.verb;
            record.state = StepState::Failed { verb, message: reason.clone() };
            record.finished_at = Some(entry.at);
        }
    }
}

/// Stops the operation after its switchover has ended, if the stop was put off until then.
pub(super) fn settle(operation: &mut Operation, entry: EntryContext<'_>) {
    if operation.status == Status::Ready
        && let Some(stop) = operation.doubted.take()
    {
        enter(operation, entry, Status::Stopped(stop));
    }
}
