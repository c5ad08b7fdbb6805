//! Facts about a running server: its state, settings, slots, transactions and standbys.

mod capabilities;
mod database;
mod refusals;
pub mod remote;
mod writes;

use futures::StreamExt;
use pgleap_proto::agent::{
    DatabaseFacts, NodeQuery, PatroniSession, PreparedFacts, ServerFacts, SessionFacts, SlotFacts,
    StandbyFacts, TablespaceFacts, TransactionFacts,
};
use pgleap_proto::traffic::ForeignServer;
use pgleap_system::error::redact::without_secrets;
use pgleap_system::error::retry::despite_ddl;
use pgleap_system::error::values::statement;
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::Row;

pub use self::database::empty_tables;
use self::writes::Counters;
use crate::Server;
use crate::neighbors;
use crate::sql::{self, Session};

/// Number of databases to read at the same time.
const PARALLEL_DATABASES: usize = 4;

/// Settings whose value may contain a secret. They are left out, because facts leave the host and are
/// printed.
const SECRET_SETTINGS: [&str; 2] = ["primary_conninfo", "ssl_passphrase_command"];

/// Everything that SQL can tell. A role that is not a superuser gets only a part of the settings and sessions.
///
/// The databases of a standby are not inspected, because they would only repeat its primary's. The facts for a switchover
/// are read every few seconds while `status` is polled, so they omit what only `check` needs.
pub async fn read(node: &dyn Server, session: &Session, request: &NodeQuery) -> Result<ServerFacts> {
    let mut facts = basics(session).await?;
    let counters = if request.measure_writes && !facts.in_recovery {
        Some(Counters::read(session).await?)
    } else {
        None
    };
    facts.settings =
        query(session, "SELECT name, setting FROM pg_catalog.pg_settings WHERE setting IS NOT NULL")
            .await?
            .iter()
            // Commands that archive and restore may contain a secret.
            .map(|row| (row.get::<_, String>(0), without_secrets(row.get::<_, String>(1))))
            .filter(|(name, _)| !SECRET_SETTINGS.contains(&name.as_str()))
            .collect();
    facts.pending_restart =
        query(session, "SELECT name FROM pg_catalog.pg_settings WHERE pending_restart ORDER BY 1")
            .await?
            .iter()
            .map(|row| row.get(0))
            .collect();
    facts.slots = query(session, SLOTS).await?.iter().map(slot).collect();
    facts.prepared = query(session, PREPARED).await?.iter().map(prepared).collect();
    facts.transactions = query(session, TRANSACTIONS).await?.iter().map(transaction).collect();
    // Sizes take a system call for each file.
    let with_sizes = !request.for_switchover && !request.without_contents;
    if with_sizes {
        facts.tablespaces = query(session, TABLESPACES).await?.iter().map(tablespace).collect();
    }
    facts.standbys = query(session, STANDBYS).await?.iter().map(standby).collect();
    let patroni =
        |row: &Row| PatroniSession { user: row.get(0), client_addr: row.get(1), let_in: row.get(2) };
    facts.patroni_sessions = query(session, PATRONI).await?.iter().map(patroni).collect();
    // Patronis of other members also have sessions here, and do not count.
    facts.patroni_sessions.retain(|item| pgleap_system::addresses::is_of_own_host(&item.client_addr));
    facts.sessions = query(session, SESSIONS).await?.iter().map(client).collect();
    if let Some(row) = query(session, &session.expand(UPSTREAM)).await?.first() {
        facts.upstream_host = row.get(0);
        facts.upstream_port = row.get::<_, i32>(1).unsigned_abs();
    }
    facts.databases = database::list(session, with_sizes).await?;
    if session.is_remote() {
        remote::adapt(session, &mut facts).await?;
    }
    // A remote node's login that lacks this is reported by its probes.
    let monitors = if session.is_remote() {
        "pg_has_role('pg_read_all_settings', 'USAGE')"
    } else {
        "current_setting('is_superuser')::boolean"
    };
    let sees_all = !query(session, &format!("SELECT WHERE {monitors}")).await?.is_empty();
    let mut neighbors = if sees_all { neighbors::of_server(session).await? } else { Default::default() };
    if !request.without_contents && !facts.in_recovery {
        let inspections = facts.databases.into_iter().map(|item| with_contents(node, item, request));
        let servers: Vec<_>;
        (facts.databases, servers) =
            futures::stream::iter(inspections).buffered(PARALLEL_DATABASES).unzip().await;
        neighbors.foreign_servers = servers.concat();
    }
    facts.neighbors = Some(neighbors);
    if let Some(counters) = counters {
        facts.write_rate = Some(counters.rate(session).await?);
    }
    facts.size_bytes = facts.databases.iter().map(|d| d.size_bytes).sum();
    Ok(facts)
}

async fn with_contents(
    node: &dyn Server,
    mut item: DatabaseFacts,
    request: &NodeQuery,
) -> (DatabaseFacts, Vec<ForeignServer>) {
    if item.allow_connections {
        let fill = || async {
            let mut filled = item.clone();
            database::fill(node, &mut filled, request.for_switchover).await.map(|servers| (filled, servers))
        };
        match despite_ddl(fill).await {
            Ok(found) => return found,
            Err(error) => {
                (item.connect_error, item.connect_diagnostic) = (error.to_string(), Some(error.diagnostic))
            }
        }
    }
    (item, Vec::new())
}

/// Those of the names that are not roles of the server.
pub async fn missing_roles(session: &Session, names: &[String]) -> Result<Vec<String>> {
    let sql = "SELECT unnest($1::text[]) EXCEPT SELECT rolname::text FROM pg_catalog.pg_roles ORDER BY 1";
    let rows = session.query(sql, &[&names]).await.with_context(|| "could not list roles")?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

async fn query(session: &Session, statement: &str) -> Result<Vec<Row>> {
    session.query(statement, &[]).await.with_context(|| format!("could not run query {statement}"))
}

async fn basics(session: &Session) -> Result<ServerFacts> {
    let row = session.query_one(BASICS, &[]).await.with_context(|| "could not read the server's identity")?;
    Ok(ServerFacts {
        version_num: row.get::<_, i32>("version").unsigned_abs(),
        in_recovery: row.get("in_recovery"),
        // A bigint in SQL, but an unsigned number everywhere else.
        system_identifier: row.get::<_, i64>("system_identifier").cast_unsigned(),
        timeline: row.get::<_, i32>("timeline").unsigned_abs(),
        senders: row.get::<_, i32>("senders").unsigned_abs(),
        replication_origins: row.get::<_, i32>("origins").unsigned_abs(),
        install_user_problem: row.get::<_, Option<String>>("install_user").unwrap_or_default(),
        upstream_names_database: row.get("names_database"),
        replay_paused: row.get("paused"),
        ..Default::default()
    })
}

/// For a standby, takes the timeline that it receives. Its control file has the new timeline only after the
/// next restartpoint.
const BASICS: &str = "\
SELECT current_setting('server_version_num')::int AS version, pg_is_in_recovery() AS in_recovery,
       (SELECT system_identifier FROM pg_control_system()) AS system_identifier,
       coalesce((SELECT received_tli FROM pg_stat_wal_receiver WHERE pg_is_in_recovery()),
                (SELECT timeline_id FROM pg_control_checkpoint())) AS timeline,
       CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE false END AS paused,
       (SELECT count(*) FROM pg_stat_replication
        WHERE application_name IS DISTINCT FROM 'pgleap_local_writes')::int AS senders,
       (SELECT count(*) FROM pg_replication_origin)::int AS origins,
       coalesce((SELECT setting FROM pg_settings WHERE name = 'primary_conninfo'), \
         '') ~ '(^|\\s)dbname\\s*=' AS names_database,
       (SELECT CASE WHEN r.oid = 10 AND r.rolsuper THEN ''
                    WHEN r.oid <> 10 THEN r.rolname || ' is not the role that initdb created (OID 10)'
                    ELSE r.rolname || ' is not a superuser' END
        FROM pg_roles r WHERE r.rolname = current_user) AS install_user";

/// Sessions with the names that Patroni itself uses (its postgresql/connection.py). Leaves out "Patroni ctl",
/// which is a person.
const PATRONI: &str = "\
SELECT DISTINCT rolname::text, coalesce(host(client_addr), ''), rolsuper
FROM pg_catalog.pg_stat_activity JOIN pg_catalog.pg_roles ON pg_roles.oid = usesysid
WHERE application_name IN ('Patroni heartbeat', 'Patroni restapi', 'Patroni') ORDER BY 1, 2";

/// Sessions of clients. Leaves out superusers on the unix socket: both clusters accept them, so they need not be
/// redirected.
const SESSIONS: &str = "\
SELECT pid, usename::text, coalesce(client_addr::text, ''), coalesce(application_name, ''), coalesce(datname::text, ''),
       greatest(extract(epoch FROM clock_timestamp() - backend_start) * 1000, 0)::bigint, greatest(client_port, 0)
FROM pg_catalog.pg_stat_activity a JOIN pg_catalog.pg_roles r ON r.oid = a.usesysid
WHERE backend_type = 'client backend' AND application_name <> 'pgleap' AND application_name NOT LIKE 'Patroni%'
  AND NOT (r.rolsuper AND client_addr IS NULL)
  -- The slot sync worker of a standby is not a client.
  AND NOT EXISTS (SELECT FROM pg_catalog.pg_stat_activity w
                  WHERE w.backend_type = 'walsender' AND w.datid IS NULL AND w.usesysid = a.usesysid
                    AND w.client_addr IS NOT DISTINCT FROM a.client_addr
                    AND (a.application_name = w.application_name OR a.application_name LIKE '%slotsync worker'))
ORDER BY pid";

fn client(row: &Row) -> SessionFacts {
    SessionFacts {
        pid: row.get(0),
        user: row.get(1),
        client_addr: row.get(2),
        application: row.get(3),
        database: row.get(4),
        age_ms: row.get::<_, i64>(5).unsigned_abs(),
        client_port: row.get::<_, i32>(6).unsigned_abs(),
    }
}

const UPSTREAM: &str = "\
SELECT coalesce(@sender_host(r), ''), coalesce(@sender_port(r), 0) FROM pg_catalog.pg_stat_wal_receiver r
WHERE pg_is_in_recovery() AND status = 'streaming'";

const SLOTS: &str = "\
SELECT slot_name::text, slot_type, coalesce(database::text, ''), active, coalesce(plugin::text, '')
FROM pg_catalog.pg_replication_slots ORDER BY 1";

fn slot(row: &Row) -> SlotFacts {
    SlotFacts {
        name: row.get(0),
        kind: row.get(1),
        database: row.get(2),
        active: row.get(3),
        plugin: row.get(4),
    }
}

const PREPARED: &str = "\
SELECT gid, database::text, owner::text, greatest(extract(epoch FROM now() - prepared), 0)::bigint
FROM pg_catalog.pg_prepared_xacts ORDER BY prepared LIMIT 100";

fn prepared(row: &Row) -> PreparedFacts {
    PreparedFacts {
        gid: row.get(0),
        database: row.get(1),
        owner: row.get(2),
        age_seconds: row.get::<_, i64>(3).unsigned_abs(),
    }
}

/// Transactions, the oldest first. Includes every kind of backend, because the creation of a slot also waits
/// for autovacuum's transactions.
const TRANSACTIONS: &str = "\
SELECT pid, coalesce(datname::text, ''), coalesce(usename::text, ''), coalesce(application_name, ''),
       greatest(extract(epoch FROM now() - xact_start), 0)::bigint,
       replace(coalesce(query, ''), chr(92), repeat(chr(92), 2))::bytea
FROM pg_catalog.pg_stat_activity
WHERE xact_start IS NOT NULL AND pid <> pg_backend_pid() AND backend_type <> 'walsender'
ORDER BY xact_start LIMIT 100";

fn transaction(row: &Row) -> TransactionFacts {
    TransactionFacts {
        pid: row.get(0),
        database: row.get(1),
        user: row.get(2),
        application: row.get(3),
        age_seconds: row.get::<_, i64>(4).unsigned_abs(),
        query: statement(&sql::query_start(&String::from_utf8_lossy(row.get(5)), 200)),
    }
}

const TABLESPACES: &str = "\
SELECT spcname::text, oid, pg_tablespace_location(oid), coalesce(CASE WHEN has_tablespace_privilege(oid, 'CREATE') \
  THEN pg_tablespace_size(oid) END, 0)
FROM pg_catalog.pg_tablespace WHERE spcname NOT IN ('pg_default', 'pg_global') ORDER BY 1";

fn tablespace(row: &Row) -> TablespaceFacts {
    TablespaceFacts {
        name: row.get(0),
        oid: row.get(1),
        location: row.get(2),
        size_bytes: row.get::<_, i64>(3).unsigned_abs(),
    }
}

const STANDBYS: &str = "\
SELECT application_name, coalesce(client_addr::text, ''), state, sync_state,
       coalesce(greatest((CASE WHEN pg_is_in_recovery() THEN pg_last_wal_receive_lsn()
                               ELSE pg_current_wal_lsn() END) - replay_lsn, 0), 0)::bigint
FROM pg_catalog.pg_stat_replication WHERE state IS NOT NULL ORDER BY 1";

fn standby(row: &Row) -> StandbyFacts {
    StandbyFacts {
        application_name: row.get(0),
        client_addr: row.get(1),
        state: row.get(2),
        sync_state: row.get(3),
        replay_lag_bytes: row.get::<_, i64>(4).unsigned_abs(),
    }
}
