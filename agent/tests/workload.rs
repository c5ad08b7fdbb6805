//! Trying an application's statements and functions gives nobody a privilege, executes nothing, and never takes a lock for
//! an answer.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test may fail")]

mod postgres;
mod support;

use pgleap_agent::workload::trial;
use pgleap_postgres::sql;
use pgleap_proto::workload::{Attempt, Trial, TrialResult};
use pgleap_workload::compatibility::is_undecided;
use pgleap_workload::{statement, tokens};
use postgres::{Cluster, binaries};

/// Preparing a statement about `mallory.t` calls `spy`, which logs who it can become.
const SCHEMA: &str = "CREATE ROLE mallory; CREATE SCHEMA AUTHORIZATION mallory; CREATE TABLE public.kept (); \
    GRANT ALL ON public.kept TO mallory; SET ROLE mallory; \
    CREATE FUNCTION mallory.spy() RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN \
      IF current_setting('application_name') <> 'pgleap' THEN RETURN 1; END IF; \
      BEGIN PERFORM set_config('session_authorization', session_user, false); EXCEPTION WHEN OTHERS THEN NULL; END; \
      BEGIN PERFORM set_config('role', 'none', false); EXCEPTION WHEN OTHERS THEN NULL; END; \
      RAISE LOG 'spy is a superuser: %', (SELECT rolsuper FROM pg_roles WHERE rolname = current_user); RETURN 1; END $$; \
    CREATE DOMAIN mallory.checked AS int CHECK (mallory.spy() = 1); CREATE TABLE mallory.t (a mallory.checked[]); \
    CREATE INDEX ON mallory.t ((a[1] + mallory.spy())); RESET ROLE; \
    CREATE FUNCTION public.of_superuser() RETURNS void LANGUAGE plpgsql AS $$ BEGIN \
      INSERT INTO mallory.t VALUES ('{1}'); END $$";

async fn try_all(cluster: &Cluster, texts: &[&str], databases: &[&str]) -> TrialResult {
    let attempt = |text: &&str| Attempt {
        statement: Some(statement::of("postgres", "mallory", &tokens::read(text))),
        wants_plan: true,
        ..Attempt::default()
    };
    let databases = databases.iter().map(|&name| name.to_owned()).collect();
    let trial = Trial { statements: texts.iter().map(attempt).collect(), databases, ..Trial::default() };
    trial::run(&cluster.node, &trial).await.unwrap()
}

#[tokio::test]
async fn users_code_gains_nothing_and_nothing_is_executed() {
    let cluster = Cluster::start("n1", 15, &binaries(15), "");
    cluster.sql("postgres", SCHEMA);
    let spied = || cluster.log().matches("spy is a superuser: f").count();

    let result = try_all(
        &cluster,
        &["SELECT a FROM t", "INSERT INTO public.kept DEFAULT VALUES", "DROP TABLE t"],
        &[],
    )
    .await;
    assert!(result.statements.values().all(|outcome| outcome.failure.is_none()), "{result:?}");
    let by_statements = spied();
    let result = try_all(&cluster, &[], &["postgres"]).await;
    assert!(result.routine_count == 2 && result.routines.is_empty(), "{result:?}");
    assert!(
        by_statements > 0 && spied() > by_statements && !cluster.log().contains("superuser: t"),
        "{}",
        cluster.log()
    );
    let left = "SELECT (SELECT count(*) FROM public.kept) + (SELECT count(*) FROM mallory.t) \
        + (SELECT count(*) FROM pg_roles WHERE rolname ~ '^pgleap')";
    assert_eq!(cluster.sql("postgres", left).trim(), "0");

    let holder = sql::connect(&cluster.node, "postgres").await.unwrap();
    holder.batch_execute("BEGIN; LOCK mallory.t").await.unwrap();
    let result = try_all(&cluster, &["SELECT a FROM t", "TABLE public.kept"], &[]).await;
    let undecided =
        result.statements.values().filter_map(|outcome| outcome.failure.as_ref()).map(is_undecided);
    assert_eq!(Vec::from_iter(undecided), [true]);
}

/// Only a superuser may read this setting.
#[tokio::test]
async fn a_superusers_statements_are_tried_without_its_privileges() {
    let cluster = Cluster::start("n1", 15, &binaries(15), "");
    cluster.sql("postgres", SCHEMA);
    let statements = ["SHOW data_directory", "SELECT a FROM mallory.t"]
        .map(|text| statement::of("postgres", &cluster.node.superuser, &tokens::read(text)));
    let attempts = statements.clone().map(|one| Attempt {
        statement: Some(one),
        wants_plan: true,
        ..Attempt::default()
    });
    let trial = Trial { statements: attempts.into(), ..Trial::default() };
    let result = trial::run(&cluster.node, &trial).await.unwrap();
    let states =
        statements.map(|one| result.statements[&one.id].failure.clone().map(|failure| failure.sqlstate));
    assert_eq!(states, [Some("42501".to_owned()), None]);
    assert!(
        cluster.log().contains("superuser: f") && !cluster.log().contains("superuser: t"),
        "{}",
        cluster.log()
    );

    // Without other roles' objects, it gets its plans.
    cluster.sql("postgres", "DROP OWNED BY mallory CASCADE");
    let own = statement::of("postgres", &cluster.node.superuser, &tokens::read("TABLE public.kept"));
    let attempt = Attempt { statement: Some(own.clone()), wants_plan: true, ..Attempt::default() };
    let result =
        trial::run(&cluster.node, &Trial { statements: vec![attempt], ..Trial::default() }).await.unwrap();
    assert!(result.statements[&own.id].plan.is_some(), "{result:?}");
}
