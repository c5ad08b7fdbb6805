//! Reads from a server what the operation's slots retain there. This module only reads.

use std::collections::BTreeMap;
use std::time::Duration;

use pgleap_host::fence::pause_window;
use pgleap_postgres::Server;
use pgleap_postgres::ddl;
use pgleap_postgres::lease::lease_any;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::WalGuard;
use pgleap_system::error::{Result, StepError, WithContext};
use pgleap_system::mounts;
use tokio_postgres::Row;

use super::OwnSlot;
use super::limits::SlotState;

/// Shorter than the limit for a whole reading.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// The server needs the WAL after the oldest of these positions whether the operation has slots or not: the
/// last checkpoint, other slots, and `wal_keep_size` before the end. The copies for streams and
/// prefetching are dropped with their slot.
const SERVER: &str = "SELECT (CASE WHEN pg_is_in_recovery() THEN greatest(pg_last_wal_receive_lsn(), \
      pg_last_wal_replay_lsn()) \
      ELSE pg_current_wal_lsn() END)::text AS lsn, \
    least((SELECT coalesce(to_jsonb(c) ->> 'redo_lsn', to_jsonb(c) ->> 'redo_location')::pg_lsn \
        FROM pg_control_checkpoint() AS c), \
      (SELECT (array_agg(restart_lsn ORDER BY restart_lsn))[1] FROM pg_replication_slots \
        WHERE regexp_replace(slot_name, '_(s[0-9]+of|p)[0-9]+$', '') <> ALL ($1::text[])))::text AS needed, \
    @wal_keep_bytes() AS keep, pg_size_bytes(current_setting('wal_segment_size')) AS segment, \
    (SELECT coalesce(max(extract(epoch FROM clock_timestamp() - xact_start)), 0)::bigint FROM pg_stat_activity \
      WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()) AS oldest";
/// A standby's copies of a primary's slots are left out: only the primary can drop them.
const SLOTS: &str = "SELECT slot_name::text AS name, coalesce(database::text, '') AS database, \
    restart_lsn::text AS restart, \
    coalesce(greatest(age(xmin), age(catalog_xmin)), 0) AS age, \
    CASE WHEN database IN (SELECT database FROM pg_replication_slots \
      WHERE slot_name ~ '^pg_[0-9]+_sync_' AND NOT temporary) \
      THEN substring(slot_name::text FROM '^pgleap_[0-9a-f]{6}') END AS schema_if_syncing FROM pg_replication_slots s \
    WHERE slot_name::text = ANY ($1) AND NOT temporary \
      AND NOT (pg_is_in_recovery() AND coalesce((to_jsonb(s) ->> 'synced')::boolean, false)) ORDER BY 1";

const SUBSCRIBES: &str =
    "SELECT EXISTS (SELECT FROM pg_subscription WHERE subenabled AND subname ~ '^pgleap_[0-9a-f]{6}')";

/// What a node's slots are used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It is not fenced.
    Open,
    /// It is fenced for a switchover, which needs the slots. Neither clients nor replication write for long.
    Switching,
    /// It is fenced and replicates from the other cluster, so its slots are idle.
    Subscriber,
}

/// Reads the role of a node. The source of a switchover subscribes only after its last change has arrived.
pub async fn role(session: &Session, node: &Node) -> Result<Role> {
    if !pgleap_host::fence::state_by(session).await?.keeps_writes_out() {
        return Ok(Role::Open);
    }
    let row = session.fetch_one(SUBSCRIBES, &[]).await;
    let subscribes: bool = row.with_context(|| "could not read the subscriptions")?.get(0);
    Ok(if subscribes && !pause_window::is_active(node) { Role::Subscriber } else { Role::Switching })
}

/// The state of a server.
#[derive(Debug)]
pub struct Reading {
    /// The position that the server writes, or has received.
    pub lsn: u64,
    /// The operation's slots that exist.
    pub slots: Vec<SlotState>,
    /// Size of a WAL file.
    pub segment: u64,
    /// Age of the oldest transaction of a client, in seconds.
    pub oldest_transaction: u64,
    /// What the slots are used for.
    pub role: Role,
    /// Why the slots of resynchronizations may be missing.
    pub failure: Option<StepError>,
}

/// The file system of a node's WAL, or the budget of a remote node.
pub async fn wal_space(node: &Node, guard: &WalGuard) -> Result<mounts::Space, String> {
    match node.local_host() {
        Ok(host) => mounts::space(&host.wal_dir()).await,
        Err(_) => retained(node).await.map(|bytes| budget(guard, bytes)).map_err(|error| error.to_string()),
    }
}

/// The budget counts as a disk that has only the `retained` WAL on it.
pub fn budget(guard: &WalGuard, retained: u64) -> mounts::Space {
    mounts::Space { size: guard.budget_bytes, free: guard.budget_bytes.saturating_sub(retained) }
}

/// The WAL that pgleap's slots retain on a primary.
async fn retained(node: &Node) -> Result<u64> {
    let sql = "SELECT greatest(max(pg_current_wal_lsn() - restart_lsn), 0)::bigint FROM pg_replication_slots \
        WHERE slot_name ~ '^pgleap_'";
    let session = lease_any(node).await?;
    let row = session.fetch_one(sql, &[]).await.with_context(|| "could not read the replication slots")?;
    session.release();
    Ok(row.get::<_, i64>(0).unsigned_abs())
}

/// The slots of the operation's resynchronizations. The subscriber names them, so they are in no record. `rows` are those of
/// `SLOTS`.
async fn sync_slots(node: &Node, rows: &[Row]) -> Result<Vec<OwnSlot>> {
    let syncing: BTreeMap<&str, &str> = rows
        .iter()
        .filter_map(|row| Some((row.get("database"), row.get::<_, Option<&str>>("schema_if_syncing")?)))
        .collect();
    let mut slots = Vec::new();
    for (database, schema) in syncing {
        let names = ddl::sync_slots(&sql::connect(node, database).await?, schema).await?;
        slots.extend(names.into_iter().map(|name| OwnSlot { name, database: database.to_owned() }));
    }
    Ok(slots)
}

/// Queries the server about these slots, and those of their resynchronizations.
pub async fn read(session: &Session, node: &Node, own: &[OwnSlot]) -> Result<Reading> {
    let context = || format!("could not read the replication slots of node {}", node.name);
    let mut names: Vec<&str> = own.iter().map(|slot| slot.name.as_str()).collect();
    let mut rows = session.fetch(SLOTS, &[&names]).await.with_context(context)?;
    // The other slots are guarded even if this fails.
    let (syncing, failure) = match tokio::time::timeout(LOOKUP_TIMEOUT, sync_slots(node, &rows)).await {
        Ok(Ok(slots)) => (slots, None),
        Ok(Err(error)) => (Vec::new(), Some(error)),
        Err(_) => {
            (Vec::new(), Some(StepError::unspecified("timed out listing the slots of resynchronizations")))
        }
    };
    if !syncing.is_empty() {
        names.extend(syncing.iter().map(|slot| slot.name.as_str()));
        rows = session.fetch(SLOTS, &[&names]).await.with_context(context)?;
    }
    let server = session.fetch_one(&session.expand(SERVER), &[&names]).await.with_context(context)?;
    let role = role(session, node).await?;
    let number = |column: &str| u64::try_from(server.get::<_, i64>(column)).unwrap_or(0);
    let lsn = sql::lsn(&server, "lsn")?.0;
    let needed = sql::lsn(&server, "needed")?.0.min(lsn.saturating_sub(number("keep")));
    // A budget holds whatever else retains the same WAL.
    let needed = if node.is_remote() { lsn } else { needed };
    let mut slots = Vec::new();
    for row in &rows {
        let (name, database): (String, String) = (row.get("name"), row.get("database"));
        let is_own = own.iter().chain(&syncing).any(|slot| slot.name == name && slot.database == database);
        let restart = sql::lsn(row, "restart")?;
        // A slot without a position retains nothing: it is new, or the server has invalidated it.
        if is_own && restart.is_valid() {
            let (kept, gain) = (lsn.saturating_sub(restart.0), needed.saturating_sub(restart.0));
            let xid_age = u32::try_from(row.get::<_, i32>("age")).unwrap_or(0);
            slots.push(SlotState { name, database, kept, gain, xid_age });
        }
    }
    Ok(Reading {
        lsn,
        slots,
        segment: number("segment"),
        oldest_transaction: number("oldest"),
        role,
        failure,
    })
}
