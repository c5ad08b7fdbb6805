//! The profile of a run: which faults it has and how often. Each seed omits some kinds, so that others occur
//! in isolation.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

/// The seeds from this one on have failovers.
pub(super) const FIRST_FAILOVER_SEED: u64 = 1_000_000;

/// Drawn once for each run.
#[derive(Debug, Clone)]
pub(super) struct Profile {
    /// Number of coordinators: one, three or five.
    pub(super) members: u64,
    /// The group grows: members join one after the other, and are replaced again and again.
    pub(super) grows: bool,
    pub(super) clusters: usize,
    /// One rollout upgrades all clusters in waves.
    pub(super) rollout: bool,
    /// How many operations may be in progress before their gates at the same time.
    pub(super) at_once: usize,
    /// After this number of entries a member takes a snapshot.
    pub(super) compact_after: usize,
    /// How long the phase with faults lasts.
    pub(super) fault_phase: Duration,
    /// Average time between two faults.
    pub(super) fault_interval: Duration,
    /// How often each kind of fault is drawn, relative to the others.
    pub(super) weights: Weights,
    /// Share of messages that are lost.
    pub(super) loss: f64,
    /// Share of messages that take long.
    pub(super) slow: f64,
    /// The longest time that a message takes, in milliseconds.
    pub(super) slowest: u64,
    /// Share of steps that fail.
    pub(super) failing: f64,
    /// Share of steps that cannot be done at first.
    pub(super) blocked: f64,
    /// Share of switchover calls that fail.
    pub(super) failing_calls: f64,
    /// How often an image of a host is taken while its agent fences a primary.
    pub(super) imaging: f64,
    /// The longest duration of a step, in milliseconds.
    pub(super) longest_step: u64,
    /// The average time between two decisions of an operator, in milliseconds.
    pub(super) think_time: u64,
    /// Clusters fail over, and operators end no operation during the faults.
    pub(super) failovers: bool,
}

/// How often each kind of fault is drawn.
#[derive(Debug, Clone, Default)]
pub(super) struct Weights {
    pub(super) crash_coordinator: u32,
    pub(super) fail_disk: u32,
    pub(super) crash_agent: u32,
    pub(super) crash_host: u32,
    pub(super) cut: u32,
    pub(super) isolate: u32,
    pub(super) freeze: u32,
    pub(super) jump: u32,
    pub(super) transfer: u32,
    pub(super) all_down: u32,
    pub(super) image: u32,
    pub(super) restore: u32,
    pub(super) copy: u32,
    pub(super) lose: u32,
}

impl Profile {
    pub(super) fn draw(rng: &mut StdRng) -> Profile {
        let mut some = |most: u32| if rng.random_bool(0.6) { rng.random_range(1..=most) } else { 0 };
        let weights = Weights {
            crash_coordinator: some(6),
            fail_disk: some(4),
            crash_agent: some(6),
            crash_host: some(3),
            cut: some(8),
            isolate: some(3),
            freeze: some(4),
            jump: some(2),
            transfer: some(3),
            all_down: some(1),
            image: some(3),
            restore: some(3),
            copy: some(2),
            lose: some(1),
        };
        let mut rate = |most: f64| if rng.random_bool(0.6) { rng.random_range(0.0..most) } else { 0.0 };
        let (loss, slow) = (rate(0.03), rate(0.05));
        let (failing, blocked, failing_calls) = (rate(0.04), rate(0.05), rate(0.08));
        let imaging = rate(1.0);
        let rollout = rng.random_bool(0.3);
        let members = [1, 3, 3, 3, 5][rng.random_range(0..5)];
        Profile {
            members,
            grows: members > 1 && rng.random_bool(0.35),
            clusters: if rollout { rng.random_range(2..=3) } else { rng.random_range(1..=2) },
            rollout,
            at_once: rng.random_range(1..=3),
            compact_after: rng.random_range(10..200),
            fault_phase: Duration::from_secs(rng.random_range(60..240)),
            fault_interval: Duration::from_millis(rng.random_range(1500..12_000)),
            weights,
            loss,
            slow,
            slowest: [400, 3_000, 40_000][rng.random_range(0..3)],
            failing,
            blocked,
            failing_calls,
            imaging,
            longest_step: [50, 500, 3_000][rng.random_range(0..3)],
            think_time: rng.random_range(1_000..8_000),
            failovers: false,
        }
    }

    /// One cluster that is ready early and fails over repeatedly, with few other faults.
    pub(super) fn with_failovers(rng: &mut StdRng) -> Profile {
        Profile {
            members: 3,
            grows: false,
            clusters: 1,
            rollout: false,
            fault_phase: Duration::from_secs(300),
            fault_interval: Duration::from_secs(25),
            weights: Weights {
                crash_coordinator: 1,
                crash_agent: 1,
                cut: 1,
                transfer: 1,
                ..Weights::default()
            },
            loss: 0.001,
            slowest: 400,
            failing_calls: 0.01,
            longest_step: 50,
            think_time: 4_000,
            failovers: true,
            ..Profile::draw(rng)
        }
    }
}

impl Weights {
    pub(super) fn total(&self) -> u32 {
        let Weights {
            crash_coordinator,
            fail_disk,
            crash_agent,
            crash_host,
            cut,
            isolate,
            freeze,
            jump,
            transfer,
            all_down,
            image,
            restore,
            copy,
            lose,
        } = self;
        crash_coordinator
            + fail_disk
            + crash_agent
            + crash_host
            + cut
            + isolate
            + freeze
            + jump
            + transfer
            + all_down
            + image
            + restore
            + copy
            + lose
    }
}
