//! The outcomes of fake steps, and a journal of their runs for backends that never crash.

use std::collections::HashMap;

use pgleap_proto::Diagnostic;
use pgleap_proto::agent::{
    Blocked, Done, Failed, FencingToken, Finished, LagReply, SlotPosition, StepRequest, Verb, finished,
};
use pgleap_proto::node::ControlData;
use pgleap_proto::step::{
    Action, DatabaseSlot, Output, RecoveredOutput, SlotsOutput, StandbyOutput, StoppedOutput, VerifiedOutput,
    action, output,
};
use tokio::sync::watch;

use super::service::{PendingOutcome, SYSTEM_IDENTIFIER};

/// The latest run of each step, by operation and step.
#[derive(Debug, Default)]
pub struct StepJournal {
    runs: HashMap<(String, String), StepRun>,
    slots: Vec<DatabaseSlot>,
}

#[derive(Debug)]
pub struct StepRun {
    pub verb: Verb,
    /// Term and attempt of the latest request.
    pub token: (u64, u64),
    finished: watch::Receiver<Option<Finished>>,
    task: tokio::task::AbortHandle,
}

/// The term and attempt of a request.
pub fn token_of(request: &StepRequest) -> (u64, u64) {
    request.token.as_ref().map(FencingToken::order).unwrap_or_default()
}

impl StepJournal {
    pub fn latest(&mut self, request: &StepRequest) -> Option<&mut StepRun> {
        self.runs.get_mut(&(request.operation.clone(), request.step.clone()))
    }

    /// Starts a run, and interrupts the previous run of the step.
    pub fn start(
        &mut self,
        request: &StepRequest,
        work: impl Future<Output = Finished> + Send + 'static,
    ) -> PendingOutcome {
        if let Some(previous) = self.latest(request) {
            previous.task.abort();
        }
        if let Some(Action { kind: Some(action::Kind::CreateSlots(create)), .. }) = &request.action {
            self.slots.clone_from(&create.slots);
        }
        let (send, finished) = watch::channel(None);
        let task = tokio::spawn(async move { drop(send.send_replace(Some(work.await))) }).abort_handle();
        let mut run = StepRun { verb: request.verb(), token: token_of(request), finished, task };
        let outcome = run.join(request);
        self.runs.insert((request.operation.clone(), request.step.clone()), run);
        outcome
    }

    /// The positions of the slots that a step has created.
    pub fn lag(&self) -> LagReply {
        let slots = self.slots.iter().cloned().map(|DatabaseSlot { slot, database, .. }| SlotPosition {
            slot,
            database,
            confirmed_lsn: 900,
            active: true,
            ..SlotPosition::default()
        });
        LagReply { running: true, lsn: 1000, slots: slots.collect(), ..LagReply::default() }
    }
}

impl StepRun {
    pub fn is_finished(&self) -> bool {
        self.finished.borrow().is_some()
    }

    /// Accepts the token of the request, and waits for the outcome of this run.
    pub fn join(&mut self, request: &StepRequest) -> PendingOutcome {
        self.token = token_of(request);
        let mut finished = self.finished.clone();
        Box::pin(async move { finished.wait_for(Option::is_some).await.ok()?.clone() })
    }
}

/// A successful outcome, with the output that later steps need. `already`: the step had nothing to do.
pub fn done(action: Option<&Action>, already: bool) -> Finished {
    let kind = match action.and_then(|action| action.kind.clone()) {
        Some(action::Kind::CreateSlots(create)) => {
            let slots = create.slots.into_iter().map(|slot| DatabaseSlot { lsn: 0x100, ..slot }).collect();
            output::Kind::Slots(SlotsOutput { slots, timeline: 1 })
        }
        Some(action::Kind::RecoverTo(to)) => {
            let (lsn, timeline) = (to.target_lsn, 2);
            output::Kind::Recovered(RecoveredOutput { lsn, timeline, evidence: String::new() })
        }
        Some(action::Kind::StopLeader(_) | action::Kind::StopReplica(_)) => {
            let control = Some(ControlData {
                system_identifier: SYSTEM_IDENTIFIER,
                timeline: 2,
                ..ControlData::default()
            });
            output::Kind::Stopped(StoppedOutput { control, same_checkpoint: true, difference: String::new() })
        }
        Some(action::Kind::VerifyRelink(_)) => {
            output::Kind::Verified(VerifiedOutput { equal: true, ..VerifiedOutput::default() })
        }
        _ => output::Kind::Standby(StandbyOutput::default()),
    };
    done_with(kind, already)
}

pub(super) fn done_with(kind: output::Kind, already: bool) -> Finished {
    let output = Some(Output { kind: Some(kind) });
    Finished { outcome: Some(finished::Outcome::Done(Done { output, already })) }
}

pub fn failed(message: &str, evidence: Vec<String>) -> Finished {
    Finished {
        outcome: Some(finished::Outcome::Failed(Failed::new(Diagnostic::unspecified(message), evidence))),
    }
}

pub fn blocked(message: &str) -> Finished {
    Finished { outcome: Some(finished::Outcome::Blocked(Blocked::new(Diagnostic::unspecified(message)))) }
}
