//! Roles, passwords and schemas leave a managed server without the provider's, and an undo removes exactly the copy.

use anyhow::{Result, ensure};
use pgleap_tests::harness::managed::ROLE_PASSWORDS;
use pgleap_tests::harness::{Binaries, Fleet, Server};
use pgleap_tests::managed;
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::snapshot::Snapshot;

const VERIFIER: &str = "SELECT rolpassword FROM pg_authid WHERE rolname = 'clerk'";
const CAN_CONNECT: &str = "SELECT 1 WHERE has_database_privilege('clerk', 'shop', 'CONNECT')";
const ONE: &str = "md511111111111111111111111111111111";
const TWO: &str = "md522222222222222222222222222222222";

pub(crate) fn supply(fleet: &Fleet, password: Option<&str>) -> Result<()> {
    let path = fleet.base.join(ROLE_PASSWORDS);
    let text = std::fs::read_to_string(&path)?;
    let mut kept = String::from_iter(text.split_inclusive('\n').filter(|line| !line.starts_with("clerk:")));
    kept.extend(password.map(|password| format!("clerk:{password}\n")));
    fleet.base.user.write(&path, &kept, 0o600)
}

async fn begin(options: Options) -> Result<Scenario> {
    let mut scenario = Scenario::begin(options).await?;
    scenario
        .fleet
        .file
        .waivers
        .extend(["event-triggers", "apply-privileges", "constraints"].map(String::from));
    scenario.fleet.apply().await?;
    scenario.fleet.old.primary().execute("postgres", include_str!("schema.sql")).await?;
    supply(&scenario.fleet, Some("plain: ünd \\\\"))?;
    Ok(scenario)
}

/// Runs statements, and waits until they have been merged.
async fn replicate(from: &Server, to: &Server, sql: &str, role: &str) -> Result<()> {
    let last = format!("CREATE ROLE {role}; GRANT TEMPORARY ON DATABASE template1 TO {role}");
    from.execute("postgres", &format!("{sql}; {last}")).await?;
    let merged = format!("SELECT 1 FROM pg_database WHERE datacl::text ~ '{role}='");
    to.until("postgres", &merged).await.map(drop)
}

async fn require_no_differences(fleet: &Fleet) -> Result<()> {
    let ran = fleet.pgleap(&["diff", &fleet.name]).await?;
    ensure!(ran.code == 0 && !ran.text().contains("rds"), "{}", ran.text());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_restarts_stays_fenced_and_is_undone_exactly() -> Result<()> {
    if !Binaries::find()?.has_optional_postgres(&["11"]) {
        return Ok(());
    }
    let mut scenario = begin(managed::between_instances("11", "15")).await?;
    let result = Box::pin(copy_and_cancel(&scenario)).await;
    scenario.explain(result).await?;
    scenario.fleet.passed();
    Ok(())
}

async fn copy_and_cancel(scenario: &Scenario) -> Result<()> {
    let fleet = &scenario.fleet;
    let (old, new) = (fleet.old.primary(), fleet.new_leader());
    new.execute(
        "postgres",
        "SET ROLE postgres; CREATE ROLE found; CREATE EXTENSION citext; CREATE TABLE used ()",
    )
    .await?;
    let (_, ran) = fleet.check(&[]).await?;
    ensure!(ran.code != 0 && ran.text().contains("not empty"), "{}", ran.text());
    new.execute("postgres", "DROP TABLE used").await?;
    let found = Snapshot::take(&fleet.base, new).await?;

    fleet.set_failpoint("n1", "copy.remote-restored", "fail")?;
    scenario.start().await?;
    fleet.wait_done(LIMIT).await?;
    require_no_differences(fleet).await?;
    let copied =
        "SELECT 1 WHERE pg_has_role('clerk', 'rds_password', 'USAGE') AND to_regproc('of_provider') IS NULL";
    ensure!(new.value("postgres", copied).await?.is_some());

    supply(fleet, Some(ONE))?;
    replicate(old, new, "GRANT CONNECT ON DATABASE shop TO clerk", "first").await?;
    ensure!(new.value("postgres", CAN_CONNECT).await?.is_none(), "a replicated grant has opened the fence");
    supply(fleet, None)?;
    replicate(old, new, "ALTER ROLE first RENAME TO renamed", "second").await?;
    new.until("postgres", "SELECT to_regrole('renamed')").await?;
    ensure!(new.value("postgres", VERIFIER).await?.as_deref() == Some(ONE));
    require_no_differences(fleet).await?;

    new.execute("postgres", "CREATE ROLE of_operator").await?;
    new.execute("postgres", "CREATE DATABASE of_operator OWNER postgres").await?;
    // That database is a hole in the fence, and is kept even with consent.
    let losses = ["--accept", "loss:uninspected:n1", "--accept", "loss:database:of_operator"];
    fleet.pgleap_ok(&[&["cancel", &fleet.name, "--yes", "--wait"][..], &losses].concat()).await?;
    new.execute("postgres", "DROP ROLE of_operator").await?;
    new.execute("postgres", "DROP DATABASE of_operator").await?;
    found.require_same(&Snapshot::take(&fleet.base, new).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_leave_the_provider_and_return() -> Result<()> {
    let mut options = managed::onto_patroni();
    options.fleet.new_patroni = None;
    options.fleet.old.nodes.truncate(1);
    options.fleet.new_nodes.truncate(1);
    let mut scenario = begin(options).await?;
    let result = Box::pin(leave_and_return(&mut scenario)).await;
    scenario.explain(result).await?;
    scenario.fleet.passed();
    Ok(())
}

async fn leave_and_return(scenario: &mut Scenario) -> Result<()> {
    let (old, new) = (&scenario.fleet.old.primary().clone(), &scenario.fleet.new_leader().clone());
    old.execute(
        "postgres",
        "SET ROLE postgres; CREATE PROCEDURE steps() BEGIN ATOMIC SELECT 1; SELECT 2; END",
    )
    .await?;
    scenario.start().await?;
    scenario.fleet.wait_done(LIMIT).await?;
    require_no_differences(&scenario.fleet).await?;
    let privileged = "SELECT string_agg(rolname, ' ') FROM pg_roles WHERE (rolsuper OR rolname ~ '^rds') AND rolname !~ '^pgleap'";
    let privileged = new.value("postgres", privileged).await?;
    ensure!(privileged.as_deref() == Some("dba"), "{privileged:?}");

    scenario.switch().await?;
    let mut login = new.config_as("clerk", "postgres");
    pgleap_tests::harness::connect(login.password("plain: ünd \\")).await?;
    ensure!(pgleap_tests::harness::connect(login.password("wrong")).await.is_err());
    let changes = format!("ALTER ROLE clerk PASSWORD '{TWO}'; GRANT CONNECT ON DATABASE shop TO clerk");
    replicate(new, old, &changes, "first").await?;
    ensure!(old.value("postgres", CAN_CONNECT).await?.is_none(), "a replicated grant has opened the fence");
    require_no_differences(&scenario.fleet).await?;

    scenario.switch().await?;
    replicate(old, new, "", "second").await?;
    for server in [old, new] {
        ensure!(
            server.value("postgres", VERIFIER).await?.as_deref() == Some(TWO),
            "the outdated file has prevailed"
        );
        ensure!(server.value("postgres", CAN_CONNECT).await?.is_some());
    }
    ensure!(
        old.value("postgres", "SELECT 1 WHERE pg_has_role('clerk', 'rds_password', 'USAGE')")
            .await?
            .is_some()
    );
    supply(&scenario.fleet, Some(ONE))?;
    new.until("postgres", &format!("{VERIFIER} AND rolpassword = '{ONE}'")).await.map(drop)
}
