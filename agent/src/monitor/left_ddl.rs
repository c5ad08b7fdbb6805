//! On the subscriber's primary: lists the publisher's DDL that was not replayed, and runs the statements that
//! would have blocked replication for a long time, such as a large index build.

use std::sync::Arc;
use std::time::Duration;

use pgleap_common::statements::ddl::GAP;
use pgleap_common::tls::TlsIdentity;
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_proto::traffic::LeftDdl;

use super::nodes::MonitoredNode;
use super::resync::is_task;
use crate::error::redact::redacted;
use crate::error::{Result, WithContext, required};
use crate::globals::{self, user_mappings};
use crate::pg::shared;
use crate::pg::sql::{self, Session, ident};
use crate::switchover::left_ddl::IS_LEFT;
use crate::upgrade::altered_settings;

/// Interval between two polls.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// The most statements that one database reports.
const MAX_STATEMENTS: i64 = 50;

/// Polls for pending statements, and runs one at a time.
pub(super) async fn watch(monitored: Arc<MonitoredNode>, tls: TlsIdentity) {
    let node = monitored.record.node.clone().unwrap_or_default();
    let cluster = monitored.record.cluster.clone().unwrap_or_default();
    let mut running = tokio::task::JoinSet::new();
    loop {
        match read(&monitored).await {
            Ok(found) => {
                let next = found
                    .iter()
                    .find(|left| left.reason.is_empty() && !is_task(left) && left.tag != GAP)
                    .cloned();
                while running.try_join_next().is_some() {}
                if let Some(next) = next.filter(|_| running.is_empty()) {
                    let (monitored, tls, node, schema) =
                        (monitored.clone(), tls.clone(), node.clone(), cluster.tag.clone());
                    running.spawn(async move { run(&monitored, &tls, &node, &schema, &next).await });
                }
            }
            Err(error) => tracing::debug!(reason = %error, "could not list DDL that was not replayed"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reads and remembers the statements that are left. Empty on a publisher, and for operations of older
/// releases.
pub(super) async fn read(monitored: &MonitoredNode) -> Result<Vec<LeftDdl>> {
    let (node, cluster) =
        (required(&monitored.record.node, "node")?, required(&monitored.record.cluster, "cluster")?);
    let schema = &cluster.tag;
    let subscription = if monitored.side == Side::Old { &cluster.reverse_tag } else { schema };
    let mut left = Vec::new();
    let databases = || cluster.databases.iter().map(|database| &database.database);
    let home = globals::home(databases().map(String::as_str)).unwrap_or("postgres");
    let subscribes =
        globals::subscribes(&*shared::session(node, home).await?, cluster, monitored.side).await?;
    for database in databases().filter(|_| subscribes) {
        let session = shared::session(node, database).await?;
        let context = || format!("could not list DDL that was not replayed in database \"{database}\"");
        let table = format!("{}.ddl", ident(schema));
        let follows = "SELECT to_regclass($1) IS NOT NULL AND NOT pg_is_in_recovery() AND EXISTS (SELECT FROM pg_subscription s \
            JOIN pg_database d ON d.oid = s.subdbid WHERE s.subname::text = $2 AND s.subenabled AND d.datname = current_database())";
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
             WHERE {IS_LEFT} ORDER BY tag <> '{GAP}', outcome <> 'pending', tag = 'COMPARE', at LIMIT {MAX_STATEMENTS}"
        );
        let rows = match session.query(&sql, &[]).await {
            Ok(rows) => rows,
            // A long table may need more time than the heartbeat's session has.
            Err(_) => sql::connect(node, database).await?.query(&sql, &[]).await.with_context(context)?,
        };
        left.extend(rows.iter().map(|row| {
            let outcome: &str = row.get(3);
            let notice = outcome.strip_prefix(altered_settings::NOTICE_PREFIX);
            let reason = if matches!(outcome, "later" | "pending") {
                String::new()
            } else {
                redacted(notice.unwrap_or(outcome))
            };
            LeftDdl {
                database: database.clone(),
                id: row.get(0),
                tag: row.get(1),
                object: row.get(2),
                reason,
                schema: schema.to_owned(),
                only_told: notice.is_some(),
            }
        }));
    }
    monitored.left(left.clone());
    Ok(left)
}

async fn run(monitored: &MonitoredNode, tls: &TlsIdentity, node: &Node, schema: &str, left: &LeftDdl) {
    let outcome = match try_run(monitored, tls, node, schema, left).await {
        Ok(()) => "done".to_owned(),
        Err(error) => format!("failed: {error}"),
    };
    tracing::info!(
        node = node.name,
        tag = left.tag,
        object = left.object,
        outcome,
        "ran deferred DDL in the background"
    );
    let recorded = async {
        let session = sql::connect(node, &left.database).await?;
        let sql = format!("UPDATE {}.ddl SET outcome = $1 WHERE id::text = $2", ident(schema));
        session.execute(&sql, &[&outcome, &left.id]).await.with_context(|| "could not update table \"ddl\"")
    };
    if let Err(error) = recorded.await {
        tracing::warn!(reason = %error, "could not record the outcome of deferred DDL; it will run again");
    }
}

async fn try_run(
    monitored: &MonitoredNode,
    tls: &TlsIdentity,
    node: &Node,
    schema: &str,
    left: &LeftDdl,
) -> Result<()> {
    if matches!(left.tag.as_str(), "CREATE USER MAPPING" | "ALTER USER MAPPING") {
        let cluster = required(&monitored.record.cluster, "cluster")?;
        return user_mappings::copy_options(cluster, monitored.side, tls, node, &left.database).await;
    }
    let session = sql::connect(node, &left.database).await?;
    let context = || format!("could not run {} in the background", left.tag);
    // What a user typed must not run as superuser.
    let sql = format!("SELECT facts ->> 'later' FROM {}.ddl WHERE id::text = $1", ident(schema));
    let statement: String = session.query_one(&sql, &[&left.id]).await.with_context(context)?.get(0);
    if left.tag == "CREATE INDEX" {
        drop_unfinished(&session, &left.object).await?;
    }
    session.batch_execute(&concurrently(&statement)).await.with_context(context)
}

/// Drops the index that an interrupted run has left.
async fn drop_unfinished(session: &Session, index: &str) -> Result<()> {
    let context = || format!("could not drop invalid index {index}");
    let sql = "SELECT EXISTS (SELECT FROM pg_index WHERE indexrelid = to_regclass($1) AND NOT indisvalid)";
    if session.query_one(sql, &[&index]).await.with_context(context)?.get(0) {
        session.batch_execute(&format!("DROP INDEX CONCURRENTLY {index}")).await.with_context(context)?;
    }
    Ok(())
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
