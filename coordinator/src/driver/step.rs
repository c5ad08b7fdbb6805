//! Runs one step, from its start entry in the log to its outcome in the log. Everything between is
//! repeatable: the fencing token is in the log before the agent is called, and a call that breaks off is
//! repeated with the same token.

use std::time::Duration;

use jiff::Timestamp;
use pgleap_proto::agent::{AgentIdentity, Failed, FencingToken, Finished, StepRequest, finished, step_event};
use pgleap_proto::caller::Meant;
use pgleap_proto::step::Action;
use pgleap_proto::step::action::Kind;
use pgleap_proto::traffic::WalGuard;
use pgleap_proto::{Code, Diagnostic};
use tonic::Status;

use super::agent_handshake::{RecordWhen, VerifiedAgent};
use super::backoff::Backoff;
use super::errors::{status_diagnostic, unreachable_code};
use super::offers;
use super::task::TaskContext;
use crate::explain::explain_status;
use crate::raft::LOST_DISK;
use pgleap_core::plan::{PlannedStep, bind, for_finish};
use pgleap_core::state::{Command, Outcome, Reply, Status as OperationStatus, StepState, Verb};

const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));
/// How often the coordinator tries to send an offer to an agent.
const OFFER_ATTEMPTS: u32 = 5;
const BLOCKED_RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));

/// One step to run.
#[derive(Clone)]
pub(super) struct StepTask {
    pub(super) context: TaskContext,
    pub(super) step: PlannedStep,
    pub(super) verb: Verb,
}

/// How a call to the agent ended without an outcome.
enum Broken {
    /// The agent is unreachable: repeat the call with the same fencing token.
    Unreachable(String),
    /// The agent knows a newer fencing token.
    Superseded(Diagnostic),
    /// The agent rejected the call, and repeating it cannot help.
    Refused(Diagnostic),
}

impl StepTask {
    /// Runs until the outcome is in the log, another start of the step replaces this one, or another
    /// coordinator leads.
    pub(super) async fn run(mut self) {
        let mut blocked = Backoff::new(BLOCKED_RETRY_DELAY.0, BLOCKED_RETRY_DELAY.1);
        let planned = self.step.clone();
        loop {
            self.wait_for_one_release().await;
            if self.verb == Verb::Undo {
                self.step = self.undo_target(&planned).await;
            }
            // Reach the agent before the start goes into the log, so that no step starts on an unreachable host.
            let greeted = self.reach().await;
            // Boxed: hundreds of tasks wait, and few of them check.
            let unready = Box::pin(self.recheck()).await;
            let Some(token) = self.start().await else { return };
            let ended = match unready {
                Some(unready) => Some((ended_by(unready), None)),
                None => self.perform(greeted, &token).await,
            };
            let Some((mut finished, mut agent)) = ended else { return };
            if let Some(finished::Outcome::Done(_)) = finished.outcome
                && let Some(also) = self.second_undo_target(&planned).await
            {
                self.step = also;
                let greeted = self.reach().await;
                let Some(second) = self.follow(greeted, &token).await else { return };
                (finished, agent) = second;
            }
            let host = self.step.host.as_str();
            let outcome = match finished.outcome {
                Some(finished::Outcome::Done(done)) => {
                    Outcome::Done { output: done.output.map(Box::new), already: done.already }
                }
                Some(finished::Outcome::Failed(failed)) => {
                    Outcome::Failed { message: failed.diagnostic().into(), evidence: failed.evidence }
                }
                Some(finished::Outcome::Blocked(reason)) => {
                    let (operation, step) = (self.context.operation.clone(), self.step.id.clone());
                    let command = Command::StepBlocked {
                        operation,
                        step,
                        attempt: token.attempt,
                        reason: reason.diagnostic().into(),
                    };
                    if self.propose(command).await.is_none() {
                        return;
                    }
                    blocked.wait().await;
                    continue;
                }
                None => {
                    let message = format!("the agent on host \"{host}\" ended the step without an outcome");
                    let error = Diagnostic::new(Code::IncompatibleRequest, message)
                        .with_hint(format!("Run \"pgleap retry {}\".", self.context.operation));
                    Outcome::Failed { message: error.into(), evidence: Vec::new() }
                }
            };
            let (operation, step) = (self.context.operation.clone(), self.step.id.clone());
            self.context.live.left(&self.context.operation, &self.step.id);
            let attempt = token.attempt;
            self.propose(Command::StepFinished { operation, step, attempt, outcome, agent }).await;
            return;
        }
    }

    /// As [`StepTask::follow`], as long as the server is up that the step relies on. The agent's run may outlast an
    /// outage: a retry joins it, and an undo ends it.
    async fn perform(
        &self,
        greeted: VerifiedAgent,
        token: &FencingToken,
    ) -> Option<(Finished, Option<AgentIdentity>)> {
        if let Some(failure) = Box::pin(self.start_server_again(token)).await {
            return Some((ended_by(failure), None));
        }
        let (finished, agent) = tokio::select! {
            biased;
            followed = self.follow(greeted, token) => followed?,
            outage = self.until_outage() => return Some((ended_by(outage), None)),
        };
        Some((self.with_cause(finished).await, agent))
    }

    /// Waits while an agent of the operation is of another release. The step's own agent may need it, and would fail.
    /// Clients may be waiting for the steps that follow a failover, so those wait only for their own agent.
    async fn wait_for_one_release(&self) {
        let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
        while let Some(operation) = self.context.known()
            && !(self.verb == Verb::Do && operation.has_adopted())
            && let Err(error) = self.context.agents.require_one_release(&operation).await
        {
            self.context.live.waits(&self.context.operation, &self.step.id, |_| error);
            backoff.wait().await;
        }
    }

    /// Repeats the handshake until the agent responds, however long that takes.
    pub(super) async fn reach(&self) -> VerifiedAgent {
        let handshake = self.context.handshake();
        let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
        loop {
            match handshake.greet(&self.step.host, &self.step.agent, RecordWhen::Identity).await {
                Ok(greeted) => return greeted,
                Err(error) => self.report_unreachable(&error.cause.to_string()),
            }
            backoff.wait().await;
            self.wait_for_one_release().await;
        }
    }

    /// Brings the start into the log and returns the fencing token for the call. None: the log refused, or
    /// this coordinator no longer leads, so the agent must not be called.
    async fn start(&self) -> Option<FencingToken> {
        let (operation, step, verb) = (self.context.operation.clone(), self.step.id.clone(), self.verb);
        match self.propose(Command::StepStarted { operation, step, verb }).await? {
            Reply::Started { attempt, term } if term == self.context.term && self.context.leads() => {
                Some(FencingToken { term, attempt })
            }
            _ => None,
        }
    }

    /// Calls the agent and watches the step to its end. Joins the step again whenever the stream breaks.
    pub(super) async fn follow(
        &self,
        mut greeted: VerifiedAgent,
        token: &FencingToken,
    ) -> Option<(Finished, Option<AgentIdentity>)> {
        let action = match self.action() {
            Ok(action) => action,
            Err(error) => return Some((failed(error), None)),
        };
        if self.verb == Verb::Do {
            self.offer(&action).await;
        }
        let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
        loop {
            let broken = match self.call(&mut greeted, token, &action, &mut backoff).await {
                Ok((finished, agent)) => return Some((finished, Some(agent))),
                Err(broken) => broken,
            };
            match broken {
                Broken::Refused(error) => return Some((failed(self.refusal(error)), None)),
                // A later start of this step is in the log, or another coordinator leads: this task is over.
                Broken::Superseded(_) if !self.context.leads() || !self.is_current(token) => return None,
                Broken::Superseded(error) => return Some((failed(self.stale_token(error)), None)),
                Broken::Unreachable(cause) => {
                    self.context.agents.forget(&self.step.host, &self.step.agent);
                    self.report_unreachable(&cause);
                }
            }
            backoff.wait().await;
            greeted = self.reach().await;
            if !self.context.leads() || !self.is_current(token) {
                return None;
            }
        }
    }

    /// Sends offers to other hosts' agents, so that the step's agent may read what it needs there. If that
    /// fails the step runs all the same: its own message names the cause better.
    async fn offer(&self, action: &Action) {
        let handshake = self.context.handshake();
        if let Some(Kind::KeepTraffic(_)) = &action.kind {
            // From this step on its agent asks both primaries which one accepts writes. One attempt is enough:
            // once every step is done, the coordinator repeats these offers continuously.
            for offered in self.context.known().as_deref().map(offers::of_traffic).unwrap_or_default() {
                if let Err(why) = handshake.offer(&self.context.operation, &offered).await {
                    tracing::info!(host = offered.host, why, "could not grant other agents read access yet");
                }
            }
        }
        if let Some(Kind::Validate(params)) = &action.kind {
            offers::offer_standbys(
                handshake.raft,
                handshake.agents,
                handshake.by,
                &self.context.operation,
                params,
            )
            .await;
        }
        let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
        for offered in offers::of_step(&self.step, action) {
            for _ in 0..OFFER_ATTEMPTS {
                match handshake.offer(&self.context.operation, &offered).await {
                    Ok(()) => break,
                    Err(why) => {
                        tracing::warn!(host = offered.host, why, "could not grant other agents read access")
                    }
                }
                backoff.wait().await;
            }
        }
    }

    async fn call(
        &self,
        greeted: &mut VerifiedAgent,
        token: &FencingToken,
        action: &Action,
        backoff: &mut Backoff,
    ) -> Result<(Finished, AgentIdentity), Broken> {
        let request = StepRequest {
            operation: self.context.operation.clone(),
            step: wire_name(&self.step.id),
            token: Some(*token),
            verb: pgleap_proto::agent::Verb::from(self.verb).into(),
            action: Some(action.clone()),
            finishing: self.is_finishing(),
            guard: self.guard(action),
        };
        let mut events = greeted.client.run_step(request).await.map_err(classify)?.into_inner();
        self.context.live.joined(&self.context.operation, &self.step.id);
        backoff.reset();
        while let Some(event) = events.message().await.map_err(classify)? {
            match event.kind {
                Some(step_event::Kind::Progress(progress)) => {
                    self.context.live.progress(&self.context.operation, &self.step.id, progress);
                }
                Some(step_event::Kind::Log(line)) => {
                    self.context.live.line(&self.context.operation, &self.step.id, line)
                }
                Some(step_event::Kind::Finished(finished)) => {
                    let Meant { journal, incarnation } = greeted.meant.clone();
                    let agent = AgentIdentity { journal, incarnation, generation: event.generation };
                    return Ok((finished, agent));
                }
                None => {}
            }
        }
        Err(Broken::Unreachable("it closed the stream without an outcome (it may be restarting)".into()))
    }

    /// Returns the planned action, with the outputs of earlier steps filled in.
    fn action(&self) -> Result<Action, Diagnostic> {
        let operation = self.context.known().ok_or_else(|| {
            Diagnostic::unspecified(format!("operation \"{}\" no longer exists", self.context.operation))
                .with_hint("Run \"pgleap status\" to list the operations.")
        })?;
        match bind(&operation.plan, &self.step, &operation.outputs()) {
            Ok(action) if operation.status == OperationStatus::Finishing => {
                let action = for_finish(action, operation.traffic.writer);
                Ok(operation
                    .plan
                    .replacing(&self.step, &action)
                    .filter(|_| operation.replaces_members())
                    .unwrap_or(action))
            }
            // A pooler or balancer that leaves the operation stays with the cluster that accepts writes.
            Ok(action)
                if self.verb == Verb::Undo && operation.traffic.writer == pgleap_core::plan::Side::New =>
            {
                Ok(for_finish(action, operation.traffic.writer))
            }
            Ok(action) => Ok(action),
            // To undo the step, the fields of the plan suffice: the outputs that are missing here may never
            // have existed.
            Err(_) if self.verb == Verb::Undo => Ok(self.step.action.clone()),
            Err(error) => Err(error.diagnostic()),
        }
    }

    /// Proposes until the log responds. None: the log refused the command, so this task is over.
    async fn propose(&self, command: Command) -> Option<Reply> {
        let proposed = self.context.propose(command, RETRY_DELAY).await;
        proposed
            .inspect_err(
                |error| tracing::info!(step = self.step.id, %error, "could not record the step; its task ends"),
            )
            .ok()
    }

    /// The limits at which the agent drops the slots that the step creates.
    fn guard(&self, action: &Action) -> Option<WalGuard> {
        self.context.known()?.plan.guard_of(action)
    }

    fn is_finishing(&self) -> bool {
        self.context.known().is_some_and(|known| known.status == OperationStatus::Finishing)
    }

    fn is_current(&self, token: &FencingToken) -> bool {
        let operation = self.context.known();
        let record = operation.as_ref().and_then(|operation| operation.steps.get(&self.step.id));
        matches!(record.map(|record| &record.state), Some(StepState::Started(run)) if run.attempt == token.attempt)
    }

    fn report_unreachable(&self, cause: &str) {
        let (host, address, operation) = (&self.step.host, &self.step.agent, &self.context.operation);
        if let Some(error) = self.context.agents.mismatch(host) {
            return self.context.live.waits(operation, &self.step.id, |_| error);
        }
        let code = match self.verb {
            Verb::Undo => Code::CleanupAgentUnreachable,
            Verb::Do if self.is_finishing() => unreachable_code(cause),
            Verb::Do => Code::StepAgentUnreachable,
        };
        let is_optional =
            matches!(self.step.action.kind, Some(Kind::StagePooler(_) | Kind::StageBalancer(_)))
                && self.context.known().is_some_and(|known| known.traffic.adopted.is_some());
        let hint = if self.verb == Verb::Undo || is_optional || self.is_finishing() {
            format!("If the host is permanently lost, run \"pgleap abandon {operation} {host}\".")
        } else {
            String::new()
        };
        let detail = if self.step.finish == pgleap_core::plan::Finish::TakeService {
            "Until the agent responds or its host is abandoned, Patroni may stay paused. If the cluster has no leader after three minutes, make sure that the host stays down, and abandon it."
        } else {
            "The operation resumes automatically when the agent responds."
        };
        self.context.live.waits(operation, &self.step.id, |since: Timestamp| {
            let message = format!(
                "the agent on host \"{host}\" at {address} has been unreachable since {since:.0}: {cause}"
            );
            Diagnostic::new(code, message).with_detail(detail).with_hint(hint)
        });
    }

    fn refusal(&self, error: Diagnostic) -> Diagnostic {
        let code =
            if error.is(Code::IncompatibleRequest) { Code::IncompatibleRequest } else { Code::StepRefused };
        error
            .with_code(code)
            .context(format!("the agent on host \"{}\" refused step \"{}\"", self.step.host, self.step.id))
            .with_hint(format!("Fix the cause, and then run \"pgleap retry {}\".", self.context.operation))
    }

    /// The error when the agent knows newer fencing tokens than the log ever issued.
    fn stale_token(&self, error: Diagnostic) -> Diagnostic {
        let (host, operation) = (&self.step.host, &self.context.operation);
        error
            .with_code(Code::StaleFencingToken)
            .context(format!(
                "the agent on host \"{host}\" has a newer fencing token for operation \"{operation}\" than this \
                 coordinator"
            ))
            .with_detail("The coordinator's data directory was restored from an older copy.")
            .with_hint(LOST_DISK)
            .with_hint(format!("If another coordinator then becomes the leader, run \"pgleap retry {operation}\"."))
    }
}

/// The form of a step's id that agents accept: they use it as the name of a directory.
pub(super) fn wire_name(step: &str) -> String {
    step.replace('/', ":")
}

fn failed(error: Diagnostic) -> Finished {
    ended_by(Failed::new(error, Vec::new()))
}

fn ended_by(failed: Failed) -> Finished {
    Finished { outcome: Some(finished::Outcome::Failed(failed)) }
}

/// Decides what a refused or broken call means. Agents answer `aborted` to an old fencing token,
/// `failed_precondition` while the opposite of what is asked is still running, and
/// [`pgleap_proto::caller::NOT_MEANT`] when the coordinator has to repeat the handshake.
fn classify(status: Status) -> Broken {
    match status.code() {
        tonic::Code::Aborted => Broken::Superseded(status_diagnostic(&status)),
        tonic::Code::InvalidArgument | tonic::Code::Unimplemented | tonic::Code::OutOfRange => {
            Broken::Refused(status_diagnostic(&status))
        }
        _ => Broken::Unreachable(explain_status(&status)),
    }
}
