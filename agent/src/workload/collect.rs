//! Adds `pg_stat_statements` and the errors in the server's log to a node's [`Ledger`].

use std::path::{Path, PathBuf};
use std::sync::Arc;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_host::pg::log_files::{self, Format};
use pgleap_host::pg::{log_entries, server_log};
use pgleap_host::state::records::{self, Record};
use pgleap_postgres::Server;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_proto::workload::{CollectRequest, SampledResult, Statement, Work, Workload};
use pgleap_system::blocking::off_runtime;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Result, WithContext, required};
use pgleap_workload::ledger::{Ledger, Reading};
use pgleap_workload::{names, statement, tokens};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio_postgres::Row;

use super::samples::Sampled;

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
    sampled: Option<SampledResult>,
}

impl Record for Collected {
    const DIRECTORY: &'static str = "workloads";
}

/// Reads, changes and writes the records of one host.
#[derive(Debug, Default)]
pub struct Collector(Arc<Mutex<()>>);

impl Collector {
    /// The node's workload, in parts that fit into a message.
    pub async fn collect(&self, config: &AgentConfig, request: CollectRequest) -> Result<Vec<Workload>> {
        let node = required(&request.node, "node")?.clone();
        let session = sql::connect_any(&node).await?;
        let turn = self.0.clone().lock_owned().await;
        let file = (!request.operation.is_empty()).then(|| RecordFile {
            state_dir: config.state_dir.clone(),
            operation: request.operation.clone(),
            node: node.name.clone(),
        });
        let to_load = file.clone().filter(|_| !request.forget);
        let stored = off_runtime(move || to_load.map_or(Ok(None), |file| file.load())).await?;
        let mut collected = stored.clone().unwrap_or_default();
        let statistics = collected.read_statistics(&node, &session).await?;
        // Only a superuser can keep its sessions from being recorded, so pgleap's statements are among that login's.
        // Exporters choose theirs by the server's version.
        let mut tools = config.installation.monitor_roles.clone();
        tools.extend(node.is_remote().then(|| node.superuser.clone()));
        off_runtime(move || {
            let _turn = turn;
            let now = jiff::Timestamp::now().as_second();
            let missing_statistics = match statistics {
                Ok(statistics) => collected.add(&node, statistics, &tools, now),
                Err(remedy) => remedy.to_owned(),
            };
            let missing_log = collected.read_log(&node, now).err().unwrap_or_default();
            for given in request.given {
                collected.ledger.add(given);
            }
            collected.sampled = request.sampled.or(collected.sampled);
            if let Some(file) = file.as_ref().filter(|_| stored.as_ref() != Some(&collected)) {
                file.save(&collected)?;
            }
            let has_samples = file.map_or(Ok(false), |file| file.has_samples())?;
            let (statements, errors) = collected.ledger.into_parts();
            let first = Workload {
                errors,
                missing_statistics,
                missing_log,
                now,
                sampled: collected.sampled,
                has_samples,
                statements: Vec::new(),
            };
            let parts = statement::in_parts(statements, |one| one.text.len(), PART_BYTES).into_iter();
            let rest = parts.map(|statements| Workload { statements, now, ..Workload::default() });
            Ok(std::iter::once(first).chain(rest).collect())
        })
        .await
    }
}

/// Where an operation keeps a node's records.
#[derive(Clone)]
struct RecordFile {
    state_dir: PathBuf,
    operation: String,
    node: String,
}

impl RecordFile {
    fn load(&self) -> Result<Option<Collected>> {
        records::load(&self.state_dir, &self.operation, &self.node)
    }

    fn save(&self, collected: &Collected) -> Result<()> {
        records::save_compact(&self.state_dir, &self.operation, &self.node, collected)
    }

    fn has_samples(&self) -> Result<bool> {
        Ok(records::path::<Sampled>(&self.state_dir, &self.operation, &self.node)?.exists())
    }
}

/// One reading of `pg_stat_statements`.
struct Statistics {
    /// One that has the extension.
    database: String,
    version: PgVersion,
    rows: Vec<Row>,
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
    /// The inner error says how to get the extension.
    async fn read_statistics(&self, node: &Node, any: &Session) -> Result<Result<Statistics, &'static str>> {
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
            return Ok(Ok(Statistics { database, version: session.version(), rows }));
        }
        Ok(Err(match databases.is_empty() {
            true => {
                "add pg_stat_statements to shared_preload_libraries, restart, and run CREATE EXTENSION pg_stat_statements"
            }
            false => "run CREATE EXTENSION pg_stat_statements in any database",
        }))
    }

    /// Returns why statements are missing. Of the roles `tools`, only queries of users' tables count.
    fn add(
        &mut self,
        node: &Node,
        Statistics { database, version, rows }: Statistics,
        tools: &[String],
        now: i64,
    ) -> String {
        let is_applications = |one: &Statement| {
            !tools.contains(&one.role) || names::is_about_users_data(&tokens::read(&one.text))
        };
        let readings = rows.iter().map(|row| {
            let key: String = row.get("key");
            let mut statements =
                if self.ledger.knows(&key) { Vec::new() } else { statements_of(row, version) };
            if !statements.first().is_some_and(is_applications) {
                statements.clear();
            }
            let [calls, rows, buffers, ms, jit_ms] =
                ["calls", "rows", "buffers", "ms", "jit_ms"].map(|name| row.get(name));
            let work = Work { calls, rows, buffers, ms, jit_ms };
            Reading { key, work, statements }
        });
        let readings = readings.collect();
        self.ledger.read(readings, now);
        self.database = database;
        match rows.iter().any(|row| row.get("is_hidden")) {
            true => {
                format!("role \"{}\" needs pg_read_all_stats to see other roles' statements", node.superuser)
            }
            false => String::new(),
        }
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
/// Before version 13, it also has entries without calls for statements that it does not track, such as pgleap's. A superuser
/// that this session cannot become is a provider's.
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
         WHERE rolname !~ '^pgleap_' AND calls > 0 AND (NOT rolsuper OR pg_has_role(r.oid, 'USAGE'))"
    )
}

fn statements_of(row: &Row, version: PgVersion) -> Vec<Statement> {
    let text = row.get::<_, Option<&str>>("query").unwrap_or_default();
    let mut all = match version.needs_pglogical() {
        true => tokens::read(&statement::with_numbered_parameters(text)),
        false => tokens::read(text),
    };
    // Such a server has accepted it, so the constant was a string.
    if version.has(Feature::SeparatedNumbers) {
        tokens::separate_parameters(&mut all);
    }
    let first = tokens::statements(&all)
        .next()
        .filter(|first| !statement::is_pgleaps(first) && !tokens::may_escape_quote(first));
    let found = first
        .into_iter()
        .flat_map(|first| statement::with_nested(row.get("database"), row.get("role"), first));
    let marked = found.map(|one| Statement {
        is_nested: one.is_nested || row.get("is_nested"),
        is_administrators: row.get("is_administrators"),
        ..one
    });
    marked.collect()
}
