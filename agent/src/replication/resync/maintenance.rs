//! Runs the scripts of `pgleap ddl run` on the subscriber. Their state is in its database (`maintenance/run.sql`), so a
//! script resumes at its last commit.

use std::convert::Infallible;
use std::time::Duration;

use pgleap_common::statements::ddl::outcome::FAILED;
use pgleap_proto::agent::DdlStatement;
use pgleap_proto::node::Node;
use pgleap_system::error::redact::redacted;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio_postgres::error::SqlState;

use super::script::{self, Kind, Statement, refusal};
use super::tasks::Tasks;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// `supervise` resolves a deadlock before the server would roll back hours of work. A commit has to survive a failover.
const SETTINGS: &str = "SET application_name = pgleap_maintenance; SET session_replication_role = replica; \
    SET deadlock_timeout = '30s'; SET synchronous_commit = on; SET search_path = public";

/// The server continues the statement of an agent that has gone, but would not commit it.
const END_ORPHANS: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
    WHERE application_name = 'pgleap_maintenance' AND datname = current_database() AND usename = session_user";

/// A script waits for the load balancers to send reads elsewhere, and for the tables that are being copied.
const READ: &str = "SELECT statement, (facts ->> 'done')::int, facts ? 'canceled', \
      at BETWEEN now() - interval '3 s' AND now() \
        OR EXISTS (SELECT FROM {schema}.tasks() WHERE is_pending AND {schema}.is_copying(relation)) \
    FROM {schema}.ddl WHERE id = $1::text::uuid AND outcome = 'pending'";

/// A failure blocks a switchover unless an operator knows of it. `pgleap ddl done` clears the column, but not the fact.
const END: &str = "UPDATE {schema}.ddl SET facts = facts || jsonb_build_object('outcome', $2::text), \
      outcome = CASE WHEN facts ? 'canceled' THEN 'done' ELSE $2 END \
    WHERE id = $1::text::uuid AND outcome = 'pending' RETURNING 1";

const CANCEL: &str = "UPDATE {schema}.ddl SET facts = facts || jsonb_build_object('canceled', true) \
    WHERE id = $1::text::uuid AND tag = 'MAINTENANCE' AND outcome = 'pending' RETURNING 1";

const LIST: &str = "SELECT id::text, coalesce(facts ->> 'outcome', outcome), (facts ->> 'done')::int, \
      to_char(at AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SSZ'), \
      CASE WHEN $1 = '' AND length(statement) > 20000 THEN left(statement, 20000) || ' ...' ELSE statement END \
    FROM {schema}.ddl WHERE tag = 'MAINTENANCE' AND facts ? 'done' AND ($1 = '' OR id = nullif($1, '')::uuid) \
    ORDER BY at DESC LIMIT 50";

/// An apply worker that is terminated repeats its transaction.
const BREAK_DEADLOCK: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_subscription \
    WHERE pid = ANY (pg_blocking_pids($1)) AND $1 = ANY (pg_blocking_pids(pid))";

const NOTE_INVALID: &str = "UPDATE {schema}.ddl \
    SET facts = facts || jsonb_build_object('invalid', ARRAY(SELECT indexrelid FROM pg_index WHERE NOT indisvalid)) \
    WHERE id = $1::text::uuid";

/// What an unfinished concurrent build of the script has left. Another client's build still locks its table.
const LEFT_INVALID: &str = "SELECT indexrelid::regclass::text \
    FROM {schema}.ddl, pg_index JOIN pg_class c ON c.oid = indexrelid \
    WHERE id = $1::text::uuid AND outcome = 'pending' AND NOT indisvalid AND relkind = 'i' \
      AND NOT facts -> 'invalid' ? indexrelid::text \
      AND NOT EXISTS (SELECT FROM pg_locks JOIN pg_stat_activity USING (pid) \
        WHERE relation = indrelid AND mode = 'ShareUpdateExclusiveLock' AND backend_type = 'client backend')";

/// Whether this cluster's copy of a database has had maintenance.
pub(crate) async fn exists(node: &Node, database: &str, schema: &str) -> Result<bool> {
    match Tasks::connect(node, database, schema).await? {
        Some(tasks) => tasks.select("has_maintenance()", &[]).await,
        None => Ok(false),
    }
}

/// Checks a script, and queues it. Returns its id.
pub(super) async fn add(tasks: &Tasks, script: &str) -> Result<String> {
    plan(tasks, script).await?;
    let added = tasks.select("add_maintenance($1)", &[&script]).await;
    added.map_err(|error| refusal(error.diagnostic.message, "Nothing has run. Correct the script."))
}

async fn plan(tasks: &Tasks, script: &str) -> Result<Vec<Statement>> {
    let rows = tasks.query("SELECT statement, outline FROM {schema}.split($1, true)", &[&script]).await?;
    script::plan(rows.iter().map(|row| (row.get(0), row.get(1))))
}

pub(super) async fn cancel(tasks: &Tasks, id: &str) -> Result<()> {
    let canceled = tasks.query(CANCEL, &[&id]).await?.pop();
    canceled
        .map(drop)
        .ok_or_else(|| refusal(format!("maintenance {id} is not running"), "See \"pgleap ddl history\"."))
}

/// The script with this id, or the latest ones.
pub(super) async fn list(tasks: &Tasks, node: &Node, id: &str) -> Result<Vec<DdlStatement>> {
    let mut scripts = Vec::new();
    for row in tasks.query(LIST, &[&id]).await?.iter().rev() {
        let notes = match (row.get(1), row.get::<_, i32>(2)) {
            ("done", _) if id.is_empty() => Vec::new(),
            ("done", _) => {
                tasks.query("SELECT {schema}.unwidened()", &[]).await?.iter().map(|row| row.get(0)).collect()
            }
            (_, 0) => vec!["No statement is committed.".to_owned()],
            (_, done) => vec![format!("The statements up to number {done} are committed.")],
        };
        scripts.push(DdlStatement {
            id: row.get(0),
            database: tasks.database.clone(),
            node: node.name.clone(),
            outcome: row.get(1),
            at: row.get(3),
            statement: row.get(4),
            is_maintenance: true,
            notes,
            ..DdlStatement::default()
        });
    }
    Ok(scripts)
}

/// Runs the rest of a queued script, and returns its outcome, unless it had one. After an error, call this again.
pub async fn run(node: &Node, database: &str, schema: &str, id: &str) -> Result<Option<String>> {
    let connect = || Tasks::require(node, database, schema, "run maintenance");
    let run = Run { control: connect().await?, id };
    run.clean_up().await?;
    let outcome = match run.attempt(connect().await?).await {
        Ok(()) => "done".to_owned(),
        // The script's own statement_timeout would expire again.
        Err(error) if error.is_transient() && !error.has_sqlstate(&SqlState::QUERY_CANCELED) => {
            return Err(error);
        }
        Err(error) => {
            run.clean_up().await?;
            redacted(format!("{FAILED}{error}"))
        }
    };
    Ok(run.control.query(END, &[&id, &outcome]).await?.pop().map(|_| outcome))
}

struct Run<'a> {
    /// No code of users runs in this session.
    control: Tasks,
    id: &'a str,
}

struct State {
    script: String,
    /// The number of statements that are committed.
    done: i32,
    must_wait: bool,
}

impl Run<'_> {
    async fn attempt(&self, worker: Tasks) -> Result<()> {
        let state = loop {
            match self.read().await? {
                state if state.must_wait => tokio::time::sleep(POLL_INTERVAL).await,
                state => break state,
            }
        };
        let statements = plan(&self.control, &state.script).await?;
        let pid = worker.session.query_one("SELECT pg_backend_pid()", &[]).await;
        let pid = pid.with_context(|| "could not run maintenance")?.get(0);
        tokio::select! {
            result = Box::pin(self.execute(&worker, &statements, state.done)) => result,
            Err(error) = self.supervise(pid) => Err(error),
        }
    }

    /// Fails if the script was canceled.
    async fn read(&self) -> Result<State> {
        let row = self.control.query(READ, &[&self.id]).await?.pop().filter(|row| !row.get::<_, bool>(2));
        let row = row.ok_or_else(|| StepError::new(Code::MaintenanceFailed, "it was canceled"))?;
        Ok(State { script: row.get(0), done: row.get(1), must_wait: row.get(3) })
    }

    async fn clean_up(&self) -> Result<()> {
        while !self.control.query(END_ORPHANS, &[]).await?.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        for row in self.control.query(LEFT_INVALID, &[&self.id]).await? {
            let index: &str = row.get(0);
            let dropped =
                self.control.session.batch_execute(&format!("DROP INDEX CONCURRENTLY {index}")).await;
            dropped.with_context(|| format!("could not drop invalid index {index}"))?;
        }
        Ok(())
    }

    async fn supervise(&self, pid: i32) -> Result<Infallible> {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            self.read().await?;
            self.control.query(BREAK_DEADLOCK, &[&pid]).await?;
        }
    }

    /// The script's `search_path` is in effect in the worker's session, so every name is qualified.
    async fn execute(&self, worker: &Tasks, statements: &[Statement], done: i32) -> Result<()> {
        let session = &worker.session;
        let id = pgleap_postgres::sql::literal(self.id);
        let batch = |sql: &str| {
            let sql = worker.fill(sql);
            async move { session.batch_execute(&sql).await }
        };
        let commit = |done: i32| {
            let committed = batch(&format!("SELECT {{schema}}.commit_maintenance({id}, {done}); COMMIT"));
            async move { committed.await.with_context(|| "could not commit") }
        };
        batch(SETTINGS).await.with_context(|| "could not run maintenance")?;
        let mut role: Option<String> = None;
        let mut is_open = false;
        let mut number = 0;
        for (index, Statement { text, kind }) in statements.iter().enumerate() {
            if is_open && matches!(kind, Kind::Alone | Kind::Sandboxed | Kind::Commit) {
                commit(number).await?;
                is_open = false;
            }
            number += 1;
            let context = || script::label(index, text);
            if number > done && !is_open && matches!(kind, Kind::Atomic | Kind::Sandboxed | Kind::Begin) {
                batch("BEGIN; SELECT {schema}.begin_maintenance()").await.with_context(context)?;
                is_open = true;
            }
            batch(&format!("SET pgleap.maintenance = '{} {number}'", self.id)).await.with_context(context)?;
            match kind {
                Kind::Setting => role = set(worker, text, role).await.with_context(context)?,
                Kind::Atomic | Kind::Sandboxed if number > done => {
                    let sql =
                        worker.fill("SELECT {schema}.run_maintenance($1, $2, {schema}.session_settings())");
                    session.execute(&sql, &[text, &role]).await.with_context(context)?;
                    if *kind == Kind::Sandboxed {
                        commit(number).await?;
                        is_open = false;
                    }
                }
                // PostgreSQL runs users' code in these as the table's owner.
                Kind::Alone if number > done => {
                    // An index that is being dropped is invalid too, and the next attempt needs it.
                    if !text.to_ascii_uppercase().starts_with("DROP") {
                        self.control.query(NOTE_INVALID, &[&self.id]).await?;
                    }
                    session.execute(text, &[]).await.with_context(context)?;
                    let advance = format!("SELECT {{schema}}.advance_maintenance({id}, {number})");
                    batch(&advance).await.with_context(context)?;
                }
                _ => {}
            }
        }
        if is_open { commit(number).await } else { Ok(()) }
    }
}

/// Runs `SET` or `RESET`, and returns the script's role afterwards. The session itself remains a superuser's.
async fn set(
    worker: &Tasks,
    text: &str,
    role: Option<String>,
) -> Result<Option<String>, tokio_postgres::Error> {
    let session = &worker.session;
    session.execute("SELECT pg_catalog.set_config('role', $1, false)", &[&role]).await?;
    session.execute(text, &[]).await?;
    let role: String = session.query_one("SHOW role", &[]).await?.get(0);
    session.batch_execute("SET ROLE NONE").await?;
    Ok(Some(role).filter(|role| role != "none"))
}
