//! The tasks of one database of the subscriber. `resync.sql` decides what is due; this module calls it.

use pgleap_postgres::ddl;
use pgleap_postgres::sql::{self, Session, ident};
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio_postgres::types::{FromSqlOwned, ToSql};

use crate::replication::migrate;

/// Notes in each task which outcome has become an event, so that only one caller reports it. `$1` is the token of a
/// completed task. A recreated table gets a second task, which is no new start. Partitions stand for their parent.
const TAKE_EVENTS: &str = "
    WITH changed AS (
      SELECT id, state, facts ? 'reported' OR facts ->> 'step' = 'stale' AS is_start,
        (SELECT relkind FROM pg_class WHERE oid = (facts ->> 'relation')::oid) AS kind
      FROM {schema}.ddl d, concat(CASE facts ->> 'token' WHEN $1::text THEN 'done' ELSE outcome END) AS state
      WHERE outcome <> 'done' AND tag = 'RESYNC' AND facts ->> 'step' IN ('stale', 'copying', 'comparing')
        AND concat(facts ->> 'reported') <> state
        AND (concat(facts ->> 'reported'), state, facts ->> 'step') <> ('done', 'pending', 'comparing')
      FOR UPDATE OF d SKIP LOCKED)
    UPDATE {schema}.ddl d SET facts = facts || jsonb_build_object('reported', state)
    FROM changed WHERE d.id = changed.id
    RETURNING CASE
      WHEN state = 'done' THEN format('resynchronized table %s', settings ->> 'table')
      WHEN state <> 'pending'
        THEN format('could not resynchronize table %s: %s', settings ->> 'table', substr(state, length('failed: ') + 1))
      WHEN is_start AND kind = 'r' THEN format('began to resynchronize table %s', settings ->> 'table')
    END";

/// The relations that `establish` could not alter in place.
const TAKE_RECREATED: &str = "
    UPDATE {schema}.ddl d SET facts = d.facts - 'recreated' FROM {schema}.tasks() AS t
    WHERE d.id = t.id AND t.facts ? 'recreated' AND d.facts ? 'recreated'
    RETURNING 'recreated relations, whose row types have new OIDs: ' || (t.facts ->> 'recreated')";

pub(super) const OPEN_GAP: &str = "SELECT FROM {schema}.ddl WHERE outcome <> 'done' AND tag = 'GAP'";

/// What the agent has to do for a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Have the publisher drop this slot.
    DropSlot(String),
    /// Pass this request for a definition to the publisher.
    RequestDefinition(String),
    /// Load its rows, unless that is in progress.
    Load,
    Compare,
    /// Nothing. The text says what is happening.
    Wait(String),
    /// Nothing. The text says why the task has failed.
    Failed(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Task {
    pub database: String,
    /// As `schema.table`. Empty for a slot.
    pub table: String,
    pub token: String,
    pub action: Action,
}

impl Task {
    /// Whether the table is still to be created or copied.
    pub fn is_copying(&self) -> bool {
        !matches!(self.action, Action::Compare | Action::Failed(_))
    }
}

pub(super) struct Tasks {
    pub session: Session,
    /// Quoted.
    schema: String,
    pub database: String,
    /// For error messages.
    purpose: &'static str,
}

impl Tasks {
    /// `None` if the database has no functions for tasks. Fails if they have yet to be migrated.
    pub async fn connect(node: &Node, database: &str, schema: &str) -> Result<Option<Tasks>> {
        let session = sql::connect(node, database).await?;
        if !ddl::has_functions(&session, schema).await? {
            return Ok(None);
        }
        migrate::refuse_pending(&session, node, database, schema).await?;
        Ok(Some(Tasks {
            session,
            schema: ident(schema),
            database: database.to_owned(),
            purpose: "resynchronize tables",
        }))
    }

    /// For an operator's command.
    pub async fn require(node: &Node, database: &str, schema: &str, purpose: &'static str) -> Result<Tasks> {
        let tasks = Tasks::connect(node, database, schema).await?.ok_or_else(|| {
            let message = format!("database \"{database}\" does not have the functions that replicate DDL");
            StepError::new(Code::DdlNotResolved, message)
                .with_hint("If \"pgleap status\" shows that a migration is pending, wait for it.")
        })?;
        Ok(tasks.for_purpose(purpose))
    }

    pub fn for_purpose(self, purpose: &'static str) -> Tasks {
        Tasks { purpose, ..self }
    }

    /// Starts the tasks for the tables of these outlines, which the publisher has sent.
    pub async fn begin(&self, outlines: &str) -> Result<()> {
        let sql = format!("SELECT {}.resync($1::text::jsonb, true)", self.schema);
        self.session.execute(&sql, &[&outlines]).await.map(drop).with_context(|| self.context())
    }

    pub async fn due(&self) -> Result<Vec<Task>> {
        let sql = format!(
            "SELECT token, of_table, action, CASE action \
             WHEN 'ask' THEN (argument::jsonb || jsonb_build_object('releases', true))::text \
             ELSE coalesce(argument, '') END FROM {}.due_tasks()",
            self.schema
        );
        let rows = self.session.query(&sql, &[]).await.with_context(|| self.context())?;
        let task = |row: &tokio_postgres::Row| {
            let action = match row.get(2) {
                "drop" => Action::DropSlot(row.get(3)),
                "ask" => Action::RequestDefinition(row.get(3)),
                "load" => Action::Load,
                "compare" => Action::Compare,
                "wait" => Action::Wait(row.get(3)),
                "failed" => Action::Failed(row.get(3)),
                other => {
                    return Err(StepError::unspecified(format!(
                        "{}: unknown action \"{other}\"",
                        self.context()
                    )));
                }
            };
            Ok(Task { database: self.database.clone(), table: row.get(1), token: row.get(0), action })
        };
        rows.iter().map(task).collect()
    }

    pub async fn done(&self, task: &Task, differs: bool) -> Result<()> {
        let sql = format!("SELECT {}.task_done($1, $2)", self.schema);
        self.session.execute(&sql, &[&task.token, &differs]).await.map(drop).with_context(|| self.context())
    }

    /// The starts and outcomes of resynchronizations that no caller has reported yet.
    pub async fn take_events(&self, completed: Option<&Task>) -> Result<Vec<String>> {
        let rows = self.query(TAKE_EVENTS, &[&completed.map(|task| &task.token)]).await?;
        Ok(rows.iter().chain(&self.query(TAKE_RECREATED, &[]).await?).filter_map(|row| row.get(0)).collect())
    }

    pub async fn any(&self) -> Result<bool> {
        let sql = format!("SELECT FROM {}.tasks() LIMIT 1", self.schema);
        Ok(self.session.execute(&sql, &[]).await.with_context(|| self.context())? > 0)
    }

    pub async fn has_gap(&self) -> Result<bool> {
        Ok(self.session.execute(&self.fill(OPEN_GAP), &[]).await.with_context(|| self.context())? > 0)
    }

    /// The result of a call of one of the operation's functions.
    pub async fn select<T: FromSqlOwned>(&self, call: &str, arguments: &[&(dyn ToSql + Sync)]) -> Result<T> {
        let sql = format!("SELECT {}.{call}", self.schema);
        Ok(self.session.query_one(&sql, arguments).await.with_context(|| self.context())?.get(0))
    }

    /// Replaces `{schema}` with the operation's schema.
    pub fn fill(&self, sql: &str) -> String {
        sql.replace("{schema}", &self.schema)
    }

    /// Runs a statement in which `{schema}` stands for the operation's schema.
    pub async fn query(
        &self,
        sql: &str,
        arguments: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<tokio_postgres::Row>> {
        self.session.query(&self.fill(sql), arguments).await.with_context(|| self.context())
    }

    /// Passes JSON to one of the operation's functions.
    pub async fn pass(&self, function: &str, json: &str) -> Result<()> {
        let sql = format!("SELECT {}.{function}($1::text::jsonb)", self.schema);
        self.session.execute(&sql, &[&json]).await.map(drop).with_context(|| self.context())
    }

    fn context(&self) -> String {
        format!("could not {} in database \"{}\"", self.purpose, self.database)
    }
}
