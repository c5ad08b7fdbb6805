//! PURE: the allowed transitions of one operation, in one `match`. It refuses everything that is not listed.

use std::sync::Arc;

use jiff::Timestamp;

use super::Position;
use super::Reply;
use super::abandon;
use super::command::{Command, Outcome, Verb};
use super::events::Event;
use super::identity::{self, IdentityMismatch};
use super::next::{StepToRun, runnable};
use super::operation::{Operation, Run, Status, StepRecord, StepState, Stop};
use super::redirected;
use super::rejection::Rejection;
use super::switchover;
use super::take_back;
use super::traffic::Side;

/// The position of the log entry, when it was proposed, and by whom.
#[derive(Debug, Clone, Copy)]
pub(super) struct EntryContext<'a> {
    pub position: Position,
    pub at: Timestamp,
    pub by: &'a str,
}

/// Changes the operation, or refuses and changes nothing.
pub(super) fn apply(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    command: &Command,
) -> Result<Reply, Rejection> {
    use Command as C;
    let id = operation.id.clone();
    let reply = match (&operation.status, command) {
        // At the gate only steps can start that the operation did not wait for.
        (
            Status::Running | Status::AtGate | Status::Cancelling | Status::Finishing,
            C::StepStarted { step, verb, .. },
        ) => start(operation, entry, step, *verb)?,
        (_, C::StepFinished { step, attempt, outcome, .. }) if operation.hears_of_steps() => {
            finish(operation, entry, step, *attempt, outcome)?;
            Reply::Accepted
        }
        (_, C::StepBlocked { step, attempt, reason, .. }) if operation.hears_of_steps() => {
            block(operation, entry, step, *attempt, reason)?;
            Reply::Accepted
        }
        (Status::Queued | Status::Running | Status::AtGate | Status::Stopped(_), C::Cancel { .. })
            if operation.is_on_its_way() && operation.traffic.writer == Side::Old =>
        {
            enter(operation, entry, Status::Cancelling);
            note(operation, entry, "", "cancelling", "everything is taken back");
            Reply::Operation { id }
        }
        (Status::Stopped(stop), C::Retry { .. }) => {
            let next = match stop {
                Stop { cancelling: true, .. } => Status::Cancelling,
                Stop { finishing: true, .. } => Status::Finishing,
                Stop { .. } if operation.place.queue.is_some() => Status::Queued,
                Stop { .. } => {
                    operation.place.gate_since = None;
                    Status::Running
                }
            };
            enter(operation, entry, next);
            note(operation, entry, "", "retry", "the failed steps are tried again");
            Reply::Operation { id }
        }
        (Status::Cancelling | Status::Finishing | Status::Stopped(_), C::Abandon { host, .. })
            if !operation.is_on_its_way() =>
        {
            abandon::abandon(operation, entry, host)?
        }
        (Status::AtGate | Status::Switching, C::Abandon { host, .. })
            if operation.plan.traffic_topology().is_some() =>
        {
            abandon::give_up(operation, entry, host)?
        }
        (Status::AtGate, C::SetReads { percent, .. }) => switchover::set_reads(operation, entry, *percent)?,
        (Status::AtGate, C::TakeToken { .. }) => switchover::take_token(operation, entry),
        (Status::AtGate, C::BeginSwitchover { to, accepted, .. }) => {
            switchover::begin(operation, entry, *to, accepted)?
        }
        (Status::AtGate, C::Finish { decommission, .. }) => {
            switchover::finish(operation, entry, *decommission)?
        }
        // After a failover `finish` still works: what is left to undo is on the side that stays, and those
        // steps find its leader by themselves.
        (Status::Stopped(Stop { failover: true, .. }), C::Finish { decommission, .. }) => {
            switchover::finish(operation, entry, *decommission)?
        }
        // Clients are served, and `finish` removes the side that should follow. So there is no need to wait
        // for it.
        (Status::Switching, C::Finish { decommission, .. })
            if operation.traffic.switchover.as_ref().is_some_and(|switchover| switchover.served) =>
        {
            switchover::finish(operation, entry, *decommission)?
        }
        (Status::AtGate, C::Disturbed { reason, evidence, failover, .. }) => {
            note(operation, entry, "", "disturbed", reason);
            let (reason, evidence, failover) = (reason.clone(), evidence.clone(), *failover);
            let stop = Stop { step: None, reason, evidence, cancelling: false, finishing: false, failover };
            enter(operation, entry, Status::Stopped(stop));
            Reply::Accepted
        }
        (Status::AtGate | Status::Stopped(_), C::Redirected { plan, timeline, reason, evidence, .. })
            if operation.is_on_its_way() && operation.place.queue.is_none() =>
        {
            redirected::redirected(operation, entry, plan, (*timeline, reason, evidence))?
        }
        (Status::Switching, C::Cancel { .. }) => switchover::give_up(operation, entry)?,
        (Status::Switching, C::SwitchoverStarted { .. }) => switchover::started(operation, entry)?,
        (Status::Switching, C::Decide { attempt, positions, .. }) => {
            switchover::decide(operation, entry, *attempt, positions)?
        }
        (Status::Switching, C::SwitchoverFailed { attempt, reason, evidence, again, .. }) => {
            switchover::failed(operation, entry, *attempt, (reason, evidence, *again))?
        }
        (Status::Switching, C::SwitchoverUndone { attempt, waited_us, .. }) => {
            switchover::undone(operation, entry, *attempt, *waited_us)?
        }
        (Status::Switching, C::SwitchoverNoted { attempt, notes, .. }) => {
            switchover::noted(operation, entry, *attempt, notes)?
        }
        (Status::Switching, C::SwitchoverLed { attempt, .. }) => switchover::led(operation, *attempt)?,
        (Status::Switching, C::TakeBack { attempt, evidence, .. }) => {
            take_back::take_back(operation, entry, *attempt, evidence)?
        }
        (Status::Switching, C::SwitchoverServed { attempt, .. }) => {
            switchover::served(operation, entry, *attempt)?
        }
        (Status::Switching, C::SwitchoverDone { attempt, pause_us, timings, .. }) => {
            switchover::done(operation, entry, *attempt, (*pause_us, timings))?
        }
        (_, command) => return Err(illegal(operation, command)),
    };
    settle(operation, entry);
    Ok(reply)
}

/// Handles an agent that has begun steps of this operation and is not the one that the log knows.
pub(super) fn doubt_agent(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    host: &str,
    doubt: &IdentityMismatch,
) {
    identity::doubted(operation, entry, host, doubt);
    settle(operation, entry);
}

fn start(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    step: &str,
    verb: Verb,
) -> Result<Reply, Rejection> {
    record(operation, step)?;
    if !runnable(operation).contains(&StepToRun { id: step.to_owned(), verb }) {
        return Err(Rejection::Illegal {
            operation: operation.id.clone(),
            status: operation.status_name(),
            why: format!("step {step} is not next"),
        });
    }
    let attempt = operation.next_attempt;
    operation.next_attempt += 1;
    let term = entry.position.term;
    let record = record(operation, step)?;
    record.touched_at.get_or_insert(entry.at);
    let again = match &record.state {
        StepState::Started(run) if run.verb == verb => Some(run.clone()),
        _ => None,
    };
    // Calling a blocked agent again is not worth an event.
    let blocked = again.as_ref().and_then(|run| run.blocked.clone());
    // A step that a new leader starts again is the same run for people who watch it, so it keeps its start
    // time.
    let at = again.as_ref().map_or(entry.at, |run| run.at);
    record.started_at = Some(at);
    let silent = blocked.is_some();
    record.state = StepState::Started(Run { verb, attempt, term, at, blocked });
    if !silent {
        let kind = match (verb, &again) {
            (Verb::Do, None) => "started",
            (Verb::Undo, None) => "undoing",
            (_, Some(_)) => "resumed",
        };
        note(operation, entry, step, kind, "");
    }
    Ok(Reply::Started { attempt, term })
}

fn finish(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    step: &str,
    attempt: u64,
    outcome: &Outcome,
) -> Result<(), Rejection> {
    let record = started(operation, step, attempt)?;
    let verb = record.verb();
    record.finished_at = Some(entry.at);
    match (outcome, verb) {
        (Outcome::Done { output, already }, Verb::Do) => {
            record.state = StepState::Done;
            record.output = output.as_deref().cloned().map(Arc::new);
            let remark = match record.remark() {
                remark if remark.is_empty() && *already => "was done already".to_owned(),
                remark => remark,
            };
            note(operation, entry, step, "done", &remark);
        }
        (Outcome::Done { .. }, Verb::Undo) => {
            record.state = StepState::Undone;
            note(operation, entry, step, "undone", "");
        }
        (Outcome::Failed { message, evidence }, verb) => {
            record.state = StepState::Failed { verb, message: message.clone() };
            note(operation, entry, step, "failed", message);
            let stops = matches!(
                (&operation.status, verb),
                (Status::Running, Verb::Do) | (Status::Cancelling, Verb::Undo) | (Status::Finishing, _)
            );
            // A second failure while the operation is stopped keeps the first reason. The failure of a step
            // that is about to be undone stops nothing.
            if stops {
                let cancelling = operation.status == Status::Cancelling;
                let finishing = operation.status == Status::Finishing;
                let (reason, evidence) = (message.clone(), evidence.clone());
                let step = Some(step.to_owned());
                let stop = Stop { step, reason, evidence, cancelling, finishing, failover: false };
                enter(operation, entry, Status::Stopped(stop));
            }
        }
    }
    Ok(())
}

fn block(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    step: &str,
    attempt: u64,
    reason: &str,
) -> Result<(), Rejection> {
    let record = started(operation, step, attempt)?;
    if let StepState::Started(run) = &mut record.state {
        let news = run.blocked.as_deref() != Some(reason);
        run.blocked = Some(reason.to_owned());
        if news {
            note(operation, entry, step, "blocked", reason);
        }
    }
    Ok(())
}

/// Makes the transitions that need no command: to the gate when all steps are done, and to the end when
/// nothing is left to undo.
fn settle(operation: &mut Operation, entry: EntryContext<'_>) {
    if operation.status == Status::Running && operation.all_done() {
        operation.place.gate_since = Some(entry.at);
        enter(operation, entry, Status::AtGate);
        note(operation, entry, "", "waiting", "every step is done; burn-in");
    }
    identity::settle(operation, entry);
    if operation.status == Status::Cancelling && operation.touched().next().is_none() {
        enter(operation, entry, Status::Cancelled);
        note(operation, entry, "", "cancelled", "everything is taken back");
    }
    if operation.status == Status::Finishing
        && operation.to_finish().next().is_none()
        && operation.to_retire().next().is_none()
    {
        enter(operation, entry, Status::Finished);
        let writer = operation.traffic.writer;
        note(operation, entry, "", "finished", &format!("the {writer} cluster is the cluster"));
    }
}

pub(super) fn enter(operation: &mut Operation, entry: EntryContext<'_>, status: Status) {
    operation.status = status;
    operation.status_since = entry.at;
}

pub(super) fn note(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    step: &str,
    kind: &str,
    message: &str,
) {
    operation.events.push(Event {
        index: entry.position.index,
        at: entry.at,
        by: entry.by.to_owned(),
        step: step.to_owned(),
        kind: kind.to_owned(),
        message: message.to_owned(),
    });
}

fn record<'o>(operation: &'o mut Operation, step: &str) -> Result<&'o mut StepRecord, Rejection> {
    let unknown = || Rejection::UnknownStep { operation: operation.id.clone(), step: step.to_owned() };
    let missing = unknown();
    operation.steps.get_mut(step).ok_or(missing)
}

fn started<'o>(
    operation: &'o mut Operation,
    step: &str,
    attempt: u64,
) -> Result<&'o mut StepRecord, Rejection> {
    let record = record(operation, step)?;
    match &record.state {
        StepState::Started(run) if run.attempt == attempt => Ok(record),
        _ => Err(Rejection::StaleAttempt { step: step.to_owned(), attempt }),
    }
}

fn illegal(operation: &Operation, command: &Command) -> Rejection {
    use Command as C;
    let id = &operation.id;
    let why = match (&operation.status, command) {
        (Status::Cancelled | Status::Finished, _) => "it is over".to_owned(),
        (Status::Stopped(stop), C::Cancel { .. }) if stop.cancelling => {
            format!("taking it back failed; remove the cause and `pgleap retry {id}`")
        }
        (Status::Finishing, C::Cancel { .. }) => {
            "it is being finished, and there is no way back any more".to_owned()
        }
        (Status::Stopped(stop), C::Cancel { .. }) if stop.finishing => {
            format!("finishing it failed; remove the cause and `pgleap retry {id}`")
        }
        (Status::Cancelling, C::Cancel { .. }) => "it is being taken back already".to_owned(),
        (_, C::Cancel { .. }) if operation.traffic.writer == Side::New => {
            "the new cluster takes the writes: `pgleap reverse` first, or `pgleap finish`".to_owned()
        }
        (_, C::Abandon { .. }) => {
            "a host can be abandoned once the operation is being cancelled or finished, or while a switchover cannot end without it"
                .to_owned()
        }
        (_, C::Retry { .. }) => "only a stopped operation can be retried".to_owned(),
        (_, C::Redirected { .. }) => {
            "another leader of the old cluster is taken up at the gate, or when it is stopped".to_owned()
        }
        (_, C::StepStarted { step, .. }) => format!("step {step} cannot be started"),
        (Status::Switching, C::BeginSwitchover { .. }) => "a switchover is under way already".to_owned(),
        (Status::Switching, C::SetReads { .. } | C::Finish { .. }) => {
            "a switchover is under way; wait for its end".to_owned()
        }
        (_, C::BeginSwitchover { .. }) => "writes can be moved when every step is done".to_owned(),
        (_, C::SetReads { .. }) => "reads can be moved when every step is done".to_owned(),
        (_, C::Finish { .. }) => "it can be finished when every step is done".to_owned(),
        (_, other) => format!("{other:?} is not legal now"),
    };
    Rejection::Illegal { operation: id.clone(), status: operation.status_name(), why }
}

impl StepRecord {
    /// The verb of the running step. `Do` if it is not running.
    fn verb(&self) -> Verb {
        match &self.state {
            StepState::Started(run) => run.verb,
            _ => Verb::Do,
        }
    }
}
