//! Reads and drops replication slots.

use std::time::Duration;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::slot::SlotName;
use pgleap_common::units::count;
use pgleap_common::{stream, unsplit};
use pgleap_proto::Lsn;
use pgleap_proto::agent::SlotPosition;
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use tokio_postgres::Row;

use super::sql::{self, Session};

/// How long a slot may stay in use after its walsender was terminated.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// The application name of the WAL senders that read a subscriber's idle slots.
pub const READER: &str = "pgleap_local_writes";

/// The output plugin of the node's slots from which the other cluster replicates.
pub fn plugin(node: &pgleap_proto::node::Node) -> &'static str {
    if node.pglogical { crate::pglogical::PLUGIN } else { "pgoutput" }
}

/// One row of `pg_replication_slots`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    /// Name of the slot.
    pub name: String,
    /// Whether the slot is logical; otherwise it is physical.
    pub logical: bool,
    /// Output plugin; empty for a physical slot.
    pub plugin: String,
    /// Database; empty for a physical slot.
    pub database: String,
    /// Whether the slot disappears with its session.
    pub temporary: bool,
    /// Process that uses the slot.
    pub active_pid: Option<i32>,
    /// The server retains WAL from this position on.
    pub restart: Lsn,
    /// For a logical slot: the position up to which the subscriber has confirmed.
    pub confirmed: Lsn,
    /// `reserved`, `extended`, `unreserved` or `lost`; empty if the slot has reserved no WAL yet.
    pub wal_status: String,
    /// Whether standbys may keep copies of the slot. Always false before 17.
    pub failover: bool,
    /// Whether the slot is such a copy, or was one before its server was promoted.
    pub synced: bool,
}

impl Slot {
    /// See [`stream::slowest`].
    pub fn slowest<'s>(&'s self, all: &'s [Slot]) -> &'s Slot {
        stream::slowest(self, all, |slot| (&slot.name, slot.confirmed.0))
    }

    /// Whether the server has removed WAL that the slot needs, or is about to remove it.
    pub fn is_lost(&self) -> bool {
        matches!(self.wal_status.as_str(), "lost" | "unreserved") || !self.restart.is_valid()
    }
}

// Columns that came with 17 are read from the row as JSON.
macro_rules! columns {
    () => {
        concat!("SELECT slot_name::text, slot_type, coalesce(plugin, '') , coalesce(database::text, ''), temporary, \
     active_pid, restart_lsn::text, confirmed_flush_lsn::text, ", pgleap_common::wal_status!(), ", \
     coalesce((to_jsonb(s) ->> 'failover')::boolean, false), coalesce((to_jsonb(s) ->> 'synced')::boolean, false) \
     FROM pg_replication_slots s")
    };
}

fn slot(row: &Row) -> Result<Slot> {
    Ok(Slot {
        name: row.get(0),
        logical: row.get::<_, &str>(1) == "logical",
        plugin: row.get::<_, String>(2),
        database: row.get(3),
        temporary: row.get(4),
        active_pid: row.get(5),
        restart: sql::lsn(row, "restart_lsn")?,
        confirmed: sql::lsn(row, "confirmed_flush_lsn")?,
        wal_status: row.get(8),
        failover: row.get(9),
        synced: row.get(10),
    })
}

/// The slot of that name.
pub async fn find(session: &Session, name: &str) -> Result<Option<Slot>> {
    let rows = session.fetch(concat!(columns!(), " WHERE slot_name::text = $1"), &[&name]).await;
    rows.with_context(|| format!("could not read replication slot \"{name}\""))?.first().map(slot).transpose()
}

/// The slots of these names, as far as they exist, and those of their streams.
pub async fn find_all(session: &Session, names: &[&str]) -> Result<Vec<Slot>> {
    let rows =
        session.fetch(concat!(columns!(), " WHERE ", unsplit!("slot_name"), " = ANY ($1)"), &[&names]).await;
    rows.with_context(|| "could not read replication slots")?.iter().map(slot).collect()
}

/// All logical slots.
pub async fn logical(session: &Session) -> Result<Vec<Slot>> {
    let rows = session.fetch(concat!(columns!(), " WHERE slot_type = 'logical' ORDER BY 1"), &[]).await;
    rows.with_context(|| "could not list logical replication slots")?.iter().map(slot).collect()
}

/// Refuses if fewer than `needed` slots are free.
pub async fn check_free(session: &Session, needed: usize) -> Result<()> {
    let sql =
        "SELECT current_setting('max_replication_slots')::int, (SELECT count(*) FROM pg_replication_slots)";
    let row = session.query_one(sql, &[]).await.with_context(|| "could not count replication slots")?;
    let (maximum, used): (i32, i64) = (row.get(0), row.get(1));
    let free = i64::from(maximum) - used;
    if free >= needed as i64 {
        return Ok(());
    }
    let needed = count(needed, "replication slot is", "replication slots are");
    Err(StepError::new(Code::TooFewSlots, format!("{needed} needed, but only {} free", count(free, "is", "are")))
        .with_detail(format!("max_replication_slots is {maximum}."))
        .with_hint(
            "Increase max_replication_slots, which requires a restart, or drop unused slots. Never drop the slots \
             of an operation that is in progress.",
        ))
}

/// Drops a slot, and terminates the process that still uses it. Succeeds if there is no such slot.
/// Its copies for streams and prefetching go first.
pub async fn drop(session: &Session, name: &str, evidence: Evidence) -> Result<()> {
    let copies = "SELECT slot_name::text FROM pg_replication_slots s \
        WHERE substring(slot_name FROM '^(pgleap_.*)_(?:s[0-9]+of|p)[0-9]+$') = $1 \
                  AND NOT (pg_is_in_recovery() AND to_jsonb(s) @> '{\"synced\": true}')";
    for row in
        session.fetch(copies, &[&name]).await.with_context(|| "could not list the replication slots")?
    {
        drop_one(session, row.get(0), evidence).await?;
    }
    drop_one(session, name, evidence).await
}

/// Gives each slot the position of its slowest stream, and leaves the streams' slots out.
pub fn by_database(all: &[SlotPosition]) -> Vec<SlotPosition> {
    let own = all.iter().filter(|own| !matches!(SlotName::parse(&own.slot), SlotName::Stream(..)));
    own.map(|own| {
        let slowest = stream::slowest(own, all, |one| (&one.slot, one.confirmed_lsn));
        SlotPosition {
            confirmed_lsn: slowest.confirmed_lsn,
            active: own.active || slowest.active,
            ..own.clone()
        }
    })
    .collect()
}

async fn drop_one(session: &Session, name: &str, evidence: Evidence) -> Result<()> {
    let wait = Wait::of(RELEASE_TIMEOUT);
    loop {
        let Some(current) = find(session, name).await? else { return Ok(()) };
        match current.active_pid {
            Some(pid) => {
                let terminated = session.execute("SELECT pg_terminate_backend($1)", &[&pid]).await;
                terminated.with_context(|| {
                    format!("could not terminate process {pid}, which uses replication slot \"{name}\"")
                })?;
            }
            None => {
                match session
                    .execute(&format!("SELECT {}($1)", Statement::DropSlot.sql(evidence)), &[&name])
                    .await
                {
                    Ok(_) => return Ok(()),
                    // Another session has dropped the slot or uses it since the last check, so this checks
                    // again.
                    Err(e) if !wait.is_over() && is_race(&e) => {}
                    Err(e) => {
                        return Err(e).with_context(|| format!("could not drop replication slot \"{name}\""));
                    }
                }
            }
        }
        if !wait.again().await {
            let detail =
                current.active_pid.map(|pid| format!("Process {pid} still uses it after being terminated."));
            let message = format!("could not drop replication slot \"{name}\" because it is still in use");
            return Err(StepError::new(Code::SlotNotDropped, message)
                .with_detail(detail.unwrap_or_default())
                .with_hint("Stop whatever uses the slot, then retry."));
        }
    }
}

fn is_race(error: &tokio_postgres::Error) -> bool {
    use tokio_postgres::error::SqlState;
    error.code().is_some_and(|code| *code == SqlState::OBJECT_IN_USE || *code == SqlState::UNDEFINED_OBJECT)
}

/// Fails if the node's version cannot copy slots.
pub fn check_copies(node: &pgleap_proto::node::Node) -> Result<()> {
    if PgVersion(node.major).has(Feature::SlotCopies) {
        return Ok(());
    }
    Err(StepError::unspecified(format!("PostgreSQL {} cannot copy replication slots", node.major)))
}
