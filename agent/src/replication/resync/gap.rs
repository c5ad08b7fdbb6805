//! Repairs a gap in replication: replays the DDL that was skipped, keeps the apply worker going while the tables are
//! compared and copied, and closes the gap. `continuity.sql` and `gap_ddl.sql` decide; this module calls them.

use std::time::Duration;

use pgleap_common::statements::schema_of;
use pgleap_host::pg::apply::ApplyWatch;
use pgleap_postgres::sql;
use pgleap_proto::agent::resync_request::Call;
use pgleap_proto::node::Node;
use pgleap_proto::step::Validate;
use pgleap_proto::traffic::ApplyState;
use pgleap_system::clock::now_us;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};
use pgleap_system::wait::Wait;
use serde::Deserialize;
use tokio::time::sleep;
use tokio_postgres::error::SqlState;

use super::tasks::{OPEN_GAP, Tasks};
use super::{POLL_INTERVAL, Resync};
use crate::replication::validate::request::in_background;

/// A step fails if an apply worker has been failing for this long, and the repair could do nothing about it.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// Each poll connects to every database.
const GAP_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The most tables that a message names.
const MAX_NAMED_TABLES: usize = 20;

const OF_DROPPED_TABLES: &str = "SELECT FROM {schema}.tasks() WHERE NOT is_pending AND NOT EXISTS (SELECT \
      FROM pg_class WHERE oid = relation)";

/// Only the server log names the table at which a worker fails. When that of a remote node has failed for this long, all
/// tables that the gap may have affected are resynchronized.
const UNKNOWN_TABLE_DELAY: Duration = Duration::from_secs(30);
const RESYNC_SUSPECTS: &str = "SELECT {schema}.make_stale(relation, jsonb_build_object('since', '0/0')) \
    FROM {schema}.tasks() WHERE tag = 'COMPARE' AND (SELECT {schema}.needs_resync_after_gap(''))";

/// What one round of a repair has achieved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Repair {
    /// Nothing. Tables are being compared or copied.
    Waiting,
    /// It has checked the DDL, or started to resynchronize a table.
    Advanced,
    /// It has closed the gap, for which these tables were resynchronized.
    Closed(Vec<String>),
}

/// Names the tables of [`Repair::Closed`] for the operator.
pub fn summary(tables: &[String]) -> String {
    let named = tables.get(..MAX_NAMED_TABLES).unwrap_or(tables).join(", ");
    match tables.len() {
        0 => "no table had to be resynchronized".to_owned(),
        1..=MAX_NAMED_TABLES => format!("resynchronized {named}"),
        all => format!("resynchronized {named} and {} more", all - MAX_NAMED_TABLES),
    }
}

/// The reply of the publisher's `missed_ddl`.
#[derive(Deserialize)]
struct Missed {
    statements: Vec<String>,
}

impl Resync<'_> {
    /// One round of the repair of a database. [`Resync::copy_all`] and [`Resync::compare_due`] have to run beside it.
    /// They wait for the apply worker, so a table on which that fails according to `workers` is resynchronized.
    pub async fn repair_gap(&self, database: &str, workers: &[ApplyState]) -> Result<Repair> {
        let (node, schema) = (required(&self.params.node, "node")?, schema_of(&self.params.subscription));
        // Users' code may run in this session, so it is not used again.
        let Some(tasks) = Tasks::connect(node, database, schema).await? else { return Ok(Repair::Waiting) };
        // Nothing else ends a failed task once the operator has dropped its table.
        if !tasks.query(OF_DROPPED_TABLES, &[]).await?.is_empty() {
            tasks.due().await?;
        }
        let has_checked = self.check_ddl(&tasks).await?;
        if has_checked && let Some(tables) = tasks.select::<Option<Vec<String>>>("close_gap()", &[]).await? {
            self.record(database, &format!("repaired a gap in replication: {}", summary(&tables)));
            return Ok(Repair::Closed(tables));
        }
        let failing = workers.iter().find(|state| state.database == database && !state.table.is_empty());
        if let Some(ApplyState { table, .. }) = failing
            && tasks.select::<bool>("needs_resync_after_gap($1)", &[table]).await?
        {
            let outlines = self.call(&tasks, Call::FindTables(table.clone())).await??;
            if outlines != "[]" {
                tasks.begin(&outlines).await?;
                return Ok(Repair::Advanced);
            }
        }
        let is_stuck = |state: &ApplyState| {
            state.database == database && Duration::from_millis(state.failing_ms) > UNKNOWN_TABLE_DELAY
        };
        if node.is_remote() && workers.iter().any(is_stuck) && tasks.has_gap().await? {
            // A publisher that is down would explain the failures.
            self.call(&tasks, Call::FindTables(String::new())).await??;
            if !tasks.query(RESYNC_SUSPECTS, &[]).await?.is_empty() {
                return Ok(Repair::Advanced);
            }
        }
        Ok(if has_checked { Repair::Advanced } else { Repair::Waiting })
    }

    /// Replays the statements that only the publisher has, and lists those that only the subscriber has. Returns
    /// whether that was due.
    async fn check_ddl(&self, tasks: &Tasks) -> Result<bool> {
        let request: Option<String> = tasks.select("gap_request()::text", &[]).await?;
        let Some(request) = request else { return Ok(false) };
        let reply = self.call(tasks, Call::MissedDdl(request)).await??;
        let missed: Missed =
            serde_json::from_str(&reply).with_context(|| "could not parse the publisher's DDL")?;
        tasks.pass("note_lost_ddl", &reply).await?;
        // Each in its own transaction: a new value of an enum cannot be used before it is committed.
        for statement in &missed.statements {
            tasks.pass("replay_missed", statement).await?;
        }
        tasks.pass("ddl_checked", &reply).await?;
        Ok(true)
    }

    /// Does the whole repair, for steps that run before the monitor. Returns when no gap is open, and whether one was.
    pub async fn repair_gaps(&self) -> Result<bool> {
        let open = with_gap(&self.connect().await?).await?;
        if open.is_empty() {
            return Ok(false);
        }
        let slots = self.params.slots.iter().filter(|slot| open.contains(&slot.database)).cloned().collect();
        let params = Validate { slots, ..self.params.clone() };
        let resync = Resync { compare: self.compare, params: &params };
        let outcome = tokio::select! {
            closed = resync.close_gaps() => closed,
            failed = resync.keep_copying() => failed,
            failed = resync.keep_comparing() => failed,
        };
        outcome.map(|()| true).map_err(|error| error.context("could not repair a gap in replication"))
    }

    /// Copies and compares until no task is left, in databases that no monitor looks after.
    pub async fn complete_tasks(&self) -> Result<()> {
        let (node, subscription) = (required(&self.params.node, "node")?, &self.params.subscription);
        let done = async {
            let (session, mut watch) = (sql::connect_any(node).await?, ApplyWatch::default());
            for tasks in self.connect().await? {
                while tasks.any().await? {
                    let workers = watch.observe_node(&session, subscription, node, now_us()).await?;
                    let is_stalled = |state: &&ApplyState| {
                        state.database == tasks.database
                            && (state.disabled || Duration::from_millis(state.failing_ms) > STALL_TIMEOUT)
                    };
                    if let Some(state) = workers.iter().find(is_stalled) {
                        return Err(stalled(state, &node.name));
                    }
                    sleep(POLL_INTERVAL).await;
                }
            }
            Ok(())
        };
        tokio::select! {
            done = done => done,
            failed = self.keep_copying() => failed,
            failed = self.keep_comparing() => failed,
        }
    }

    /// Whether the agent has a statement to run beside replication. An apply worker that needs its result fails until then.
    pub async fn has_deferred_ddl(&self) -> Result<bool> {
        let sql = "SELECT FROM {schema}.ddl WHERE outcome <> 'done' \
            AND (outcome = 'later' AND tag <> 'ALTER SYSTEM' OR outcome = 'pending' AND tag = 'ALTER TYPE')";
        for tasks in self.connect().await? {
            if !tasks.query(sql, &[]).await?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Waits until a database has an open gap.
    pub async fn until_gap(&self) -> Result<()> {
        loop {
            sleep(GAP_POLL_INTERVAL).await;
            if !with_gap(&self.connect().await?).await?.is_empty() {
                return Ok(());
            }
        }
    }

    async fn keep_copying(&self) -> Result<()> {
        loop {
            unless_locked(self.copy_all().await)?;
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn keep_comparing(&self) -> Result<()> {
        loop {
            unless_locked(in_background(self.compare.operation, Box::pin(self.compare_due())).await)?;
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn close_gaps(&self) -> Result<()> {
        let (node, subscription) = (required(&self.params.node, "node")?, &self.params.subscription);
        let (session, databases) = (sql::connect_any(node).await?, self.connect().await?);
        let (mut watch, mut stall) = (ApplyWatch::default(), Wait::of(STALL_TIMEOUT));
        loop {
            let open = with_gap(&databases).await?;
            if open.is_empty() {
                return Ok(());
            }
            let workers = watch.observe_node(&session, subscription, node, now_us()).await?;
            for database in &open {
                match unless_locked(self.repair_gap(database, &workers).await)? {
                    None | Some(Repair::Waiting) => {}
                    Some(Repair::Advanced) => stall.restart(),
                    Some(Repair::Closed(tables)) => {
                        let line = format!("repaired a gap in database \"{database}\": {}", summary(&tables));
                        self.compare.report.log("pgleap", line);
                    }
                }
            }
            match workers.iter().find(|state| state.disabled || state.failing_ms > 0) {
                None => stall.restart(),
                Some(state) if stall.is_over() => return Err(stalled(state, &node.name)),
                Some(_) => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether the database of this subscription has an open gap.
pub async fn is_open(node: &Node, database: &str, subscription: &str) -> Result<bool> {
    let session = sql::connect(node, database).await?;
    let schema = schema_of(subscription);
    if !pgleap_postgres::ddl::is_recorded(&session, schema).await? {
        return Ok(false);
    }
    let gaps = session.execute(&OPEN_GAP.replace("{schema}", &sql::ident(schema)), &[]).await;
    Ok(gaps.with_context(|| format!("could not look for a gap in database \"{database}\""))? > 0)
}

/// The names of those databases that have an open gap.
pub(super) async fn with_gap(databases: &[Tasks]) -> Result<Vec<String>> {
    let mut open = Vec::new();
    for tasks in databases {
        if tasks.has_gap().await? {
            open.push(tasks.database.clone());
        }
    }
    Ok(open)
}

/// `None` if the work has lost against the apply worker or a reader, and is to be repeated.
pub(super) fn unless_locked<T>(outcome: Result<T>) -> Result<Option<T>> {
    let states = [SqlState::LOCK_NOT_AVAILABLE, SqlState::T_R_DEADLOCK_DETECTED];
    match outcome {
        Err(error) if states.iter().any(|state| error.has_sqlstate(state)) => Ok(None),
        outcome => outcome.map(Some),
    }
}

fn stalled(state: &ApplyState, node: &str) -> StepError {
    let message = format!(
        "subscription \"{}\" in database \"{}\" on node {node} is disabled or keeps failing",
        state.subscription, state.database
    );
    StepError::new(Code::SubscriptionFailing, message)
        .with_hint("Fix the error in the server log, then retry.")
        .with_evidence(state.error.clone())
}
