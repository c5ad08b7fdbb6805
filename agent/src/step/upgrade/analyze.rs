//! Analyze: gathers planner statistics of the new cluster by `vacuumdb`, before any change is applied.
//!
//! Production retains its WAL meanwhile, so only minimal statistics are gathered, and only where there are none.
//! [`crate::step::replicate::analyze`] gathers the rest. In a plan without that step, this one does all the work.

use async_trait::async_trait;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::event_triggers::quiet_login;
use pgleap_host::pg::program;
use pgleap_postgres::PROGRAM_OPTIONS;
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::step::{Analyze, Output};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, WithCode, WithContext};
use pgleap_system::jobs::JobStatus;
use pgleap_system::program::Program;

use crate::step::{Probe, Step};

/// See [`Analyze`].
pub struct AnalyzeStep(pub Analyze);

/// One run of `vacuumdb`.
struct Run {
    job: &'static str,
    options: &'static [&'static str],
    /// How often the run processes each table.
    passes: u64,
}

/// The runs that these majors need, in order.
fn runs(old_major: u32, new_major: u32, is_minimal: bool) -> &'static [Run] {
    let has_statistics = PgVersion(new_major).has(Feature::DumpedStatistics);
    if is_minimal && has_statistics {
        &[Run { job: "missing", options: &["--analyze-only", "--missing-stats-only"], passes: 1 }]
    } else if is_minimal || old_major == new_major {
        &[Run { job: "all", options: &["--analyze-only"], passes: 1 }]
    } else if has_statistics {
        &[
            Run { job: "missing", options: &["--analyze-in-stages", "--missing-stats-only"], passes: 3 },
            Run { job: "all", options: &["--analyze-only"], passes: 1 },
        ]
    } else {
        &[Run { job: "stages", options: &["--analyze-in-stages"], passes: 3 }]
    }
}

fn command(node: &Node, run: &Run, jobs: u32, is_minimal: bool) -> Program {
    let target = if is_minimal { " -c default_statistics_target=1" } else { "" };
    let (port, jobs) = (pgleap_postgres::LocalHost::of(node).port().to_string(), jobs.max(1).to_string());
    let login = quiet_login(node.major);
    program(node, "vacuumdb")
        .args(["--all", "--verbose", "--jobs", &jobs])
        .args(["--host", &node.socket_dir, "--port", &port, "--username", &node.superuser, "--no-password"])
        .args(run.options.iter().copied())
        // The progress is parsed from English messages. Synchronous standbys may not exist yet.
        .env(
            "PGOPTIONS",
            format!("{PROGRAM_OPTIONS} -c lc_messages=C -c synchronous_commit=local {login}{target}"),
        )
}

#[async_trait]
impl Step for AnalyzeStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let node = required(&self.0.node, "node")?;
        for run in runs(self.0.old_major, node.major, self.0.stage.is_some()) {
            if cx.jobs.status(run.job)? != JobStatus::Exited(0) {
                return Ok(Probe::Ready);
            }
        }
        Ok(Probe::Done(Output::default()))
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let node = required(&self.0.node, "node")?;
        if node.is_remote() {
            return by_sql(cx, node, &self.0).await.with_code(Code::AnalyzeFailed);
        }
        let tables: u64 = tables(node).await?.iter().map(|(_, tables)| tables.len() as u64).sum();
        for run in runs(self.0.old_major, node.major, self.0.stage.is_some()) {
            if cx.jobs.status(run.job)? == JobStatus::Exited(0) {
                continue;
            }
            let total = if run.job == "missing" { 0 } else { tables * run.passes };
            let mut done = 0;
            let mut observe = |line: &str| {
                if let Some((_, table)) = line.split_once("INFO:  analyzing ") {
                    done += 1;
                    cx.report.progress(done, total, "tables", table);
                }
            };
            let command = command(node, run, self.0.jobs, self.0.stage.is_some());
            let outcome = cx.jobs.run_observed(run.job, &command, &mut observe).await;
            outcome.map_err(|error| crate::step::with_program_code(error, Code::AnalyzeFailed))?;
        }
        Ok(())
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        Ok(Output::default())
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        // The statistics disappear with the new cluster. A run in progress would delay stopping it.
        cx.jobs.stop_all().await
    }
}

/// `vacuumdb` would fail at the provider's databases. `ANALYZE` runs a table's code as its owner.
async fn by_sql(cx: &Context, node: &Node, params: &Analyze) -> Result<()> {
    let all = tables(node).await?;
    let target = if params.stage.is_some() { "SET default_statistics_target = 1" } else { "" };
    for (done, (database, tables)) in (0..).zip(&all) {
        cx.report.progress(done, all.len() as u64, "databases", database);
        let jobs = (params.jobs.max(1) as usize).min(tables.len());
        let workers = (0..jobs).map(|job| async move {
            let (session, context) = (sql::connect(node, database).await?, || format!("could not analyze database \"{database}\""));
            for table in tables.iter().skip(job).step_by(jobs) {
                let sql = format!(
                    "{target}; DO $$ BEGIN \
                       EXECUTE coalesce((SELECT 'ANALYZE ' || oid::regclass FROM pg_class WHERE oid = '{table}'), ''); \
                     EXCEPTION WHEN undefined_table THEN NULL; END $$"
                );
                session.batch_execute(&sql).await.with_context(context)?;
            }
            Result::<()>::Ok(())
        });
        futures::future::try_join_all(workers).await?;
    }
    Ok(())
}

/// Each database with the relations that `vacuumdb` processes (vacuumdb.c, retrieve_objects), the largest first.
pub(in crate::step) async fn tables(node: &Node) -> Result<Vec<(String, Vec<u32>)>> {
    let context = || format!("could not list the tables of node {}", node.name);
    let databases = concat!(
        "SELECT datname::text FROM pg_catalog.pg_database WHERE datallowconn AND datconnlimit <> -2 AND NOT ",
        pgleap_postgres::is_providers_database!()
    );
    let relations = "SELECT ARRAY(SELECT oid FROM pg_catalog.pg_class \
        WHERE relkind IN ('r', 'm') AND relpersistence <> 't' AND pg_has_role(relowner, 'USAGE') \
        ORDER BY relpages DESC)";
    let rows = sql::connect_any(node).await?.query(databases, &[]).await.with_context(context)?;
    let mut all = Vec::new();
    for row in rows {
        let database: String = row.try_get(0).with_context(context)?;
        let row =
            sql::connect(node, &database).await?.query_one(relations, &[]).await.with_context(context)?;
        all.push((database, row.try_get(0).with_context(context)?));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eighteen_needs_two_runs_and_earlier_majors_one() {
        let options =
            |old, major| runs(old, major, false).iter().map(|run| run.options.join(" ")).collect::<Vec<_>>();
        assert_eq!(options(15, 18), ["--analyze-in-stages --missing-stats-only", "--analyze-only"]);
        assert_eq!(options(17, 17), ["--analyze-only"]);
        assert_eq!(options(15, 17), ["--analyze-in-stages"]);
    }

    #[test]
    fn connects_through_the_unix_socket() {
        let node =
            Node { socket_dir: "/s".into(), port: 6001, superuser: "postgres".into(), ..Default::default() };
        let args = command(&node, &runs(15, 18, false)[1], 0, false).args.join(" ");
        assert!(args.contains("--host /s --port 6001 --username postgres --no-password"), "{args}");
        assert!(args.contains("--jobs 1") && args.contains("--all"), "{args}");
    }
}
