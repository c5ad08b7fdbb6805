//! Simulates a fleet in one thread, from one seed. State machine, Raft members with their log format, and
//! driver are the real ones. Agents, network, disks and clocks are simulated. A seed replays exactly: the
//! same trace, event by event.
//!
//! A run begins with a fault phase. Messages are lost, delayed and reordered. Connections are cut, sometimes
//! in one direction only. Coordinators crash, also during a write, which tears the end of the file. Agents
//! and their machines crash. Processes freeze, clocks jump, steps fail, and hosts are restored from older
//! images or replaced by clones. Then the faults end, and everything must heal.
//!
//! | invariant | what must hold | checked |
//! | --- | --- | --- |
//! | `one_writer.rs` | at most one cluster accepts clients; replication never runs in both directions | at every change of a cluster |
//! | `nothing_lost.rs` | the cluster that accepts a write has every row acknowledged before | at every write |
//! | `continuity.rs` | no switchover is decided while a failover has left replication interrupted or rows different | at every decision |
//! | `pooler_follows_writer.rs` | a pooler resumes with the write owner | at every resume |
//! | `tokens_from_log.rs` | agents receive only fencing tokens that the log issued, each issued once | when an agent accepts one |
//! | `one_runner.rs` | one run of a step at a time; steps run in the plan's order and are undone in reverse | when a step starts |
//! | `commands_kept.rs` | every later leader's state, and every later read, contains each acknowledged command | when a member is the leader, at reads |
//! | `cancel_restores.rs` | after `cancel` the old cluster is as it was; after `finish` one side is left | when an operation ends |
//! | `snapshot_is_replay.rs` | a snapshot equals the state that replaying the log gives | when a member was restored |
//! | `members_agree.rs` | same index, same entries, same state; one leader in each term | at every entry; states now and then |
//! | `no_panics.rs` | no coordinator panics | when a coordinator's task ends |
//! | `waves_in_order.rs` | no operation begins that is in a later wave, is held, or shares a host with another operation | when an operation is admitted |
//! | `heals.rs` | every operation reaches its gate or end, no client waits, every member has the whole log | at the end |
//!
//! | part | what |
//! | --- | --- |
//! | `sim.rs`, `profile.rs`, `trace.rs` | shared state; the faults of a seed; the event trace |
//! | `coordinator.rs`, `disk.rs`, `members.rs` | the real coordinator on a disk with torn writes; membership changes |
//! | `network.rs`, `link.rs` | the network between coordinators; real clients and services over a simulated connection to agents |
//! | `agent/`, `world.rs`, `fleet.rs` | the model of agents; the actual state of the clusters, and their fleet file |
//! | `operators.rs`, `chaos.rs`, `run.rs` | operators' commands; fault injection; one seed from start to end |
//! | `failovers.rs` | failovers of the clusters and gaps in replication, in the seeds from [`FIRST_FAILOVER_SEED`] on |
//! | `ledger.rs` | the committed log, replayed once |
//!
//! `make simulate SEEDS=n FIRST=k` runs n seeds from k on. For a failing seed it prints the command that
//! replays it. `TRACE=1` with a single seed prints everything that happens in it.
//!
//! Not simulated: TLS, and what agents do on real hosts (the fault matrix tests that).

mod agent;
mod chaos;
mod coordinator;
mod disk;
mod failovers;
mod fleet;
mod invariants;
mod ledger;
mod link;
mod members;
mod network;
mod operators;
mod profile;
mod run;
mod sim;
mod trace;
mod world;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use profile::FIRST_FAILOVER_SEED;
use run::Report;

/// The number of seeds that run by default, starting at 1.
const DEFAULT_SEEDS: u64 = 3;
/// From this number of seeds on, every kind of fault and of ending must have happened. Some need several rare
/// things at once.
const FULL_COVERAGE_SEEDS: u64 = 400;
/// Seeds that found defects of pgleap, with what they found.
const REGRESSION_SEEDS: &[(u64, &str)] =
    &[(3023, "a member that had joined by itself was added again with an emptied disk")];

/// Events that must happen at least once in [`FULL_COVERAGE_SEEDS`] seeds. Otherwise the simulation has too few faults.
const REQUIRED_EVENTS: &[&str] = &[
    "agents copied",
    "agents killed",
    "agents restored",
    "admitted",
    "ready for switchover",
    "cancelled",
    "clock jumps",
    "commands accepted",
    "commands refused",
    "commands repeated",
    "coordinator crashes",
    "cut off",
    "cuts",
    "disk failures",
    "disks lost",
    "fences lifted by agents",
    "finished",
    "freezes",
    "hosts abandoned",
    "hosts lost",
    "jobs",
    "leaders",
    "lost",
    "machine crashes",
    "members added",
    "members removed",
    "stale step tokens rejected",
    "stale switchover tokens rejected",
    "one-way cuts",
    "pauses",
    "pauses ended by agents",
    "runs joined",
    "slow",
    "snapshots compared",
    "snapshots sent",
    "steps blocked",
    "steps failed",
    "steps run",
    "steps undone",
    "stops",
    "streams cut",
    "switchovers decided",
    "transfers",
    "attempts failed",
];

/// This number of seeds with failovers must have all of [`FAILOVER_EVENTS`].
const FAILOVER_SEEDS: u64 = 4;
const FAILOVER_EVENTS: &[&str] = &[
    "old cluster failovers",
    "new cluster failovers",
    "publisher failovers",
    "subscriber failovers",
    "failovers before a decision",
    "failovers after a decision",
    "failovers adopted",
    "failovers without a gap",
    "gaps",
    "attempts refused for a gap",
    "switchovers after a gap",
];

fn number(variable: &str, default: u64) -> u64 {
    match std::env::var(variable) {
        Ok(text) if !text.is_empty() => {
            text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a number"))
        }
        _ => default,
    }
}

/// Runs these seeds on all processors.
fn run_all(first: u64, seeds: u64) -> Vec<Report> {
    let print = std::env::var("TRACE").is_ok_and(|value| value == "1");
    let (next, reports) = (AtomicU64::new(first), Mutex::new(Vec::new()));
    let threads = std::thread::available_parallelism().map_or(1, |threads| threads.get());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + seeds {
                        return;
                    }
                    let report = run::seed(seed, print);
                    if let Some(why) = &report.broken {
                        eprintln!("{}", failure_text(seed, why));
                    }
                    reports.lock().unwrap().push(report);
                }
            });
        }
    });
    let mut reports = reports.into_inner().unwrap();
    reports.sort_by_key(|report| report.seed);
    reports
}

fn failure_text(seed: u64, why: &str) -> String {
    format!(
        "seed {seed} breaks an invariant: {why}\n  replay it alone: make simulate SEEDS=1 FIRST={seed} TRACE=1"
    )
}

/// One line with the event counts and the speed.
fn summary(reports: &[Report], took: Duration) -> String {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for (kind, count) in reports.iter().flat_map(|report| &report.counts) {
        *counts.entry(kind).or_default() += count;
    }
    let simulated: Duration = reports.iter().map(|report| report.simulated).sum();
    let seconds = took.as_secs_f64().max(0.001);
    let counts: Vec<String> = counts.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
    format!(
        "{} seeds, {:.1} simulated hours in {seconds:.1} s ({:.2} seeds and {:.2} hours a second): {}",
        reports.len(),
        simulated.as_secs_f64() / 3600.0,
        reports.len() as f64 / seconds,
        simulated.as_secs_f64() / 3600.0 / seconds,
        counts.join(", ")
    )
}

#[test]
fn seeds() {
    check_seeds(number("FIRST", 1), number("SEEDS", DEFAULT_SEEDS));
}

/// Runs in the group `faults`. Each test has few seeds, so that it stays far below its time limit.
mod further {
    use super::*;

    macro_rules! tests {
        ($($name:ident: $check:expr,)+) => {$(
            #[test]
            fn $name() {
                $check;
            }
        )+};
    }

    tests! {
        seeds_from_4: check_seeds(4, 3),
        seeds_from_7: check_seeds(7, 3),
        seeds_from_10: check_seeds(10, 3),
        seeds_from_13: check_seeds(13, 3),
        seeds_from_16: check_seeds(16, 3),
        seeds_from_19: check_seeds(19, 3),
        seeds_from_22: check_seeds(22, 3),
        no_switchover_is_decided_without_continuity: check_seeds(FIRST_FAILOVER_SEED, FAILOVER_SEEDS),
        seed_1002_replays_exactly: check_replay(1002),
        seed_1003_replays_exactly: check_replay(1003),
        failovers_replay_exactly: check_replay(FIRST_FAILOVER_SEED),
    }
}

fn check_seeds(first: u64, seeds: u64) {
    let began = Instant::now();
    let reports = run_all(first, seeds);
    println!("from seed {first} on: {}", summary(&reports, began.elapsed()));
    let broken: Vec<&Report> = reports.iter().filter(|report| report.broken.is_some()).collect();
    let named: Vec<u64> = broken.iter().map(|report| report.seed).collect();
    assert!(broken.is_empty(), "{} of {seeds} seeds break an invariant: {named:?}", broken.len());
    let (enough, required) = if first < FIRST_FAILOVER_SEED {
        (FULL_COVERAGE_SEEDS, REQUIRED_EVENTS)
    } else {
        (FAILOVER_SEEDS, FAILOVER_EVENTS)
    };
    if seeds >= enough {
        let missing: Vec<&&str> = required
            .iter()
            .filter(|kind| !reports.iter().any(|report| report.counts.contains_key(**kind)))
            .collect();
        assert!(missing.is_empty(), "in {seeds} seeds none had: {missing:?}");
    }
}

#[test]
fn a_seed_replays_exactly() {
    check_replay(1001);
}

fn check_replay(seed: u64) {
    assert_eq!(run::seed(seed, false), run::seed(seed, false), "seed {seed}");
}

#[test]
fn regression_seeds_pass() {
    for (seed, found) in REGRESSION_SEEDS {
        assert_eq!(run::seed(*seed, false).broken, None, "seed {seed}: {found}");
    }
}
