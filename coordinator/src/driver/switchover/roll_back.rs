//! Returns clients to the source after the log has permanently ruled the decision out. It does not wait for
//! abandoned hosts, or for a primary that its cluster has replaced.

use futures::future::join_all;
use pgleap_proto::Code;
use pgleap_proto::traffic::{AbortRequest, ResumeRequest};
use tokio::time::Instant;

use super::waited::Answered;
use super::{Attempt, Superseded};
use pgleap_core::plan::Side;
use pgleap_core::state::Command;

impl Attempt<'_> {
    pub(super) async fn roll_back(&self) -> Result<(), Superseded> {
        let waited_us = self.return_to_source().await?;
        let (operation, attempt) = self.names();
        self.task.propose(Command::SwitchoverUndone { operation, attempt, waited_us }).await?;
        Ok(())
    }

    /// Opens the source to clients again. Returns how long they waited.
    pub(super) async fn return_to_source(&self) -> Result<Option<u64>, Superseded> {
        let (from, to) = (self.switchover.to.other(), self.switchover.to);
        // Clients wait only for the source, so it does not wait for the target, which stays fenced in any case.
        let clients = async {
            self.abort(from).await?;
            self.resume_poolers(from).await
        };
        let (target, clients) = tokio::join!(self.abort(to), clients);
        target.and(clients)
    }

    async fn abort(&self, side: Side) -> Result<(), Superseded> {
        let request = AbortRequest {
            token: Some(self.token.clone()),
            cluster: Some(self.topology.cluster.clone()),
            side: side.message(),
            writer: self.switchover.to.other().message(),
            unopened: false,
        };
        let goal = if side == self.switchover.to {
            (Code::AbortTargetNotResumed, "resume replication")
        } else {
            (Code::AbortSourceFenced, "accept connections again")
        };
        let name = format!("the {side} primary");
        let aborted = self.call_until_done(self.topology.leader(side), &name, goal, |mut client| {
            let request = request.clone();
            async move { client.abort(request).await }
        });
        let own = [side];
        tokio::select! {
            biased;
            aborted = aborted => aborted.map(drop),
            _ = self.wait_for_failover(&own) => Ok(()),
        }
    }

    /// Points every pooler to the primary of `side` and resumes clients. Repeats each call until it succeeds.
    /// Returns how long clients waited in this attempt, in microseconds.
    pub(super) async fn resume_poolers(&self, side: Side) -> Result<Option<u64>, Superseded> {
        let resumed = self.topology.poolers.iter().map(|at| async move {
            let request = ResumeRequest {
                token: Some(self.token.clone()),
                pooler: at.what.name.clone(),
                to: side.message(),
                definition: Some(at.what.clone()),
                old_leader: self.topology.cluster.old_leader.clone(),
                new_leader: self.topology.cluster.new_leader.clone(),
            };
            let name = format!("pooler {}", at.what.name);
            let what = format!("resume with the {side} primary");
            let code =
                if side == self.switchover.to { Code::PoolerNotResumed } else { Code::AbortPoolerPaused };
            let resumed = self.call_until_done(at, &name, (code, &what), |mut client| {
                let request = request.clone();
                async move { client.resume(request).await }
            });
            Ok(resumed.await?.map(|reply| (reply, Instant::now())))
        });
        let answers: Vec<Answered> =
            join_all(resumed).await.into_iter().collect::<Result<_, Superseded>>()?;
        Ok(self.waited(&answers))
    }
}
