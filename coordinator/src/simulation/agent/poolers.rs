//! The agent prepares, pauses, redirects and resumes poolers. It also guarantees that every pause ends: at
//! the deadline, clients continue on the only primary whose agent reports that it accepts them.

use std::sync::Arc;
use std::time::Duration;

use pgleap_proto::Diagnostic;
use pgleap_proto::traffic::{ArmPoolerRequest, Leader, PauseReply, PauseRequest, ResumeRequest};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::AgentModel;
use super::journal::{Order, PendingPause};
use super::primaries::{Call, expired, side_of};
use crate::simulation::invariants::pooler_follows_writer;
use crate::simulation::network::transmit;
use pgleap_core::state::Side;

/// How often the agent queries the primaries.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// One pooler of one operation, locked while the agent works on it.
#[derive(Default)]
pub(super) struct Slot {
    ready: Option<(Order, ArmPoolerRequest)>,
    pending_pause: Option<u64>,
}

type Key = (String, String);

impl Call {
    pub(super) async fn arm_pooler(self, request: ArmPoolerRequest) -> Result<(), Diagnostic> {
        let key =
            (self.operation.clone(), request.pooler.as_ref().map(|p| p.name.clone()).unwrap_or_default());
        let mut slot = self.agent.slot(&key).await;
        if slot.pending_pause.is_some()
            && self.agent.journal(|journal| journal.pending_pause.contains_key(&key))
        {
            return Err(Diagnostic::unspecified("the pooler is still paused by an earlier attempt"));
        }
        slot.ready = None;
        self.work_on_pooler().await?;
        slot.ready = Some((self.token, request));
        Ok(())
    }

    pub(super) async fn pause(self, request: &PauseRequest) -> Result<PauseReply, Diagnostic> {
        let key = (self.operation.clone(), request.pooler.clone());
        let mut slot = self.agent.slot(&key).await;
        let armed = slot.ready.as_ref().filter(|(token, _)| *token == self.token);
        let Some((_, armed)) = armed.cloned() else {
            return Err(expired("the pooler is not prepared for this attempt"));
        };
        let sim = self.agent.sim();
        let hold = Duration::from_millis(request.hold_ms);
        let pending_pause = PendingPause {
            id: sim.draw(rand::Rng::next_u64),
            armed,
            deadline: sim.wall(&self.agent.host).as_millisecond() + request.hold_ms as i64,
            hold_ms: request.hold_ms,
        };
        self.agent.journal(|journal| journal.pending_pause.insert(key.clone(), pending_pause.clone()));
        slot.pending_pause = Some(pending_pause.id);
        drop(self.agent.spawn(self.agent.clone().enforce_deadline(
            key.clone(),
            pending_pause,
            Instant::now() + hold,
        )));
        self.work_on_pooler().await?;
        if sim.fault(sim.profile.failing_calls) {
            sleep(Duration::from_millis(request.acquire_ms)).await;
            slot.pending_pause = None;
            self.agent.journal(|journal| journal.pending_pause.remove(&key));
            return Ok(PauseReply { reason: "in use".to_owned(), ..PauseReply::default() });
        }
        sim.count("pauses", format_args!("{} is paused", key.1));
        let mut world = sim.world.lock().unwrap();
        if let Some(pooler) = world.of(&key.0).poolers.get_mut(&key.1) {
            pooler.paused = true;
        }
        Ok(PauseReply { paused: true, ..PauseReply::default() })
    }

    pub(super) async fn resume(self, request: &ResumeRequest) -> Result<(), Diagnostic> {
        let key = (self.operation.clone(), request.pooler.clone());
        let mut slot = self.agent.slot(&key).await;
        self.work_on_pooler().await?;
        self.agent.resume_on(&key, &mut slot, side_of(request.to));
        Ok(())
    }

    async fn work_on_pooler(&self) -> Result<(), Diagnostic> {
        let sim = self.agent.sim();
        sleep(sim.between(0, 10)).await;
        if sim.fault(sim.profile.failing_calls) {
            Err(Diagnostic::unspecified("simulated pooler failure"))
        } else {
            Ok(())
        }
    }
}

impl AgentModel {
    async fn slot(&self, key: &Key) -> OwnedMutexGuard<Slot> {
        let slot: Arc<tokio::sync::Mutex<Slot>> =
            self.process.slots.lock().unwrap().entry(key.clone()).or_default().clone();
        slot.lock_owned().await
    }

    /// Points the pooler to a cluster and resumes it.
    fn resume_on(&self, key: &Key, slot: &mut Slot, to: Side) {
        let sim = self.sim();
        let writer = sim.ledger.lock().unwrap().write_owner(&key.0);
        sim.check("poolers follow the write owner", pooler_follows_writer::check(&key.1, to, writer));
        sim.note(format_args!("{} resumes on the {to} cluster", key.1));
        if let Some(pooler) = sim.world.lock().unwrap().of(&key.0).poolers.get_mut(&key.1) {
            (pooler.to, pooler.paused) = (to, false);
        }
        (slot.ready, slot.pending_pause) = (None, None);
        self.journal(|journal| journal.pending_pause.remove(key));
    }

    /// Waits for the deadline, then retries until the pooler is resumed.
    async fn enforce_deadline(self, key: Key, pending_pause: PendingPause, deadline: Instant) {
        sleep_until(deadline).await;
        let sim = self.sim();
        loop {
            sim.awake(&self.host).await;
            let mut slot = self.slot(&key).await;
            if slot.pending_pause != Some(pending_pause.id) {
                return;
            }
            drop(slot);
            let (source, target) = tokio::join!(
                self.is_open(&pending_pause.armed.source),
                self.is_open(&pending_pause.armed.target)
            );
            let open = match (source == Some(true), target == Some(true)) {
                (true, false) => &pending_pause.armed.source,
                (false, true) => &pending_pause.armed.target,
                _ => &None,
            };
            slot = self.slot(&key).await;
            if let (Some(primary), true) = (open, slot.pending_pause == Some(pending_pause.id)) {
                sim.count(
                    "pauses ended by agents",
                    format_args!("{}: the pause of {} is over", self.host, key.1),
                );
                return self.resume_on(&key, &mut slot, side_of_primary(primary));
            }
            drop(slot);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether a primary accepts clients, according to its agent. `None`: the agent is unreachable.
    async fn is_open(&self, primary: &Option<Leader>) -> Option<bool> {
        let sim = self.sim();
        let primary = primary.as_ref()?;
        let host = primary.node.as_ref()?.host.clone();
        let query = async {
            if !transmit(&sim, &self.host, &host).await || sim.hosts[&host].incarnation().is_none() {
                return None;
            }
            let side = side_of_primary(primary);
            let open = {
                let mut world = sim.world.lock().unwrap();
                world.clusters.values_mut().find(|cluster| cluster.has_host(&host)).map(|c| c.side(side).open)
            };
            if transmit(&sim, &host, &self.host).await { open } else { None }
        };
        timeout(RPC_TIMEOUT, query).await.ok().flatten()
    }

    /// Takes over pauses that an earlier incarnation of the agent started. The host's clock may have jumped, but a
    /// pause never lasts longer than planned.
    pub(super) fn take_over_pauses(&self) {
        let pending_pause: Vec<(Key, PendingPause)> = self.journal(|journal| {
            journal
                .pending_pause
                .iter()
                .map(|(key, pending_pause)| (key.clone(), pending_pause.clone()))
                .collect()
        });
        let now = self.sim().wall(&self.host).as_millisecond();
        for (key, pending_pause) in pending_pause {
            let left = u64::try_from(pending_pause.deadline - now).unwrap_or(0).min(pending_pause.hold_ms);
            let slot = Slot { ready: None, pending_pause: Some(pending_pause.id) };
            self.process.slots.lock().unwrap().insert(key.clone(), Arc::new(tokio::sync::Mutex::new(slot)));
            let deadline = Instant::now() + Duration::from_millis(left);
            drop(self.spawn(self.clone().enforce_deadline(key, pending_pause, deadline)));
        }
    }
}

/// The cluster of a primary, by the name of its node.
fn side_of_primary(primary: &Leader) -> Side {
    let name = primary.node.as_ref().map(|node| node.name.as_str()).unwrap_or_default();
    if name.contains("-new-") { Side::New } else { Side::Old }
}
