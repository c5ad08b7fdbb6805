//! Computes a fingerprint of everything that determines the result of a rehearsal. It shows whether a schema
//! is still the one that was rehearsed.
//!
//! Every DDL statement inserts, updates or deletes rows of the system catalogs. Every version of a row has
//! its transaction (`xmin`) and place (`ctid`), which are the same on a physical standby and its primary.
//! Vacuum and freezing change neither (heapam.c, heap_prepare_freeze_tuple keeps the raw xmin since 9.4;
//! vacuum updates `pg_class` in place). So equal fingerprints mean equal schemas. Different ones prove
//! nothing, and the rehearsal runs again.

use futures::{StreamExt as _, TryStreamExt as _};
use pgleap_common::pg_version::PgVersion;
use pgleap_postgres::upstream::{Kind, psql};
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::error::{Result, WithContext};

use crate::pg::program;

/// Visible rows of each catalog by version, except for catalogs that change without DDL. A role that is not a
/// superuser cannot see everything that a dump contains: options of user mappings, and subscriptions.
const CATALOGS: &str = "
    SELECT pg_catalog.json_build_object(
        'hidden', NOT (SELECT rolsuper FROM pg_catalog.pg_roles WHERE rolname = current_user)
                  AND (EXISTS (SELECT FROM pg_catalog.pg_user_mapping) OR $1),
        'rows', pg_catalog.string_agg(relname || ' ' || pg_catalog.query_to_xml(pg_catalog.format(
            $$SELECT count(*) AS n, sum(@hash(xmin::text || ctid::text)) AS h
              FROM pg_catalog.%I$$, relname), true, true, '')::text, '' ORDER BY relname))
    FROM pg_catalog.pg_class
    WHERE relnamespace = 'pg_catalog'::pg_catalog.regnamespace AND relkind = 'r'
          AND relname <> ALL ('{pg_statistic,pg_statistic_ext_data,pg_largeobject,pg_subscription_rel,
                                pg_replication_origin}'::name[])";

#[derive(serde::Deserialize)]
struct Catalogs {
    hidden: bool,
    rows: String,
}

/// What the fingerprint covers, besides the catalogs.
#[derive(Debug, Clone, Copy)]
pub struct Subject<'a> {
    /// The node whose binaries restore the schema.
    pub node: &'a Node,
    /// How to reach the old server.
    pub upstream: &'a Conninfo,
    /// The databases, in a fixed order.
    pub databases: &'a [String],
    /// Libraries that the server preloads for the restore.
    pub libraries: &'a str,
}

/// The fingerprint, in hexadecimal. `None` if this role cannot see everything that the fingerprint has to
/// cover.
pub async fn of(subject: Subject<'_>, jobs: usize) -> Result<Option<String>> {
    let Subject { node, upstream, databases, libraries } = subject;
    let version = program(node, "postgres").arg("--version").run().await?.stdout;
    let mut hash = blake3::Hasher::new();
    let mut add = |text: &str| {
        hash.update(&(text.len() as u64).to_le_bytes()).update(text.as_bytes());
    };
    [version.as_str(), &node.bin_dir, libraries].into_iter().for_each(&mut add);
    let subscriptions =
        if node.pglogical { "false" } else { "EXISTS (SELECT FROM pg_catalog.pg_subscription)" };
    let catalogs = &PgVersion::OLDEST_SOURCE.sql(&CATALOGS.replace("$1", subscriptions));
    let queries = databases.iter().cloned().map(|database| async move {
        psql(node, upstream, Kind::Sql(&database), &[catalogs])?
            .run()
            .await
            .map(|printed| (database, printed.stdout))
    });
    let mut queries = futures::stream::iter(queries).buffered(jobs);
    while let Some((database, printed)) = queries.try_next().await? {
        let found: Catalogs =
            serde_json::from_str(printed.trim()).with_context(|| "could not parse the catalog summary")?;
        if found.hidden {
            return Ok(None);
        }
        add(&database);
        add(&found.rows);
    }
    Ok(Some(hash.finalize().to_hex().to_string()))
}
