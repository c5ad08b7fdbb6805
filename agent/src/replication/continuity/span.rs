//! Limits the comparison after a gap to the tables that the missed transactions have written. No slot has those
//! transactions any more, so the publisher's agent finds them with `pg_waldump`.

use std::collections::{BTreeSet, HashSet};

use pgleap_postgres::sql::{Session, ident};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, StepError, WithContext, required};
use serde::Deserialize;

use super::waldump::{self, Wal};
use crate::replication::migrate;

/// The subscriber lacks at most the commits that end after `after`, and not past `until`.
pub(super) struct Missed {
    pub after: Lsn,
    pub until: Option<Lsn>,
    /// It is certain that the subscriber has nothing that the publisher lacks.
    pub is_skip: bool,
}

impl Missed {
    pub fn after(after: Lsn) -> Missed {
        Missed { after, until: None, is_skip: false }
    }

    /// Records the gap on the subscriber. That cannot wait for a migration.
    pub async fn record(&self, session: &Session, schema: &str, reason: &str) -> Result<()> {
        let Missed { after, until, is_skip } = self;
        let until = until.map_or("NULL".to_owned(), |until| format!("'{until}'"));
        let call = match migrate::gap_function(session, schema, *is_skip).await? {
            Some(function) => format!("{function}($1)"),
            None => format!("record_span($1, {is_skip}, '{after}', {until}, NULL)"),
        };
        let recorded = session.execute(&format!("SELECT {}.{call}", ident(schema)), &[&reason]).await;
        recorded.map(drop).with_context(|| "could not record a gap in replication")
    }
}

/// What `record_span` has stored.
#[derive(Deserialize)]
pub(crate) struct Span {
    after: String,
    until: Option<String>,
    since: Option<String>,
}

/// The names of the files' tables, and whether they are reliable. Other statements may change names or values.
const NAMES: &str = "
    SELECT coalesce(jsonb_agg(ARRAY[nspname, relname]) FILTER (
        WHERE c.oid >= 16384 AND relkind = 'r' AND {schema}.is_replicated(nspname)), '[]')::text,
      count(*) = count(c.oid) AND NOT EXISTS (
        SELECT FROM {schema}.ddl
        WHERE outcome IS NULL AND tag !~ '^(CREATE|COMMENT|GRANT|REVOKE|TRUNCATE|CLUSTER|REASSIGN)'
          AND (facts ->> 'lsn')::pg_lsn >= $3::text::pg_lsn)
    FROM unnest($1::oid[], $2::oid[]) AS f(space, file)
      LEFT JOIN pg_class c ON c.oid = pg_filenode_relation(space, file)
      LEFT JOIN pg_namespace n ON n.oid = relnamespace";

impl Span {
    /// On the publisher: the schema and name of each table that may have changed. After an error, any table may have.
    pub async fn changed_tables(
        &self,
        node: &Node,
        session: &Session,
        schema: &str,
    ) -> Result<Vec<[String; 2]>> {
        if node.is_remote() {
            return Err(StepError::unspecified("the WAL of a remote node cannot be read"));
        }
        let context = || "could not find the tables of a gap";
        let sql = "SELECT oid, pg_postmaster_start_time() > $1::text::timestamptz IS TRUE FROM pg_database \
            WHERE datname = current_database()";
        let server = session.query_one(sql, &[&self.since]).await.with_context(context)?;
        if server.get(1) {
            return Err(StepError::unspecified("the publisher has restarted, possibly from a backup"));
        }
        let after: Lsn = self.after.parse().with_context(context)?;
        let flushed = waldump::flush(session).await?;
        let until = self.until.as_deref().map_or(Ok(flushed), str::parse).with_context(context)?;
        let wal = Wal { node, timeline: *required(&waldump::timeline(node).await?, "timeline")? };
        let xids = wal.committed(after..until).await?;
        let Some(oldest) = xids.iter().copied().reduce(waldump::older) else { return Ok(Vec::new()) };
        let start = wal.before_xid(oldest, until).await?;
        let (first, files) = written(&wal, start..until, &xids, server.get(0)).await?;
        if files.is_empty() {
            return Ok(Vec::new());
        }
        let (spaces, files): (Vec<u32>, Vec<u32>) = files.into_iter().unzip();
        let sql = NAMES.replace("{schema}", &ident(schema));
        let names = session.query_one(&sql, &[&spaces, &files, &first.min(after).to_string()]).await;
        let names = names.with_context(context)?;
        if !names.get::<_, bool>(1) {
            return Err(StepError::unspecified("objects were altered, rewritten or dropped meanwhile"));
        }
        serde_json::from_str(names.get(0)).with_context(context)
    }
}

/// The first record of these transactions, and the tablespace and number of each file that they wrote in a database.
async fn written(
    wal: &Wal<'_>,
    range: std::ops::Range<Lsn>,
    xids: &HashSet<u32>,
    database: u32,
) -> Result<(Lsn, BTreeSet<(u32, u32)>)> {
    let end = range.end;
    let mut first = end;
    let mut files = BTreeSet::new();
    wal.parse(range, None, |record| {
        // A subtransaction has no ID yet when it truncates a table that its parent has locked.
        if record.xid().map_or_else(|| first < end && record.created().is_some(), |xid| xids.contains(&xid)) {
            first = first.min(record.lsn()?);
            let own = record.files()?.into_iter().filter(|[_, of, _]| *of == database);
            files.extend(own.map(|[space, _, file]| (space, file)));
        }
        Some(())
    })
    .await?;
    Ok((first, files))
}
