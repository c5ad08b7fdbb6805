//! One coordinator: a persistent disk, and incarnations that end in crashes. Each incarnation runs the real
//! Raft member and the real driver.

use std::panic::AssertUnwindSafe;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use rand::RngExt;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::disk::Disk;
use super::invariants::no_panics;
use super::link::Network as Links;
use super::members;
use super::network;
use super::profile::Profile;
use super::sim::Shared;
use crate::clock::Clock;
use crate::driver::{Agents, Driver, Live};
use crate::raft::simulated::{EVERY, Post, Simulated};
use crate::raft::{Member, Raft, RaftError};

/// The machine of a coordinator.
pub(super) struct Coordinator {
    pub(super) id: u64,
    pub(super) name: String,
    disk: Disk,
    /// Without voters, the member must be added to a group first.
    member: Mutex<Member>,
    /// Whether the machine is set up. If so, it is started whenever it is down.
    installed: AtomicBool,
    incarnations: AtomicU64,
    running: Mutex<Option<Incarnation>>,
}

struct Incarnation {
    number: u64,
    raft: Raft,
    tasks: Vec<AbortHandle>,
}

impl Coordinator {
    pub(super) fn new(id: u64, profile: &Profile) -> Coordinator {
        let voters = match id {
            _ if !profile.grows => (1..=profile.members).collect(),
            1 => vec![1],
            _ => vec![],
        };
        let address = if profile.grows { address(id) } else { String::new() };
        let compact_after = profile.compact_after;
        let member = Member { voters, compact_after, ..Member::first(id, &address) };
        let installed = AtomicBool::new(!member.voters.is_empty());
        Coordinator {
            id,
            name: format!("c{id}"),
            disk: Disk::default(),
            member: Mutex::new(member),
            installed,
            incarnations: AtomicU64::new(0),
            running: Mutex::default(),
        }
    }

    /// The number of the current incarnation. `None`: it is down.
    pub(super) fn incarnation(&self) -> Option<u64> {
        self.running.lock().unwrap().as_ref().map(|incarnation| incarnation.number)
    }

    /// `None`: it is down.
    pub(super) fn raft(&self) -> Option<Raft> {
        self.running.lock().unwrap().as_ref().map(|incarnation| incarnation.raft.clone())
    }

    /// Kills the process. The machine loses writes that were not synced. False: it was not running.
    pub(super) fn crash(&self, sim: &Shared) -> bool {
        let Some(incarnation) = self.running.lock().unwrap().take() else { return false };
        sim.draw(|rng| self.disk.crash(rng));
        incarnation.tasks.iter().for_each(AbortHandle::abort);
        sim.count("coordinator crashes", format_args!("{} crashes", self.name));
        true
    }

    /// Schedules a power failure after this number of further syncs.
    pub(super) fn fail_after(&self, syncs: u32) {
        self.disk.fail_after(syncs);
    }

    /// Replaces the machine with one that has an empty disk and must be added to the group. Does not start it.
    pub(super) fn replace(&self, sim: &Shared) {
        self.crash(sim);
        self.disk.replace();
        self.member.lock().unwrap().voters.clear();
        self.installed.store(true, Ordering::Relaxed);
        sim.note(format_args!("{} has a new disk", self.name));
    }

    /// Starts the coordinator unless it runs.
    pub(super) fn start(&self, sim: &Shared) {
        if self.incarnation().is_some() || !self.installed.load(Ordering::Relaxed) {
            return;
        }
        let number = self.incarnations.fetch_add(1, Ordering::Relaxed) + 1;
        sim.note(format_args!("{} starts, incarnation {number}", self.name));
        // Raft draws each timeout from a range. A range with a single element makes the run repeatable.
        let election = sim.draw(|rng| rng.random_range(12..24));
        let member = Member { election: election..election + 1, ..self.member.lock().unwrap().clone() };
        let joins = member.voters.is_empty();
        let (clock, name) = (sim.clone(), self.name.clone());
        let clock = Clock::of(move || clock.wall(&name));
        let sender = sim.clone();
        let post = Post::new(move |letter| network::post(&sender, letter));
        let (raft, member) = match Simulated::open(self.disk.open(), &member, clock, post) {
            Ok(opened) => opened,
            Err(error) => return sim.check("the log opens after a crash", Err(error.to_string())),
        };
        let agents = Agents::over(Links::new(sim.clone(), &self.name, number), raft.clone());
        let driver = Driver::new(raft.clone(), agents.into(), Live::default().into(), &self.name);
        let mut running = self.running.lock().unwrap();
        let pump = tokio::spawn(catch_panic(sim.clone(), self.id, pump(sim.clone(), self.id, member)))
            .abort_handle();
        let driver = driver.run(CancellationToken::new());
        let driver = tokio::spawn(catch_panic(sim.clone(), self.id, driver)).abort_handle();
        let mut tasks = vec![pump, driver];
        if joins {
            tasks.push(tokio::spawn(members::join(sim.clone(), self.id, raft.clone())).abort_handle());
        }
        *running = Some(Incarnation { number, raft, tasks });
    }
}

/// The address of a member in a group that changes.
pub(super) fn address(id: u64) -> String {
    format!("c{id}.simulated:7431")
}

/// Reports a panic. Without this, a task that panics would look like one that has ended normally.
async fn catch_panic(sim: Shared, id: u64, incarnation: impl Future<Output = ()>) {
    let ended = AssertUnwindSafe(incarnation).catch_unwind().await;
    sim.check("no panics", no_panics::check(&sim.coordinators[id as usize - 1].name, ended));
}

/// Does the work of the member's thread.
async fn pump(sim: Shared, id: u64, mut member: Simulated) {
    let this = &sim.coordinators[id as usize - 1];
    let wake = member.wake();
    let mut next = Instant::now() + EVERY;
    loop {
        sim.ledger.lock().unwrap().observe(&sim, id, &mut member);
        let due = tokio::select! {
            biased;
            () = tokio::time::sleep_until(next) => true,
            () = wake.notified() => false,
        };
        if sim.chance(0.05) {
            // The disk was slow. Inputs that arrive meanwhile go into one write.
            tokio::time::sleep(sim.between(1, 8)).await;
        }
        sim.awake(&this.name).await;
        if due {
            next = Instant::now() + EVERY;
        }
        match member.turn(due) {
            Ok(true) => {}
            Ok(false) => return,
            Err(RaftError::Removed { .. }) => {
                // The member would end with the same error at every start, until its disk is emptied.
                sim.note(format_args!("{} was removed", this.name));
                this.installed.store(false, Ordering::Relaxed);
                this.crash(&sim);
                return;
            }
            Err(error) => {
                if !this.disk.has_failed() {
                    return sim.check("the log keeps working", Err(format!("{}: {error}", this.name)));
                }
                sim.count("disk failures", format_args!("the disk of {} fails", this.name));
                this.crash(&sim);
                let (sim, after) = (sim.clone(), sim.between(100, 10_000));
                tokio::spawn(async move {
                    tokio::time::sleep(after).await;
                    sim.coordinators[id as usize - 1].start(&sim);
                });
                return;
            }
        }
    }
}

/// Waits before a retry.
pub(super) async fn back_off(sim: &Shared) {
    tokio::time::sleep(sim.between(50, 500)).await;
}

pub(super) const RPC_TIMEOUT: Duration = Duration::from_secs(10);
