//! PURE: decides whether the agent that answers for a host is the one that the log knows, at most restarted.
//! If it is another one, its operation stops. The driver greets the agents. The agent itself tells whether a
//! point lies in its past.

use pgleap_proto::agent::AgentIdentity;

use super::command::Verb;
use super::operation::{Operation, Status, StepState, Stop};
use super::switchover;
use super::traffic::Side;
use super::transition::{EntryContext, enter, note};

/// What the answer to a greeting says about the agent of a host.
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

/// Compares the agent that answered with the known one. `remembers`: the agent says that `known` is a point
/// of its own past or present.
pub fn judge(known: Option<&AgentIdentity>, seen: &AgentIdentity, remembers: bool) -> Verdict {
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
    /// What happened; [`IdentityMismatch::reason`] adds what to do.
    what: String,
    evidence: Vec<String>,
}

impl IdentityMismatch {
    /// Compares the agent that answered with the known one. None: it is the same agent, or the first one.
    pub(super) fn of(
        host: &str,
        known: Option<&AgentIdentity>,
        seen: &AgentIdentity,
        remembers: bool,
    ) -> Option<IdentityMismatch> {
        let (kind, what) = match judge(known, seen, remembers) {
            Verdict::First | Verdict::Known => return None,
            Verdict::OtherJournal => (
                "journal-lost",
                format!(
                    "the agent of host {host} has a new journal: its state directory was lost or replaced while the \
                     operation had begun work there"
                ),
            ),
            Verdict::Forked => (
                "agent-forked",
                format!(
                    "the agent of host {host} has lost a part of what it had recorded: host or state directory were restored \
                     from an older image, or a second copy of the host answers at its address"
                ),
            ),
        };
        let line = |said: &str, agent: &AgentIdentity| {
            let AgentIdentity { journal, incarnation, generation } = agent;
            format!("{said}: journal {journal}, start {incarnation}, record {generation}")
        };
        let mut evidence: Vec<String> = known.iter().map(|known| line("known until now", known)).collect();
        evidence.push(line("answers now", seen));
        Some(IdentityMismatch { kind, what, evidence })
    }

    /// The full message, with the next command to type.
    fn reason(&self, operation: &Operation, cancelling: bool, finishing: bool) -> String {
        let id = &operation.id;
        let back = if cancelling || finishing || operation.traffic.writer == Side::New {
            String::new()
        } else {
            format!(
                "; if its PostgreSQL went back in time, too, `pgleap cancel {id}` and start again, because what a slot has \
                 sent is not sent twice"
            )
        };
        format!(
            "{}; make sure that exactly one such host runs and look at its servers, then `pgleap retry {id}` goes on with the \
             agent as it is now{back}",
            self.what
        )
    }
}

/// Stops the operation, whatever it is doing. A running switchover first ends as the write owner in the log
/// requires, because clients are waiting.
pub(super) fn doubted(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    host: &str,
    doubt: &IdentityMismatch,
) {
    let (cancelling, finishing) = match &operation.status {
        Status::Stopped(stop) => (stop.cancelling, stop.finishing),
        status => (*status == Status::Cancelling, *status == Status::Finishing),
    };
    let reason = doubt.reason(operation, cancelling, finishing);
    note(operation, entry, "", doubt.kind, &reason);
    let stop = Stop {
        step: None,
        reason: reason.clone(),
        evidence: doubt.evidence.clone(),
        cancelling,
        finishing,
        failover: false,
    };
    match &mut operation.status {
        Status::Stopped(stopped) => {
            // The operation has stopped already, and that cause has to be fixed first. Add this one to the
            // evidence.
            stopped.evidence.push(reason.clone());
            stopped.evidence.extend(doubt.evidence.iter().cloned());
        }
        Status::Switching => {
            operation.doubted = Some(stop);
            switchover::doubted(operation, entry, &reason, &doubt.evidence);
            return;
        }
        Status::Running | Status::AtGate | Status::Cancelling | Status::Finishing => {
            enter(operation, entry, Status::Stopped(stop));
        }
        // A queued operation has not begun anything on any host.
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
    if operation.status == Status::AtGate
        && let Some(stop) = operation.doubted.take()
    {
        enter(operation, entry, Status::Stopped(stop));
    }
}
