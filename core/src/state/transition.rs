//! The allowed transitions of one operation, in one `match`. It rejects everything that is not listed.

use std::sync::Arc;

use jiff::Timestamp;
use pgleap_proto::{Code, Diagnostic};

use super::Position;
use super::Reply;
use super::command::{Command, Outcome, Verb};
use super::events::Event;
use super::identity::{self, IdentityMismatch};
use super::next::{StepToRun, runnable};
use super::operation::{Operation, Run, Status, StepRecord, StepState, Stop};
use super::reason::Reason;
use super::redirected;
use super::rehearsal;
use super::rejection::Rejection;
use super::revert_decision;
use super::switchover::{self, rejected, wrong_state};
use super::traffic::{Readiness, Side};
use super::{abandon, adopted, same_host};

/// The position of the log entry, when it was proposed, and by whom.
#[derive(Debug, Clone, Copy)]
pub(super) struct EntryContext<'a> {
    pub position: Position,
    pub at: Timestamp,
    pub by: &'a str,
}

impl Operation {
    /// The operation as this command would leave it.
    ///
    /// # Errors
    /// When the log would reject the command.
    pub fn preview(&self, command: &Command) -> Result<Operation, Rejection> {
        let mut after = self.clone();
        let entry = EntryContext { position: Position { index: 0, term: 0 }, at: self.status_since, by: "" };
        apply(&mut after, entry, command).map(|_| after)
    }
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
        // Once it is ready for switchover, only steps can start that the operation did not wait for.
        (
            Status::Running | Status::Ready | Status::Cancelling | Status::Finishing,
            C::StepStarted { step, verb, .. },
        ) => start(operation, entry, step, *verb)?,
        (_, C::StepFinished { step, attempt, outcome, .. }) if operation.accepts_step_results() => {
            finish(operation, entry, step, *attempt, outcome)?;
            Reply::Accepted
        }
        (_, C::StepBlocked { step, attempt, reason, .. }) if operation.accepts_step_results() => {
            block(operation, entry, step, *attempt, reason)?;
            Reply::Accepted
        }
        (Status::Queued | Status::Running | Status::Ready | Status::Stopped(_), C::Cancel { .. })
            if operation.is_upgrading() && operation.traffic.writer == Side::Old =>
        {
            enter(operation, entry, Status::Cancelling);
            note(operation, entry, "", "cancelling", "undoing all steps");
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
            note(operation, entry, "", "retry", "retrying the failed steps");
            Reply::Operation { id }
        }
        (Status::Cancelling | Status::Finishing | Status::Stopped(_), C::Abandon { host, .. })
            if !operation.is_upgrading() =>
        {
            abandon::abandon(operation, entry, host)?
        }
        (Status::Ready | Status::Switching, C::Abandon { host, .. })
            if operation.plan.traffic_topology().is_some() =>
        {
            abandon::abandon_in_service(operation, entry, host)?
        }
        // A pooler may have been lost together with the former primary.
        (Status::Running, C::Abandon { host, .. }) if operation.traffic.adopted.is_some() => {
            abandon::abandon_in_service(operation, entry, host)?
        }
        (Status::Ready, C::SetReads { percent: 1.., .. } | C::BeginSwitchover { to: Side::New, .. })
            if operation.rehearsal =>
        {
            return Err(rehearsal::refusal(operation));
        }
        (Status::Ready, C::ChangeRoutes { change, .. }) => {
            super::routes::change(operation, change).map_err(|why| rejected(operation, why))?;
            Reply::Operation { id }
        }
        (Status::Ready, C::BeginSwitchover { .. }) if !operation.traffic.routes.is_empty() => {
            return Err(wrong_state(operation, "a pooler or balancer is being added or removed"));
        }
        (Status::Ready, C::SetReads { percent, .. }) => switchover::set_reads(operation, entry, *percent)?,
        (Status::Ready, C::ConvertMember { node, .. }) => {
            same_host::convert(operation, entry, node).map_err(|why| rejected(operation, why))?;
            Reply::Operation { id }
        }
        (Status::Ready, C::TakeToken { .. }) => switchover::take_token(operation, entry),
        (Status::Ready, C::BeginSwitchover { to, accepted, .. }) => {
            switchover::begin(operation, entry, *to, accepted)?
        }
        (Status::Finished, C::Finish { takeover, .. }) if takeover.is_late => {
            same_host::finish_late(operation, entry, *takeover).map_err(|why| rejected(operation, why))?;
            Reply::Operation { id }
        }
        (Status::Ready, C::Finish { decommission, takeover, .. }) => {
            switchover::finish(operation, entry, *decommission, *takeover)?
        }
        // After a failover `finish` still works: what is left to undo is on the remaining cluster, and those
        // steps find its primary automatically.
        (Status::Stopped(Stop { failover: true, .. }), C::Finish { decommission, takeover, .. }) => {
            switchover::finish(operation, entry, *decommission, *takeover)?
        }
        // Clients are served, and `finish` retires the subscriber, so there is no need to wait for it.
        (Status::Switching, C::Finish { decommission, takeover, .. })
            if operation.traffic.switchover.as_ref().is_some_and(|switchover| switchover.served) =>
        {
            switchover::finish(operation, entry, *decommission, *takeover)?
        }
        (Status::Ready, C::Disturbed { reason, evidence, failover, .. }) => {
            note_error(operation, entry, "", "disturbed", reason, &[]);
            let (reason, evidence, failover) = (reason.clone(), evidence.clone(), *failover);
            let stop = Stop { step: None, reason, evidence, cancelling: false, finishing: false, failover };
            enter(operation, entry, Status::Stopped(stop));
            Reply::Accepted
        }
        (Status::Ready | Status::Stopped(_), C::Redirected { plan, timeline, reason, evidence, .. })
            if operation.is_upgrading() && operation.place.queue.is_none() =>
        {
            redirected::redirected(operation, entry, plan, (*timeline, reason, evidence))?
        }
        (Status::Stopped(before), C::SlotsReleased { reason, .. }) if operation.is_upgrading() => {
            let stop = Stop {
                step: None,
                reason: reason.clone(),
                evidence: vec![format!("stopped before: {}", before.reason.diagnostic().message)],
                failover: operation.traffic.writer == Side::New,
                ..before.clone()
            };
            note_error(operation, entry, "", "disturbed", reason, &[]);
            enter(operation, entry, Status::Stopped(stop));
            Reply::Accepted
        }
        (_, C::FailoverAdopted { plan, writer, timelines, readiness, awaits_steps, reason, .. })
            if operation.may_adopt() =>
        {
            adopted::check(operation, plan, *writer, *timelines, *readiness)?;
            if *awaits_steps {
                adopted::check_no_step_runs(operation, plan)?;
            }
            adopted::adopt(operation, entry, plan, *timelines, reason)
        }
        // The steps after a failover may wait for a host forever, and `cancel` is not possible.
        (Status::Running, C::Finish { decommission, takeover, .. })
            if operation.has_adopted() && operation.traffic.writer == Side::New =>
        {
            switchover::finish(operation, entry, *decommission, *takeover)?
        }
        (_, C::ChangeDatabase { change, switchovers, .. }) if operation.is_upgrading() => {
            super::databases::transitions::change(operation, entry, change, *switchovers)
                .map_err(|why| rejected(operation, why))?;
            Reply::Accepted
        }
        (_, C::AgentActed { host, events, .. }) if operation.is_active() => {
            events.iter().for_each(|event| operation.events.push_of_agent(entry.position.index, host, event));
            Reply::Accepted
        }
        (_, C::ExcludeDatabases { pattern, is_excluded, .. }) if operation.is_upgrading() => {
            operation.traffic.databases.excluded.remove(pattern);
            operation.traffic.databases.excluded.extend(is_excluded.then(|| pattern.clone()));
            Reply::Accepted
        }
        (Status::Switching, C::Cancel { .. }) => switchover::abort(operation, entry)?,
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
            revert_decision::revert_decision(operation, entry, *attempt, evidence)?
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

/// Handles an agent that has started steps of this operation and is not the one that the log knows.
pub(super) fn identity_mismatch(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    host: &str,
    mismatch: &IdentityMismatch,
) {
    identity::stop_for_mismatch(operation, entry, host, mismatch);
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
        return Err(wrong_state(operation, &format!("step \"{step}\" is not next")));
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
            let remark = record.remark();
            let has_remark = !remark.is_empty();
            let message = if *already && !has_remark { "already done".to_owned() } else { remark };
            operation.events.push(Event { has_remark, ..event(entry, step, "done", message) });
        }
        (Outcome::Done { .. }, Verb::Undo) => {
            record.state = StepState::Undone;
            note(operation, entry, step, "undone", "");
        }
        (Outcome::Failed { message, evidence }, verb) => {
            record.state = StepState::Failed { verb, message: message.clone() };
            note_error(operation, entry, step, "failed", message, &[]);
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
                let failover = operation.status == Status::Running && operation.has_adopted();
                let stop = Stop { step, reason, evidence, cancelling, finishing, failover };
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
    reason: &Reason,
) -> Result<(), Rejection> {
    let record = started(operation, step, attempt)?;
    if let StepState::Started(run) = &mut record.state {
        let changed = run.blocked.as_ref().map(Reason::text) != Some(reason.text());
        run.blocked = Some(reason.clone());
        if changed {
            note_error(operation, entry, step, "blocked", reason, &[]);
        }
    }
    Ok(())
}

/// Makes the transitions that need no command: to ready for switchover when all steps are done, and to the
/// end when nothing is left to undo.
fn settle(operation: &mut Operation, entry: EntryContext<'_>) {
    if operation.status == Status::Running && operation.all_done() {
        operation.place.gate_since = Some(entry.at);
        operation.traffic.adopted = operation.traffic.adopted.and(Some(Readiness::Reached));
        enter(operation, entry, Status::Ready);
        let message = if operation.rehearsal {
            "every step of the rehearsal is done"
        } else {
            "every step is done; ready for switchover"
        };
        note(operation, entry, "", "waiting", message);
    }
    identity::settle(operation, entry);
    if operation.status == Status::Cancelling && operation.touched().next().is_none() {
        enter(operation, entry, Status::Cancelled);
        note(operation, entry, "", "cancelled", "all steps are undone");
    }
    if operation.status == Status::Finishing
        && operation.to_finish().next().is_none()
        && operation.to_retire().next().is_none()
    {
        enter(operation, entry, Status::Finished);
        let writer = operation.traffic.writer;
        note(operation, entry, "", "finished", &format!("only the {writer} cluster remains"));
    }
    same_host::settle(operation, entry);
    super::routes::settle(operation, entry);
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
    operation.events.push(event(entry, step, kind, message.to_owned()));
}

/// Records an event that reports an error. The evidence follows on further lines.
pub(super) fn note_error(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    step: &str,
    kind: &str,
    reason: &Reason,
    evidence: &[String],
) {
    let message = [&[reason.text()], evidence].concat().join("\n");
    let diagnostic = Some(Box::new(reason.diagnostic()));
    operation.events.push(Event { diagnostic, ..event(entry, step, kind, message) });
}

pub(super) fn event(entry: EntryContext<'_>, step: &str, kind: &str, message: String) -> Event {
    Event {
        index: entry.position.index,
        at: entry.at,
        by: entry.by.to_owned(),
        step: step.to_owned(),
        kind: kind.to_owned(),
        message,
        diagnostic: None,
        accepted: Vec::new(),
        has_remark: false,
    }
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
    let error = |message: &str| Diagnostic::new(Code::WrongOperationState, message);
    let retry = format!("Fix the cause, then run \"pgleap retry {id}\".");
    let why = match (&operation.status, command) {
        (Status::Cancelled | Status::Finished, _) => error("it has ended"),
        (Status::Stopped(stop), C::Cancel { .. }) if stop.cancelling => {
            error("cancelling it failed").with_hint(retry)
        }
        (Status::Finishing, C::Cancel { .. }) => error("cannot cancel an operation that is being finished"),
        (Status::Stopped(stop), C::Cancel { .. }) if stop.finishing => {
            error("finishing it failed").with_hint(retry)
        }
        (Status::Cancelling, C::Cancel { .. }) => error("it is already being cancelled"),
        (_, C::Cancel { .. }) if operation.traffic.writer == Side::New => {
            error("cannot cancel while the new cluster accepts writes")
                .with_hint("Run \"pgleap reverse\" first, or run \"pgleap finish\".")
        }
        (_, C::Abandon { .. }) => Diagnostic::new(Code::HostStillNeeded, "cannot abandon a host now").with_hint(
            "A host can be abandoned once the operation is being cancelled or finished, or while a switchover \
             cannot complete without it. The host of a pooler or balancer can be abandoned once the operation \
             is ready for switchover.",
        ),
        (_, C::Retry { .. }) => error("only a stopped operation can be retried"),
        (_, C::Redirected { .. } | C::FailoverAdopted { .. }) => error("cannot adopt another primary now"),
        (_, C::StepStarted { step, .. }) => error(&format!("cannot start step \"{step}\"")),
        (Status::Switching, C::BeginSwitchover { .. } | C::TakeToken { .. }) => {
            Diagnostic::new(Code::AlreadySwitched, "a switchover is already in progress")
        }
        (Status::Switching, C::SetReads { .. } | C::Finish { .. }) => {
            error("a switchover is in progress").with_hint("Wait for it to complete.")
        }
        (_, C::BeginSwitchover { .. } | C::TakeToken { .. }) => {
            Diagnostic::new(Code::NotReadyForSwitchover, "cannot switch over until every step is done")
        }
        (_, C::SetReads { .. }) => error("cannot switch reads until every step is done"),
        (_, C::Finish { .. }) => error("cannot finish until every step is done"),
        (_, other) => error(&format!("{other:?} is not allowed now")),
    };
    rejected(operation, why)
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
