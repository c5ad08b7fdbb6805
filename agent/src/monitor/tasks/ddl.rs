//! On the subscriber's primary: lists the publisher's DDL that was not replayed, and runs the statements that
//! would have blocked replication for a long time, such as a large index build.

use std::sync::Arc;

use async_trait::async_trait;
use pgleap_common::statements::ddl::outcome::{FAILED, Outcome};
use pgleap_common::statements::ddl::{GAP, REINDEX};
use pgleap_host::task::Task;
use pgleap_postgres::shared;
use pgleap_postgres::sql::{self, Session, ident};
use pgleap_proto::traffic::Condition;
use pgleap_proto::traffic::condition::Severity;
use pgleap_system::error::redact::redacted;
use pgleap_system::error::retry::Failures;
use pgleap_system::error::{Code, Result, WithContext};
use tokio_postgres::Row;

use super::reindex;
use crate::monitor::node::{MonitoredNode, Source};
use crate::replication::globals::user_mappings;
use crate::replication::migrate;
use crate::switchover::left_ddl::IS_LEFT;

/// The most statements that one database reports.
const MAX_STATEMENTS: i64 = 50;

/// Postpones a statement that reads tables while some lack rows. Unlike `later`, `pending` makes no DDL wait, which
/// would keep those rows from arriving.
const POSTPONE: &str = "UPDATE {ddl} SET outcome = 'pending' \
    WHERE id = $1::text::uuid AND outcome IN ('later', 'pending') AND tag ~ '^REINDEX|MATERIALIZED VIEW$' AND EXISTS ( \
      SELECT FROM {ddl} WHERE outcome <> 'done' AND tag = 'RESYNC' AND facts ->> 'step' IN ('stale', 'copying'))";

/// Updates the conditions for the statements that are left. There are none on a publisher, or if the operation does not record DDL.
pub(in crate::monitor) async fn list(monitored: Arc<MonitoredNode>) -> Result<()> {
    let MonitoredNode { node, cluster, .. } = &*monitored;
    let schema = &cluster.tag;
    let subscription = monitored.subscription();
    let mut left = Vec::new();
    let databases = if monitored.subscribes().await? { &cluster.databases[..] } else { &[] };
    for one in databases {
        let database = &one.database;
        let session = shared::session(node, database).await?;
        let context = || format!("could not list DDL that was not replayed in database \"{database}\"");
        let table = format!("{}.ddl", ident(schema));
        let follows = "SELECT to_regclass($1) IS NOT NULL AND NOT pg_is_in_recovery() AND EXISTS (SELECT \
              FROM pg_subscription s \
            JOIN pg_database d ON d.oid = s.subdbid WHERE s.subname::text = $2 AND s.subenabled \
              AND d.datname = current_database())";
        if !session
            .fetch_one(follows, &[&table, &subscription])
            .await
            .with_context(context)?
            .get::<_, bool>(0)
        {
            continue;
        }
        let sql = format!(
            "SELECT id::text, tag, coalesce(settings ->> 'table', facts ->> 'object', ''), outcome FROM {table} \
             WHERE {IS_LEFT} ORDER BY tag <> '{GAP}', tag = '{REINDEX}', outcome <> 'pending', tag = 'COMPARE', at \
             LIMIT {MAX_STATEMENTS}"
        );
        let rows = match session.query(&sql, &[]).await {
            Ok(rows) => rows,
            // A long table may need more time than the heartbeat's session has.
            Err(_) => sql::connect(node, database).await?.query(&sql, &[]).await.with_context(context)?,
        };
        left.extend(rows.iter().map(|row| condition(database, row)));
    }
    monitored.set_conditions(Source::Ddl, left);
    Ok(())
}

/// `row` has the id, the tag, the object and the outcome.
fn condition(database: &str, row: &Row) -> Condition {
    let with = |reason: &str, blocks: bool| Condition {
        id: row.get(0),
        ..Condition::of_command(database, row.get(1), row.get(2), redacted(reason), blocks)
    };
    match Outcome::parse(row.get(3)) {
        Outcome::Waiting => with("", true),
        Outcome::Notice(reason) => with(reason, false),
        Outcome::Left(reason) => with(reason, true),
        Outcome::Lost => Condition {
            code: Code::DdlLostInFailover.to_string(),
            severity: Severity::Error.into(),
            ..with("", true)
        },
    }
}

/// Runs one statement at a time.
pub(super) struct Deferred {
    monitored: Arc<MonitoredNode>,
    failures: Failures,
}

impl Deferred {
    pub fn new(monitored: Arc<MonitoredNode>) -> Deferred {
        Deferred { monitored, failures: Failures::default() }
    }
}

#[async_trait]
impl Task for Deferred {
    async fn round(&mut self) -> Result<()> {
        for next in self.monitored.conditions().into_iter().filter(|one| one.is(Code::DdlStillRunning)) {
            if self.attend(next).await? {
                break;
            }
        }
        Ok(())
    }
}

impl Deferred {
    /// Returns false if the statement has to wait.
    async fn attend(&mut self, next: Condition) -> Result<bool> {
        let monitored = &self.monitored;
        let session = sql::connect(&monitored.node, &next.database).await?;
        let table = format!("{}.ddl", ident(&monitored.cluster.tag));
        let (postpone, context) = (POSTPONE.replace("{ddl}", &table), || "could not read deferred DDL");
        if session.execute(&postpone, &[&next.id]).await.with_context(context)? > 0 {
            return Ok(false);
        }
        let key = session.expand("@hash($1::text)");
        // The server continues a statement whose agent has gone. What a user typed must not run as superuser.
        let sql = format!(
            "SELECT coalesce(facts ->> 'later', '') AS statement, coalesce((facts ->> 'index')::oid, 0) AS index, \
               facts ? 'target' AS has_target, pg_try_advisory_lock({key}) AS is_free \
             FROM {table} WHERE id = $1::text::uuid AND outcome IN ('later', 'pending')"
        );
        let row = session.query_opt(&sql, &[&next.id]).await.with_context(context)?;
        let Some(row) = row.filter(|row| row.get("is_free")) else { return Ok(true) };
        // Other statements need no function, and the migration may be queued behind a statement that waits for them.
        if row.get("has_target") && migrate::is_pending(&session, &monitored.cluster.tag).await? {
            return Ok(false);
        }
        let outcome = match run(monitored, &session, &next, &row).await {
            Ok(()) => "done".to_owned(),
            Err(error) if self.failures.allow_retry(&error) && !error.is_permanent() => return Err(error),
            Err(error) => format!("{FAILED}{error}"),
        };
        self.failures = Failures::default();
        // Users' code may have run in the first session.
        let other = sql::connect(&monitored.node, &next.database).await?;
        // A resynchronization that has begun meanwhile requests its own rebuilds.
        if next.command != REINDEX && other.execute(&postpone, &[&next.id]).await.with_context(context)? > 0 {
            return Ok(true);
        }
        let sql = format!(
            "UPDATE {table} SET outcome = $1 WHERE id = $2::text::uuid AND outcome IN ('later', 'pending')"
        );
        other
            .execute(&sql, &[&outcome, &next.id])
            .await
            .with_context(|| "could not record the outcome of deferred DDL")?;
        let Condition { command, subject, database, .. } = &next;
        monitored.record_event(&format!(
            "ran {command} of {subject} in database \"{database}\" beside replication: {outcome}"
        ));
        list(monitored.clone()).await.map(|()| true)
    }
}

async fn run(monitored: &MonitoredNode, session: &Session, left: &Condition, row: &Row) -> Result<()> {
    let MonitoredNode { node, cluster, side, tls, .. } = monitored;
    let context = || format!("could not run {} in the background", left.command);
    match left.command.as_str() {
        "ALTER TYPE" | "REFRESH MATERIALIZED VIEW" if row.get("has_target") => {
            let sql = format!("SELECT unnest({}.deferred_statements($1::text::uuid))", ident(&cluster.tag));
            for statement in session.query(&sql, &[&left.id]).await.with_context(context)? {
                session.batch_execute(statement.get(0)).await.with_context(context)?;
            }
            return Ok(());
        }
        "CREATE USER MAPPING" | "ALTER USER MAPPING" => {
            return user_mappings::copy_options(cluster, *side, tls, node, &left.database).await;
        }
        REINDEX => return reindex::run(session, row.get("index"), &left.subject).await.with_context(context),
        // An interrupted run may have completed the index, or left an invalid one.
        "CREATE INDEX" => {
            let sql = "SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass($1)";
            match session.query_opt(sql, &[&left.subject]).await.with_context(context)?.map(|row| row.get(0))
            {
                Some(true) => return Ok(()),
                Some(false) => {
                    let sql = format!("DROP INDEX CONCURRENTLY {}", left.subject);
                    session.batch_execute(&sql).await.with_context(context)?;
                }
                None => {}
            }
        }
        _ => {}
    }
    session.batch_execute(&concurrently(row.get("statement"))).await.with_context(context)
}

/// Rewrites an index definition, as the server prints it, so that it does not block writes.
fn concurrently(statement: &str) -> String {
    for begin in ["CREATE INDEX ", "CREATE UNIQUE INDEX "] {
        if let Some(rest) = statement.strip_prefix(begin) {
            return format!("{begin}CONCURRENTLY {rest}");
        }
    }
    statement.to_owned()
}

#[cfg(test)]
mod tests {
    use super::concurrently;

    #[test]
    fn an_index_is_built_without_locking_out_writes() {
        assert_eq!(
            concurrently("CREATE UNIQUE INDEX a ON public.b USING btree (c)"),
            "CREATE UNIQUE INDEX CONCURRENTLY a ON public.b USING btree (c)"
        );
        assert_eq!(concurrently("REFRESH MATERIALIZED VIEW v"), "REFRESH MATERIALIZED VIEW v");
    }
}
