//! On the leader of the side that follows: lists DDL of the other side that did not run here, and runs what
//! would have held up replication for long, such as a large index.

use std::sync::Arc;
use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_proto::traffic::LeftDdl;

use super::keeper::MonitoredNode;
use super::resync::is_task;
use crate::error::{Result, WithContext, required};
use crate::globals::user_mappings;
use crate::pg::sql::{self, Session, ident};
use crate::reporting::redact::redacted;
use crate::switchover::left_ddl::IS_LEFT;
use crate::upgrade::altered_settings;

/// Time between two looks.
const EVERY: Duration = Duration::from_secs(3);

/// The most statements that one database reports.
const MOST: i64 = 50;

/// Looks again and again, and runs one statement at a time.
pub(super) async fn watch(kept: Arc<MonitoredNode>, tls: TlsIdentity) {
    let node = kept.record.node.clone().unwrap_or_default();
    let cluster = kept.record.cluster.clone().unwrap_or_default();
    let mut running = tokio::task::JoinSet::new();
    loop {
        match read(&kept).await {
            Ok(found) => {
                let next = found.iter().find(|left| left.reason.is_empty() && !is_task(left)).cloned();
                while running.try_join_next().is_some() {}
                if let Some(next) = next.filter(|_| running.is_empty()) {
                    let (kept, tls, node, schema) =
                        (kept.clone(), tls.clone(), node.clone(), cluster.tag.clone());
                    running.spawn(async move { run(&kept, &tls, &node, &schema, &next).await });
                }
            }
            Err(error) => tracing::debug!(reason = error.message, "DDL that did not run here is unknown"),
        }
        tokio::time::sleep(EVERY).await;
    }
}

/// Reads and remembers the statements that are left. Empty on a publisher, and for operations of older releases.
pub(super) async fn read(kept: &MonitoredNode) -> Result<Vec<LeftDdl>> {
    let (node, cluster) = (required(&kept.record.node, "node")?, required(&kept.record.cluster, "cluster")?);
    let schema = &cluster.tag;
    let subscription = if kept.side == Side::Old { &cluster.reverse_tag } else { schema };
    let mut left = Vec::new();
    for database in cluster.databases.iter().map(|database| &database.database) {
        let session = kept.session(node, database).await?;
        let doing = || format!("listing DDL that did not run in database \"{database}\"");
        let table = format!("{}.ddl", ident(schema));
        let follows = "SELECT to_regclass($1) IS NOT NULL AND NOT pg_is_in_recovery() AND EXISTS (SELECT FROM pg_subscription s \
            JOIN pg_database d ON d.oid = s.subdbid WHERE s.subname::text = $2 AND s.subenabled AND d.datname = current_database())";
        if !session.fetch_one(follows, &[&table, &subscription]).await.with_context(doing)?.get::<_, bool>(0)
        {
            continue;
        }
        let sql = format!(
            "SELECT id::text, tag, coalesce(settings ->> 'table', facts ->> 'object', ''), outcome FROM {table} \
             WHERE {IS_LEFT} ORDER BY outcome <> 'pending', at LIMIT {MOST}"
        );
        let rows = match session.query(&sql, &[]).await {
            Ok(rows) => rows,
            // A long table may need more time than the heartbeat's session has.
            Err(_) => sql::connect(node, database).await?.query(&sql, &[]).await.with_context(doing)?,
        };
        left.extend(rows.iter().map(|row| {
            let outcome: &str = row.get(3);
            let told = outcome.strip_prefix(altered_settings::TOLD);
            let reason = if matches!(outcome, "later" | "pending") {
                String::new()
            } else {
                redacted(told.unwrap_or(outcome))
            };
            LeftDdl {
                database: database.clone(),
                id: row.get(0),
                tag: row.get(1),
                object: row.get(2),
                reason,
                schema: schema.to_owned(),
                only_told: told.is_some(),
            }
        }));
    }
    kept.left(left.clone());
    Ok(left)
}

async fn run(kept: &MonitoredNode, tls: &TlsIdentity, node: &Node, schema: &str, left: &LeftDdl) {
    let outcome = match try_run(kept, tls, node, schema, left).await {
        Ok(()) => "done".to_owned(),
        Err(error) => format!("failed: {}", error.message),
    };
    tracing::info!(
        node = node.name,
        tag = left.tag,
        object = left.object,
        outcome,
        "DDL ran beside replication"
    );
    let noted = async {
        let session = sql::connect(node, &left.database).await?;
        let sql = format!("UPDATE {}.ddl SET outcome = $1 WHERE id::text = $2", ident(schema));
        session.execute(&sql, &[&outcome, &left.id]).await.with_context(|| "noting what ran")
    };
    if let Err(error) = noted.await {
        tracing::warn!(reason = error.message, "what ran beside replication will run again");
    }
}

async fn try_run(
    kept: &MonitoredNode,
    tls: &TlsIdentity,
    node: &Node,
    schema: &str,
    left: &LeftDdl,
) -> Result<()> {
    if matches!(left.tag.as_str(), "CREATE USER MAPPING" | "ALTER USER MAPPING") {
        let cluster = required(&kept.record.cluster, "cluster")?;
        return user_mappings::copy_options(cluster, kept.side, tls, node, &left.database).await;
    }
    let session = sql::connect(node, &left.database).await?;
    let doing = || format!("running {} beside replication", left.tag);
    // What a user typed must not run as superuser.
    let sql = format!("SELECT facts ->> 'later' FROM {}.ddl WHERE id::text = $1", ident(schema));
    let statement: String = session.query_one(&sql, &[&left.id]).await.with_context(doing)?.get(0);
    if left.tag == "CREATE INDEX" {
        drop_unfinished(&session, &left.object).await?;
    }
    session.batch_execute(&concurrently(&statement)).await.with_context(doing)
}

/// Drops the index that an interrupted run has left.
async fn drop_unfinished(session: &Session, index: &str) -> Result<()> {
    let doing = || format!("dropping the unfinished index {index}");
    let sql = "SELECT EXISTS (SELECT FROM pg_index WHERE indexrelid = to_regclass($1) AND NOT indisvalid)";
    if session.query_one(sql, &[&index]).await.with_context(doing)?.get(0) {
        session.batch_execute(&format!("DROP INDEX CONCURRENTLY {index}")).await.with_context(doing)?;
    }
    Ok(())
}

/// PURE: the statement as the server prints it for an index, so that it locks out no writes.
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
