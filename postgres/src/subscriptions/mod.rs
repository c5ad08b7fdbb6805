//! pgleap's subscriptions on a subscriber: one in each database, all with the same name.

mod catalog;
mod diagnosis;
mod refresh;
pub mod remote;

use std::time::Duration;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::{self, schema_of};
use pgleap_common::unsplit;
use pgleap_proto::Lsn;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::DatabaseSlot;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::wait::Wait;
use tokio_postgres::error::SqlState;

pub use self::catalog::readable;
pub use self::refresh::{Add, Refresh};
use super::catalog_writes;
use super::sql::{self, Session, ident, literal};
use crate::pglogical::subscription as pglogical;

const LOAD_EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A subscription and how far it has applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscription {
    /// Oid of the subscription. The name of its origin contains it.
    pub oid: u32,
    /// Whether the subscription may apply changes.
    pub enabled: bool,
    /// Slot on the publisher; empty if there is none.
    pub slot: String,
    /// Its only publication. Another owner's subscription may have several, separated by commas.
    pub publications: String,
    /// The position up to which everything was applied, according to the origin. [`Lsn::INVALID`] if it is
    /// unknown.
    pub origin: Lsn,
    /// The apply worker, if one runs.
    pub worker: Option<i32>,
    /// The last position that the worker received; [`Lsn::INVALID`] if it has received nothing.
    pub received: Lsn,
}

impl Subscription {
    /// An expression for the name of its origin (`ReplicationOriginNameForLogicalRep`).
    pub fn origin_name(&self, session: &Session) -> String {
        if session.uses_pglogical() { pglogical::ORIGIN.to_owned() } else { format!("'pg_{}'", self.oid) }
    }
}

/// The statements that enable or disable the subscription of the session's database.
pub fn set_enabled(session: &Session, name: &str, enabled: bool) -> String {
    let statements =
        if session.uses_pglogical() { pglogical::set_enabled } else { statements::set_subscription };
    statements(name, enabled)
}

/// The statement that sets or removes the name of its slot.
pub fn set_slot(session: &Session, name: &str, slot: Option<&str>) -> String {
    if session.uses_pglogical() {
        return pglogical::set_slot(slot);
    }
    let slot = slot.map_or("NONE".to_owned(), literal);
    format!("ALTER SUBSCRIPTION {} SET (slot_name = {})", ident(name), slot.trim_start())
}

/// The subscription of that name in the session's database.
pub async fn find(session: &Session, name: &str) -> Result<Option<Subscription>> {
    // The progress is NULL if the origin does not exist. pg_replication_origin_progress would fail then.
    let sql = concat!(
        "SELECT s.oid, s.subenabled, coalesce(",
        unsplit!("s.subslotname"),
        ", ''), array_to_string(s.subpublications, ','), \
               (SELECT o.remote_lsn::text FROM pg_replication_origin_status o \
                WHERE o.external_id = 'pg_' || s.oid) AS origin, \
               w.pid, w.received_lsn::text AS received \
               FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
               LEFT JOIN pg_stat_subscription w ON w.subid = s.oid AND w.relid IS NULL AND w.pid IS NOT NULL \
               WHERE s.subname::text = $1 AND d.datname = current_database() LIMIT 1"
    );
    let rows = session.fetch(&readable(session, sql), &[&name]).await;
    let rows = rows.with_context(|| format!("could not read subscription \"{name}\""))?;
    let Some(row) = rows.first() else { return Ok(None) };
    Ok(Some(Subscription {
        oid: row.get(0),
        enabled: row.get(1),
        slot: row.get(2),
        publications: row.get(3),
        origin: sql::lsn(row, "origin")?,
        worker: row.get(5),
        received: sql::lsn(row, "received")?,
    }))
}

/// The connection string of the subscription of that name in the session's database; `None` if there is no
/// such subscription. On a remote node, it is the one that a local node would have.
pub async fn conninfo(session: &Session, name: &str) -> Result<Option<String>> {
    if session.is_remote() {
        let found = remote::Upstream::read(session, name).await?;
        return Ok(
            found.map(|(found, _)| statements::subscription_conninfo(&found.publisher, &found.slot, name))
        );
    }
    let sql = "SELECT s.subconninfo FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
               WHERE s.subname::text = $1 AND d.datname = current_database()";
    let row =
        session.query_opt(if session.uses_pglogical() { pglogical::CONNINFO } else { sql }, &[&name]).await;
    Ok(row
        .with_context(|| format!("could not read the connection string of subscription \"{name}\""))?
        .map(|row| row.get(0)))
}

/// Makes the subscription connect to this publisher. A running worker restarts if that is a change.
pub async fn redirect(
    session: &Session,
    name: &str,
    publisher: &Conninfo,
    slot: &DatabaseSlot,
) -> Result<()> {
    let context = || {
        let Conninfo { host, port, .. } = publisher;
        format!(
            "could not redirect subscription \"{name}\" in database \"{}\" to {host}:{port}",
            slot.database
        )
    };
    if session.is_remote() {
        return remote::redirect(session, name, publisher, slot).await.with_context(context);
    }
    if session.uses_pglogical() {
        return pglogical::redirect(session, name, publisher, slot).await.with_context(context);
    }
    let conninfo = literal(&statements::subscription_conninfo(publisher, slot, name));
    let sql = format!("ALTER SUBSCRIPTION {} CONNECTION {conninfo}", ident(name));
    session.batch_execute(&sql).await.with_context(context)
}

/// Sets the position of a subscription that has no worker. The transaction ID makes the commit flush it.
pub async fn advance(session: &Session, name: &str, lsn: Lsn) -> Result<()> {
    let advance = match session.uses_pglogical() {
        true => pglogical::advance(lsn),
        false => statements::advance_origin(name, &lsn.to_string()),
    };
    let advanced =
        session.batch_execute(&format!("SELECT txid_current(); {}", readable(session, &advance))).await;
    advanced.with_context(|| format!("could not set the position of subscription \"{name}\""))
}

/// How often the subscription's worker has failed, including lost connections (`pg_stat_subscription_stats`).
/// 0 before 15, which does not count failures.
pub async fn failures(session: &Session, major: u32, name: &str) -> Result<i64> {
    if !PgVersion(major).has(Feature::SubscriptionStatistics) || session.uses_pglogical() {
        return Ok(0);
    }
    let sql = "SELECT coalesce(sum(t.apply_error_count), 0)::bigint FROM pg_stat_subscription_stats t \
               JOIN pg_subscription s ON s.oid = t.subid JOIN pg_database d ON d.oid = s.subdbid \
               WHERE s.subname::text = $1 AND d.datname = current_database()";
    let row = session.query_one(sql, &[&name]).await;
    Ok(row.with_context(|| format!("could not read the error count of subscription \"{name}\""))?.get(0))
}

/// Resets PostgreSQL's statistics of the subscriptions of that name, in every database. Does nothing
/// before 15, or without the privilege.
pub async fn reset_counts(session: &Session, name: &str) -> Result<()> {
    let context = || format!("could not reset the statistics of subscription \"{name}\"");
    let counts =
        "SELECT has_function_privilege(to_regproc('pg_stat_reset_subscription_stats'), 'EXECUTE') IS TRUE";
    if !session.uses_pglogical() && session.query_one(counts, &[]).await.with_context(context)?.get(0) {
        let sql =
            "SELECT pg_stat_reset_subscription_stats(oid) FROM pg_subscription WHERE subname::text = $1";
        session.query(sql, &[&name]).await.with_context(context)?;
    }
    Ok(())
}

/// An enabled subscription may be without a worker for this long before the agent wakes the launcher again.
/// The launcher needs some milliseconds, or `wal_retrieve_retry_interval` (5 s) after a failure.
const WAKEUP_DELAY: Duration = Duration::from_secs(1);
/// Longest time between two wakeups. If workers keep exiting because the publisher is down, a wakeup does not help.
const MAX_WAKEUP_DELAY: Duration = Duration::from_secs(60);

/// Wakes the launcher of apply workers again if it has missed a subscription. That happens if it is waiting
/// for another worker to attach, because both events use the same latch. From 16 on the launcher then checks
/// again only after three minutes (launcher.c, `WaitForReplicationWorkerAttach`,
/// `DEFAULT_NAPTIME_PER_CYCLE`). Seen on 16.2, where only one of three subscriptions that were enabled
/// together had a worker. Newer minor versions are not affected.
#[derive(Debug)]
pub struct Launcher {
    delay: Duration,
    wait: Wait,
}

impl Launcher {
    /// The launcher has just been woken.
    pub fn woken() -> Launcher {
        Launcher { delay: WAKEUP_DELAY, wait: Wait::of(WAKEUP_DELAY) }
    }

    /// Every subscription had its worker in this check.
    pub fn is_done(&mut self) {
        *self = Launcher::woken();
    }

    /// Whether the agent has waited long enough since the last request.
    pub fn is_due(&self) -> bool {
        self.wait.is_over()
    }

    /// Reports that an enabled subscription had no worker in this check. Wakes the launcher if that lasts for a
    /// while, and waits longer each time.
    pub async fn remind(&mut self, session: &Session, name: &str) -> Result<()> {
        if !self.is_due() {
            return Ok(());
        }
        self.delay = (self.delay + WAKEUP_DELAY).min(MAX_WAKEUP_DELAY);
        self.wait = Wait::of(self.delay);
        // The request for a wakeup outlives its subtransaction (`ApplyLauncherWakeupAtCommit`). So the row never changes,
        // and a concurrent ALTER SUBSCRIPTION neither fails nor is undone. The other two errors come from such a command.
        let block = format!(
            "BEGIN {}; RAISE raise_exception; \
             EXCEPTION WHEN raise_exception OR internal_error OR object_not_in_prerequisite_state THEN END",
            set_enabled(session, name, true)
        );
        let settings = "SET LOCAL lock_timeout = '10s'; SET LOCAL synchronous_commit = local";
        let woken = session.batch_execute(&format!("{settings}; DO {}", literal(&block))).await;
        woken.with_context(|| format!("could not request a worker for subscription \"{name}\""))
    }
}

/// A database in which the subscription of this name is enabled and has no worker. The session may be in any
/// database.
pub async fn without_worker(session: &Session, name: &str) -> Result<Option<String>> {
    let sql = "SELECT d.datname::text FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
               WHERE s.subname::text = $1 AND s.subenabled AND NOT EXISTS (SELECT FROM pg_stat_subscription w \
               WHERE w.subid = s.oid AND w.relid IS NULL AND w.pid IS NOT NULL) ORDER BY 1 LIMIT 1";
    let rows = session.fetch(&readable(session, sql), &[&name]).await;
    let rows = rows.with_context(|| format!("could not read the workers of subscription \"{name}\""))?;
    Ok(rows.first().map(|row| row.get(0)))
}

/// Whether the tables of any database are split over several streams.
pub async fn has_streams(session: &Session) -> Result<bool> {
    let sql = "SELECT FROM pg_subscription WHERE subenabled AND subname ~ '^pgleap_.*_s[0-9]+of[0-9]+$'";
    Ok(!session.fetch(sql, &[]).await.with_context(|| "could not list the streams")?.is_empty())
}

/// Gives the subscription all tables of the session's database again, if they are split over several streams.
pub async fn fold(session: &Session, name: &str) -> Result<()> {
    let context = || format!("could not fold the streams of subscription \"{name}\"");
    // Only an operation that has split its tables is sure to have the function.
    let split = "SELECT FROM pg_seclabel WHERE objoid = 0 AND provider = 'pgleap streams'";
    if session.fetch(split, &[]).await.with_context(context)?.is_empty() {
        return Ok(());
    }
    session.batch_execute(&format!("SELECT {}.fold()", ident(schema_of(name)))).await.with_context(context)
}

/// Adds all tables to a disabled subscription that will start after a switchover. The positions of a fold are void then.
pub async fn follow_all_tables(session: &Session, name: &str) -> Result<()> {
    fold(session, name).await?;
    let sql = catalog_writes::follow_all_tables(name);
    session
        .batch_execute(&sql)
        .await
        .with_context(|| format!("could not add tables to subscription \"{name}\""))
}

/// As [`follow_all_tables`], on any node. `publisher` is an address and a port.
pub async fn follow(node: &Node, publisher: (&str, u32), session: &Session, name: &str) -> Result<()> {
    if session.uses_pglogical() {
        return Ok(());
    }
    if !node.is_remote() {
        return follow_all_tables(session, name).await;
    }
    Refresh { node, publisher, name, add: Add::All }.run(session).await
}

/// Drops a subscription with its streams, and leaves their slots on the publisher alone. Succeeds if there is no such
/// subscription.
pub async fn drop_without_slot(session: &Session, name: &str) -> Result<()> {
    match (find(session, name).await?, session.is_remote()) {
        (None, true) => return Ok(()),
        (None, false) => return drop_load_origins(session).await,
        (Some(_), true) => return remote::remove(session, name).await,
        (Some(_), false) if session.uses_pglogical() => return pglogical::remove(session, name).await,
        (Some(_), false) => {}
    }
    fold(session, name).await?;
    let context = || format!("could not drop subscription \"{name}\"");
    let streams = concat!(
        "SELECT subname::text FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
         WHERE datname = current_database() AND ",
        unsplit!("subname"),
        " = $1 ORDER BY 1 DESC"
    );
    for row in session.query(streams, &[&name]).await.with_context(context)? {
        let sub = ident(row.get(0));
        let statements = format!(
            "SET statement_timeout = '60s'; SET synchronous_commit = local; BEGIN; \
             ALTER SUBSCRIPTION {sub} DISABLE; ALTER SUBSCRIPTION {sub} SET (slot_name = NONE); \
             DROP SUBSCRIPTION {sub}; COMMIT"
        );
        session.batch_execute(&statements).await.with_context(context)?;
    }
    drop_load_origins(session).await
}

/// Drops the origins with which a resynchronization was loading a table when its subscription was dropped.
async fn drop_load_origins(session: &Session) -> Result<()> {
    let drop = "SELECT pg_replication_origin_drop(roname) FROM pg_replication_origin \
        WHERE roname ~ '^pgleap_load_' \
        AND split_part(roname, '_', 3) NOT IN (SELECT oid::text FROM pg_subscription)";
    // The load notices within a second that it is obsolete.
    let wait = Wait::of(LOAD_EXIT_TIMEOUT);
    loop {
        match session.batch_execute(drop).await {
            Err(error) if error.code() == Some(&SqlState::OBJECT_IN_USE) && wait.again().await => {}
            result => return result.with_context(|| "could not drop the replication origins of a load"),
        }
    }
}

/// Removes positions of origins that have no name.
///
/// Advancing an origin is not transactional. After a rollback its position stays in shared memory under an id
/// that is free again. The next origin with that id would inherit the position and silently skip rows
/// (origin.c). PostgreSQL removes a position when an origin with its id is dropped (`replorigin_drop`), and
/// assigns the lowest free id first (`replorigin_create`). On a remote node, no advance is rolled back.
pub async fn forget_nameless_origins(session: &Session) -> Result<u32> {
    if session.is_remote() {
        return Ok(0);
    }
    let context = || "could not remove the positions of unnamed replication origins";
    let mut forgotten = 0;
    loop {
        let nameless = "SELECT max(local_id) FROM pg_replication_origin_status \
            WHERE external_id IS NULL AND local_id <> 0";
        let row = session.query_one(nameless, &[]).await.with_context(context)?;
        let Some(id) = row.get::<_, Option<u32>>(0) else { return Ok(forgotten) };
        let mut names = Vec::new();
        loop {
            let name = format!("pgleap_nameless_{}", names.len());
            let create = session.query_one("SELECT pg_replication_origin_create($1)", &[&name]).await;
            let created: u32 = create.with_context(context)?.get(0);
            names.push(name);
            if created >= id {
                break;
            }
        }
        for name in &names {
            session.execute("SELECT pg_replication_origin_drop($1)", &[name]).await.with_context(context)?;
        }
        forgotten += 1;
    }
}

/// Disables a subscription of this database, and removes the name of its slot. Does nothing if it names none.
pub async fn detach(session: &Session, name: &str) -> Result<()> {
    if find(session, name).await?.is_none_or(|found| found.slot.is_empty()) {
        return Ok(());
    }
    let lock = if session.is_remote() { remote::lock(name) } else { String::new() };
    let sql = format!("{lock}; {}; {}", set_enabled(session, name, false), set_slot(session, name, None));
    session.batch_execute(&sql).await.with_context(|| format!("could not disable subscription \"{name}\""))
}
