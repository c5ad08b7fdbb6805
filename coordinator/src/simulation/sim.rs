//! What everything in one simulated run shares: the random numbers, the clock, the trace, and the parts of
//! the simulated world.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::agent::Host;
use super::coordinator::Coordinator;
use super::fleet;
use super::ledger::Ledger;
use super::network::Network;
use super::profile::{FIRST_FAILOVER_SEED, Profile};
use super::trace::Trace;
use super::world::World;

/// One simulated run.
pub(super) struct Sim {
    pub(super) profile: Profile,
    /// The text of the run's fleet file.
    pub(super) fleet: String,
    pub(super) trace: Trace,
    pub(super) network: Network,
    pub(super) ledger: Mutex<Ledger>,
    pub(super) world: Mutex<World>,
    pub(super) coordinators: Vec<Coordinator>,
    pub(super) hosts: BTreeMap<String, Host>,
    /// Notified when an invariant is broken.
    pub(super) alarm: Notify,
    broken: Mutex<Option<String>>,
    healing: AtomicBool,
    began: Instant,
    rng: Mutex<StdRng>,
    /// By how much each host's wall clock is wrong, in milliseconds.
    skews: Mutex<BTreeMap<String, i64>>,
    /// Until when each process is stopped, as by SIGSTOP.
    frozen: Mutex<BTreeMap<String, Instant>>,
}

impl Sim {
    pub(super) fn new(seed: u64, print: bool) -> Sim {
        let mut rng = StdRng::seed_from_u64(seed);
        let profile = if seed < FIRST_FAILOVER_SEED {
            Profile::draw(&mut rng)
        } else {
            Profile::with_failovers(&mut rng)
        };
        let fleet = fleet::text(profile.clusters, profile.at_once);
        let world = World::new(&fleet::spec(&fleet));
        let hosts = world.hosts().into_iter().map(|name| (name.clone(), Host::new(&name))).collect();
        let coordinators = (1..=profile.members).map(|id| Coordinator::new(id, &profile)).collect();
        Sim {
            trace: Trace::new(print),
            network: Network::default(),
            ledger: Mutex::new(Ledger::new()),
            world: Mutex::new(world),
            coordinators,
            hosts,
            alarm: Notify::new(),
            broken: Mutex::default(),
            healing: AtomicBool::new(false),
            began: Instant::now(),
            rng: Mutex::new(rng),
            skews: Mutex::default(),
            frozen: Mutex::default(),
            fleet,
            profile,
        }
    }

    /// Draws a random value.
    pub(super) fn draw<T>(&self, draw: impl FnOnce(&mut StdRng) -> T) -> T {
        draw(&mut self.rng.lock().unwrap())
    }

    /// True with this probability.
    pub(super) fn chance(&self, probability: f64) -> bool {
        self.draw(|rng| rng.random_bool(probability))
    }

    /// True with this probability, if faults are allowed. Never true while everything heals.
    pub(super) fn fault(&self, probability: f64) -> bool {
        !self.is_healing() && probability > 0.0 && self.chance(probability)
    }

    /// A random time between these numbers of milliseconds.
    pub(super) fn between(&self, least: u64, most: u64) -> Duration {
        Duration::from_millis(self.draw(|rng| rng.random_range(least..=most)))
    }

    /// Simulated time since the beginning.
    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Writes a line into the trace.
    pub(super) fn note(&self, what: fmt::Arguments<'_>) {
        self.trace.note(self.elapsed().as_millis(), what);
    }

    /// Writes a line into the trace and counts it.
    pub(super) fn count(&self, kind: &'static str, what: fmt::Arguments<'_>) {
        self.trace.count(kind);
        self.note(what);
    }

    /// The wall clock of a host.
    pub(super) fn wall(&self, host: &str) -> Timestamp {
        let skew = self.skews.lock().unwrap().get(host).copied().unwrap_or_default();
        let since = self.elapsed().as_millis() as i64 + skew;
        // The first of January 2026.
        Timestamp::constant(1_767_225_600, 0) + SignedDuration::from_millis(since)
    }

    /// Moves a host's wall clock.
    pub(super) fn jump(&self, host: &str, milliseconds: i64) {
        *self.skews.lock().unwrap().entry(host.to_owned()).or_default() += milliseconds;
    }

    /// Stops a process for this time.
    pub(super) fn freeze(&self, name: &str, time: Duration) {
        self.frozen.lock().unwrap().insert(name.to_owned(), Instant::now() + time);
    }

    /// Waits while the process is stopped.
    pub(super) async fn awake(&self, name: &str) {
        loop {
            let until = self.frozen.lock().unwrap().get(name).copied();
            match until.filter(|until| *until > Instant::now()) {
                Some(until) => tokio::time::sleep_until(until).await,
                None => return,
            }
        }
    }

    /// Ends all faults and allows no further ones.
    pub(super) fn heal(&self) {
        self.healing.store(true, Ordering::Relaxed);
        self.network.reconnect_all();
        self.frozen.lock().unwrap().clear();
    }

    pub(super) fn is_healing(&self) -> bool {
        self.healing.load(Ordering::Relaxed)
    }

    /// Records a broken invariant. Only the first one is kept, because later ones may be its consequences.
    pub(super) fn check(&self, invariant: &str, result: Result<(), String>) {
        if let Err(why) = result {
            self.note(format_args!("BROKEN {invariant}: {why}"));
            self.broken.lock().unwrap().get_or_insert(format!("{invariant}: {why}"));
            self.alarm.notify_waiters();
        }
    }

    /// The first broken invariant.
    pub(super) fn broken(&self) -> Option<String> {
        self.broken.lock().unwrap().clone()
    }
}

/// The run, shared by all its tasks.
pub(super) type Shared = Arc<Sim>;
