//! Monitors every node that has a record, and drops the slots that would fill its disk or cause transaction ID wraparound.

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use pgleap_host::fence::hold;
use pgleap_host::task::{Scope, Task, lock, table};
use pgleap_postgres::slots;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::traffic::{KeptSlot, KeptWal, ReleasedSlots, StrayRows};
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::mounts::Space;
use tokio::sync::watch;
use tokio::time::Instant;

use super::limits::{Level, RateEstimator, SlotState, level, to_drop_first, to_release};
use super::reading::{Reading, Role, budget, read, role, wal_space};
use super::trailing_slots;
use super::{GuardedSlots, change};

/// With this much free space, a node is checked less often. No server writes that much in between.
const CALM_FREE_BYTES: u64 = 8 << 30;
/// Longest wait for a server's reply.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Passes no limit, so that only wraparound is guarded against while the disk cannot be measured.
const UNMEASURED: Space = Space { free: u64::MAX, size: 0 };

/// Operation and node.
type Key = (String, String);

type LocalWrites = Box<dyn Fn(&str, &str) -> Vec<StrayRows> + Send + Sync>;

/// The guards of this host.
pub struct WalGuards {
    observed: Mutex<HashMap<Key, KeptWal>>,
    local_writes: LocalWrites,
}

impl WalGuards {
    /// What the operation's slots retain on a node, as last observed.
    pub fn last_observed(&self, operation: &str, node: &str) -> Option<KeptWal> {
        let observed = lock(&self.observed);
        observed.get(&(operation.to_owned(), node.to_owned())).cloned()
    }

    /// The same for all nodes, each with its operation.
    pub fn all_seen(&self) -> Vec<(String, KeptWal)> {
        let observed = lock(&self.observed);
        observed.iter().map(|((operation, _), kept)| (operation.clone(), kept.clone())).collect()
    }

    /// Monitors the nodes of all records. `local_writes` returns the known local writes for an operation and a node.
    pub fn start(host: &Scope, local_writes: LocalWrites) -> Arc<WalGuards> {
        let guards = Arc::new(WalGuards { observed: Mutex::default(), local_writes });
        let all = guards.clone();
        host.for_each::<GuardedSlots>(move |scope| {
            let guards = all.clone();
            let (failure, trailing_failure) = watch::channel(String::new());
            scope.spawn(&table::WAL_GUARD, move |scope| Guard {
                guards: guards.clone(),
                key: (scope.operation.clone(), scope.name.clone()),
                scope,
                trailing_failure: trailing_failure.clone(),
                session: None,
                estimator: RateEstimator::default(),
                started: Instant::now(),
            });
            scope
                .repeat(&table::TRAILING_SLOTS, move |scope| maintain_trailing_slots(scope, failure.clone()));
        });
        guards
    }
}

async fn maintain_trailing_slots(scope: Scope, failure: watch::Sender<String>) -> Result<()> {
    let result = trailing_slots::maintain(&scope.config.state_dir, &scope.operation, &scope.name).await;
    failure.send_replace(result.as_ref().err().map(ToString::to_string).unwrap_or_default());
    result
}

/// The guard of one node.
struct Guard {
    guards: Arc<WalGuards>,
    scope: Scope,
    key: Key,
    trailing_failure: watch::Receiver<String>,
    session: Option<Session>,
    estimator: RateEstimator,
    started: Instant,
}

#[async_trait]
impl Task for Guard {
    async fn round(&mut self) -> Result<()> {
        let Some(record) = self.scope.load::<GuardedSlots>()? else { return Ok(()) };
        let observation = observe(&mut self.session, &record).await;
        let mut retained = describe(&record, &observation, &mut self.estimator, self.started.elapsed());
        retained.trailing_failure.clone_from(&self.trailing_failure.borrow());
        lock(&self.guards.observed).insert(self.key.clone(), retained);
        let (space, reading) = observation;
        let reading = reading.map_err(|why| StepError::new(Code::ServerDown, why))?;
        let rows = (self.guards.local_writes)(&self.key.0, &self.key.1);
        release(
            &self.scope.config.state_dir,
            &self.key,
            &record,
            space.clone().unwrap_or(UNMEASURED),
            &reading,
            &rows,
        )
        .await?;
        space.map_err(StepError::unspecified)?;
        reading.failure.map_or(Ok(()), Err)
    }

    fn next(&self, period: Duration) -> Option<Duration> {
        let kept = self.guards.last_observed(&self.key.0, &self.key.1);
        let is_calm =
            kept.is_some_and(|kept| kept.level == Level::Fine.name() && kept.free_bytes > CALM_FREE_BYTES);
        Some(if is_calm { 4 * period } else { period })
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        lock(&self.guards.observed).remove(&self.key);
    }
}

/// The state of the file system, and then that of the server.
type Observation = (Result<Space, String>, Result<Reading, String>);

async fn observe(session: &mut Option<Session>, record: &GuardedSlots) -> Observation {
    let disk =
        if record.node.is_remote() { None } else { Some(wal_space(&record.node, &record.guard).await) };
    let query = async {
        if session.as_ref().is_none_or(|session| session.is_closed()) {
            *session = Some(sql::connect_any(&record.node).await?);
        }
        match session {
            Some(session) => read(session, &record.node, &record.slots).await,
            None => unreachable!("the session was opened above"),
        }
    };
    let read = match tokio::time::timeout(QUERY_TIMEOUT, query).await {
        Ok(read) => read.map_err(|error| error.to_string()),
        Err(_) => {
            Err(format!("node {} did not respond within {} s", record.node.name, QUERY_TIMEOUT.as_secs()))
        }
    };
    if read.is_err() {
        // The session may still be waiting for a reply that never comes.
        *session = None;
    }
    let left = |reading: &Reading| budget(&record.guard, max_retained(&reading.slots));
    (disk.unwrap_or_else(|| read.as_ref().map(left).map_err(Clone::clone)), read)
}

fn describe(
    record: &GuardedSlots,
    observation: &Observation,
    estimator: &mut RateEstimator,
    at: Duration,
) -> KeptWal {
    let mut kept =
        KeptWal { node: record.node.name.clone(), released: record.released.clone(), ..KeptWal::default() };
    let (space, reading) = observation;
    kept.is_budget = record.node.is_remote();
    kept.vacuum_held_transactions = reading.as_ref().map_or(0, |reading| max_xid_age(&reading.slots));
    let space = match space {
        Ok(space) => *space,
        Err(why) => return KeptWal { unknown: why.clone(), ..kept },
    };
    level(&record.guard, space).name().clone_into(&mut kept.level);
    (kept.free_bytes, kept.size_bytes) = (space.free, space.size);
    match reading {
        Ok(reading) => {
            let one = |slot: &SlotState| KeptSlot {
                slot: slot.name.clone(),
                database: slot.database.clone(),
                bytes: slot.kept,
            };
            kept.slots = reading.slots.iter().map(one).collect();
            kept.bytes = max_retained(&reading.slots);
            kept.unknown = reading.failure.as_ref().map(ToString::to_string).unwrap_or_default();
            kept.closed = reading.role != Role::Open;
            kept.subscriber = reading.role == Role::Subscriber;
            kept.oldest_transaction_seconds = reading.oldest_transaction;
            let rate = estimator.rate(at, (reading.lsn, kept.bytes), space.free);
            (kept.bytes_per_second, kept.full_in_seconds) = (rate.bytes_per_second, rate.full_in);
        }
        Err(why) => kept.unknown.clone_from(why),
    }
    kept
}

/// The slots share the WAL that they retain, so the one that is furthest behind counts.
fn max_retained(slots: &[SlotState]) -> u64 {
    slots.iter().map(|slot| slot.kept).max().unwrap_or(0)
}

fn max_xid_age<'s>(slots: impl IntoIterator<Item = &'s SlotState>) -> u32 {
    slots.into_iter().map(|slot| slot.xid_age).max().unwrap_or(0)
}

/// Drops the slots that endanger the server, and has the server remove their WAL immediately.
async fn release(
    state_dir: &Path,
    key: &Key,
    record: &GuardedSlots,
    space: Space,
    reading: &Reading,
    local_writes: &[StrayRows],
) -> Result<()> {
    let started = record.released.as_ref().map_or(&[][..], |released| &released.slots);
    let switching = reading.role == Role::Switching;
    let to_drop = to_release(&record.guard, (space, switching), &reading.slots, reading.segment, started);
    let first = to_drop_first(&record.guard, space, &reading.slots, reading.segment);
    if !switching && !first.is_empty() {
        let dropped = drop_first(key, record, space, &first).await;
        // The next round shows whether that was enough. A failure must not delay the release.
        if dropped.is_ok() || to_drop.is_empty() {
            return dropped;
        }
    }
    if to_drop.is_empty() {
        return Ok(());
    }
    let node = &record.node;
    // A switchover fences the node, and an undo drops the slots, under the same lock.
    let held = hold(node).await;
    let session = sql::connect_any(node).await?;
    if role(&session, node).await? != reading.role {
        return Ok(());
    }
    let local_writes = (reading.role == Role::Subscriber).then_some(local_writes);
    // The record may be on the very disk that is full. Then the slots are dropped first.
    let recorded = record_release(state_dir, key, &to_drop, space, local_writes);
    if recorded == Ok(false) {
        return Ok(());
    }
    for slot in &to_drop {
        drop_own(&session, slot).await?;
    }
    drop(held);
    let (operation, slots) = (&key.0, to_drop.iter().map(|slot| slot.name.as_str()).collect::<Vec<_>>());
    tracing::error!(
        code = %Code::SlotsReleased,
        operation,
        node = node.name,
        ?slots,
        ?local_writes,
        free = space.free,
        kept = max_retained(&reading.slots),
        xid_age = max_xid_age(&reading.slots),
        "dropped replication slots to prevent a full disk or transaction ID wraparound; cancel \
         the operation and start it again"
    );
    // The server removes WAL only with a checkpoint.
    drop(session.batch_execute("CHECKPOINT").await);
    if recorded.is_err() {
        record_release(state_dir, key, &to_drop, space, local_writes)?;
    }
    Ok(())
}

async fn drop_first(
    (operation, node): &Key,
    record: &GuardedSlots,
    space: Space,
    slots: &[&SlotState],
) -> Result<()> {
    let session = sql::connect_any(&record.node).await?;
    for slot in slots {
        drop_own(&session, slot).await?;
    }
    let slots = Vec::from_iter(slots.iter().map(|slot| &slot.name));
    tracing::warn!(
        operation,
        node,
        ?slots,
        free = space.free,
        "dropped replication slots that retained too much WAL or held back vacuum; the operation continues"
    );
    if level(&record.guard, space) == Level::Release {
        drop(session.batch_execute("CHECKPOINT").await);
    }
    Ok(())
}

/// Records the release before it happens, so that a crash cannot hide it. False: the record is gone, because
/// the slots are being undone. `local_writes` is `None` unless the node is the subscriber.
fn record_release(
    state_dir: &Path,
    (operation, node): &Key,
    to_drop: &[&SlotState],
    space: Space,
    local_writes: Option<&[StrayRows]>,
) -> Result<bool> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let mut recorded = false;
    change(state_dir, (operation, node), |record| {
        let mut record = record?;
        let xid_age =
            max_xid_age(to_drop.iter().copied().filter(|slot| slot.risks_wraparound(&record.guard)));
        let released = record.released.get_or_insert_with(|| ReleasedSlots {
            xid_age,
            slots: Vec::new(),
            at: now.as_secs(),
            free_bytes: space.free.min(space.size),
            subscriber: local_writes.is_some(),
            local_writes: local_writes.unwrap_or_default().to_vec(),
            bytes: to_drop.iter().map(|slot| slot.kept).max().unwrap_or(0),
        });
        for slot in to_drop {
            if !released.slots.contains(&slot.name) {
                released.slots.push(slot.name.clone());
            }
        }
        recorded = true;
        Some(record)
    })?;
    Ok(recorded)
}

/// Drops a slot, unless another one has taken its name since the check.
async fn drop_own(session: &Session, slot: &SlotState) -> Result<()> {
    match slots::find(session, &slot.name).await? {
        Some(found) if found.database == slot.database && !found.temporary => {
            slots::drop(session, &slot.name, Evidence::RowsRemain).await
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgleap_host::state::records;

    #[test]
    fn local_writes_stay_in_the_record_of_a_release() {
        let directory = tempfile::tempdir().unwrap();
        let (state_dir, key) = (directory.path(), ("o-1".to_owned(), "n1".to_owned()));
        records::save(state_dir, "o-1", "n1", &GuardedSlots::default()).unwrap();
        let rows = [StrayRows { table: "public.t".into(), rows: 1, ..StrayRows::default() }];
        // An agent that completes the release after a restart no longer knows the rows.
        for known in [&rows[..], &rows[..0]] {
            assert!(record_release(state_dir, &key, &[], Space { free: 1, size: 100 }, Some(known)).unwrap());
        }
        let record = records::load::<GuardedSlots>(state_dir, "o-1", "n1").unwrap().unwrap();
        assert_eq!(record.released.unwrap().local_writes, rows);
        assert!(crate::replication::wal_guard::has_released(state_dir, "o-1", "n1").unwrap());
    }
}
