//! Gathers the statistics that the subscriber lacks. `ANALYZE` is not replicated, and autovacuum never analyzes a parent table.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::lease::lease;
use pgleap_postgres::unlogged;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::Cluster;
use pgleap_system::error::{Result, WithContext};

/// Tables that have rows and no statistics, or have changed by a fifth. Parents come last, with their children's new sizes.
const STALE: [&str; 2] = [
    "relkind IN ('r', 'm') AND (pg_stat_get_mod_since_analyze(c.oid) > 50 + 0.2 * reltuples \
       OR NOT EXISTS (SELECT FROM pg_statistic WHERE starelid = c.oid) \
       AND (reltuples < 0 OR pg_stat_get_mod_since_analyze(c.oid) > 0) \
         AND (pg_stat_file(pg_relation_filepath(c.oid), true)).size > 0)",
    "relkind IN ('r', 'p') AND relhassubclass AND (WITH RECURSIVE tree(id) AS (SELECT c.oid UNION SELECT inhrelid \
       FROM pg_inherits JOIN tree ON inhparent = id) \
       SELECT sum(greatest(reltuples, 0)) > 0 AND (NOT EXISTS (SELECT FROM pg_statistic \
         WHERE starelid = c.oid AND stainherit) \
         OR c.relkind = 'p' AND c.relpages < 0 \
         AND abs(sum(greatest(reltuples, 0)) - c.reltuples) > 50 + 0.2 * c.reltuples) \
       FROM pg_class JOIN tree ON id = oid WHERE relkind = 'r' AND id <> c.oid)",
];

/// Stands in for `pg_statistic` on a remote node.
const READABLE_STATISTICS: &str = "(SELECT c.oid AS starelid, inherited AS stainherit FROM pg_stats \
    WHERE tablename = c.relname AND schemaname = (SELECT nspname FROM pg_namespace WHERE oid = c.relnamespace)) AS s";

/// Analyzes those tables on a primary, and returns their number. PostgreSQL does that as each table's owner.
pub async fn analyze(node: &Node, cluster: &Cluster) -> Result<u64> {
    let (mut tables, mut result) = (0, Ok(()));
    for database in cluster.databases.iter().map(|one| &one.database) {
        // A dropped lease cancels its statement.
        let session = lease(node, database).await?;
        for condition in STALE {
            let catalog = if node.is_remote() { READABLE_STATISTICS } else { "pg_statistic" };
            let condition = unlogged::for_role(condition, !node.is_remote()).replace("pg_statistic", catalog);
            let sql = format!(
                "SELECT c.oid::regclass::text FROM pg_class c WHERE c.oid >= 16384 AND relpersistence <> 't' \
                 AND relnamespace::regnamespace::text !~ '^pgleap_' AND pg_has_role(relowner, 'USAGE') AND {condition}"
            );
            for row in session
                .query(&sql, &[])
                .await
                .with_context(|| "could not list the tables without statistics")?
            {
                let (table, only) = (
                    row.get::<_, &str>(0),
                    if PgVersion(node.major).has(Feature::AnalyzeOnly) { "ONLY" } else { "" },
                );
                let analyzed = session
                    .batch_execute(&format!("SET synchronous_commit = off; ANALYZE {only} {table}"))
                    .await;
                result =
                    result.and(analyzed.with_context(|| {
                        format!("could not analyze table {table} in database \"{database}\"")
                    }));
                tables += 1;
            }
        }
    }
    result.map(|()| tables)
}
