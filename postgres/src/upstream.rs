//! Queries a server on another host with the node's own `psql`. So libpq's password file, TLS and authentication
//! are exactly those that replication will use.

use std::time::Duration;

use pgleap_common::pg_version::PgVersion;
use pgleap_common::quote::conninfo;
use pgleap_proto::Lsn;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::program::Program;
use serde::de::DeserializeOwned;

use crate::PROGRAM_OPTIONS;
use crate::dialect::Dialect;

const TIME_LIMIT: &str = "SET statement_timeout = '60s'";
/// These end a connection to a lost host within a minute.
pub const TIMEOUTS: &str = "connect_timeout=10 keepalives_idle=30 keepalives_interval=10 keepalives_count=3";

/// What a server reports about itself over the replication protocol.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The same for a primary and all its physical standbys.
    pub system_identifier: u64,
    /// Current timeline.
    pub timeline: u32,
    /// The flushed position on a primary. On a standby, the position that it has received and flushed
    /// (`GetStandbyFlushRecPtr`, walsender.c), which is what its own standbys will get.
    pub lsn: Lsn,
    /// For example 150018.
    pub version_num: u32,
}

/// Runs `IDENTIFY_SYSTEM` on a physical replication connection. This needs exactly the privilege that a
/// standby's WAL receiver needs, and no database.
pub async fn identify(node: &Node, upstream: &Conninfo) -> Result<Identity> {
    identify_by(node, upstream, Kind::Physical).await
}

/// As [`identify`], on the connection of a subscription. A managed server admits no other replication.
pub async fn identify_in(node: &Node, upstream: &Conninfo, database: &str) -> Result<Identity> {
    identify_by(node, upstream, Kind::Logical(database)).await
}

async fn identify_by(node: &Node, upstream: &Conninfo, kind: Kind<'_>) -> Result<Identity> {
    // A WAL sender of 9.6 has no SHOW, and psql 9.6 has no such variable. A standby has its upstream's major version,
    // and a subscription of pglogical does not depend on it.
    let version = if PgVersion(node.major).needs_pglogical() {
        r"\echo 90600"
    } else if node.pglogical {
        r"\echo :SERVER_VERSION_NUM"
    } else {
        "SHOW server_version_num"
    };
    let psql = psql(node, upstream, kind, &["IDENTIFY_SYSTEM", version])?;
    let printed = psql.run().await.map_err(|e| unreachable(node, upstream, "for replication", e))?;
    parse_identity(&printed.stdout).ok_or_else(|| {
        StepError::new(
            Code::NotPostgres,
            format!("unexpected response to IDENTIFY_SYSTEM from {}", place(upstream)),
        )
        .with_evidence(printed.stdout.lines())
    })
}

/// The server's values of these settings, in the order of the names. Uses the same kind of connection.
pub async fn settings(node: &Node, upstream: &Conninfo, names: &[&str]) -> Result<Vec<String>> {
    let show = Vec::from_iter(names.iter().map(|name| format!("SHOW {name}")));
    let psql = psql(node, upstream, Kind::Physical, &show)?;
    let printed = psql.run().await.map_err(|e| unreachable(node, upstream, "for replication", e))?;
    Ok(printed.stdout.lines().map(str::to_owned).collect())
}

fn parse_identity(text: &str) -> Option<Identity> {
    let mut lines = text.lines().filter(|line| !line.is_empty());
    let mut fields = lines.next()?.split('|');
    Some(Identity {
        system_identifier: fields.next()?.parse().ok()?,
        timeline: fields.next()?.parse().ok()?,
        lsn: fields.next()?.parse().ok()?,
        version_num: lines.next()?.trim().parse().ok()?,
    })
}

/// Runs one query that returns a single JSON value in one row, in one database of another server.
pub async fn query<T: DeserializeOwned>(
    node: &Node,
    upstream: &Conninfo,
    database: &str,
    sql: &str,
) -> Result<T> {
    let mut sql = sql.to_owned();
    if node.pglogical {
        // The server may belong to either cluster.
        let major = "SELECT current_setting('server_version_num')::int / 10000";
        let version = PgVersion(query_unchanged(node, upstream, database, major).await?);
        sql = Dialect::new(version, true).adapt(&sql).into_owned();
    }
    query_unchanged(node, upstream, database, &sql).await
}

async fn query_unchanged<T: DeserializeOwned>(
    node: &Node,
    upstream: &Conninfo,
    database: &str,
    sql: &str,
) -> Result<T> {
    let printed = psql(node, upstream, Kind::Sql(database), &[TIME_LIMIT, sql])?
        .run()
        .await
        .map_err(|e| unreachable(node, upstream, &format!("in database \"{database}\""), e))?;
    serde_json::from_str(printed.stdout.trim()).with_context(|| {
        format!("could not parse the result from {} in database \"{database}\"", place(upstream))
    })
}

/// Runs commands that read WAL, without a limit of time or size, and passes on each line of their output.
pub async fn read_wal(
    node: &Node,
    upstream: &Conninfo,
    kind: Kind<'_>,
    commands: &[String],
    each: impl FnMut(&str),
) -> Result<()> {
    let ran = psql(node, upstream, kind, commands)?.within(Duration::MAX).each_line(each).await;
    ran.map_err(|error| unreachable(node, upstream, "for its WAL", error))
}

/// Runs SQL and commands of the replication protocol in one database, up to the first error.
pub async fn replication_commands(
    node: &Node,
    upstream: &Conninfo,
    database: &str,
    commands: &[String],
) -> Result<()> {
    let ran = psql(node, upstream, Kind::Logical(database), commands)?.run().await;
    ran.map(drop).map_err(|e| unreachable(node, upstream, &format!("in database \"{database}\""), e))
}

/// The first rows of a table, within about `bytes`, as text. Unlike a query, `COPY` of a table involves neither the
/// planner nor casts, so it runs no function of the table's owner. Row-level security would, and is an error.
pub async fn first_rows(
    (node, upstream, database): (&Node, &Conninfo, &str),
    table_and_columns: &str,
    bytes: u64,
) -> Result<Vec<Vec<Option<String>>>> {
    let sql = format!("SET row_security = off; COPY {table_and_columns} TO STDOUT");
    let printed = psql(node, upstream, Kind::Sql(database), &[TIME_LIMIT, &sql])?.first_bytes(bytes).await?;
    Ok(parse_copy(&String::from_utf8_lossy(&printed)))
}

/// The complete lines of `COPY`'s text format.
fn parse_copy(text: &str) -> Vec<Vec<Option<String>>> {
    let value = |field: &str| {
        let (mut chars, mut value) = (field.chars(), String::new());
        while let Some(c) = chars.next() {
            value.push(match (c == '\\').then(|| chars.next()).flatten() {
                Some('N') => return None,
                Some('b') => '\x08',
                Some('f') => '\x0c',
                Some('n') => '\n',
                Some('r') => '\r',
                Some('t') => '\t',
                Some('v') => '\x0b',
                escaped => escaped.unwrap_or(c),
            });
        }
        Some(value)
    };
    let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
    lines.map(|line| line.split('\t').map(value).collect()).collect()
}

/// A kind of connection, with its database.
#[derive(Debug, Clone, Copy)]
pub enum Kind<'a> {
    /// That of a standby.
    Physical,
    /// That of a subscription.
    Logical(&'a str),
    /// An ordinary one, with an empty `search_path`.
    Sql(&'a str),
    /// That of a client, without the settings that a pooler would reject.
    Client(&'a str),
}

/// The node and the login with which a program or the server of this node connects to another server. libpq 9.6 takes
/// the password file only from its environment, and has no `target_session_attrs`.
pub fn for_libpq(node: &Node, login: &Conninfo) -> (Node, Conninfo) {
    let (mut node, mut login) = (node.clone(), login.clone());
    if PgVersion(node.major).needs_pglogical() {
        login.target_session_attrs.clear();
        if !login.passfile.is_empty() {
            node.environment.insert("PGPASSFILE".to_owned(), std::mem::take(&mut login.passfile));
        }
    }
    (node, login)
}

/// Runs the commands up to the first error, and prints their rows.
pub fn psql(node: &Node, login: &Conninfo, kind: Kind<'_>, commands: &[impl AsRef<str>]) -> Result<Program> {
    let (database, replication) = match kind {
        Kind::Physical => (None, "replication=true"),
        Kind::Logical(database) => (Some(database), "replication=database"),
        Kind::Sql(database) | Kind::Client(database) => (Some(database), ""),
    };
    let (node, login) = for_libpq(node, login);
    let target = format!("{} {TIMEOUTS} {replication}", conninfo(&login, database, "pgleap"));
    let psql = crate::client_program(&node, "psql").args(["-XAtqw", "-v", "ON_ERROR_STOP=1", "-d", &target]);
    let psql = psql.args(commands.iter().flat_map(|command| ["-c", command.as_ref()]));
    Ok(match kind {
        Kind::Physical | Kind::Client(_) => psql,
        Kind::Logical(_) | Kind::Sql(_) => psql
            .env("PGCLIENTENCODING", "UTF8")
            .env("PGOPTIONS", format!("{PROGRAM_OPTIONS} -c search_path=")),
    })
}

/// Rejects a publisher that has become a standby. Its slots would send nothing to a worker that waits for them
/// (`CheckLogicalDecodingRequirements`).
pub async fn check_leads(node: &Node, upstream: &Conninfo, database: &str) -> Result<()> {
    let standby: bool = query(node, upstream, database, "SELECT to_json(pg_is_in_recovery())").await?;
    if !standby {
        return Ok(());
    }
    Err(StepError::new(Code::PublisherIsStandby, format!("{} has become a standby", place(upstream)))
        .with_detail("Its cluster has failed over.")
        .with_hint(
            "Retry. This succeeds if the new primary has the slots (failover slots, PostgreSQL 17 or later), or if \
             the former primary has been promoted again. Otherwise cancel the operation and start it again.",
        ))
}

fn unreachable(node: &Node, upstream: &Conninfo, how: &str, error: StepError) -> StepError {
    let cause = error.evidence.iter().find(|line| !line.trim().is_empty()).unwrap_or(&error.message);
    let cause = cause.trim_start_matches("psql: error: ");
    // libpq has no error codes for failed connections. Programs run in the C locale.
    let hint = if cause.contains("Connection refused") {
        "If the server is not running, start it, then retry. Otherwise check its address and port."
    } else if cause.contains("max_wal_senders") {
        "End a replication connection to that server, or increase max_wal_senders and restart it. Then retry."
    } else {
        "Check the address, pg_hba.conf, the user and the password file."
    };
    let message = format!("node {} could not query {} {how}: {cause}", node.name, place(upstream));
    StepError::new(Code::UpstreamConnectionFailed, message).with_hint(hint).with_evidence(error.evidence)
}

/// The address and user of a server, in words.
pub fn place(upstream: &Conninfo) -> String {
    format!("PostgreSQL at {} port {} as user {}", upstream.host, upstream.port, upstream.user)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libpq_9_6_gets_the_password_file_from_its_environment() {
        let login = Conninfo { passfile: "/p".into(), ..Conninfo::default() };
        for (major, variable, parameter) in [(9, Some("/p"), ""), (10, None, "/p")] {
            let (node, login) = for_libpq(&Node { major, ..Node::default() }, &login);
            assert_eq!(node.environment.get("PGPASSFILE").map(String::as_str), variable);
            assert_eq!(login.passfile, parameter);
        }
    }

    #[test]
    fn copy_text_is_unescaped_and_a_truncated_row_is_left_out() {
        let rows = parse_copy("\\N\t\\\\N\t\ta\\tb\\nc\ntrunc");
        assert_eq!(rows, [[None, Some("\\N".into()), Some(String::new()), Some("a\tb\nc".into())]]);
    }

    #[test]
    fn parses_identify_system_output() {
        let identity = parse_identity("7710836073827912541|1|0/3000000|\n150018\n").unwrap();
        assert_eq!(identity.system_identifier, 7_710_836_073_827_912_541);
        assert_eq!((identity.timeline, identity.lsn, identity.version_num), (1, Lsn(0x300_0000), 150_018));
        for text in ["", "7|1|0/3\n", "x|1|0/3|\n150018\n"] {
            assert_eq!(parse_identity(text), None, "{text:?}");
        }
    }
}
