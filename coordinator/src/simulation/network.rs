//! The network between processes. Messages are delayed or lost, and connections are cut in one direction or
//! both.
//!
//! Messages between two coordinators stay in order and never arrive twice, because the real transport is one
//! stream in each direction (raft 0.7 needs that). If the stream breaks, all messages in flight are lost and
//! the sender is notified. Calls to agents can overtake each other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use rand::RngExt;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::sim::Shared;
use crate::raft::Raft;
use crate::raft::simulated::Letter;

/// How long a broken stream between coordinators takes to reconnect.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// The connections between all processes.
#[derive(Default)]
pub(super) struct Network {
    /// Pairs of sender and receiver whose connection is cut.
    cuts: Mutex<BTreeSet<(String, String)>>,
    streams: Mutex<BTreeMap<(u64, u64), Stream>>,
}

struct Stream {
    queue: mpsc::UnboundedSender<Posted>,
    /// When the last message arrives. Later messages arrive after it.
    last: Instant,
    /// Until when the stream is broken, and how often it broke. Messages sent before a break are lost.
    broken: Instant,
    breaks: u64,
}

struct Posted {
    arrives: Instant,
    breaks: u64,
    /// The receiver's incarnation when the message was sent. The stream ends with the receiver's process.
    incarnation: u64,
    letter: Letter,
}

impl Network {
    pub(super) fn cut(&self, from: &str, to: &str) {
        self.cuts.lock().unwrap().insert((from.to_owned(), to.to_owned()));
    }

    pub(super) fn join(&self, from: &str, to: &str) {
        self.cuts.lock().unwrap().remove(&(from.to_owned(), to.to_owned()));
    }

    /// Restores all connections.
    pub(super) fn reconnect_all(&self) {
        self.cuts.lock().unwrap().clear();
    }

    pub(super) fn passes(&self, from: &str, to: &str) -> bool {
        !self.cuts.lock().unwrap().contains(&(from.to_owned(), to.to_owned()))
    }
}

/// How long this message takes.
fn delay(sim: &Shared) -> Duration {
    let profile = &sim.profile;
    let slow = if sim.is_healing() { 0.0 } else { profile.slow };
    Duration::from_millis(sim.draw(|rng| {
        if slow > 0.0 && rng.random_bool(slow) {
            rng.random_range(5..=profile.slowest)
        } else {
            rng.random_range(0..=2)
        }
    }))
}

/// Transmits a request or reply. True: it arrived.
pub(super) async fn transmit(sim: &Shared, from: &str, to: &str) -> bool {
    sim.awake(from).await;
    let left = sim.network.passes(from, to);
    let delay = delay(sim);
    if delay > Duration::from_millis(2) {
        sim.trace.count("slow");
    }
    tokio::time::sleep(delay).await;
    if sim.fault(sim.profile.loss) {
        sim.count("lost", format_args!("lost {from} -> {to}"));
        return false;
    }
    if !left || !sim.network.passes(from, to) {
        sim.trace.count("cut off");
        return false;
    }
    sim.awake(to).await;
    true
}

/// Sends a message from one coordinator to another.
pub(super) fn post(sim: &Shared, letter: Letter) {
    let (from, to) = (letter.from(), letter.to());
    let Some(incarnation) = sim.coordinators[to as usize - 1].incarnation() else {
        return report_lost(letter);
    };
    let now = Instant::now();
    let mut streams = sim.network.streams.lock().unwrap();
    let stream = streams.entry((from, to)).or_insert_with(|| {
        let (queue, posted) = mpsc::unbounded_channel();
        tokio::spawn(deliver(sim.clone(), from, to, posted));
        Stream { queue, last: now, broken: now, breaks: 0 }
    });
    if stream.broken <= now && sim.fault(sim.profile.loss / 4.0) {
        sim.count("lost", format_args!("stream {from} -> {to} broke"));
        stream.broken = now + RECONNECT_DELAY;
        stream.breaks += 1;
    }
    if stream.broken > now {
        return report_lost(letter);
    }
    stream.last = (now + delay(sim)).max(stream.last);
    let posted = Posted { arrives: stream.last, breaks: stream.breaks, incarnation, letter };
    assert!(stream.queue.send(posted).is_ok());
}

fn report_lost(letter: Letter) {
    tokio::spawn(letter.lost().report());
}

/// Whether the receiver accepts the stream. In a group that changes, it refuses senders that do not belong to
/// the group.
fn admitted(sim: &Shared, letter: &Letter, receiver: &Raft) -> bool {
    !sim.profile.grows || letter.is_admitted(receiver)
}

async fn deliver(sim: Shared, from: u64, to: u64, mut queue: mpsc::UnboundedReceiver<Posted>) {
    let (from_name, to_name) = (format!("c{from}"), format!("c{to}"));
    while let Some(Posted { arrives, breaks, incarnation, letter }) = queue.recv().await {
        tokio::time::sleep_until(arrives).await;
        let intact = sim.network.streams.lock().unwrap().get(&(from, to)).is_some_and(|s| s.breaks == breaks);
        let receiver = &sim.coordinators[to as usize - 1];
        match receiver.raft().filter(|_| receiver.incarnation() == Some(incarnation)) {
            Some(raft)
                if intact && sim.network.passes(&from_name, &to_name) && admitted(&sim, &letter, &raft) =>
            {
                let (kind, term, index) = letter.what();
                sim.note(format_args!("c{from} -> c{to}: {kind} term {term} index {index}"));
                let snapshot = letter.is_snapshot();
                let receipt = letter.arrive(&raft);
                if snapshot {
                    sim.trace.count("snapshots sent");
                    tokio::spawn(receipt.report());
                }
            }
            _ => report_lost(letter),
        }
    }
}
