//! Fences the restored snapshot and collects the evidence for its [`boundary`](super::boundary). The upgrade destroys all of it.

use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::fence::{self, schedulers};
use pgleap_postgres::slots;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::step::{DatabaseSlot, FindPosition, Output, RecoveredOutput, output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext, required};

use super::boundary::{Claims, Commit, Witness};
use crate::step::{Probe, Step};

const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How many commits of each database are tested on either side of the boundary.
const WITNESSES: i64 = 1000;
/// How far the old primary's WAL is read past the boundary.
const MARGIN_BYTES: u64 = 16 << 20;

/// The transaction is rolled back, so the copy does not keep the extension.
const INSTALL: &str = "BEGIN; DO $$ BEGIN \
    IF EXISTS (SELECT FROM pg_available_extensions WHERE name = 'rds_tools') THEN \
      CREATE EXTENSION IF NOT EXISTS rds_tools; ALTER EXTENSION rds_tools UPDATE; \
    END IF; END $$";

/// A user could give a function the same name.
const FUNCTION: &str = "SELECT format('SELECT %s::text AS lsn', p.oid::regprocedure) \
    FROM pg_proc p JOIN pg_roles r ON r.oid = proowner \
    WHERE rolsuper AND pronargs = 0 AND proname IN ('aurora_volume_logical_start_lsn', 'logical_seed_lsn') \
    ORDER BY proname LIMIT 1";

/// The IDs get the epoch that is nearest to the server's next one.
const STATUS: &str = "SELECT CASE WHEN id >= next THEN false ELSE txid_status(id) = 'committed' END \
    FROM txid_snapshot_xmax(txid_current_snapshot()) AS next, unnest($1::bigint[]) WITH ORDINALITY AS t(xid, n), \
      LATERAL (SELECT next + (xid - next)::bit(32)::int) AS widened(id) \
    ORDER BY n";

/// See [`FindPosition`].
pub struct FindPositionStep(pub FindPosition);

impl FindPositionStep {
    /// The copy and the old primary.
    fn nodes(&self) -> Result<(Node, &Node)> {
        let source = required(&self.0.source, "source")?;
        Ok((super::restored(required(&self.0.node, "node")?, source.major), source))
    }

    /// The following steps fence this server and drop its slots, so it must not be any other one.
    async fn check_is_idle_copy(&self) -> Result<()> {
        let ((copy, source), context) = (self.nodes()?, || "could not identify the restored server");
        let database = self.0.slots.first().map_or("postgres", |slot| &slot.database);
        let sql = "SELECT pg_postmaster_start_time()::text, to_regnamespace(quote_ident($1)) IS NOT NULL, \
            current_setting('max_logical_replication_workers')::int > 0";
        let (here, there) = (sql::connect(&copy, database).await?, sql::connect(source, database).await?);
        let own = here.query_one(sql, &[&self.0.publication]).await.with_context(context)?;
        let other = there.query_one(sql, &[&self.0.publication]).await.with_context(context)?;
        let reason = if own.get::<_, &str>(0) == other.get::<_, &str>(0) {
            "it is the old primary".to_owned()
        } else if !own.get::<_, bool>(1) {
            "it lacks the operation's schema".to_owned()
        } else if own.get(2) {
            "its subscriptions can run".to_owned()
        } else if let Some(scheduler) = schedulers::running(&here).await? {
            format!("{} can run jobs there", scheduler.library())
        } else {
            return Ok(());
        };
        let message = format!("node {} is not an idle copy of node {}: {reason}", copy.name, source.name);
        Err(StepError::new(Code::SnapshotPositionUnknown, message).with_hint(
            "Cancel the operation, and check the connection strings and the instance's parameters.",
        ))
    }

    async fn commits(
        &self,
        node: &Node,
        slot: &DatabaseSlot,
        (around, until): (Lsn, Option<Lsn>),
        count: i64,
    ) -> Result<Vec<Commit>> {
        let (session, until) = (sql::connect(node, &slot.database).await?, until.map(|lsn| lsn.to_string()));
        let around = i64::try_from(around.0).unwrap_or(i64::MAX);
        let rows = session
            .query(include_str!("commits.sql"), &[&slot.slot, &self.0.publication, &until, &around, &count])
            .await;
        let rows =
            rows.with_context(|| format!("could not read slot \"{}\" on node {}", slot.slot, node.name))?;
        let commit = |row: &tokio_postgres::Row| {
            let [xid, changed, start, end] = [0, 1, 2, 3].map(|at| row.get::<_, i64>(at).cast_unsigned());
            Commit {
                xid: xid as u32,
                changed: Lsn(changed),
                start: Lsn(start),
                end: Lsn(end),
                time: row.get(4),
            }
        };
        Ok(rows.iter().map(commit).collect())
    }

    /// `None` unless the copy has inherited every slot.
    async fn last_commits(&self, copy: &Node, session: &Session) -> Result<Option<Vec<Commit>>> {
        let mut commits = Vec::new();
        for slot in &self.0.slots {
            if slots::find(session, &slot.slot).await?.is_none_or(|found| found.is_lost()) {
                return Ok(None);
            }
            commits.extend(self.commits(copy, slot, (Lsn(u64::MAX), None), 1).await?);
        }
        Ok(Some(commits))
    }

    async fn find(&self, cx: &Context) -> Result<RecoveredOutput> {
        let (copy, source) = self.nodes()?;
        let refusal = |reason: String| {
            let message =
                format!("could not determine where the snapshot on node {} ends: {reason}", copy.name);
            StepError::new(Code::SnapshotPositionUnknown, message)
                .with_detail(
                    "Replication would lose or repeat transactions. The old cluster is not affected.",
                )
                .with_hint("Cancel the operation. If the error recurs, use method = \"copy\".")
        };
        let session = sql::connect_any(&copy).await?;
        let provider = reported_lsn(&copy).await.unwrap_or_else(|error| {
            cx.report.log("pgleap", error.to_string());
            None
        });
        let slots = Lsn(self.0.slots.iter().map(|slot| slot.lsn).max().unwrap_or_default());
        let claims = Claims { slots, last_commits: self.last_commits(&copy, &session).await?, provider };
        let boundary = claims.boundary().map_err(refusal)?;
        let until = Lsn(boundary.max(provider.unwrap_or_default()).0.saturating_add(MARGIN_BYTES));
        let mut witnesses = Vec::new();
        for (done, slot) in (0..).zip(&self.0.slots) {
            cx.report.progress(done, self.0.slots.len() as u64, "databases", &slot.database);
            let commits = self.commits(source, slot, (boundary, Some(until)), WITNESSES).await?;
            let xids = Vec::from_iter(commits.iter().map(|commit| i64::from(commit.xid)));
            let rows =
                session.query(STATUS, &[&xids]).await.with_context(|| "could not look up transactions")?;
            witnesses.extend(
                commits
                    .into_iter()
                    .zip(rows)
                    .map(|(commit, row)| Witness { commit, is_committed: row.get(0) }),
            );
        }
        let lsn = claims.confirm(&witnesses).map_err(refusal)?;
        let sources = [
            claims.last_commits.map(|_| "the inherited slots".to_owned()),
            provider.map(|lsn| format!("the provider's LSN {lsn}")),
            Some(format!("the status of {} transactions", witnesses.len())),
        ];
        let sources = Vec::from_iter(sources.into_iter().flatten()).join(", ");
        let evidence = format!("the snapshot ends at {lsn}, according to {sources}");
        cx.report.log("pgleap", &evidence);
        Ok(RecoveredOutput { lsn: lsn.0, timeline: 0, evidence })
    }
}

/// Older minor versions have no such function.
async fn reported_lsn(copy: &Node) -> Result<Option<Lsn>> {
    let (session, context) = (sql::connect_any(copy).await?, || "could not read the provider's LSN");
    session.batch_execute(INSTALL).await.with_context(context)?;
    let lsn = match session.query_opt(FUNCTION, &[]).await.with_context(context)? {
        Some(row) => {
            sql::lsn(&session.query_one(row.get::<_, &str>(0), &[]).await.with_context(context)?, "lsn")?
        }
        None => Lsn::INVALID,
    };
    session.batch_execute("ROLLBACK").await.with_context(context)?;
    Ok(Some(lsn).filter(|lsn| lsn.is_valid()))
}

#[async_trait]
impl Step for FindPositionStep {
    async fn probe(&self, _: &Context) -> Result<Probe> {
        self.check_is_idle_copy().await.map(|()| Probe::Ready)
    }

    /// The fence comes first, so that the inherited slots show every write of a client. It admits no readers yet, because
    /// that needs an event trigger.
    async fn act(&self, cx: &Context) -> Result<()> {
        let (copy, _) = self.nodes()?;
        let _held = fence::hold(&copy).await;
        let fence =
            fence::prepare(&cx.config, &copy, &cx.operation, std::slice::from_ref(&self.0.login)).await?;
        fence.ensure(DISCONNECT_TIMEOUT).await.map(drop)
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let found = Box::pin(self.find(cx)).await.or_code(Code::SnapshotPositionUnknown)?;
        Ok(Output { kind: Some(output::Kind::Recovered(found)) })
    }

    /// The fence disappears with the instance.
    async fn undo(&self, _: &Context) -> Result<()> {
        Ok(())
    }
}
