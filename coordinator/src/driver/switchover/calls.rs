//! Calls to agents during a switchover. Before the decision a deadline bounds them; after it the coordinator
//! repeats them until they succeed.

use std::time::Duration;

use jiff::Timestamp;
use pgleap_proto::{Code, Diagnostic};
use tokio::time::Instant;
use tonic::{Response, Status};

use super::super::agent_handshake::{Handshake, RecordWhen};
use super::super::agents::{Cause, TrafficCalls, Unreachable};
use super::super::backoff::Backoff;
use super::super::errors::{status_diagnostic, with_evidence};
use super::super::live::TrafficWait;
use super::repeated_call::RepeatedCall;
use super::{Attempt, Failure, Superseded};
use crate::explain::no_response;
use crate::raft::LOST_DISK;
use pgleap_core::codes::{Occasion, specific};
use pgleap_core::plan::OnHost;

/// The first and the longest delay before a failed call is repeated.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// Timeout of a call that is repeated.
const RPC_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) type Goal<'g> = (Code, &'g str);
/// What a repeated call is to achieve: the code to show while it fails, and a verb phrase such as "accept writes".
/// A connection to an agent that takes part in the switchover.
pub(super) struct AgentConnection {
    host: String,
    /// Its name in messages, such as "pooler pool-1" or "the old primary".
    name: String,
    pub(super) client: TrafficCalls,
}

impl AgentConnection {
    /// Puts the name of the agent and its host before each of its notes.
    pub(super) fn notes(&self, notes: Vec<String>) -> Vec<String> {
        notes.into_iter().map(|note| format!("{} (host {}): {note}", self.name, self.host)).collect()
    }

    /// Waits for the response to one call, until `until` at the latest.
    pub(super) async fn answer<T>(
        &self,
        until: Instant,
        what: &str,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Failure> {
        let AgentConnection { host, name, .. } = self;
        match tokio::time::timeout_at(until, call).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => {
                let (error, evidence) = with_evidence(&status);
                let reason = error.context(format!("{name} (host {host}) could not {what}"));
                let again = status.code() == tonic::Code::DeadlineExceeded;
                Err(Failure { reason: Box::new(reason), evidence, again })
            }
            Err(_) => {
                let message = format!("{name} (host {host}) could not {what} in time");
                Err(Failure::transient(Diagnostic::new(Code::PauseLimitExceeded, message)))
            }
        }
    }
}

impl Attempt<'_> {
    /// Connects to the agent of a pooler, balancer or primary, with a handshake to make sure that it is the
    /// agent that the log knows.
    pub(super) async fn connect<T>(&self, at: &OnHost<T>, name: String) -> Result<AgentConnection, Failure> {
        let unreachable = |error: Unreachable| {
            let reason = match error.cause {
                Cause::Connection(_) => error.diagnostic().with_code(Code::AttemptAgentUnreachable),
                Cause::Mismatch(mismatch) => mismatch,
            };
            Failure::permanent(reason.context(&name))
        };
        self.handshake().greet(&at.host, &at.agent, RecordWhen::Generation).await.map_err(unreachable)?;
        let client = self.task.context.agents.traffic(&at.host, &at.agent).await.map_err(unreachable)?;
        Ok(AgentConnection { host: at.host.clone(), name, client })
    }

    pub(super) fn handshake(&self) -> Handshake<'_> {
        self.task.context.handshake()
    }

    /// Repeats a call until it succeeds, for steps of the switchover that must happen. Other calls run
    /// meanwhile, and the status shows what the switchover waits for. None: the call failed, and the operator
    /// has abandoned the host.
    ///
    /// Superseded: the agent knows a newer token, or this coordinator no longer leads.
    pub(super) async fn call_until_done<T, A, F>(
        &self,
        at: &OnHost<A>,
        name: &str,
        goal: Goal<'_>,
        call: impl Fn(TrafficCalls) -> F,
    ) -> Result<Option<T>, Superseded>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
        let (mut greeted, mut calls) = (false, RepeatedCall::default());
        loop {
            // Read this before the call, so that a host abandoned meanwhile is called at least once more.
            let abandoned = self.is_abandoned(&at.host);
            let why = match self.task.context.agents.traffic(&at.host, &at.agent).await {
                Err(Unreachable { cause: Cause::Mismatch(error), .. }) => error,
                Err(Unreachable { cause: Cause::Connection(why), .. }) => Diagnostic::unspecified(why),
                Ok(client) => match calls.send(call(client), RPC_TIMEOUT).await {
                    Some(Ok(reply)) => {
                        self.task.context.live.traffic(&self.token.operation, |now| {
                            now.waiting.remove(name);
                        });
                        return Ok(Some(reply.into_inner()));
                    }
                    Some(Err(status)) => {
                        if status.code() == tonic::Code::Aborted {
                            self.waits(at, name, goal, self.stale_token(&status));
                            return Err(Superseded);
                        }
                        // Clients may be waiting, so repeat the call at once after a handshake. Only the first
                        // time, to avoid a busy loop.
                        if self.handshake().again(&at.host, &at.agent, &status).await && !greeted {
                            greeted = true;
                            continue;
                        }
                        if status.code() == tonic::Code::Unavailable {
                            self.task.context.agents.forget(&at.host, &at.agent);
                        }
                        status_diagnostic(&status)
                    }
                    None => {
                        self.task.context.agents.forget(&at.host, &at.agent);
                        Diagnostic::unspecified(no_response(RPC_TIMEOUT))
                    }
                },
            };
            if self.task.context.raft.latest().leading != Some(self.task.context.term) {
                return Err(Superseded);
            }
            if abandoned {
                tracing::warn!(host = at.host, %why, "no longer waiting for {name} to {}", goal.1);
                return Ok(None);
            }
            self.waits(at, name, goal, why);
            backoff.wait().await;
        }
    }

    /// Whether the operator has abandoned `host`, according to the log.
    pub(super) fn is_abandoned(&self, host: &str) -> bool {
        self.task.context.known().is_some_and(|known| known.abandoned.contains(host))
    }

    pub(super) fn waits<T>(&self, at: &OnHost<T>, name: &str, (code, what): Goal<'_>, cause: Diagnostic) {
        let code = wait_code(code, &cause);
        self.task.context.live.traffic(&self.token.operation, |now| {
            let since = now.waiting.get(name).map_or_else(Timestamp::now, |waiting| waiting.since);
            let (host, operation) = (&at.host, &self.token.operation);
            let why = cause
                .with_code(code)
                .context(format!("waiting since {since:.0} for {name} (host {host}) to {what}"))
                .with_hint(format!(
                    "If the host is permanently lost, run \"pgleap abandon {operation} {host}\"."
                ));
            now.waiting.insert(name.to_owned(), TrafficWait { since, why });
        });
    }

    /// The error when the agent knows a newer token: another coordinator is the leader, or this log was restored
    /// from an old copy.
    fn stale_token(&self, status: &Status) -> Diagnostic {
        status_diagnostic(status)
            .with_code(Code::AbortStaleFencingToken)
            .context(format!(
                "its agent has a newer fencing token for operation \"{}\"",
                self.token.operation
            ))
            .with_detail(
                "Another coordinator has become the leader or, if this persists, the data directory of this \
                     coordinator was restored from an older copy.",
            )
            .with_hint(LOST_DISK)
    }
}

/// The code of a wait for a goal, unless its cause has a more specific one.
fn wait_code(goal: Code, cause: &Diagnostic) -> Code {
    match (goal, specific(Occasion::Attempt, cause)) {
        (Code::AbortSourceFenced | Code::AbortTargetNotResumed | Code::AbortPoolerPaused, _)
            if cause.is(Code::AbortStaleFencingToken) =>
        {
            Code::AbortStaleFencingToken
        }
        (Code::TargetStillFenced, Some(Code::AttemptPrimaryUnavailable | Code::TargetIsStandby)) => {
            Code::TargetIsStandby
        }
        (Code::ReverseReplicationNotStarted, Some(Code::SourceNoLongerFenced)) => Code::SourceNoLongerFenced,
        _ => goal,
    }
}
