//! Runs one seed from beginning to end: a phase with faults, then a phase in which everything heals.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::chaos;
use super::failovers;
use super::invariants::heals;
use super::members;
use super::operators::Operator;
use super::sim::{Shared, Sim};
use pgleap_core::state::Side;

/// The simulated time in which everything has to heal.
const HEAL_TIMEOUT: Duration = Duration::from_secs(1_200);

/// The simulated time in which every member of a changing group has to become a voter.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(1_500);

/// The result of a seed.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Report {
    pub(super) seed: u64,
    /// A hash over everything that happened.
    pub(super) hash: u64,
    pub(super) simulated: Duration,
    pub(super) counts: BTreeMap<&'static str, u64>,
    /// The broken invariant, and how it was broken.
    pub(super) broken: Option<String>,
}

/// Runs one seed.
pub(super) fn seed(seed: u64, print: bool) -> Report {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without threads");
    runtime.block_on(async {
        let sim = Arc::new(Sim::new(seed, print));
        sim.note(format_args!("{:?}", sim.profile));
        tokio::select! {
            biased;
            () = alarm(&sim) => {}
            () = simulate(&sim) => {}
        }
        let report = Report {
            seed,
            hash: sim.trace.hash(),
            simulated: sim.elapsed(),
            counts: sim.trace.counts(),
            broken: sim.broken(),
        };
        // Coordinators and hosts refer to each other through the run, so end them here to free their memory.
        sim.coordinators.iter().for_each(|coordinator| {
            coordinator.crash(&sim);
        });
        sim.hosts.values().for_each(|host| {
            host.crash(&sim);
        });
        report
    })
}

async fn alarm(sim: &Shared) {
    loop {
        let notified = sim.alarm.notified();
        if sim.broken().is_some() {
            return;
        }
        notified.await;
    }
}

async fn simulate(sim: &Shared) {
    chaos::repair(sim);
    tokio::spawn(clients(sim.clone()));
    tokio::spawn(chaos::inject_faults(sim.clone()));
    if sim.profile.failovers {
        tokio::spawn(failovers::inject(sim.clone()));
    }
    let operators = async {
        let working = Operator::roll_out(sim).await.into_iter().map(|mut operator| async move {
            operator.work().await;
            operator
        });
        join_all(working).await
    };
    let ends = async {
        sleep(sim.profile.fault_phase).await;
        sim.note(format_args!("faults end"));
        sim.heal();
        chaos::repair(sim);
        // Hosts that were to come back later are back by then.
        sleep(Duration::from_secs(61)).await;
        chaos::repair(sim);
    };
    let (operators, (), members) =
        tokio::join!(operators, ends, timeout(MEMBERSHIP_TIMEOUT, members::work(sim)));
    if members.is_err() {
        return sim.check("everything heals", Err("the membership changes did not complete".to_owned()));
    }
    failovers::wait_for_continuity(sim).await;
    let concluded =
        join_all(operators.into_iter().map(|mut operator| async move { operator.conclude().await }));
    match timeout(HEAL_TIMEOUT, concluded).await {
        Ok(concluded) if concluded.iter().all(|done| *done) => {}
        _ => return sim.check("everything heals", Err(unfinished(sim))),
    }
    sleep(Duration::from_secs(30)).await;
    check_final_state(sim);
}

/// Describes the operations that should have ended and have not.
fn unfinished(sim: &Shared) -> String {
    let ledger = sim.ledger.lock().unwrap();
    let operations = ledger.state.operations.values().filter(|operation| operation.is_active());
    let descriptions = operations.map(|operation| {
        let last: Vec<String> = operation
            .events
            .iter()
            .rev()
            .take(3)
            .map(|e| format!("{} {} {}", e.step, e.kind, e.message))
            .collect();
        format!(
            "{} is {:?}, traffic {:?}, latest events {last:?}",
            operation.id, operation.status, operation.traffic
        )
    });
    format!("after {HEAL_TIMEOUT:?} without faults: {}", descriptions.collect::<Vec<_>>().join("; "))
}

/// Checks what must hold when nothing changes any more.
fn check_final_state(sim: &Shared) {
    let mut ledger = sim.ledger.lock().unwrap();
    for coordinator in &sim.coordinators {
        let state = coordinator.raft().map(|raft| raft.latest().state);
        sim.check("everything heals", heals::member(coordinator.id, state.as_deref(), &ledger.state));
        if let Some(state) = state {
            ledger.compare(sim, coordinator.id, &state, true);
        }
    }
    let world = sim.world.lock().unwrap();
    for (name, cluster) in &world.clusters {
        let writer = ledger.write_owner(name);
        sim.check("everything heals", heals::cluster(name, cluster, writer));
    }
    let gates = ledger.state.active().count() as u64;
    (0..gates).for_each(|_| sim.trace.count("ready for switchover"));
}

/// Simulated clients. They write all the time: through poolers, and directly to any cluster that accepts them.
async fn clients(sim: Shared) {
    loop {
        sleep(sim.between(20, 200)).await;
        let mut world = sim.world.lock().unwrap();
        for cluster in world.clusters.values_mut() {
            let running: Vec<Side> =
                cluster.poolers.values().filter(|pooler| !pooler.paused).map(|pooler| pooler.to).collect();
            for side in running.into_iter().chain([Side::Old, Side::New]) {
                cluster.write(&sim, side);
            }
            cluster.replicate();
        }
    }
}
