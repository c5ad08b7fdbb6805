//! `hold` and `proceed`.

use pgleap_common::tls::Peer;
use pgleap_proto::fleet::{HoldReply, HoldRequest, ProceedReply, ProceedRequest};
use pgleap_proto::{Code, Diagnostic};
use tonic::Status;

use super::Api;
use super::error::invalid;
use super::propose::Target;
use pgleap_core::plan::Phase;
use pgleap_core::state::{Command, Operation, Status as Lifecycle};

impl Api {
    pub(super) async fn hold_operation(
        &self,
        peer: &Peer,
        request: HoldRequest,
    ) -> Result<HoldReply, Status> {
        let HoldRequest { name, at, request_id } = request;
        let at = match at.as_str() {
            "" => None,
            text => Some(phase(text)?),
        };
        let id = self
            .propose_for(peer, Target::OperationOrRollout(&name), &request_id, |name| Command::Hold {
                name,
                at,
            })
            .await?;
        let state = self.raft.latest().state;
        let notes = state.operations.get(&id).map(|operation| notes(operation)).unwrap_or_default();
        Ok(HoldReply { name: id, notes })
    }

    pub(super) async fn let_proceed(
        &self,
        peer: &Peer,
        request: ProceedRequest,
    ) -> Result<ProceedReply, Status> {
        let ProceedRequest { name, request_id } = request;
        let name = self
            .propose_for(peer, Target::OperationOrRollout(&name), &request_id, |name| Command::Proceed {
                name,
            })
            .await?;
        Ok(ProceedReply { name })
    }
}

fn phase(text: &str) -> Result<Phase, Status> {
    let phases = [Phase::Check, Phase::Seed, Phase::Convert, Phase::Upgrade, Phase::Replicate, Phase::Route];
    phases.into_iter().find(|phase| phase.to_string() == text).ok_or_else(|| {
        let known: Vec<String> = phases.iter().map(Phase::to_string).collect();
        let error = Diagnostic::new(Code::CannotHold, format!("invalid phase \"{text}\" for --at"));
        invalid(error.with_hint(format!("Valid phases are {}.", known.join(", "))))
    })
}

/// What the operator should know about this hold.
fn notes(operation: &Operation) -> Vec<String> {
    let mut notes = Vec::new();
    let hold = operation.place.hold.as_ref();
    if operation.status == Lifecycle::Running && hold.is_some_and(|hold| hold.at.is_none()) {
        notes.push("steps in progress will complete".to_owned());
    }
    if operation.status == Lifecycle::Switching {
        notes.push(
            "the current attempt will complete, so that no client is left waiting, and no other follows"
                .to_owned(),
        );
    }
    if hold.is_some_and(|hold| matches!(hold.at, Some(Phase::Upgrade | Phase::Replicate))) {
        let note = "from phase convert on, the slots retain WAL on the old primary, and nothing consumes it before \
                    phase replicate; for a long hold, hold before phase convert";
        notes.push(note.to_owned());
    }
    notes.extend(operation.retains().map(str::to_owned));
    notes
}
