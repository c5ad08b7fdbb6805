//! The two primaries in a switchover. The calls of one operation are serialized on each of the two roles. A
//! call fails if a newer token arrived while it waited.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use pgleap_proto::traffic::{
    AbortRequest, ArmSourceRequest, ArmTargetRequest, FenceReply, FenceRequest, FollowRequest, LeadRequest,
    SealRequest, SettleReply, SettleRequest, SlotAt,
};
use pgleap_proto::{Code, Diagnostic};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, sleep_until};

use super::AgentModel;
use super::journal::{FenceRecord, Order};
use crate::simulation::sim::Shared;
use crate::simulation::world::{Cluster, SideState};
use pgleap_core::state::Side;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

type Role<T> = Arc<tokio::sync::Mutex<Option<T>>>;

/// What one operation has prepared on this host.
#[derive(Default)]
pub(super) struct Armed {
    newest: Mutex<Order>,
    source: Role<Source>,
    target: Role<Target>,
}

/// The publisher.
pub(super) struct Source {
    token: Order,
    side: Side,
    fenced: Option<(Instant, u64)>,
}

/// The subscriber.
pub(super) struct Target {
    token: Order,
    side: Side,
}

/// A call whose token was accepted.
pub(super) struct Call {
    pub(super) agent: AgentModel,
    pub(super) operation: String,
    pub(super) token: Order,
}

pub(super) fn side_of(side: i32) -> Side {
    if side == Side::New.message() { Side::New } else { Side::Old }
}

pub(super) fn expired(message: &str) -> Diagnostic {
    Diagnostic::new(Code::AttemptExpired, message)
}

impl Call {
    fn sim(&self) -> Shared {
        self.agent.sim()
    }

    fn armed(&self) -> Arc<Armed> {
        let armed =
            self.agent.process.armed.lock().unwrap().entry(self.operation.clone()).or_default().clone();
        let mut newest = armed.newest.lock().unwrap();
        *newest = (*newest).max(self.token);
        drop(newest);
        armed
    }

    async fn lock<T>(&self, role: Role<T>) -> Result<OwnedMutexGuard<Option<T>>, Diagnostic> {
        let held = role.lock_owned().await;
        let newest = *self.armed().newest.lock().unwrap();
        if newest > self.token { Err(expired("the call has been superseded")) } else { Ok(held) }
    }

    async fn source(&self) -> Result<OwnedMutexGuard<Option<Source>>, Diagnostic> {
        self.lock(self.armed().source.clone()).await
    }

    async fn target(&self) -> Result<OwnedMutexGuard<Option<Target>>, Diagnostic> {
        self.lock(self.armed().target.clone()).await
    }

    fn world<T>(&self, work: impl FnOnce(&Shared, &mut Cluster) -> T) -> T {
        let sim = self.sim();
        work(&sim, sim.world.lock().unwrap().of(&self.operation))
    }

    fn side(&self, side: Side) -> SideState {
        self.world(|_, cluster| cluster.side(side).clone())
    }

    fn check_primary(&self, side: Side) -> Result<(), Diagnostic> {
        if self.side(side).is_primary(&self.agent.host) {
            return Ok(());
        }
        Err(Diagnostic::new(Code::NodeIsStandby, format!("the {side} primary has become a standby")))
    }

    /// Takes some time, and may fail.
    async fn work(&self) -> Result<(), Diagnostic> {
        let sim = self.sim();
        sleep(sim.between(0, 20)).await;
        if sim.fault(sim.profile.failing_calls) {
            Err(Diagnostic::unspecified("simulated server failure"))
        } else {
            Ok(())
        }
    }

    pub(super) async fn arm_source(self, request: &ArmSourceRequest) -> Result<(), Diagnostic> {
        let mut held = self.source().await?;
        *held = None;
        let side = side_of(request.side);
        self.work().await?;
        self.check_primary(side)?;
        if !self.side(side).open {
            return Err(Diagnostic::new(
                Code::SourceAlreadyFenced,
                format!("the {side} primary is already fenced"),
            ));
        }
        *held = Some(Source { token: self.token, side, fenced: None });
        Ok(())
    }

    pub(super) async fn arm_target(self, request: &ArmTargetRequest) -> Result<(), Diagnostic> {
        let mut held = self.target().await?;
        *held = None;
        let side = side_of(request.side);
        self.work().await?;
        self.check_primary(side)?;
        if !self.side(side).applying {
            let message = format!("the subscriptions of the {side} primary are disabled");
            return Err(Diagnostic::new(Code::AttemptSubscriptionDisabled, message));
        }
        *held = Some(Target { token: self.token, side });
        Ok(())
    }

    pub(super) async fn fence(self, request: &FenceRequest) -> Result<FenceReply, Diagnostic> {
        let mut held = self.source().await?;
        let Some(source) = held.as_mut().filter(|source| source.token == self.token) else {
            return Err(expired("the publisher is not prepared for this attempt"));
        };
        if let Some((_, rows)) = source.fenced {
            return Ok(FenceReply { lsn: rows, ..FenceReply::default() });
        }
        let (side, deadline) = (source.side, Instant::now() + Duration::from_millis(request.hold_ms));
        let record = FenceRecord { token: self.token, sealed: false, side };
        self.agent.journal(|journal| journal.fences.insert(self.operation.clone(), record));
        self.agent.memory(|memory| memory.insert(self.operation.clone(), self.token));
        // The most dangerous moment to take an image of the host.
        if self.sim().fault(self.sim().profile.imaging) {
            self.sim().hosts[&self.agent.host].take_image(&self.sim());
        }
        let fenced = self.work().await;
        self.check_primary(side).inspect_err(|_| self.agent.forget_fence(&self.operation))?;
        self.world(|sim, cluster| cluster.open(sim, side, fenced.is_err()));
        if let Err(why) = fenced {
            self.agent.forget_fence(&self.operation);
            *held = None;
            return Err(why);
        }
        let rows = self.side(side).row_count;
        source.fenced = Some((deadline, rows));
        let agent = self.agent.clone();
        drop(self.agent.spawn(agent.lift_later(self.operation.clone(), self.token, deadline)));
        Ok(FenceReply { lsn: rows, mark: self.token.1 as i64, ..FenceReply::default() })
    }

    pub(super) async fn settle(self, request: &SettleRequest) -> Result<SettleReply, Diagnostic> {
        let held = self.target().await?;
        let Some(target) = held.as_ref().filter(|target| target.token == self.token) else {
            return Err(expired("the subscriber is not prepared for this attempt"));
        };
        let until = Instant::now() + Duration::from_millis(request.timeout_ms);
        while self.side(target.side).row_count < request.lsn {
            if Instant::now() > until {
                return Err(Diagnostic::unspecified("the subscriber did not catch up in time"));
            }
            sleep(POLL_INTERVAL).await;
            self.world(|_, cluster| cluster.replicate());
        }
        self.work().await?;
        self.check_primary(target.side)?;
        if self.world(|_, cluster| cluster.replication.has_recorded_gap()) {
            return Err(Diagnostic::new(Code::DdlNotReplicated, "replication has a gap"));
        }
        self.world(|sim, cluster| cluster.enable_subscriptions(sim, target.side, false));
        self.world(|_, cluster| cluster.replication.marker = cluster.side(target.side).row_count);
        let at = SlotAt { database: "app".to_owned(), slot: "slot".to_owned(), lsn: request.lsn };
        Ok(SettleReply { positions: vec![at], ..SettleReply::default() })
    }

    pub(super) async fn probe(self) -> Result<(), Diagnostic> {
        let held = self.target().await?;
        let target = held.as_ref().filter(|target| target.token == self.token);
        self.check_primary(
            target.ok_or_else(|| expired("the subscriber is not prepared for this attempt"))?.side,
        )
    }

    pub(super) async fn seal(self, request: &SealRequest) -> Result<(), Diagnostic> {
        let held = self.source().await?;
        let fenced = held.as_ref().filter(|source| source.token == self.token);
        let Some((source, (deadline, rows))) = fenced.and_then(|source| Some((source, source.fenced?)))
        else {
            return Err(expired("the publisher was not fenced in this attempt"));
        };
        self.work().await?;
        self.check_primary(source.side)?;
        if rows != request.lsn || self.side(source.side).open {
            return Err(Diagnostic::new(
                Code::WritesBehindFence,
                "the publisher has changed since it was fenced",
            ));
        }
        if Instant::now() >= deadline {
            return Err(expired("the fence has expired"));
        }
        self.agent.memory(|memory| memory.remove(&self.operation));
        self.agent.journal(|journal| {
            let record = journal.fences.get_mut(&self.operation).filter(|record| record.token == self.token);
            record.map(|record| record.sealed = true).ok_or_else(|| expired("the fence was lifted"))
        })
    }

    pub(super) async fn lead(self, request: &LeadRequest) -> Result<(), Diagnostic> {
        let mut held = self.target().await?;
        *held = None;
        let side = side_of(request.side);
        self.work().await?;
        self.check_primary(side)?;
        self.world(|sim, cluster| {
            cluster.enable_subscriptions(sim, side, false);
            cluster.open(sim, side, true);
        });
        Ok(())
    }

    pub(super) async fn follow(self, request: &FollowRequest) -> Result<(), Diagnostic> {
        let mut held = self.source().await?;
        *held = None;
        let side = side_of(request.side);
        self.work().await?;
        self.check_primary(side)?;
        let state = self.side(side);
        if state.open {
            return Err(Diagnostic::new(
                Code::SourceNoLongerFenced,
                format!("the {side} primary is not fenced"),
            ));
        }
        if !state.subscribed {
            return Err(Diagnostic::unspecified(format!("the {side} primary has no subscription")));
        }
        self.world(|sim, cluster| cluster.enable_subscriptions(sim, side, true));
        self.agent.forget_fence(&self.operation);
        Ok(())
    }

    pub(super) async fn abort(self, request: &AbortRequest) -> Result<(), Diagnostic> {
        let (mut source, mut target) = (self.source().await?, self.target().await?);
        (*source, *target) = (None, None);
        let (side, writer) = (side_of(request.side), side_of(request.writer));
        self.work().await?;
        if let Err(error) = self.check_primary(side) {
            if self.side(side).is_former_lost {
                return Err(error);
            }
        } else if side == writer {
            self.world(|sim, cluster| {
                cluster.enable_subscriptions(sim, side, false);
                cluster.open(sim, side, true);
            });
        } else {
            self.world(|sim, cluster| cluster.open(sim, side, false));
            if self.side(side).subscribed {
                self.world(|sim, cluster| cluster.enable_subscriptions(sim, side, true));
            }
        }
        self.agent.forget_fence(&self.operation);
        Ok(())
    }
}

impl AgentModel {
    /// Lifts the fence of this token at its deadline, unless it is sealed or gone by then.
    async fn lift_later(self, operation: String, token: Order, deadline: Instant) {
        sleep_until(deadline).await;
        let sim = self.sim();
        sim.awake(&self.host).await;
        let call = Call { agent: self.clone(), operation: operation.clone(), token };
        // Excludes the seal: either the seal is written by now, or it will find no fence.
        let mut held = call.armed().source.clone().lock_owned().await;
        let record = self.journal(|journal| journal.fences.get(&operation).cloned());
        let Some(record) = record.filter(|record| record.token == token && !record.sealed) else { return };
        sim.count("fences lifted by agents", format_args!("{}: lifts its fence", self.host));
        if call.check_primary(record.side).is_ok() {
            call.world(|sim, cluster| cluster.open(sim, record.side, true));
        }
        self.forget_fence(&operation);
        if held.as_ref().is_some_and(|source| source.token == token) {
            *held = None;
        }
    }

    /// Removes the record of a fence, because the write owner in the log is now in effect.
    fn forget_fence(&self, operation: &str) {
        self.memory(|memory| memory.remove(operation));
        self.journal(|journal| journal.fences.remove(operation));
    }

    /// Lifts the unsealed fences of an earlier incarnation at once, unless they are recorded only on disk.
    pub(super) fn take_over_fences(&self) {
        let fences: Vec<(String, FenceRecord)> = self.journal(|journal| {
            journal.fences.iter().map(|(of, record)| (of.clone(), record.clone())).collect()
        });
        let own = |operation: &String, record: &FenceRecord| {
            !record.sealed && self.memory(|memory| memory.get(operation) == Some(&record.token))
        };
        for (operation, record) in fences.into_iter().filter(|(operation, record)| own(operation, record)) {
            drop(self.spawn(self.clone().lift_later(operation, record.token, Instant::now())));
        }
    }
}
