//! Lists the pages in one node's shared buffers, and loads them on a node of the other cluster. It calls the libraries
//! pg_buffercache and pg_prewarm through functions in pgleap's schema, so no extension has to be created.
//! That needs a superuser, so a remote node neither lists nor loads any.

mod ranges;
mod statistics;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures::future::try_join_all;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Cluster, HotPages, HotRelation};
use tokio_postgres::Row;

pub use statistics::analyze;

use crate::replication::globals;
use crate::replication::migrate;
use pgleap_postgres::lease::lease;
use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_system::error::{Result, StepError, WithContext};
use pgleap_system::wait::Wait;

/// They have to fit into one message.
const MAX_EXTENTS: usize = pgleap_proto::MAX_MESSAGE_BYTES / 24;
const CONNECTIONS: usize = 8;
/// How long a standby may take to receive a function.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(2);

const BUFFERS: (&str, &str) =
    ("buffers()", "RETURNS SETOF record LANGUAGE c AS '$libdir/pg_buffercache', 'pg_buffercache_pages'");
const PREWARM: (&str, &str) = (
    "prewarm(regclass, text, text, int8, int8)",
    "RETURNS int8 LANGUAGE c AS '$libdir/pg_prewarm', 'pg_prewarm'",
);

/// Revokes the default privileges of the function that `pgleap.function` names.
const REVOKE: &str = "DO $$ DECLARE id regprocedure := current_setting('pgleap.function'); BEGIN \
    EXECUTE format('REVOKE ALL ON FUNCTION %s FROM PUBLIC%s', id, (SELECT string_agg(', ' || grantee::regrole, '') \
      FROM pg_proc, aclexplode(nullif(proacl, '{}')) WHERE oid = id AND grantee NOT IN (0, proowner))); END $$";

/// The forks of users' relations, by file (`$1`) or by key (`$2`). TOAST tables and their indexes are named after OIDs, so
/// their keys name their table. Locked relations are left out.
const RELATIONS: &str = "SELECT c.oid, c.relfilenode, key, fork, \
    coalesce(pg_relation_size(c.oid, fork) / current_setting('block_size')::int, 0)::oid \
    FROM pg_class c LEFT JOIN pg_index i ON indexrelid = c.oid \
    LEFT JOIN pg_class t ON t.reltoastrelid = coalesce(indrelid, c.oid) \
    JOIN pg_namespace n ON n.oid = coalesce(t.relnamespace, c.relnamespace), \
      concat_ws(' ', c.relkind, nspname, coalesce(t.relname, c.relname)) AS key, unnest('{main, vm}'::text[]) AS fork \
    WHERE c.oid >= 16384 AND c.relpersistence = 'p' AND c.relkind IN ('r', 'i', 't', 'm') AND nspname !~ '^pgleap_' \
      AND (c.relfilenode IN (SELECT unnest($1::oid[])) OR key IN (SELECT unnest($2::text[]))) \
      AND c.oid NOT IN (SELECT relation FROM pg_locks WHERE locktype = 'relation' AND mode = 'AccessExclusiveLock')";

async fn relations(session: &Session, files: &[u32], keys: &[&str]) -> Result<Vec<Row>> {
    session.query(RELATIONS, &[&files, &keys]).await.with_context(|| "could not list the relations")
}

/// Creates a function on this cluster alone, which only superusers can call.
async fn install(session: &Session, schema: &str, (signature, definition): (&str, &str)) -> Result<()> {
    let (name, wait) = (format!("{}.{signature}", ident(schema)), Wait::of(REPLAY_TIMEOUT));
    let context = || format!("could not create function {name}");
    while session.execute("SELECT WHERE to_regprocedure($1) IS NULL", &[&name]).await.with_context(context)?
        > 0
    {
        if !sql::in_recovery(session).await? && !migrate::is_pending(session, schema).await? {
            let create = format!(
                "SELECT set_config('pgleap.local', 'internal', true), set_config('session_replication_role', \
                   'replica', true); \
                 CREATE FUNCTION {name} {definition}; SET LOCAL pgleap.function = {}; {REVOKE}",
                literal(&name)
            );
            session.batch_execute(&create).await.with_context(context)?;
        } else if !wait.again().await {
            return Err(StepError::unspecified(format!("function {name} does not exist yet")));
        }
    }
    Ok(())
}

/// The pages of users' relations that are in the node's shared buffers.
pub async fn hot_pages(node: &Node, cluster: &Cluster) -> Result<HotPages> {
    if node.is_remote() {
        return Ok(HotPages::default());
    }
    let databases = Vec::from_iter(cluster.databases.iter().map(|one| one.database.as_str()));
    let session = lease(node, globals::home(databases.iter().copied()).unwrap_or_default()).await?;
    install(&session, &cluster.tag, BUFFERS).await?;
    let sql = format!(
        "SELECT datname::text, file, CASE fork WHEN 0 THEN 'main' ELSE 'vm' END, (block / 64)::oid, \
         bit_or(1::int8 << (block % 64)::int) \
         FROM {}.buffers() AS b(id int, file oid, tablespace oid, database oid, fork int2, block int8, \
           is_dirty boolean, usage int2, pins int) \
         JOIN pg_database d ON d.oid = database WHERE datname::text = ANY ($1) AND fork IN (0, 2) AND file >= 16384 \
         GROUP BY 1, 2, 3, 4 ORDER BY max(usage) DESC, sum(usage) DESC LIMIT {MAX_EXTENTS}",
        ident(&cluster.tag)
    );
    let extents =
        session.query(&sql, &[&databases]).await.with_context(|| "could not list the shared buffers")?;
    let mut files = BTreeMap::<&str, Vec<u32>>::new();
    extents.iter().for_each(|row| files.entry(row.get(0)).or_default().push(row.get(1)));
    let (mut pages, mut places) = (HotPages::default(), HashMap::<(&str, u32, String), u32>::new());
    for (database, files) in files {
        for row in relations(&*lease(node, database).await?, &files, &[]).await? {
            places.insert((database, row.get(1), row.get(3)), pages.relations.len() as u32);
            pages.relations.push(HotRelation {
                database: database.to_owned(),
                key: row.get(2),
                fork: row.get(3),
                size_blocks: row.get(4),
            });
        }
    }
    for row in &extents {
        if let Some(relation) = places.get(&(row.get(0), row.get(1), row.get(2))) {
            pages.relation.push(*relation);
            pages.extent.push(row.get(3));
            pages.blocks.push(row.get::<_, i64>(4).cast_unsigned());
        }
    }
    Ok(pages)
}

/// Loads the hottest of these pages that fit into the node's shared buffers. Returns their number.
pub async fn load(node: &Node, cluster: &Cluster, pages: &HotPages) -> Result<u64> {
    if node.is_remote() {
        return Ok(0);
    }
    let buffers = "SELECT setting::int8 * 9 / 10 FROM pg_settings WHERE name = 'shared_buffers'";
    let buffers = sql::connect_any(node)
        .await?
        .query_one(buffers, &[])
        .await
        .with_context(|| "could not read shared_buffers")?;
    let (hot, mut loaded) = (ranges::hottest(pages, buffers.get::<_, i64>(0).unsigned_abs()), 0);
    // A relation may have been truncated or dropped meanwhile.
    let sql = &format!(
        "SELECT coalesce(sum({}.prewarm($1::oid, 'buffer', $2, first, last)), 0)::int8 \
         FROM unnest($3::int8[], $4::int8[]) AS r(first, last) \
         WHERE last < (SELECT pg_relation_size($1::oid, $2) / current_setting('block_size')::int)",
        ident(&cluster.tag)
    );
    for database in cluster.databases.iter().map(|one| &one.database) {
        let session = lease(node, database).await?;
        // Also without hot pages, because a standby may have others.
        install(&session, &cluster.tag, PREWARM).await?;
        let own: HashMap<_, _> = hot
            .iter()
            .filter(|(one, _)| one.database == *database)
            .map(|(one, extents)| ((one.key.as_str(), one.fork.as_str()), (one.size_blocks, extents)))
            .collect();
        let mut work = Vec::<(u32, String, ranges::Batch)>::new();
        for row in relations(&session, &[], &Vec::from_iter(own.keys().map(|(key, _)| *key))).await? {
            if let Some((size, extents)) = own.get(&(row.get(2), row.get(3))) {
                work.extend(
                    ranges::batches(extents, *size, row.get(4))
                        .into_iter()
                        .map(|batch| (row.get(0), row.get(3), batch)),
                );
            }
        }
        let connections = work
            .iter()
            .map(|(.., batch)| batch.blocks)
            .sum::<usize>()
            .div_ceil(ranges::BATCH_BLOCKS)
            .min(CONNECTIONS);
        let work = Mutex::new(work);
        let next = &|| work.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let each = (0..connections).map(|_| async move {
            let (session, context, mut loaded) = (lease(node, database).await?, || "could not load pages", 0);
            let statement = session.prepare(sql).await.with_context(context)?;
            while let Some((oid, fork, batch)) = next() {
                loaded += session
                    .query_one(&statement, &[&oid, &fork, &batch.firsts, &batch.lasts])
                    .await
                    .with_context(context)?
                    .get::<_, i64>(0);
            }
            Ok::<_, StepError>(loaded.unsigned_abs())
        });
        loaded += try_join_all(each).await?.into_iter().sum::<u64>();
    }
    Ok(loaded)
}
