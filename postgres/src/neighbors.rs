//! Lists what depends on a server, apart from its clients and pgleap.

use pgleap_proto::node::Node;
use pgleap_proto::traffic::{
    Consumer, ForeignServer, IncomingSubscription, Neighbors, SubscriptionDefinition, WalReceiver,
};
use pgleap_proto::{Lsn, handover};
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::Row;
use tokio_postgres::types::Json;

use super::sql::{self, Session};

/// Slots that copy a table are temporary in all but name, and pgleap's resynchronizations have them too. The options of
/// other plugins may contain secrets.
///
/// An application may share role and host with a consumer, so a session also needs a matching name that is no
/// program's default. A session that polls is recognized by its last statement.
const CONSUMERS: &str = "SELECT slot_name::text, database::text, plugin::text, to_jsonb(s) @> '{\"two_phase\": true}', \
      to_jsonb(s) @> '{\"failover\": true}', coalesce(a.pid, 0), confirmed_flush_lsn::text AS lsn, \
      CASE WHEN plugin = 'pgoutput' AND a.query LIKE 'START_REPLICATION%' THEN a.query ELSE '' END, \
      ARRAY(SELECT o.pid FROM pg_stat_activity o JOIN pg_roles r ON r.oid = o.usesysid \
        WHERE o.datid = s.datoid AND o.backend_type = 'client backend' AND (r.rolreplication OR r.rolsuper) \
          AND o.application_name <> 'pgleap' AND CASE WHEN a.pid IS NULL \
          THEN o.application_name = slot_name::text \
            OR o.query ~* ('pg_(logical_slot_[a-z_]+|replication_slot_advance)' \
              || '[[:space:](]+(slot_name *(=>|:=) *)?([$]|''' || slot_name || ''')') \
          ELSE o.usesysid = a.usesysid AND o.client_addr IS NOT DISTINCT FROM a.client_addr \
            AND o.application_name NOT IN ('', 'psql', 'PostgreSQL JDBC Driver') \
            AND (o.application_name IN (a.application_name, slot_name::text) \
              OR o.application_name LIKE 'Debezium %' AND a.application_name LIKE 'Debezium %') END ORDER BY 1), \
      coalesce(a.application_name LIKE 'Debezium %', false) \
    FROM pg_replication_slots s LEFT JOIN pg_stat_activity a ON a.pid = s.active_pid AND a.backend_type = 'walsender' \
    WHERE slot_type = 'logical' AND NOT temporary AND slot_name !~ '^(pgleap_|pg_[0-9]+_sync_)' ORDER BY 1";

/// The logical slots of other tools.
pub async fn consumers(session: &Session) -> Result<Vec<Consumer>> {
    let rows = session.fetch(CONSUMERS, &[]).await.with_context(|| "could not list the logical consumers")?;
    let consumer = |row: &Row| {
        Ok(Consumer {
            slot: row.get(0),
            database: row.get(1),
            plugin: row.get(2),
            two_phase: row.get(3),
            failover: row.get(4),
            pid: row.get(5),
            confirmed_lsn: sql::lsn(row, "lsn")?.0,
            command: row.get(7),
            sessions: row.get(8),
            is_debezium: row.get(9),
            may_drain: false,
        })
    };
    rows.iter().map(consumer).collect()
}

/// The kind, database and name of all [`consumers`], [`subscriptions`] and databases except open templates, in one statement.
pub async fn names(session: &Session) -> Result<Vec<(String, String, String)>> {
    let sql = concat!(
        "SELECT $1::text, database::text, slot_name::text FROM pg_replication_slots \
               WHERE slot_type = 'logical' AND NOT temporary AND slot_name !~ '^(pgleap_|pg_[0-9]+_sync_)' \
               UNION ALL SELECT $2::text, datname::text, subname::text FROM pg_subscription \
               JOIN pg_database d ON d.oid = subdbid \
               WHERE subname !~ '^pgleap_' AND subslotname IS NOT NULL \
               UNION ALL SELECT $3::text, datname::text, datname::text FROM pg_database \
               WHERE oid >= 16384 AND NOT (datallowconn AND datistemplate) AND datname <> 'template0' \
                 AND datconnlimit <> -2 AND NOT ",
        crate::is_providers_database!()
    );
    let rows =
        session.fetch(sql, &[&handover::CONSUMERS, &handover::SUBSCRIPTIONS, &handover::NEW_DATABASES]).await;
    let rows = rows.with_context(|| "could not list the slots, subscriptions and databases")?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1), row.get(2))).collect())
}

/// The position up to which a primary has written WAL.
pub async fn wal_position(session: &Session) -> Result<Lsn> {
    let row = session.fetch_one("SELECT pg_current_wal_lsn()::text AS lsn", &[]).await;
    sql::lsn(&row.with_context(|| "could not read the WAL position")?, "lsn")
}

/// The subscriptions to other servers.
pub async fn subscriptions(session: &Session) -> Result<Vec<IncomingSubscription>> {
    let sql = "SELECT datname::text, subname::text, subslotname::text, subenabled FROM pg_subscription \
        JOIN pg_database d ON d.oid = subdbid WHERE subname !~ '^pgleap_' AND subslotname IS NOT NULL ORDER BY 1, 2";
    let rows = session.fetch(sql, &[]).await.with_context(|| "could not list the subscriptions")?;
    let subscription = |row: &Row| IncomingSubscription {
        database: row.get(0),
        name: row.get(1),
        slot: row.get(2),
        enabled: row.get(3),
    };
    Ok(rows.iter().map(subscription).collect())
}

/// Options that have their default on every version are left out, so that an older server refuses only the others.
const DEFINITIONS: &str = r#"SELECT subname::text, pg_get_userbyid(subowner)::text, subconninfo, subpublications,
  jsonb_strip_nulls(jsonb_build_object('synchronous_commit', subsynccommit, 'binary', nullif(j ->> 'subbinary', 'false'),
    'streaming', CASE left(j ->> 'substream', 1) WHEN 'p' THEN 'parallel' WHEN 't' THEN 'on' ELSE 'off' END,
    'two_phase', CASE WHEN j ->> 'subtwophasestate' <> 'd' THEN 'true' END,
    'disable_on_error', nullif(j ->> 'subdisableonerr', 'false'),
    'password_required', nullif(j ->> 'subpasswordrequired', 'true'), 'run_as_owner', nullif(j ->> 'subrunasowner', 'false'),
    'origin', nullif(j ->> 'suborigin', 'any'), 'failover', nullif(j ->> 'subfailover', 'false'),
    'retain_dead_tuples', nullif(j ->> 'subretaindeadtuples', 'false'))),
  ARRAY(SELECT srrelid::regclass::text FROM pg_subscription_rel WHERE srsubid = s.oid),
  NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srsubid = s.oid AND srsubstate <> 'r'),
  pg_replication_origin_progress('pg_' || s.oid, false)::text AS lsn, obj_description(s.oid, 'pg_subscription')
FROM pg_subscription s, to_jsonb(s) AS j
WHERE subname !~ '^pgleap_' AND subconninfo IS NOT NULL
  AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())"#;

/// The subscriptions of the session's database, with their passwords.
pub async fn definitions(session: &Session) -> Result<Vec<SubscriptionDefinition>> {
    if session.uses_pglogical() {
        return Ok(Vec::new());
    }
    let rows = session.fetch(DEFINITIONS, &[]).await.with_context(|| "could not read the subscriptions")?;
    let definition = |row: &Row| {
        Ok(SubscriptionDefinition {
            name: row.get(0),
            owner: row.get(1),
            conninfo: row.get(2),
            publications: row.get(3),
            options: row.get::<_, Json<_>>(4).0,
            tables: row.get(5),
            ready: row.get(6),
            lsn: sql::lsn(row, "lsn")?.0,
            comment: row.get(8),
        })
    };
    rows.iter().map(definition).collect()
}

/// The servers of the session's database that may be PostgreSQL.
pub async fn foreign_servers(session: &Session) -> Result<Vec<ForeignServer>> {
    let sql = "SELECT current_database()::text, srvname::text, coalesce(o ->> 'hostaddr', o ->> 'host', ''), \
        coalesce(o ->> 'port', '') \
        FROM pg_foreign_server JOIN pg_foreign_data_wrapper w ON w.oid = srvfdw \
        JOIN pg_proc p ON p.oid = fdwvalidator, \
          LATERAL (SELECT jsonb_object_agg(option_name, option_value) \
            FROM pg_options_to_table(srvoptions)) AS options(o) \
        WHERE proname IN ('postgres_fdw_validator', 'dblink_fdw_validator') ORDER BY 2";
    let rows = session.query(sql, &[]).await.with_context(|| "could not list the foreign servers")?;
    let server = |row: &Row| ForeignServer {
        database: row.get(0),
        name: row.get(1),
        host: row.get(2),
        port: row.get(3),
    };
    Ok(rows.iter().map(server).collect())
}

const RECEIVERS: &str = "SELECT r.application_name, coalesce(host(r.client_addr), '') FROM pg_stat_replication r \
    JOIN pg_stat_activity a USING (pid) WHERE a.datid IS NULL AND r.state IN ('catchup', 'streaming') ORDER BY 1, 2";

const RECEIVER_NAME: &str = r"SELECT CASE WHEN NOT pg_is_in_recovery() THEN '' ELSE coalesce(
  btrim(substring(coalesce(current_setting('primary_conninfo', true), (SELECT conninfo FROM pg_stat_wal_receiver))
    FROM $$.*\mapplication_name\s*=\s*('[^']*'|[^\s&]+)$$), ''''),
  nullif(current_setting('cluster_name'), ''), 'walreceiver')::name::text END";

/// Everything except the foreign servers, which belong to the databases.
pub async fn of_server(session: &Session) -> Result<Neighbors> {
    let context = || "could not list the standbys";
    let receivers = session.query(RECEIVERS, &[]).await.with_context(context)?;
    let receiver = |row: &Row| WalReceiver { application: row.get(0), address: row.get(1) };
    Ok(Neighbors {
        consumers: consumers(session).await?,
        subscriptions: subscriptions(session).await?,
        receivers: receivers.iter().map(receiver).collect(),
        receiver_name: session.query_one(RECEIVER_NAME, &[]).await.with_context(context)?.get(0),
        ..Neighbors::default()
    })
}

/// Everything.
pub async fn of_node(node: &Node) -> Result<Neighbors> {
    let session = sql::connect_any(node).await?;
    let mut neighbors = of_server(&session).await?;
    let sql = concat!(
        "SELECT datname::text FROM pg_database \
        WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2 AND NOT pg_is_in_recovery() AND NOT ",
        crate::is_providers_database!(),
        " ORDER BY 1"
    );
    for row in session.query(sql, &[]).await.with_context(|| "could not list databases")? {
        neighbors.foreign_servers.extend(foreign_servers(&sql::connect(node, row.get(0)).await?).await?);
    }
    Ok(neighbors)
}
