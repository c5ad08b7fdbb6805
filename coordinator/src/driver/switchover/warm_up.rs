//! The last moment before the pause: takes work out of it that cannot be done earlier.

use std::time::Duration;

use futures::future::{join_all, try_join};
use pgleap_core::check::DIRECT_CLIENTS;
use pgleap_proto::traffic::{CloseIdleRequest, TerminateIdleRequest, WarmUpRequest};
use tokio::time::Instant;

use super::calls::AgentConnection;
use super::prepare::Participants;
use super::{Attempt, Failure};

/// An unresponsive pooler has timed out by then.
const POOLER_TIMEOUT: Duration = Duration::from_secs(5);
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(30);

impl Attempt<'_> {
    /// A pooler that fails here delays nothing: the pause itself reports what is wrong with it.
    pub(super) async fn close_idle_servers(&self, participants: &Participants) {
        let until = Instant::now() + POOLER_TIMEOUT;
        let calls = self.poolers().zip(&participants.poolers).map(|(at, party)| {
            let request = CloseIdleRequest {
                token: Some(self.token.clone()),
                pooler: at.what.name.clone(),
                hold_ms: self.operation.plan.traffic.hold_ms,
            };
            let mut client = party.client.clone();
            async move { party.answer(until, "close idle connections", client.close_idle(request)).await }
        });
        for failure in join_all(calls).await.into_iter().filter_map(Result::err) {
            tracing::info!(reason = %failure.reason, "idle server connections will be closed during the pause");
        }
    }

    /// Returns whether the source has spent time on this. What is left, the fence terminates.
    pub(super) async fn terminate_idle_clients(&self, participants: &Participants) -> bool {
        if participants.poolers.is_empty()
            || !self.switchover.accepted.iter().any(|name| name == DIRECT_CLIENTS)
        {
            return false;
        }
        let mut poolers = Vec::new();
        for reply in self.server_processes(participants, true, Instant::now() + POOLER_TIMEOUT).await {
            let Ok(reply) = reply else { return false };
            poolers.push(reply);
        }
        let (source, mut client) = (&participants.source, participants.source.client.clone());
        let request = TerminateIdleRequest { token: Some(self.token.clone()), poolers };
        let call = client.terminate_idle(request);
        match source.answer(Instant::now() + PRIMARY_TIMEOUT, "terminate idle sessions", call).await {
            Ok(reply) if reply.terminated == 0 => return false,
            Ok(reply) => tracing::info!(sessions = reply.terminated, "terminated idle direct clients"),
            Err(failure) => {
                tracing::info!(reason = %failure.reason, "idle sessions will be terminated during the pause")
            }
        }
        true
    }

    /// A primary that fails here would fail in the pause, too, so no client is paused for it. Returns how long
    /// source and target took.
    pub(super) async fn warm_up_leaders(
        &self,
        participants: &Participants,
    ) -> Result<[Duration; 2], Failure> {
        let source = self.warm_up(&participants.source, false, "prepare to hand over");
        let target = self.warm_up(&participants.target, true, "prepare to accept writes");
        try_join(source, target).await.map(<[Duration; 2]>::from)
    }

    async fn warm_up(&self, leader: &AgentConnection, target: bool, what: &str) -> Result<Duration, Failure> {
        let (mut client, began) = (leader.client.clone(), Instant::now());
        let call = client.warm_up(WarmUpRequest { token: Some(self.token.clone()), target });
        leader.answer(began + PRIMARY_TIMEOUT, what, call).await?;
        Ok(began.elapsed())
    }
}
