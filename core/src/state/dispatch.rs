//! Passes each command to the part of the state that it concerns: the whole state, many operations, or one.

use std::sync::Arc;

use super::command::Command;
use super::envelope::Envelope;
use super::rejection::Rejection;
use super::transition::{self, EntryContext};
use super::{Position, Reply, State};

impl State {
    pub(super) fn dispatch(&mut self, position: Position, envelope: &Envelope) -> Result<Reply, Rejection> {
        let entry = EntryContext { position, at: envelope.at, by: &envelope.by };
        self.check_window_and_hold(envelope.at, &envelope.command)?;
        match &envelope.command {
            Command::ApplyFleet { toml, generation, keeps, policy } => {
                self.apply_fleet(entry, (toml, policy), *generation, keeps)
            }
            Command::StartOperation { id, plan, generation } => {
                self.start_operation(entry, id, plan, *generation, false)
            }
            Command::StartRehearsal { id, plan, generation } => {
                self.start_operation(entry, id, plan, *generation, true)
            }
            Command::ConvertRehearsal { operation } => self.convert_rehearsal(entry, operation),
            Command::StepFinished { operation, step, agent, .. } => {
                let reply = self.apply_to(operation, entry, &envelope.command)?;
                self.agent_wrote(operation, step, agent.as_ref());
                Ok(reply)
            }
            Command::Queue { operations, rollout, generation, accept_warnings } => {
                self.queue(entry, operations, rollout.as_ref(), (*generation, *accept_warnings))
            }
            Command::Admit { operation, plan, generation } => self.admit(entry, operation, plan, *generation),
            Command::NotReady { operation, reason, evidence } => {
                self.not_ready(entry, operation, reason, evidence)
            }
            Command::Hold { name, at } => self.hold(entry, name, *at),
            Command::Proceed { name } => self.proceed(entry, name),
            Command::Cancel { operation } if self.rollouts.contains_key(operation) => {
                self.cancel_queued(entry, operation)
            }
            Command::StepStarted { operation, .. }
            | Command::StepBlocked { operation, .. }
            | Command::Cancel { operation }
            | Command::Retry { operation }
            | Command::Abandon { operation, .. }
            | Command::SetReads { operation, .. }
            | Command::TakeToken { operation }
            | Command::BeginSwitchover { operation, .. }
            | Command::SwitchoverStarted { operation }
            | Command::Decide { operation, .. }
            | Command::SwitchoverFailed { operation, .. }
            | Command::SwitchoverUndone { operation, .. }
            | Command::SwitchoverNoted { operation, .. }
            | Command::SwitchoverLed { operation, .. }
            | Command::TakeBack { operation, .. }
            | Command::SwitchoverServed { operation, .. }
            | Command::SwitchoverDone { operation, .. }
            | Command::AgentActed { operation, .. }
            | Command::SlotsReleased { operation, .. }
            | Command::ChangeDatabase { operation, .. }
            | Command::ExcludeDatabases { operation, .. }
            | Command::Finish { operation, .. }
            | Command::ChangeRoutes { operation, .. }
            | Command::ConvertMember { operation, .. }
            | Command::Disturbed { operation, .. }
            | Command::FailoverAdopted { operation, .. }
            | Command::Redirected { operation, .. } => self.apply_to(operation, entry, &envelope.command),
            Command::AgentSeen { host, known, seen, remembers } => {
                self.agent_seen(entry, host, known.as_ref(), seen, *remembers)
            }
            Command::Audit { .. } => Ok(Reply::Accepted),
            Command::Web { change } => self.sessions.apply(envelope.at, change).map(|()| Reply::Accepted),
            Command::Notified { receiver, known, sent } => {
                if self.notified.get(receiver) != known.as_ref() {
                    return Err(Rejection::NotifiedMeanwhile(receiver.clone()));
                }
                Arc::make_mut(&mut self.notified).insert(receiver.clone(), sent.clone());
                Ok(Reply::Accepted)
            }
        }
    }

    fn apply_to(&mut self, id: &str, entry: EntryContext<'_>, command: &Command) -> Result<Reply, Rejection> {
        let unknown = || Rejection::UnknownOperation(id.to_owned());
        if matches!(command, Command::Finish { takeover, .. } if takeover.is_late) {
            let own = self.operations.get(id).ok_or_else(unknown)?;
            // The directories and ports of the plan may have other uses by now.
            let successor = self.operations.values().find(|other| {
                other.started_at > own.started_at
                    && other.status != super::Status::Cancelled
                    && (other.plan.cluster == own.plan.cluster
                        || other.is_active() && !other.plan.own_hosts().is_disjoint(&own.plan.own_hosts()))
            });
            if let Some(other) = successor {
                return Err(Rejection::ClusterBusy {
                    cluster: other.plan.cluster.clone(),
                    operation: other.id.clone(),
                });
            }
        }
        let operation = self.operations.get_mut(id).ok_or_else(unknown)?;
        transition::apply(Arc::make_mut(operation), entry, command)
    }
}
