//! Watches every node that has a record, and drops the slots that have to go.

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use pgleap_proto::traffic::{KeptSlot, KeptWal, ReleasedSlots};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::judge::{Pace, SlotNow, level, to_release};
use super::reading::{Reading, read, wal_directory};
use super::{GuardedSlots, change};
use crate::config::AgentConfig;
use crate::error::Result;
use crate::fence::{self, hold};
use crate::host::mounts::{self, Space};
use crate::pg::slots;
use crate::pg::sql::{self, Session};
use crate::state::records;

/// Time between two scans of the records, and between two looks at a node.
const SCAN: Duration = Duration::from_millis(500);
/// Longest time for a server's answer.
const LOOK: Duration = Duration::from_secs(5);

/// Operation and node.
type Key = (String, String);

/// The guards of this host.
#[derive(Debug)]
pub struct WalGuards {
    config: Arc<AgentConfig>,
    seen: Mutex<HashMap<Key, KeptWal>>,
}

impl WalGuards {
    /// Starts empty; [`WalGuards::run`] finds the nodes.
    pub fn new(config: Arc<AgentConfig>) -> Arc<WalGuards> {
        Arc::new(WalGuards { config, seen: Mutex::default() })
    }

    /// What the operation's slots keep on a node, as seen last.
    pub fn seen(&self, operation: &str, node: &str) -> Option<KeptWal> {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.get(&(operation.to_owned(), node.to_owned())).cloned()
    }

    /// The same for all nodes, each with its operation.
    pub fn all_seen(&self) -> Vec<(String, KeptWal)> {
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        seen.iter().map(|((operation, _), kept)| (operation.clone(), kept.clone())).collect()
    }

    /// Follows the records until it is cancelled.
    pub async fn run(self: Arc<WalGuards>, ended: CancellationToken) {
        // A server that does not answer must not keep the others from being watched.
        let mut tasks: HashMap<Key, tokio::task::JoinHandle<()>> = HashMap::new();
        while !ended.is_cancelled() {
            tasks.retain(|_, task| !task.is_finished());
            for key in records::list::<GuardedSlots>(&self.config.state_dir) {
                let (guards, ended, of) = (self.clone(), ended.clone(), key.clone());
                tasks.entry(key).or_insert_with(|| {
                    tokio::spawn(async move {
                        let _ = ended.run_until_cancelled(guards.watch(&of)).await;
                    })
                });
            }
            let _ = ended.run_until_cancelled(tokio::time::sleep(SCAN)).await;
        }
    }

    /// Watches one node as long as it has a record.
    async fn watch(&self, key: &Key) {
        let state_dir = &self.config.state_dir;
        let (mut session, mut pace, begun) = (None, Pace::default(), Instant::now());
        let mut told = String::new();
        loop {
            let problem = match records::load::<GuardedSlots>(state_dir, &key.0, &key.1) {
                Ok(None) => break,
                Ok(Some(record)) => {
                    let looked = look(&mut session, &record).await;
                    let seen = describe(&record, &looked, &mut pace, begun.elapsed());
                    self.seen.lock().unwrap_or_else(PoisonError::into_inner).insert(key.clone(), seen);
                    match looked {
                        Ok((space, Ok(reading))) => {
                            release(state_dir, key, &record, space, &reading).await.err()
                        }
                        Ok((_, Err(why))) | Err(why) => Some(crate::error::StepError::unspecified(why)),
                    }
                }
                Err(error) => Some(error),
            };
            let problem = problem.map(|error| error.message).unwrap_or_default();
            if problem != told && !problem.is_empty() {
                let (operation, node) = key;
                tracing::warn!(operation, node, reason = problem, "the WAL kept there cannot be guarded");
            }
            told = problem;
            tokio::time::sleep(SCAN).await;
        }
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).remove(key);
    }
}

/// What the file system says, and then the server.
type Looked = Result<(Space, Result<Reading, String>), String>;

async fn look(session: &mut Option<Session>, record: &GuardedSlots) -> Looked {
    let space = mounts::space(&wal_directory(&record.node)).await?;
    let asked = async {
        if session.as_ref().is_none_or(|session| session.is_closed()) {
            *session = Some(sql::connect_any(&record.node).await?);
        }
        match session {
            Some(session) => read(session, &record.node, &record.slots).await,
            None => unreachable!("it was put there above"),
        }
    };
    let read = match tokio::time::timeout(LOOK, asked).await {
        Ok(read) => read.map_err(|error| error.message),
        Err(_) => Err(format!("node {} does not answer within {} s", record.node.name, LOOK.as_secs())),
    };
    if read.is_err() {
        // The session may still wait for an answer that never comes.
        *session = None;
    }
    Ok((space, read))
}

fn describe(record: &GuardedSlots, looked: &Looked, pace: &mut Pace, at: Duration) -> KeptWal {
    let mut kept =
        KeptWal { node: record.node.name.clone(), released: record.released.clone(), ..KeptWal::default() };
    let space = match looked {
        Ok((space, _)) => *space,
        Err(why) => return KeptWal { unknown: why.clone(), ..kept },
    };
    level(&record.guard, space).name().clone_into(&mut kept.level);
    (kept.free_bytes, kept.size_bytes) = (space.free, space.size);
    match looked {
        Ok((_, Ok(reading))) => {
            let one = |slot: &SlotNow| KeptSlot {
                slot: slot.name.clone(),
                database: slot.database.clone(),
                bytes: slot.kept,
            };
            kept.slots = reading.slots.iter().map(one).collect();
            kept.bytes = most(&reading.slots);
            kept.closed = reading.closed;
            kept.oldest_transaction_seconds = reading.oldest_transaction;
            kept.vacuum_held_transactions = reading.vacuum_held;
            let rate = pace.rate(at, (reading.lsn, kept.bytes), space.free);
            (kept.bytes_per_second, kept.full_in_seconds) = (rate.bytes_per_second, rate.full_in);
        }
        Ok((_, Err(why))) | Err(why) => kept.unknown.clone_from(why),
    }
    kept
}

/// The slots share the WAL that they keep, so the one that is furthest behind counts.
fn most(slots: &[SlotNow]) -> u64 {
    slots.iter().map(|slot| slot.kept).max().unwrap_or(0)
}

/// Drops the slots that have to go, and lets the server remove their WAL at once.
async fn release(
    state_dir: &Path,
    key: &Key,
    record: &GuardedSlots,
    space: Space,
    reading: &Reading,
) -> Result<()> {
    let begun = record.released.as_ref().map_or(&[][..], |released| &released.slots);
    let going = to_release(&record.guard, (space, reading.closed), &reading.slots, reading.segment, begun);
    if going.is_empty() {
        return Ok(());
    }
    let node = &record.node;
    // A switchover closes the node to clients, and an undo drops the slots, under the same lock.
    let held = hold(node).await;
    let session = sql::connect_any(node).await?;
    if fence::state_by(&session).await?.keeps_writes_out() {
        return Ok(());
    }
    // The record may lie on the very disk that is full. Then the slots go first.
    let noted = note(state_dir, key, &going, space);
    if noted == Ok(false) {
        return Ok(());
    }
    for slot in &going {
        drop_own(&session, slot).await?;
    }
    drop(held);
    let (operation, slots) = (&key.0, going.iter().map(|slot| slot.name.as_str()).collect::<Vec<_>>());
    tracing::error!(
        operation,
        node = node.name,
        ?slots,
        free = space.free,
        kept = most(&reading.slots),
        "slots are given up, because the WAL that they keep would have filled the disk: cancel the operation and start it again"
    );
    // The server removes WAL only with a checkpoint.
    drop(session.batch_execute("CHECKPOINT").await);
    if noted.is_err() {
        note(state_dir, key, &going, space)?;
    }
    Ok(())
}

/// Records the release before it happens, so that a crash cannot hide it. False: the record is gone, because
/// the slots are being undone.
fn note(state_dir: &Path, (operation, node): &Key, going: &[&SlotNow], space: Space) -> Result<bool> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let mut noted = false;
    change(state_dir, (operation, node), |record| {
        let mut record = record?;
        let released = record.released.get_or_insert_with(|| ReleasedSlots {
            slots: Vec::new(),
            at: now.as_secs(),
            free_bytes: space.free,
            bytes: going.iter().map(|slot| slot.kept).max().unwrap_or(0),
        });
        for slot in going {
            if !released.slots.contains(&slot.name) {
                released.slots.push(slot.name.clone());
            }
        }
        noted = true;
        Some(record)
    })?;
    Ok(noted)
}

/// Drops a slot, unless another one has taken its name since the look.
async fn drop_own(session: &Session, slot: &SlotNow) -> Result<()> {
    match slots::find(session, &slot.name).await? {
        Some(found) if found.database == slot.database && !found.temporary => {
            slots::drop(session, &slot.name).await
        }
        _ => Ok(()),
    }
}
