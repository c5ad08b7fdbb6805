//! Failovers of either cluster once an operation is ready for switchover, also during an attempt. The standby may
//! lag, though not behind the latest switchover, and there may be no slot that can send the missing rows. The former
//! primary becomes the standby at once.
//! Row counts serve as WAL positions.

use std::time::Duration;

use pgleap_proto::step::Failover;
use rand::RngExt;
use tokio::time::sleep;

use super::invariants::continuity;
use super::sim::{Shared, Sim};
use super::world::Cluster;
use pgleap_core::state::{Operation, Side, Stage, Status};

/// How long adoption and repair may take without faults.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);

/// What failovers have done to the replication between the old and the new cluster.
#[derive(Debug, Default)]
pub(super) struct Replication {
    /// The subscriber's position when a failover interrupted replication. `None`: it is not interrupted.
    pub(super) interrupted_at: Option<u64>,
    /// The target of an attempt had caught up by then, so the attempt may still be decided.
    pub(super) was_caught_up: bool,
    /// The position at which the target of an attempt last caught up.
    pub(super) marker: u64,
    /// No slot can send the rows from that position on.
    lacks_slot: bool,
    /// Rows differ even after the subscriber has caught up. Agents do not know this.
    pub(super) differs: bool,
    /// Rounds of replication until the recorded gap is repaired. 0: none is recorded.
    repair_rounds: u32,
    /// A gap has been repaired.
    pub(super) was_repaired: bool,
}

impl Replication {
    pub(super) fn has_recorded_gap(&self) -> bool {
        self.repair_rounds > 0
    }

    /// Resumes replication as the subscriber's agent does. It finds a gap only if the request describes the failover.
    pub(super) fn resume(&mut self, sim: &Sim, failover: &Failover) {
        let Some(origin) = self.interrupted_at.take() else { return };
        self.was_caught_up = false;
        let skips = std::mem::take(&mut self.lacks_slot) && (failover.promoted || failover.fork_lsn > 0);
        let is_ahead = (1..origin).contains(&failover.fork_lsn);
        if skips || is_ahead || failover.compare {
            sim.count("gaps", format_args!("replication resumes with a gap: {failover:?}"));
            self.repair_rounds = sim.draw(|rng| rng.random_range(30..120));
        } else {
            sim.count("failovers without a gap", format_args!("replication resumes: {failover:?}"));
        }
    }

    /// Repairs a part of the recorded gap.
    pub(super) fn repair(&mut self) {
        if self.repair_rounds == 1 {
            (self.differs, self.was_repaired) = (false, true);
        }
        self.repair_rounds = self.repair_rounds.saturating_sub(1);
    }
}

/// Injects failovers until the healing phase begins.
pub(super) async fn inject(sim: Shared) {
    loop {
        // Some follow the previous one before replication has resumed.
        sleep(if sim.chance(0.25) { sim.between(1_500, 4_000) } else { sim.between(15_000, 45_000) }).await;
        if sim.is_healing() {
            return;
        }
        inject_one(&sim);
    }
}

/// Called before an agent handles a call of the pause, which is too short for [`inject`] to meet it.
pub(super) fn inject_during_attempt(sim: &Sim) {
    if sim.profile.failovers && !sim.is_healing() && sim.chance(0.12) {
        inject_one(sim);
    }
}

fn inject_one(sim: &Sim) {
    let side = if sim.chance(0.5) { Side::Old } else { Side::New };
    let (ledger, mut world) = (sim.ledger.lock().unwrap(), sim.world.lock().unwrap());
    let Some(operation) = ledger
        .state
        .active()
        .find(|operation| operation.may_adopt() || operation.status == Status::Switching)
    else {
        return;
    };
    let cluster = world.of(&operation.id);
    // Otherwise the plan's primary would be promoted again, which its agent handles as a restart.
    if operation.timeline(side) == cluster.side(side).timeline() {
        fail_over(sim, cluster, side, operation.traffic.writer);
        let stage = operation.traffic.switchover.as_ref().map(|switchover| switchover.stage);
        cluster.side(side).is_former_lost = stage.is_some() && sim.chance(0.7);
        match stage {
            Some(Stage::Decided) => sim.trace.count("failovers after a decision"),
            Some(_) => sim.trace.count("failovers before a decision"),
            None => {}
        }
    }
}

fn fail_over(sim: &Sim, cluster: &mut Cluster, side: Side, writer: Side) {
    let (lag, lacks_slot) = sim.draw(|rng| (rng.random_range(0..4_u64), rng.random_bool(0.4)));
    let kind = if side == writer { "publisher failovers" } else { "subscriber failovers" };
    sim.count(kind, format_args!("the {side} cluster fails over: lag {lag}, lacks a slot {lacks_slot}"));
    sim.trace.count(if side == Side::Old { "old cluster failovers" } else { "new cluster failovers" });
    if continuity::check(&cluster.replication).is_ok() {
        cluster.replication.was_caught_up = !cluster.old.applying && !cluster.new.applying;
    }
    let marker = cluster.replication.marker;
    let promoted = cluster.side(side);
    promoted.is_half_open = !promoted.open;
    promoted.row_count -= lag.min(promoted.row_count.saturating_sub(marker) / 2);
    promoted.forks.push(promoted.row_count);
    // An asynchronous failover of the write owner loses acknowledged rows.
    let (rows, origin) = (cluster.side(writer).row_count, cluster.side(writer.other()).row_count);
    cluster.rows = rows;
    cluster.side(writer.other()).row_count = origin.min(rows);
    cluster.replication.interrupted_at.get_or_insert(origin);
    cluster.replication.lacks_slot |= lacks_slot;
    cluster.replication.differs |= lacks_slot || origin > rows;
}

/// After the faults: checks that continuity returns without an operator, unless a step has failed or is held.
pub(super) async fn wait_for_continuity(sim: &Sim) {
    let needs_operator = |operation: &Operation| {
        operation.place.hold.is_some()
            || matches!(&operation.status, Status::Stopped(stop) if stop.step.is_some())
    };
    let check = || {
        let (ledger, mut world) = (sim.ledger.lock().unwrap(), sim.world.lock().unwrap());
        let mut unattended = ledger.state.active().filter(|operation| !needs_operator(operation));
        unattended.try_for_each(|operation| continuity::check(&world.of(&operation.id).replication))
    };
    let deadline = sim.elapsed() + RECOVERY_TIMEOUT;
    while check().is_err() && sim.elapsed() < deadline {
        sleep(Duration::from_secs(1)).await;
    }
    sim.check("everything heals", check());
}
