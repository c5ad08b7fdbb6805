//! Adds `pg_stat_statements` and the errors in the server's log to a node's [`Ledger`].

use std::path::{Path, PathBuf};

use pgleap_common::pg_version::Feature;
use pgleap_host::pg::log_files::{self, Format};
use pgleap_host::pg::{log_entries, server_log};
use pgleap_host::state::records::{self, Record};
use pgleap_postgres::Server;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_proto::workload::{CollectRequest, Statement, Work, Workload};
use pgleap_system::error::{Result, WithContext, required};
use pgleap_workload::ledger::{Ledger, Reading};
use pgleap_workload::{statement, tokens};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio_postgres::Row;

/// The most of a log that one call reads. The rest is skipped.
const MAX_LOG_BYTES: u64 = 8 << 20;
/// The texts in one message.
const PART_BYTES: usize = 2 << 20;

/// Every library has its settings.
const DATABASES: &str = concat!(
    "SELECT datname::text FROM pg_database WHERE datallowconn AND datconnlimit <> -2 AND NOT ",
    pgleap_postgres::is_providers_database!(),
    " AND current_setting('pg_stat_statements.max', true) IS NOT NULL \
     ORDER BY datname::text <> $1, datname <> 'postgres', datname"
);
const FUNCTION: &str = "SELECT format('%s.%I', pronamespace::regnamespace, proname), proargnames \
    FROM pg_extension e JOIN pg_depend ON (refclassid, refobjid, deptype) = (e.tableoid, e.oid, 'e') \
      JOIN pg_proc p ON (p.tableoid, p.oid) = (classid, objid) \
    WHERE extname = 'pg_stat_statements' AND proname = extname AND pronargs = 1";

/// What an operation has collected of a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Collected {
    pub(super) ledger: Ledger,
    /// Where the extension was last found. One database shows the statements of all.
    database: String,
    /// How far the log has been read.
    log: Option<(PathBuf, u64)>,
}

impl Record for Collected {
    const DIRECTORY: &'static str = "workloads";
}

/// Reads, changes and writes the records of one host.
#[derive(Debug, Default)]
pub struct Collector(Mutex<()>);

impl Collector {
    /// The node's workload, in parts that fit into a message.
    pub async fn collect(&self, state_dir: &Path, request: CollectRequest) -> Result<Vec<Workload>> {
        let node = required(&request.node, "node")?;
        let session = sql::connect_any(node).await?;
        let _turn = self.0.lock().await;
        let is_kept = !request.operation.is_empty();
        let stored = if is_kept {
            records::load::<Collected>(state_dir, &request.operation, &node.name)?
        } else {
            None
        };
        let mut collected = stored.clone().filter(|_| !request.forget).unwrap_or_default();
        let now = jiff::Timestamp::now().as_second();
        let missing_statistics = collected.read_statistics(node, &session, now).await?;
        let missing_log = collected.read_log(node, now).err().unwrap_or_default();
        for given in request.given {
            collected.ledger.add(given);
        }
        if is_kept && stored.as_ref() != Some(&collected) {
            records::save_compact(state_dir, &request.operation, &node.name, &collected)?;
        }
        let (statements, errors) = collected.ledger.into_parts();
        let mut parts =
            vec![Workload { errors, missing_statistics, missing_log, now, ..Workload::default() }];
        let split = statement::in_parts(statements, |one| one.text.len(), PART_BYTES);
        parts.extend(split.into_iter().map(|statements| Workload { statements, now, ..Workload::default() }));
        Ok(parts)
    }
}

/// The file to which the node logs. The formats with fields come first.
pub(super) fn log_file(node: &Node) -> Result<(PathBuf, Format), String> {
    let host = node.local_host().map_err(|_| "only its provider has the server log".to_owned())?;
    let files = log_files::current(host.data_dir())?.into_iter();
    files
        .min_by_key(|(_, format)| *format == Format::Text)
        .ok_or_else(|| "the server has no log file".to_owned())
}

impl Collected {
    /// Returns why something is missing.
    async fn read_statistics(&mut self, node: &Node, any: &Session, now: i64) -> Result<String> {
        let context = || "could not read pg_stat_statements";
        let databases = any.query(DATABASES, &[&self.database]).await.with_context(context)?;
        for database in databases.iter().map(|row| row.get::<_, String>(0)) {
            let session = sql::connect(node, &database).await?;
            let Some(function) = session.query_opt(FUNCTION, &[]).await.with_context(context)? else {
                continue;
            };
            let query = entries(function.get(0), &function.get::<_, Vec<&str>>(1));
            // Reading the texts costs more than all the rest.
            let mut rows = session.query(&query, &[&false]).await.with_context(context)?;
            if rows.iter().any(|row| !self.ledger.knows(row.get("key"))) {
                rows = session.query(&query, &[&true]).await.with_context(context)?;
            }
            let is_partial = rows.iter().any(|row| row.get("is_hidden"));
            let own_login = node.local_host().is_err().then_some(node.superuser.as_str());
            let readings = rows.iter().map(|row| {
                let key: String = row.get("key");
                let is_wanted = !self.ledger.knows(&key) && Some(row.get("role")) != own_login;
                let statement = is_wanted.then(|| statement_of(row, &session)).flatten();
                let [calls, rows, buffers, ms, jit_ms] =
                    ["calls", "rows", "buffers", "ms", "jit_ms"].map(|name| row.get(name));
                Reading { key, work: Work { calls, rows, buffers, ms, jit_ms }, statement }
            });
            let readings = readings.collect();
            self.ledger.read(readings, now);
            self.database = database;
            let hidden = || {
                format!("role \"{}\" needs pg_read_all_stats to see other roles' statements", node.superuser)
            };
            return Ok(is_partial.then(hidden).unwrap_or_default());
        }
        Ok(match databases.is_empty() {
            true => "add pg_stat_statements to shared_preload_libraries, restart, and run CREATE EXTENSION pg_stat_statements",
            false => "run CREATE EXTENSION pg_stat_statements in any database",
        }
        .to_owned())
    }

    /// The first call only notes where the log ends.
    fn read_log(&mut self, node: &Node, now: i64) -> Result<(), String> {
        let (file, format) = log_file(node)?;
        let read = |file: &Path, from: u64, most: u64| {
            server_log::read_end(file, from, most)
                .map_err(|error| format!("could not read \"{}\": {error}", file.display()))
        };
        let (rotated, (text, end)) = match &self.log {
            None => (String::new(), read(&file, 0, 0)?),
            Some((former, from)) if *former == file => (String::new(), read(&file, *from, MAX_LOG_BYTES)?),
            Some((former, from)) => (server_log::tail(former, *from), read(&file, 0, MAX_LOG_BYTES)?),
        };
        self.log = Some((file, end));
        for entry in log_entries::parse(&(rotated + &text), format) {
            if let Some((message, sql)) = entry.part("ERROR").zip(entry.statement()) {
                self.ledger.add_error(sql, message, entry.part("CONTEXT").unwrap_or_default(), now);
            }
        }
        Ok(())
    }
}

/// The query for the version of the extension that has these columns. Its parameter says whether it returns the texts.
fn entries(function: &str, columns: &[&str]) -> String {
    let sum = |names: &[&str]| {
        Vec::from_iter(names.iter().copied().filter(|name| columns.contains(name)).chain(["0"])).join(" + ")
    };
    let buffers = "shared_blks_hit + shared_blks_read + local_blks_hit + local_blks_read + temp_blks_read + temp_blks_written";
    let ms = sum(&["total_time", "total_exec_time"]);
    let jit_ms =
        sum(&["jit_generation_time", "jit_inlining_time", "jit_optimization_time", "jit_emission_time"]);
    let top_level = if columns.contains(&"toplevel") { "toplevel" } else { "true" };
    format!(
        "SELECT format('%I %I %s %s', datname, rolname, queryid, {top_level}) AS key, \
           queryid IS NULL AS is_hidden, \
           datname::text AS database, rolname::text AS role, rolsuper OR rolreplication AS is_administrators, \
           NOT {top_level} AS is_nested, CASE WHEN queryid IS NOT NULL THEN query END AS query, calls::float8, \
           rows::float8, ({buffers})::float8 AS buffers, ({ms})::float8 AS ms, ({jit_ms})::float8 AS jit_ms \
         FROM {function}($1::boolean) JOIN pg_database d ON d.oid = dbid JOIN pg_roles r ON r.oid = userid \
         WHERE rolname !~ '^pgleap_'"
    )
}

fn statement_of(row: &Row, session: &Session) -> Option<Statement> {
    let text: &str = row.get::<_, Option<&str>>("query")?;
    let mut all = match session.version().needs_pglogical() {
        true => tokens::read(&statement::with_numbered_parameters(text)),
        false => tokens::read(text),
    };
    // Such a server has accepted it, so the constant was a string.
    if session.version().has(Feature::SeparatedNumbers) {
        tokens::separate_parameters(&mut all);
    }
    let first = tokens::statements(&all).next().filter(|tokens| !statement::is_pgleaps(tokens))?;
    Some(Statement {
        is_nested: row.get("is_nested"),
        is_administrators: row.get("is_administrators"),
        ..statement::of(row.get("database"), row.get("role"), first)
    })
}
