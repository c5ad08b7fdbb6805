//! Tests that a primary can replicate one more database.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::ddl::APPLIED_CODE;
use pgleap_postgres::hazards::MIXED_OWNERS;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::upstream;
use pgleap_system::error::{Result, WithContext, required};

use super::{Database, refusal, subscriber};
use crate::replication::wal_guard;

/// A setting that is too low for one more database in either direction, and for copying a table. Users' subscriptions
/// count too.
const TOO_LOW: &str = "SELECT name, needed FROM (SELECT count(*) FROM pg_subscription) AS s(subscriptions), \
    LATERAL (VALUES \
    ('max_logical_replication_workers', subscriptions + 1 + $1::int), \
    ('max_worker_processes', subscriptions + 2 + $1), \
    ('max_replication_slots', (SELECT count(*) + 3 FROM pg_replication_slots)), \
    ('max_wal_senders', (SELECT count(*) + 3 FROM pg_stat_replication \
      WHERE application_name <> 'pgleap_local_writes') + subscriptions * $1), \
    (CASE WHEN current_setting('server_version_num')::int < 180000 THEN 'max_replication_slots' \
      ELSE 'max_active_replication_origins' END, (SELECT count(*) + 3 FROM pg_replication_origin))) AS v(name, needed) \
    WHERE current_setting(name)::int < needed ORDER BY needed DESC LIMIT 1";

/// Why creating pgleap's objects could break a restore or a subscription. A restore creates event triggers last.
///
/// Before version 16 (`$2`), apply workers run a table owner's functions with more privileges. `CREATEDB` alone must not get a role
/// that far.
const OBSTACLE: &str = "SELECT CASE WHEN EXISTS (SELECT FROM pg_stat_activity \
      WHERE datname = current_database() AND application_name = 'pg_restore') \
      OR to_regnamespace($1) IS NOT NULL AND NOT EXISTS (SELECT FROM pg_event_trigger WHERE evtname::text = '!' || $1) \
    THEN 'it appears to be in the middle of a restore' \
    WHEN EXISTS (SELECT FROM pg_publication WHERE puballtables AND pubname !~ '^pgleap_') \
    THEN 'it has a publication FOR ALL TABLES, whose subscribers would stop at the tables of pgleap' \
    WHEN $2 AND NOT EXISTS (SELECT FROM pg_database d, pg_database replicated WHERE d.datname = current_database() \
        AND replicated.datname::text = ANY ($3) AND has_database_privilege(d.datdba, replicated.oid, 'CREATE')) \
    THEN 'its owner cannot create schemas in any replicated database, \
    and could run code as the apply worker of PostgreSQL 15 or older' END";

/// The subscriber's temporary names have the prefix.
pub(super) fn name(database: &Database<'_>) -> Result<()> {
    if database.name().starts_with(&database.view.cluster.tag) || database.name().contains(char::is_control) {
        return Err(
            refusal("its name has pgleap's prefix or a control character".to_owned()).with_hint("Rename it.")
        );
    }
    Ok(())
}

pub(super) async fn publisher(database: &Database<'_>, server: &Session) -> Result<()> {
    capacity(database, server, false).await?;
    let session = sql::connect(database.node(), database.name()).await?;
    let cluster = &database.view.cluster;
    let applies_as_superuser =
        !PgVersion(required(&required(&cluster.old_leader, "old_leader")?.node, "node")?.major)
            .has(Feature::ApplyAsOwner);
    let replicated = Vec::from_iter(
        cluster.databases.iter().map(|one| &one.database).filter(|name| *name != database.name()),
    );
    let row = session
        .query_one(OBSTACLE, &[&cluster.tag, &applies_as_superuser, &replicated])
        .await
        .with_context(|| database.context())?;
    match row.get::<_, Option<String>>(0).filter(|_| database.request.is_automatic) {
        Some(obstacle) => {
            Err(refusal(obstacle).with_hint("To copy it anyway, run \"pgleap database replicate\"."))
        }
        None => code(database).await,
    }
}

/// Refuses code that a subscriber before version 16 would run with other owners' privileges. Once pgleap's event triggers
/// are installed, they refuse more of it.
pub(super) async fn code(database: &Database<'_>) -> Result<()> {
    let subscriber = required(&database.view.other().node, "node")?;
    if !database.request.is_automatic || PgVersion(subscriber.major).has(Feature::ApplyAsOwner) {
        return Ok(());
    }
    let session = sql::connect(database.node(), database.name()).await?;
    let sql = format!(
        "SELECT name FROM ({}) AS code WHERE EXISTS ({MIXED_OWNERS}) LIMIT 1",
        session.expand(APPLIED_CODE)
    );
    let Some(row) = session.query_opt(&sql, &[]).await.with_context(|| database.context())? else {
        return Ok(());
    };
    let harm =
        format!("the subscriber would run {} with the privileges of other owners", row.get::<_, &str>(0));
    Err(refusal(harm).with_hint("If you trust that role, run \"pgleap database replicate\"."))
}

pub(super) async fn subscriber(database: &Database<'_>, server: &Session) -> Result<()> {
    capacity(database, server, true).await?;
    let (node, name) = (database.node(), database.name());
    let exists = server.execute("SELECT FROM pg_database WHERE datname::text = $1", &[&name]).await;
    if exists.with_context(|| database.context())? > 0
        && subscriber::find(database, server).await?.as_deref() != Some(name)
    {
        return Err(refusal(format!("node {} has another database with this name", node.name))
            .with_detail("It may be the only copy of its data, so it is not replaced.")
            .with_hint("Rename or drop it there."));
    }
    let login =
        upstream::query::<u8>(node, required(&database.request.upstream, "upstream")?, name, "SELECT 1")
            .await;
    login.map(drop).map_err(|error| {
        error.with_hint("The replication role needs the CONNECT privilege, and an entry in pg_hba.conf.")
    })
}

async fn capacity(database: &Database<'_>, server: &Session, subscribes: bool) -> Result<()> {
    if let Some(row) =
        server.query_opt(TOO_LOW, &[&i32::from(subscribes)]).await.with_context(|| database.context())?
    {
        let (setting, needed): (&str, i64) = (row.get(0), row.get(1));
        return Err(refusal(format!("{setting} is too low on node {}", database.node().name)).with_hint(
            format!("Increase it to at least {needed} on the nodes of its cluster. This requires a restart."),
        ));
    }
    wal_guard::holds_back(&database.cx, database.node()).await.map_or(Ok(()), Err)
}
