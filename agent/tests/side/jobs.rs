//! Jobs of a real pg_cron, as background workers, which no client authentication file blocks. Its launcher
//! writes when it starts, and so fails where databases are read-only by default; that is luck and not a
//! fence.

use pgleap_agent::switchover::handover::recover;
use pgleap_host::fence;
use pgleap_postgres::sql;
use pgleap_proto::traffic::Side;
use pgleap_system::error::Code;

use crate::fence::FENCE_TIMEOUT;
use crate::handover::accept;
use crate::pair::{OPERATION, Pair, Scratch, other, server_with};
use crate::postgres::{Cluster, binaries};
use crate::scenario;
use crate::support::eventually;
use crate::support::skip::skip;

/// A server of the new major with pg_cron, with jobs enabled or not. Skips the test if pg_cron is not
/// installed.
fn with_cron(name: &str, launch: &str) -> Option<Cluster> {
    let programs = binaries(18);
    if !programs.join("../lib/pg_cron.so").exists() {
        assert!(programs.starts_with("/usr/lib"), "no pg_cron: run `make setup`");
        skip("this machine's own PostgreSQL 18 has no pg_cron (postgresql-18-cron)");
        return None;
    }
    let more = format!(
        "shared_preload_libraries = 'pg_cron'\ncron.database_name = 'app'\ncron.use_background_workers = on\n\
         cron.launch_active_jobs = {launch}"
    );
    let server = server_with(name, 18, &more);
    server.sql("app", "CREATE EXTENSION pg_cron");
    Some(server)
}

/// Every session that begins from now on sees it.
fn launch(server: &Cluster, on: &str) {
    server.sql("app", &format!("ALTER SYSTEM SET cron.launch_active_jobs = {on}"));
    server.sql("app", "SELECT pg_reload_conf()");
    server.until("app", &format!("SELECT current_setting('cron.launch_active_jobs') = '{on}'"));
}

fn schedule(server: &Cluster, statement: &str) {
    server.sql("app", &format!("SELECT cron.schedule('job', '1 seconds', $${statement}$$)"));
}

fn rows(server: &Cluster) -> i64 {
    server.sql("app", "SELECT count(*) FROM t").trim().parse().unwrap()
}

/// Until the job would have run a few times more.
async fn a_few_runs_later(server: &Cluster) {
    let until = server.sql("app", "SELECT clock_timestamp() + interval '4 s'");
    let passed = format!("SELECT clock_timestamp() > '{}'", until.trim());
    eventually("some seconds have passed", async || server.sql("app", &passed).trim() == "t").await;
}

#[test]
fn primary_with_active_pg_cron_jobs_does_not_count_as_fenced() {
    scenario("jobs::primary_with_active_pg_cron_jobs_does_not_count_as_fenced", async || {
        let Some(server) = with_cron("one", "on") else { return };
        let place = Scratch::new();
        server.sql("app", "CREATE TABLE t (v int)");
        schedule(&server, "INSERT INTO t VALUES (1)");
        eventually("the job runs", async || rows(&server) > 0).await;

        let fence = fence::prepare(&place.config, &server.node, OPERATION, &[]).await.unwrap();
        let session = sql::connect(&server.node, "app").await.unwrap();
        fence.apply(&session, FENCE_TIMEOUT).await.unwrap();
        let state = fence::state(&server.node).await.unwrap();
        assert!(!state.is_fenced(), "{state:?}");
        assert!(
            state.describe().contains("pg_cron launches jobs")
                && state.describe().contains("launch_active_jobs = off")
        );
        assert_eq!(state.operation(), Some(OPERATION), "clients are kept out all the same");

        launch(&server, "off");
        assert!(fence::is_fenced(&server.node).await.unwrap());
        let before = rows(&server);
        a_few_runs_later(&server).await;
        assert_eq!(rows(&server), before);
    });
}

#[test]
fn pg_cron_jobs_run_only_on_the_write_owner() {
    scenario("jobs::pg_cron_jobs_run_only_on_the_write_owner", async || {
        let (Some(old), Some(new)) = (with_cron("old", "off"), with_cron("new", "off")) else {
            return;
        };
        let mut pair = Pair::of(old, new).await;
        schedule(&pair.old, "INSERT INTO t (v) VALUES (current_setting('port'))");
        launch(&pair.old, "on");
        let standby = pair.new.replica("standby");
        let runs_on = |pair: &Pair, writer: Side| {
            let (primary, fenced) = (pair.server(writer), pair.server(other(writer)));
            let last = primary.sql("app", "SELECT coalesce(max(id), 0) FROM t");
            let since = format!("FROM t WHERE id > {}", last.trim());
            fenced.until("app", &format!("SELECT count(*) > 1 {since}"));
            assert_eq!(
                fenced.sql("app", &format!("SELECT DISTINCT v {since}")).trim(),
                primary.node.port.to_string()
            );
        };
        pair.decide(&pair.token(), Side::Old).await.unwrap();
        for side in [Side::New, Side::Old] {
            pair.abort(&pair.token(), side, Side::Old).await.unwrap();
        }
        runs_on(&pair, Side::Old);
        pair.switch(Side::Old).await;
        runs_on(&pair, Side::New);
        standby.until("app", "SELECT count(*) > 0 FROM pg_shseclabel WHERE provider = 'pgleap schedulers'");
        recover(&standby.node, &sql::connect_any(&standby.node).await.unwrap()).await.unwrap();
        standby.until("app", "SELECT current_setting('cron.launch_active_jobs') = 'on'");

        let session = sql::connect(&pair.new.node, "app").await.unwrap();
        session.query_one("SELECT pg_advisory_lock(7)", &[]).await.unwrap();
        schedule(
            &pair.new,
            "INSERT INTO t (v) SELECT current_setting('port') FROM (SELECT pg_advisory_xact_lock(7)) AS waited",
        );
        let waits = "SELECT count(*) > 0 FROM pg_stat_activity WHERE backend_type = 'pg_cron' AND wait_event = 'advisory'";
        pair.new.until("app", waits);
        accept(&mut pair, &[], 100);
        let error = pair.arm_source(&pair.token(), Side::New).await.unwrap_err();
        assert!(error.is(Code::SourceSchedulerEnabled) && error.message.contains("still running"), "{error}");
        session.query_one("SELECT pg_advisory_unlock(7)", &[]).await.unwrap();
        accept(&mut pair, &[], 30_000);

        // Back, with the jobs themselves, their history and its sequence.
        pair.switch(Side::New).await;
        runs_on(&pair, Side::Old);

        // Jobs are enabled on the fenced cluster: it is not safely fenced, so the switchover is refused.
        launch(&pair.new, "on");
        eventually("it shows", async || !fence::is_fenced(&pair.new.node).await.unwrap()).await;
        let token = pair.token();
        let armed = pair.arm_source(&token, Side::Old).await.unwrap();
        let error = pair.arm_target(&token, Side::New, armed.sequences).await.unwrap_err();
        assert!(error.is(Code::TargetSchedulerEnabled) && error.message.contains("pg_cron"), "{error}");
    });
}

#[test]
fn switchover_waits_for_a_job_that_would_be_due_in_the_pause() {
    scenario("jobs::switchover_waits_for_a_job_that_would_be_due_in_the_pause", async || {
        let (Some(old), Some(new)) = (with_cron("old", "off"), with_cron("new", "off")) else {
            return;
        };
        let pair = Pair::of(old, new).await;
        launch(&pair.old, "on");
        pair.old.until("app", "SELECT date_part('second', clock_timestamp()) BETWEEN 25 AND 55");
        pair.old.sql("app", "SELECT cron.schedule('* * * * *', $$INSERT INTO t (v) VALUES ('due')$$)");
        pair.switch(Side::Old).await;
        assert_eq!(rows(&pair.new), 1);
    });
}

#[test]
fn pg_partman_worker_runs_only_on_the_write_owner() {
    scenario("jobs::pg_partman_worker_runs_only_on_the_write_owner", async || {
        let more = "shared_preload_libraries = 'pg_partman_bgw'\npg_partman_bgw.interval = 1\npg_partman_bgw.role = 'postgres'";
        let server = |name: &str| server_with(name, 15, more);
        let schema = "CREATE EXTENSION pg_partman";
        let mut pair = crate::resync::with_subscription_owner(
            Pair::over(server("old"), server("new"), &["app"], schema).await,
        );
        pair.old.sql(
            "app",
            "CREATE TABLE m (id bigint PRIMARY KEY) PARTITION BY RANGE (id); SELECT create_parent('public.m', 'id', 'native', '10')",
        );
        pair.old.sql("app", "ALTER SYSTEM SET pg_partman_bgw.dbname = 'app'");
        pair.old.sql("app", "SELECT pg_reload_conf()");
        for (writer, id) in [(Side::Old, 20), (Side::New, 40), (Side::Old, 60)] {
            let fenced = pair.server(other(writer));
            pair.server(writer).sql("app", &format!("INSERT INTO m VALUES ({id})"));
            fenced.until("app", &format!("SELECT to_regclass('m_p{}') IS NOT NULL", id + 40));
            assert!(fence::is_fenced(&fenced.node).await.unwrap());
            if id < 60 {
                pair.switch(writer).await;
            }
        }

        let holder = pgleap_postgres::sql::connect(&pair.old.node, "app").await.unwrap();
        holder.batch_execute("BEGIN; LOCK public.part_config").await.unwrap();
        pair.old.until("app", "SELECT count(*) > 0 FROM pg_stat_activity WHERE application_name ~ 'partman' AND wait_event_type = 'Lock'");
        crate::handover::accept(&mut pair, &[], 200);
        let error = pair.arm(&pair.token(), Side::Old).await.unwrap_err();
        assert!(error.message.contains("a job is still running"), "{error}");
    });
}
