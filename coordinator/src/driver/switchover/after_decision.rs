//! What follows the decision. Every call is idempotent, and the leading coordinator repeats it until it
//! succeeds or its cluster has failed over.

use std::pin::pin;
use std::time::Duration;

use pgleap_proto::Code;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{FollowReply, FollowRequest, LeadReply, LeadRequest};
use tokio::time::Instant;

use super::super::local_writes::led_by;
use super::{Attempt, Measured, Superseded, reach};
use pgleap_core::plan::OnHost;
use pgleap_core::state::Command;

/// How long the poolers may take before reverse replication starts without waiting for them.
const RESUME_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// The poolers log in to the target so long before the source's subscriptions do. The target's slots keep every
/// change meanwhile.
const POOLER_HEAD_START: Duration = Duration::from_millis(100);

/// How long reverse replication may take to start before the log records that clients are served without it.
const REVERSE_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// The node of the target cluster that accepts clients.
pub(super) enum Opened {
    Planned,
    Promoted,
}

impl Attempt<'_> {
    /// Opens the target to clients. The log records that before any pooler sends clients there.
    pub(super) async fn open_target(&self, measured: &mut Measured) -> Result<Opened, Superseded> {
        let (target, began) = ([self.switchover.to], Instant::now());
        let opened = tokio::select! {
            biased;
            opened = self.open(self.topology.leader(self.switchover.to)) => opened?,
            promoted = self.wait_for_failover(&target) => {
                // Recorded first, because reverting the decision checks only the plan's primary.
                self.record_opened().await?;
                self.open(&promoted).await?;
                return Ok(Opened::Promoted);
            }
        };
        let opened = match opened {
            Some(opened) => opened,
            // The target had accepted connections before its host was abandoned. There is nothing left to open; the
            // rest of the switchover can finish.
            None if self.has_opened_target() => LeadReply::default(),
            // The target never opened. The next attempt has a new fencing token, which makes every call sent
            // with this one void, and decides whether to revert the decision.
            None => return Err(Superseded),
        };
        measured.add("lead", began);
        measured.extend("lead", opened.timings);
        reach("switchover.led").await?;
        self.record_opened().await?;
        Ok(Opened::Planned)
    }

    async fn open(&self, at: &OnHost<Node>) -> Result<Option<LeadReply>, Superseded> {
        let to = self.switchover.to;
        let request = LeadRequest {
            token: Some(self.token.clone()),
            cluster: Some(led_by(&self.topology.cluster, to, at)),
            side: to.message(),
        };
        let name = format!("the {to} primary");
        self.call_until_done(at, &name, (Code::TargetStillFenced, "accept writes"), |mut client| {
            let request = request.clone();
            async move { client.lead(request).await }
        })
        .await
    }

    /// Resumes clients on the target, and starts reverse replication. Returns how long clients waited, in
    /// microseconds.
    ///
    /// An unreachable pooler must not delay reverse replication. And an unreachable source must not keep the
    /// log from recording that clients are served.
    pub(super) async fn resume_poolers_and_reverse_replication(
        &self,
        measured: &mut Measured,
    ) -> Result<Option<u64>, Superseded> {
        let resuming = Instant::now();
        let clients = async {
            let waited = self.resume_poolers(self.switchover.to).await?;
            let took = resuming.elapsed();
            reach("switchover.resumed").await?;
            Ok::<_, Superseded>((waited, took))
        };
        let mut clients = pin!(clients);
        let mut follow = pin!(self.start_reverse_replication());
        let ((pause_us, took), followed) = match tokio::time::timeout(RESUME_GRACE_PERIOD, &mut clients).await
        {
            Ok(resumed) => {
                let resumed = resumed?;
                tokio::time::sleep(POOLER_HEAD_START).await;
                // Reverse replication may never start. Record that clients are served, so that the status shows what
                // is still waited for.
                let followed = match tokio::time::timeout(REVERSE_GRACE_PERIOD, &mut follow).await {
                    Ok(followed) => followed?,
                    Err(_) => {
                        self.record_clients_served().await?;
                        follow.await?
                    }
                };
                (resumed, followed)
            }
            Err(_) => {
                let clients = async {
                    let resumed = clients.await?;
                    self.record_clients_served().await?;
                    Ok(resumed)
                };
                tokio::try_join!(clients, follow)?
            }
        };
        measured.timings.push(super::timing("resume", took));
        measured.extend("follow", followed.timings);
        Ok(pause_us)
    }

    async fn start_reverse_replication(&self) -> Result<FollowReply, Superseded> {
        let from = self.switchover.to.other();
        let (_, decided) = self.task.latest().ok_or(Superseded)?;
        let request = FollowRequest {
            token: Some(self.token.clone()),
            cluster: Some(self.topology.cluster.clone()),
            side: from.message(),
            positions: decided.positions,
        };
        let name = format!("the {from} primary");
        let goal = (Code::ReverseReplicationNotStarted, "start replicating");
        let followed = self.call_until_done(self.topology.leader(from), &name, goal, |mut client| {
            let request = request.clone();
            async move { client.follow(request).await }
        });
        let both = [from, from.other()];
        let followed = tokio::select! {
            biased;
            followed = followed => followed?.unwrap_or_default(),
            // Adopting the failover starts reverse replication.
            _ = self.wait_for_failover(&both) => FollowReply::default(),
        };
        reach("switchover.followed").await?;
        Ok(followed)
    }

    async fn record_clients_served(&self) -> Result<(), Superseded> {
        let (operation, attempt) = self.names();
        self.task.propose(Command::SwitchoverServed { operation, attempt }).await.map(drop)
    }

    pub(super) async fn record_done(
        &self,
        pause_us: Option<u64>,
        measured: Measured,
    ) -> Result<(), Superseded> {
        let (operation, attempt) = self.names();
        let parts = measured.timings.iter().map(|part| (part.name.as_str(), part.us));
        for (part, us) in parts.filter(|(name, _)| !name.contains('.')).chain(pause_us.map(|us| ("all", us)))
        {
            self.task.context.live.pauses.observe(&[("part", part)], Duration::from_micros(us));
        }
        let done = Command::SwitchoverDone { operation, attempt, pause_us, timings: measured.timings };
        self.task.propose(done).await.map(drop)
    }
}
