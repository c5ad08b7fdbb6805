//! Gathers the full planner statistics of the new cluster while it applies changes. `vacuumdb` would fail at a table
//! that replicated DDL drops or renames.
//!
//! This is needed even where `pg_upgrade` transfers statistics, because it omits the cumulative ones, by which
//! autovacuum decides.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::SystemTime;

use async_trait::async_trait;
use futures::future::try_join_all;
use pgleap_host::state::records::{self, CatchingUp, Record};
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_proto::step::{Analyze, Output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext, required};
use tokio_postgres::error::SqlState;

use crate::replication::continuity::is_publisher;
use crate::replication::resync::Resync;
use crate::replication::validate::request::Compare;
use crate::step::upgrade::analyze::tables;
use crate::step::{Probe, Step};

/// The short `deadlock_timeout` cancels autovacuum, and usually has this session fail instead of the apply worker.
const SETTINGS: &str = "SET statement_timeout = 0; SET lock_timeout = 0; SET synchronous_commit = off; \
    SELECT set_config('deadlock_timeout', '10ms', false) WHERE current_setting('is_superuser') = 'on'";

/// See [`Analyze`].
pub struct FullAnalyzeStep(pub Analyze);

/// Lets an interrupted step skip the tables that it has analyzed.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Analysis {
    since: SystemTime,
    is_done: bool,
}

impl Record for Analysis {
    const DIRECTORY: &'static str = "analyses";
}

impl FullAnalyzeStep {
    fn recorded(&self, cx: &Context) -> Result<Option<Analysis>> {
        records::load(&cx.config.state_dir, &cx.operation, &required(&self.0.node, "node")?.name)
    }
}

#[async_trait]
impl Step for FullAnalyzeStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let is_done = self.recorded(cx)?.is_some_and(|record| record.is_done);
        Ok(if is_done { Probe::Done(Output::default()) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let node = required(&self.0.node, "node")?;
        let since = self.recorded(cx)?.map_or_else(SystemTime::now, |record| record.since);
        let save = |is_done| {
            records::save(&cx.config.state_dir, &cx.operation, &node.name, &Analysis { since, is_done })
        };
        save(false)?;
        let repairs = async {
            // The publisher may have failed over, which does not repeat this step.
            if let Err(error) = Box::pin(repair_gaps(cx, node)).await {
                cx.report.log("pgleap", format!("leaving gaps to the next step: {error}"));
            }
            std::future::pending().await
        };
        tokio::select! {
            analyzed = analyze_all(cx, node, self.0.jobs, since) => analyzed?,
            () = repairs => {}
        }
        save(true)
    }

    async fn verify(&self, _: &Context) -> Result<Output> {
        Ok(Output::default())
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        records::forget::<Analysis>(&cx.config.state_dir, &cx.operation)
    }
}

/// No task does this before the phase route, and replicated DDL waits for it.
async fn repair_gaps(cx: &Context, node: &Node) -> Result<()> {
    let Some(CatchingUp(params)) = records::load(&cx.config.state_dir, &cx.operation, &node.name)? else {
        return Ok(());
    };
    let compare = Compare { config: &cx.config, tls: &cx.tls, operation: &cx.operation, report: &cx.report };
    let resync = Resync { compare, params: &params };
    loop {
        resync.until_gap().await?;
        // After a failover, the step catch_up runs again and does this.
        if !is_publisher(&cx.config.state_dir, &cx.operation, &params) {
            return Ok(());
        }
        resync.repair_gaps().await?;
    }
}

async fn analyze_all(cx: &Context, node: &Node, jobs: u32, since: SystemTime) -> Result<()> {
    let databases = tables(node).await?;
    let total = databases.iter().map(|(_, tables)| tables.len() as u64).sum();
    let done = AtomicU64::new(0);
    for (database, tables) in &databases {
        let next = AtomicUsize::new(0);
        let worker = |_| async {
            let session = sql::connect(node, database).await?;
            session.batch_execute(SETTINGS).await.with_context(|| "could not prepare a session")?;
            while let Some(table) = tables.get(next.fetch_add(1, Relaxed)) {
                analyze(&session, database, *table, since).await?;
                cx.report.progress(done.fetch_add(1, Relaxed) + 1, total, "tables", database);
            }
            Ok::<_, StepError>(())
        };
        try_join_all((0..jobs.max(1)).map(worker)).await.with_code(Code::AnalyzeFailed)?;
    }
    Ok(())
}

/// Follows the table through renames, and skips it if it was dropped.
async fn analyze(session: &Session, database: &str, table: u32, since: SystemTime) -> Result<()> {
    let mut name = name_if_due(session, table, since).await?;
    while let Some(tried) = name {
        let Err(error) = session.batch_execute(&format!("ANALYZE {tried}")).await else { break };
        name = name_if_due(session, table, since).await?;
        if error.code() != Some(&SqlState::T_R_DEADLOCK_DETECTED) && name.as_ref() == Some(&tried) {
            return Err(error)
                .with_context(|| format!("could not analyze table {tried} in database \"{database}\""));
        }
    }
    Ok(())
}

async fn name_if_due(session: &Session, table: u32, since: SystemTime) -> Result<Option<String>> {
    let sql = "SELECT oid::regclass::text FROM pg_class \
        WHERE oid = $1 AND (pg_stat_get_last_analyze_time(oid) > $2) IS NOT TRUE";
    let rows = session.fetch(sql, &[&table, &since]).await;
    Ok(rows.with_context(|| "could not look up a table")?.first().map(|row| row.get(0)))
}
