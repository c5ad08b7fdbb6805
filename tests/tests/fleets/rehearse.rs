//! `pgleap rehearse` on a cluster that clients use.
//!
//! Verifies that:
//! - it runs the whole upgrade, a dry run of the switchover, and the given SQL and command on the new major version;
//! - it finds the statement whose plan changes;
//! - a role created meanwhile does not stop it;
//! - no transaction fails;
//! - afterwards the old cluster is unchanged, and the operation has ended.

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::postgres::{APP, PASSWORD, connect};
use pgleap_tests::ledger;
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::{self, ACCEPT};
use serde_json::Value;

/// From 18 on, the planner removes a join of a table with itself.
const SELF_JOIN: &str = "SELECT a.id FROM public.visits a JOIN public.visits b ON a.id = b.id WHERE a.id < 7";

/// `pg_stat_statements` normalizes this statement to invalid SQL.
const TYPED: &str = "SELECT id FROM public.visits WHERE date '2026-01-01' + id > now()";

const ROLES_DUMPED: &str = "rehearse.roles-dumped";

/// The dump of the schema names a role that the dump of the roles lacks.
async fn role_between_the_dumps(scenario: &Scenario) -> Result<()> {
    let (fleet, primary) = (&scenario.fleet, scenario.fleet.old.primary());
    fleet.held("n1", ROLES_DUMPED, LIMIT).await?;
    primary.execute("shop", "CREATE ROLE late; CREATE SCHEMA AUTHORIZATION late").await?;
    fleet.old.nodes[1].catch_up(primary).await?;
    fleet.release("n1", ROLES_DUMPED)
}

#[tokio::test(flavor = "multi_thread")]
async fn rehearsal_reports_results_and_leaves_nothing() -> Result<()> {
    let mut options = switching::options(&[]);
    options.fleet.old.settings.push(("shared_preload_libraries".into(), "pg_stat_statements".into()));
    let mut scenario = Scenario::begin(options).await?;
    let primary = scenario.fleet.old.primary().clone();
    primary.execute("postgres", "CREATE EXTENSION pg_stat_statements").await?;
    let visits = format!(
        "CREATE TABLE public.visits AS SELECT generate_series(1, 5000) AS id; ALTER TABLE public.visits ADD PRIMARY KEY (id); \
         ALTER TABLE public.visits OWNER TO {APP}; ANALYZE public.visits"
    );
    primary.execute("shop", &visits).await?;
    let client = connect(&primary.config_as(APP, "shop")).await?;
    client.batch_execute(SELF_JOIN).await?;
    client.batch_execute(TYPED).await?;
    drop(client);
    scenario.load(ledger::Options::light(50.0)).await?;
    scenario.write_more(50).await?;
    let old = scenario.old_cluster().await?;

    let file = scenario.fleet.base.join("queries.sql");
    scenario.fleet.base.user.write(&file, SELF_JOIN, 0o644)?;
    let (name, file) = (scenario.fleet.name.clone(), file.to_string_lossy().into_owned());
    let mut arguments = vec!["rehearse", &name, "--yes", "--accept-warnings", "--accept", ACCEPT, "--json"];
    arguments.extend(["--top", "500", "--sql", &file, "--database", "shop", "--role", APP]);
    let psql = scenario.fleet.new_leader().bin_dir.join("psql").to_string_lossy().into_owned();
    let query = "SELECT current_setting('server_version_num')::int / 10000, pg_is_in_recovery() FROM public.visits WHERE id = 1";
    let password = pgleap_common::quote::sh(PASSWORD);
    let command =
        format!("PGPASSWORD={password} {psql} -XAt -U {APP} -d shop -c \"{query}\" | grep -x '18|t'");
    arguments.extend(["--run", &command]);
    scenario.fleet.hold("n1", ROLES_DUMPED)?;
    let (ran, ()) = tokio::try_join!(scenario.fleet.pgleap(&arguments), role_between_the_dumps(&scenario))?;
    primary.execute("shop", "DROP OWNED BY late; DROP ROLE late").await?;
    ensure!(ran.code == 0, "rehearse exited with {}: {}", ran.code, ran.text());
    let report: Value = serde_json::from_str(&ran.stdout)?;
    ensure!(report["status"]["rehearsal"] == true, "not labelled: {}", report["status"]);
    let phases = report["status"]["phases"].as_array().context("no phases")?;
    ensure!(phases.iter().any(|phase| phase["name"] == "seed" && phase["complete"] == true), "{phases:?}");
    ensure!(report["switchover"]["reason"] == "", "{}", report["switchover"]);
    ensure!(
        report["switchover"]["expected_ms"].as_f64().is_some_and(|ms| ms > 0.0),
        "{}",
        report["switchover"]
    );
    let rates = report["status"]["apply_rates"].as_array().context("no apply rates")?;
    ensure!(rates.iter().any(|rate| rate["database"] == "shop" && rate["headroom"].is_number()), "{rates:?}");
    ensure!(report["command"]["code"] == 0, "{}: {}", report["command"], ran.stderr);
    let compared = report["statements"]["statements"].as_array().context("no statements")?;
    let found =
        compared.iter().find(|one| one["text"].as_str().is_some_and(|text| text.contains("public.visits b")));
    let found = found.with_context(|| format!("the join is not among {compared:#?}"))?;
    ensure!(found["changed"] == true && found["dearer"] == false && found["problem"] == "", "{found:#}");
    ensure!(found["mean_ms_after"].as_f64().is_some_and(|ms| ms > 0.0), "{found:#}");
    let typed =
        compared.iter().find(|one| one["text"].as_str().is_some_and(|text| text.contains("WHERE date $1")));
    ensure!(typed.is_some_and(|one| one["problem"] == ""), "a constant with its type: {typed:#?}");

    let records = scenario.stop_load().await?;
    ensure!(records.iter().all(|record| record.failed() == 0), "transactions failed: {records:?}");
    scenario.old_cluster_unchanged(&old).await?;
    let status = scenario.fleet.status(&name).await?;
    ensure!(status.is_none_or(|status| status.state == "cancelled"), "the operation is not over");
    scenario.fleet.passed();
    Ok(())
}
