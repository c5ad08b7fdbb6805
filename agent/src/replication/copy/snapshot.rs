//! Holds the snapshot of a wave or a resynchronization, and keeps its readers from blocking anything else.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use pgleap_common::pg_version::Feature;
use pgleap_common::slot::SlotName;
use pgleap_postgres::run_as::read;
use pgleap_postgres::sql::{self, Session, literal};
use pgleap_postgres::wire::Wire;
use pgleap_postgres::{Server, ServerId};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{CopySnapshot, TakeSnapshotRequest};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_postgres::SimpleQueryMessage;

use super::publisher;

/// A snapshot outlasts the loss of its caller for this long.
const LEASE_TIME: Duration = Duration::from_secs(300);
/// A standby that lags more is not used.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(30);
/// A hung server must not hold up the snapshots of other nodes.
const END_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);
pub(super) const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";

/// Terminates the readers for whose locks DDL or the replay of WAL is waiting.
const YIELD: &str = "SELECT pg_terminate_backend(held.pid) FROM pg_locks held \
    JOIN pg_locks wanted USING (locktype, database, relation) JOIN pg_stat_activity a ON a.pid = held.pid \
    WHERE EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'relation') AND held.granted AND NOT wanted.granted \
      AND wanted.mode = 'AccessExclusiveLock' \
    AND locktype = 'relation' AND a.application_name = 'pgleap_copy' AND a.usename = current_user";

const HAS_SLOT: &str =
    "SELECT FROM pg_replication_slots WHERE strpos(slot_name, $1) = 1 AND database = current_database()";

/// By server.
static SNAPSHOTS: Mutex<BTreeMap<ServerId, Arc<Snapshot>>> = Mutex::const_new(BTreeMap::new());

pub struct Snapshot {
    pub node: Node,
    pub database: String,
    pub tag: String,
    pub exported: CopySnapshot,
    /// The session that has exported it.
    pub session: Mutex<Session>,
    renewed: Mutex<Instant>,
}

pub async fn take(node: Node, database: String, request: &TakeSnapshotRequest) -> Result<CopySnapshot> {
    let context = || format!("could not take a snapshot of database \"{database}\" on node {}", node.name);
    if !request.slot.is_empty() && !is_sync_slot(&request.slot) {
        return Err(
            StepError::unspecified("the slot is not one for table synchronization").context(context())
        );
    }
    release(&node).await?;
    let (session, watcher) =
        (publisher::connect(&node, &database, &request.tag).await?, sql::connect(&node, &database).await?);
    if sql::in_recovery(&session).await? != (request.min_lsn > 0) {
        return Err(StepError::new(Code::ReplicationPositionLost, "its cluster has failed over")
            .context(context())
            .with_hint("Cancel the operation and start a new one."));
    }
    // The copy is useless without this slot. A standby has none.
    let slot = match request {
        _ if request.min_lsn > 0 => None,
        TakeSnapshotRequest { slot, tag, .. } if slot.is_empty() => Some(tag.clone()),
        TakeSnapshotRequest { slot, .. } => Some(slot.clone()),
    };
    if request.min_lsn == 0 && !has_slot(&watcher, Some(&request.tag)).await.with_context(context)? {
        return Err(StepError::new(Code::ReplicationPositionLost, "its replication slot was dropped")
            .context(context())
            .with_hint("Cancel the operation and start a new one."));
    }
    let lsn = if request.min_lsn > 0 {
        on_standby(&session, &watcher, Lsn(request.min_lsn)).await
    } else {
        set_functions(&session, &request.tag, true).await?;
        if request.protects_standby {
            last_value(&session, &format!("{BEGIN}; SELECT pg_current_wal_flush_lsn()")).await
        } else {
            on_primary(&node, &database, &session, &request.slot).await
        }
    };
    let lsn = lsn
        .with_context(context)?
        .parse::<Lsn>()
        .map_err(|error| StepError::unspecified(error.to_string()).context(context()))?
        .0;
    let row = session
        .query_one(
            "SELECT pg_export_snapshot(), (txid_snapshot_xmin(txid_current_snapshot()) % 4294967296)::oid",
            &[],
        )
        .await
        .with_context(context)?;
    let exported = CopySnapshot { id: row.get(0), lsn, horizon: row.get(1) };
    let snapshot = Arc::new(Snapshot {
        node,
        database,
        tag: request.tag.clone(),
        exported: exported.clone(),
        session: session.into(),
        renewed: Instant::now().into(),
    });
    tokio::spawn(watch(Arc::downgrade(&snapshot), watcher, slot));
    SNAPSHOTS.lock().await.insert(snapshot.node.id(), snapshot);
    Ok(exported)
}

/// The caller chooses the name, and it becomes a part of a command.
fn is_sync_slot(name: &str) -> bool {
    let is_number = |part: &&str| part.bytes().all(|byte| byte.is_ascii_digit());
    matches!(Vec::from_iter(name.split('_'))[..], ["pg", subscription, "sync", table, system] if [subscription, table, system].iter().all(is_number))
}

/// A slot provides the snapshot with its position. Without a name, it is temporary.
async fn on_primary(node: &Node, database: &str, session: &Session, slot: &str) -> Result<String> {
    let slot = match slot {
        "" => format!("{} TEMPORARY", SlotName::Snapshot(rand::random())),
        name => name.to_owned(),
    };
    let create = format!("CREATE_REPLICATION_SLOT {slot} LOGICAL pgoutput EXPORT_SNAPSHOT");
    let settings = [("replication", "database"), ("application_name", "pgleap_copy")];
    let mut sender =
        Wire::start(node, database, &settings, &[&create]).await.with_context(|| "could not connect")?;
    let [_, lsn, id, ..] = &sender.row().await?[..] else {
        return Err(StepError::unspecified("the server has exported no snapshot"));
    };
    last_value(
        session,
        &format!("{BEGIN}; SET TRANSACTION SNAPSHOT {}; SELECT {}", literal(id), literal(lsn)),
    )
    .await
}

/// While the replay is paused, a snapshot matches the replayed position.
async fn on_standby(session: &Session, other: &Session, min: Lsn) -> Result<String> {
    let wait = Wait::of(REPLAY_TIMEOUT);
    while last_value(
        session,
        &format!("SELECT NOT pg_is_wal_replay_paused() AND pg_last_wal_replay_lsn() >= '{min}'"),
    )
    .await?
        != "t"
    {
        if !wait.again().await {
            return Err(StepError::unspecified("the standby lags or is paused"));
        }
    }
    // Older versions do not report when the last record is complete, so the position has to stay the same for a while.
    let (prepare, is_paused, settle) = match session.version().has(Feature::PauseState) {
        true => {
            ("SET client_connection_check_interval = 0", "pg_get_wal_replay_pause_state() = 'paused'", 0.0)
        }
        false => ("", "true", 0.1),
    };
    last_value(session, prepare).await?;
    // As one string, which the server completes even if the agent dies.
    let sql = format!(
        "BEGIN; DO $$ BEGIN PERFORM pg_wal_replay_pause(); FOR tick IN 1..1000 LOOP EXIT WHEN {is_paused}; \
         PERFORM pg_sleep(0.001); END LOOP; \
         PERFORM pg_sleep({settle}), set_config('pgleap.lsn', CASE WHEN {is_paused} THEN pg_last_wal_replay_lsn() \
           ELSE '0/0' END::text, false); END $$; COMMIT; \
         {BEGIN}; SELECT pg_sleep({settle}); \
         SELECT CASE WHEN current_setting('pgleap.lsn')::pg_lsn = pg_last_wal_replay_lsn() \
           THEN current_setting('pgleap.lsn') END, pg_wal_replay_resume()"
    );
    let lsn = last_value(session, &sql).await;
    if lsn.is_err() {
        last_value(other, "SELECT pg_wal_replay_resume()").await?;
    }
    Some(lsn?).filter(|lsn| !lsn.is_empty()).ok_or_else(|| StepError::unspecified("the replay did not pause"))
}

/// The first column of the last row.
pub(super) async fn last_value(session: &Session, sql: &str) -> Result<String> {
    let messages = session.simple_query(sql).await.map_err(|error| StepError::from_error(&error))?;
    let row = messages
        .iter()
        .rev()
        .find_map(|message| if let SimpleQueryMessage::Row(row) = message { Some(row) } else { None });
    Ok(row.and_then(|row| row.get(0)).unwrap_or_default().to_owned())
}

/// Creates or drops the functions by which readers run queries as the tables' owners.
async fn set_functions(session: &Session, tag: &str, are_wanted: bool) -> Result<()> {
    last_value(session, &read::set_permanent_functions(tag, are_wanted)).await.map(drop)
}

/// Whether the database has a slot with this prefix, or needs none.
async fn has_slot(session: &Session, prefix: Option<&str>) -> Result<bool> {
    let context = || "could not list the replication slots";
    Ok(prefix.is_none() || !session.fetch(HAS_SLOT, &[&prefix]).await.with_context(context)?.is_empty())
}

async fn watch(snapshot: Weak<Snapshot>, session: Session, slot: Option<String>) {
    loop {
        tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        let Some(snapshot) = snapshot.upgrade() else { return };
        if session.fetch(YIELD, &[]).await.is_err()
            || has_slot(&session, slot.as_deref()).await != Ok(true)
            || snapshot.renewed.lock().await.elapsed() > LEASE_TIME
        {
            // Under the lock, because the next snapshot creates the functions again.
            let mut all = SNAPSHOTS.lock().await;
            if all.get(&snapshot.node.id()).is_some_and(|other| Arc::ptr_eq(other, &snapshot)) {
                all.remove(&snapshot.node.id());
                if !matches!(tokio::time::timeout(END_TIMEOUT, end(&snapshot)).await, Ok(Ok(()))) {
                    tracing::warn!(node = snapshot.node.name, "could not drop the functions of a snapshot");
                }
            }
            if session.is_closed() {
                return;
            }
        }
    }
}

/// Finds a snapshot, and renews its lease.
pub async fn find(node: &Node, database: &str, id: &str) -> Result<Arc<Snapshot>> {
    let found = SNAPSHOTS
        .lock()
        .await
        .get(&node.id())
        .filter(|one| one.database == database && one.exported.id == id)
        .cloned();
    match found {
        Some(snapshot) if last_value(&*snapshot.session.lock().await, "SELECT 1").await.is_ok() => {
            *snapshot.renewed.lock().await = Instant::now();
            Ok(snapshot)
        }
        _ => Err(StepError::new(Code::CopyInterrupted, format!("node {} has lost the snapshot", node.name))),
    }
}

pub async fn release(node: &Node) -> Result<()> {
    let Some(snapshot) = SNAPSHOTS.lock().await.remove(&node.id()) else { return Ok(()) };
    end(&snapshot).await
}

async fn end(snapshot: &Snapshot) -> Result<()> {
    let session = snapshot.session.lock().await;
    // A session that has ended holds nothing, and the next snapshot replaces the functions.
    match last_value(&session, "ROLLBACK; SELECT pg_is_in_recovery()").await.as_deref() {
        Ok("f") => set_functions(&session, &snapshot.tag, false).await,
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_table_synchronization_slots_are_accepted() {
        assert!(is_sync_slot("pg_16400_sync_16390_7412345678901234567"));
        for name in
            ["orders", "pgleap_ab12cd_0", "pg_1_sync_2_3 PHYSICAL", "pg_1_sync_2_3_4", "pg_1_sync_%_3"]
        {
            assert!(!is_sync_slot(name), "{name}");
        }
    }
}
