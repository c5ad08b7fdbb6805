//! Saves the rows of the transactions that the publisher has lost in a failover, before later ones can overwrite them.
//! They are the last ones that the subscriber has applied, so the end of its WAL says in which blocks the rows are.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use pgleap_common::statements::ddl::LOADING_LSN;
use pgleap_common::statements::{PUBLISHABLE, schema_of};
use pgleap_postgres::sql::{Session, ident};
use pgleap_postgres::subscriptions::readable;
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, WithContext};

use super::waldump::{self, Wal};
use crate::replication::saving::{Data, Rows, Saver};

/// A stopped subscription whose publisher has left the former primary's WAL at `fork`.
pub(super) struct Stopped<'a> {
    pub node: &'a Node,
    pub database: &'a str,
    pub session: &'a Session,
    pub subscription: &'a str,
    pub timeline: u32,
    pub origin: Lsn,
    pub fork: Lsn,
}

/// What has been written since the last transaction that the publisher still has.
#[derive(Default)]
struct Written {
    first_xid: Option<u32>,
    /// By tablespace and file node.
    blocks: BTreeMap<(u32, u32), BTreeSet<u32>>,
}

impl Stopped<'_> {
    /// The tables that another stream or a resynchronization has brought past the fork.
    pub async fn tables_ahead(&self) -> Result<Vec<String>> {
        let Stopped { origin, fork, .. } = self;
        let sql = format!(
            "SELECT srrelid::regclass::text FROM pg_subscription_rel JOIN pg_subscription s ON s.oid = srsubid \
             WHERE subname::text = $1 \
             AND srsublsn > '{fork}' AND srsublsn <> '{LOADING_LSN}' AND (srsubstate = 's' OR srsublsn <> '{origin}')"
        );
        let rows = self.session.query(&*readable(self.session, &sql), &[&self.subscription]).await;
        Ok(rows
            .with_context(|| "could not list the subscribed tables")?
            .iter()
            .map(|row| row.get(0))
            .collect())
    }

    /// Returns the files. The gap must be open, because it has the operator's consent to save nothing.
    pub async fn save(&self, saver: &Saver) -> Result<Vec<PathBuf>> {
        let (schema, gap) = (ident(schema_of(self.subscription)), "tag = 'GAP' AND outcome <> 'done'");
        let consent = format!("'{{\"discard_after\": \"{}\"}}'", self.fork);
        let accepted = format!("SELECT FROM {schema}.ddl WHERE {gap} AND facts @> {consent}");
        if self.session.execute(&accepted, &[]).await.with_context(|| "could not read the gap")? > 0 {
            return Ok(Vec::new());
        }
        self.save_all(saver).await.map_err(|error| {
            if !error.is(Code::OnlyCopy) {
                return error;
            }
            let detail = format!(
                "Replication stays stopped, because it would overwrite the rows of lost commits. To consent to that, \
                 run this in database \"{}\" \
                 on node {}: SET transaction_read_only = off; UPDATE {schema}.ddl SET facts = facts || {consent} \
                 WHERE {gap}",
                self.database, self.node.name
            );
            error.with_detail(detail).with_hint("Correct that, then retry; see docs/deletions.md.")
        })
    }

    async fn save_all(&self, saver: &Saver) -> Result<Vec<PathBuf>> {
        let (place, mut files) = ((self.node, self.database), Vec::new());
        let whole = || saver.pass(place, Data::Database(self.database), None);
        if self.node.is_remote() {
            return Ok(Vec::from_iter(whole().await?.1));
        }
        let written = match self.written().await {
            Ok(written) => written,
            Err(error) if error.is(Code::ProgramFailed) => {
                tracing::warn!(database = self.database, reason = %error, "could not find the lost commits in the WAL");
                return Ok(Vec::from_iter(whole().await?.1));
            }
            Err(error) => return Err(error),
        };
        for table in self.tables_ahead().await? {
            files.extend(saver.pass(place, Data::Table(&table), None).await?.1);
        }
        let Some(first_xid) = written.first_xid else { return Ok(files) };
        let sql = format!(
            "SELECT nspname, relname FROM ({PUBLISHABLE}) AS t \
             WHERE oid = pg_filenode_relation($1, $2) AND nspname <> $3"
        );
        for ((tablespace, file), blocks) in written.blocks {
            let row =
                self.session.query_opt(&sql, &[&tablespace, &file, &schema_of(self.subscription)]).await;
            let Some(row) = row.with_context(|| "could not find the table of a file")? else { continue };
            let rows =
                Rows { schema: row.get(0), table: row.get(1), blocks: &Vec::from_iter(blocks), first_xid };
            files.extend(saver.pass(place, Data::Rows(rows), None).await?.1);
        }
        Ok(files)
    }

    async fn written(&self) -> Result<Written> {
        let mut written = Written::default();
        if self.origin <= self.fork {
            return Ok(written);
        }
        let sql = "SELECT roident, subdbid, pg_size_bytes(current_setting('wal_segment_size')) FROM pg_subscription s \
            JOIN pg_replication_origin ON roname = 'pg_' || s.oid JOIN pg_database d ON d.oid = subdbid \
            WHERE subname::text = $1 AND datname = current_database()";
        let row = self.session.query_one(sql, &[&self.subscription]).await;
        let row = row.with_context(|| "could not read the replication origin")?;
        let (wal, end) =
            (Wal { node: self.node, timeline: self.timeline }, waldump::flush(self.session).await?);
        let start = self.last_kept_commit(&wal, row.get(0), end, row.get::<_, i64>(2).unsigned_abs()).await?;
        let database: u32 = row.get(1);
        wal.parse(start..end, None, |record| {
            for ([tablespace, _, file], block) in
                record.blocks()?.into_iter().filter(|([_, of, _], _)| *of == database)
            {
                let Some(xid) = record.xid() else { break };
                written.first_xid = Some(waldump::older(xid, written.first_xid.unwrap_or(xid)));
                written.blocks.entry((tablespace, file)).or_default().insert(block);
            }
            Some(())
        })
        .await?;
        Ok(written)
    }

    /// A worker applies one transaction at a time, so all lost changes follow this record. Fails at a removed segment.
    async fn last_kept_commit(&self, wal: &Wal<'_>, origin: u32, mut end: Lsn, segment: u64) -> Result<Lsn> {
        loop {
            let (start, mut last) = (Lsn(end.0.saturating_sub(1) / segment * segment), None);
            wal.commits(start..end, |commit| {
                if commit.origin == origin && commit.origin_lsn.is_valid() && commit.origin_lsn <= self.fork {
                    last = Some(commit.lsn);
                }
            })
            .await?;
            match last {
                Some(lsn) => return Ok(lsn),
                None => end = start,
            }
        }
    }
}
