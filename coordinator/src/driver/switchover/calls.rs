//! Calls to agents during a switchover. Before the decision a deadline bounds them; after it the coordinator
//! repeats them until they succeed.

use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;
use tonic::{Code, Response, Status};

use super::super::agent_handshake::{Handshake, RecordWhen};
use super::super::agents::{TrafficCalls, Unreachable};
use super::super::backoff::Backoff;
use super::super::live::TrafficWait;
use super::{Attempt, Failure, Superseded};
use crate::explain::explain_status;
use pgleap_core::plan::OnHost;
use crate::raft::LOST_DISK;

/// Wait between two calls to an agent that does not answer or cannot do it yet: the first and the longest.
const AGAIN: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// Longest wait for the answer to a call that is repeated.
const ANSWER: Duration = Duration::from_secs(20);

/// A connection to an agent that takes part in the switchover.
pub(super) struct AgentConnection {
    host: String,
    /// Its name in messages, such as "pooler pool-1" or "the old leader".
    name: String,
    pub(super) client: TrafficCalls,
}

impl AgentConnection {
    /// Puts the name of the agent and its host before each of its notes.
    pub(super) fn notes(&self, notes: Vec<String>) -> Vec<String> {
        notes.into_iter().map(|note| format!("{} (host {}): {note}", self.name, self.host)).collect()
    }

    /// Waits for the answer to one call, until `until` at the latest.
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
                let mut lines = explain_status(&status);
                // Agents put the evidence on the lines below the message.
                let evidence = lines.find('\n').map(|end| lines.split_off(end)).unwrap_or_default();
                let evidence = evidence.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect();
                let reason = format!("{name} (host {host}) could not {what}: {lines}");
                Err(Failure { reason, evidence, again: status.code() == Code::DeadlineExceeded })
            }
            Err(_) => Err(Failure::passing(format!("{name} (host {host}) could not {what} in time"))),
        }
    }
}

impl Attempt<'_> {
    /// Connects to the agent of a pooler, balancer or leader, and greets it to make sure that it is the agent
    /// the log knows.
    pub(super) async fn connect<T>(&self, at: &OnHost<T>, name: String) -> Result<AgentConnection, Failure> {
        let greeted = self.handshake().greet(&at.host, &at.agent, RecordWhen::Generation).await;
        greeted.map_err(|cause| {
            let (host, address) = (at.host.clone(), at.agent.clone());
            Failure::lasting(format!("{name}: {}", Unreachable { host, address, cause }))
        })?;
        let client = self.task.context.agents.traffic(&at.host, &at.agent).await;
        let client = client.map_err(|error| Failure::lasting(format!("{name}: {error}")))?;
        Ok(AgentConnection { host: at.host.clone(), name, client })
    }

    pub(super) fn handshake(&self) -> Handshake<'_> {
        self.task.context.handshake()
    }

    /// Repeats a call until it succeeds, for steps of the switchover that must happen. Other calls run
    /// meanwhile, and the status shows what the switchover waits for. None: the call failed, and the operator
    /// has given up the host.
    ///
    /// Superseded: the agent knows a newer token, or this coordinator no longer leads.
    pub(super) async fn call_until_done<T, A, F>(
        &self,
        at: &OnHost<A>,
        name: &str,
        what: &str,
        call: impl Fn(TrafficCalls) -> F,
    ) -> Result<Option<T>, Superseded>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut backoff = Backoff::new(AGAIN.0, AGAIN.1);
        let mut greeted = false;
        loop {
            // Read this before the call, so that a host given up meanwhile is asked at least once more.
            let given_up = self.is_given_up(&at.host);
            let why = match self.task.context.agents.traffic(&at.host, &at.agent).await {
                Err(error) => error.cause,
                Ok(client) => match tokio::time::timeout(ANSWER, call(client)).await {
                    Ok(Ok(reply)) => {
                        self.task.context.live.traffic(&self.token.operation, |now| {
                            now.waiting.remove(name);
                        });
                        return Ok(Some(reply.into_inner()));
                    }
                    Ok(Err(status)) => {
                        if status.code() == Code::Aborted {
                            self.waits(at, name, what, &self.ahead(&status));
                            return Err(Superseded);
                        }
                        // Clients may be waiting, so repeat the call at once after a greeting. Only the first
                        // time, to avoid a busy loop.
                        if self.handshake().again(&at.host, &at.agent, &status).await && !greeted {
                            greeted = true;
                            continue;
                        }
                        if status.code() == Code::Unavailable {
                            self.task.context.agents.forget(&at.host, &at.agent);
                        }
                        explain_status(&status)
                    }
                    Err(_) => {
                        self.task.context.agents.forget(&at.host, &at.agent);
                        format!("no answer within {} s", ANSWER.as_secs())
                    }
                },
            };
            if self.task.context.raft.latest().leading != Some(self.task.context.term) {
                return Err(Superseded);
            }
            if given_up {
                tracing::warn!(host = at.host, why, "{name} was to {what}, and is not waited for any more");
                return Ok(None);
            }
            self.waits(at, name, what, &why);
            backoff.wait().await;
        }
    }

    /// Whether the operator has given up `host`, by the log.
    pub(super) fn is_given_up(&self, host: &str) -> bool {
        self.task.context.known().is_some_and(|known| known.abandoned.contains(host))
    }

    pub(super) fn waits<T>(&self, at: &OnHost<T>, name: &str, what: &str, why: &str) {
        self.task.context.live.traffic(&self.token.operation, |now| {
            let since = now.waiting.get(name).map_or_else(Timestamp::now, |waiting| waiting.since);
            let (host, operation) = (&at.host, &self.token.operation);
            let why = format!(
                "{name} (host {host}) is to {what} since {since:.0}: {why}; if host {host} never comes back: pgleap abandon {operation} \
                 {host}"
            );
            now.waiting.insert(name.to_owned(), TrafficWait { since, why });
        });
    }

    /// The message when the agent knows a newer token: another coordinator leads, or this log was restored
    /// from an old copy.
    fn ahead(&self, status: &Status) -> String {
        format!(
            "it knows a later fencing token of operation {} ({}): another coordinator leads by now, or, if this lasts, the data \
             directory of this one was restored from an older copy: {LOST_DISK}",
            self.token.operation,
            explain_status(status)
        )
    }
}
