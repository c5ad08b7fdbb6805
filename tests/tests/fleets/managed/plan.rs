//! `check` of managed servers.

use anyhow::{Context, Result, ensure};
use pgleap_proto::fleet::finding::Severity;
use pgleap_tests::harness::Binaries;
use pgleap_tests::managed;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::snapshot::Snapshot;

/// Each text is part of an error or warning. Without texts, there is no error, and every check has run.
async fn expect(scenario: &Scenario, texts: &[&str]) -> Result<()> {
    let (mut findings, ran) = scenario.fleet.check(&["--quick"]).await?;
    let passes = findings.iter().all(|one| one.severity() != Severity::Error && one.check != "not-checked");
    ensure!(passes == texts.is_empty(), "{}", ran.text());
    findings.retain(|one| matches!(one.severity(), Severity::Error | Severity::Warning));
    for text in texts {
        let found = findings.iter().find(|one| one.message.contains(text) || one.cure.contains(text));
        found.with_context(|| format!("{text} is not in {findings:#?}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_changes_nothing_and_prints_grants_that_work() -> Result<()> {
    let version = if Binaries::find()?.has_optional_postgres(&["11"]) { "11" } else { "15" };
    let mut scenario = Scenario::begin(managed::between_instances(version, "18")).await?;
    let (old, new) = (&scenario.fleet.old.nodes[0], scenario.fleet.new_leader());
    let before = (scenario.old_cluster().await?, Snapshot::take(&scenario.fleet.base, new).await?);
    expect(&scenario, &[]).await?;
    scenario.old_cluster_unchanged(&before.0).await?;
    before.1.require_same(&Snapshot::take(&scenario.fleet.base, new).await?)?;

    let weaken = "ALTER ROLE pgleap NOCREATEDB NOCREATEROLE NOREPLICATION; REVOKE rds_superuser FROM pgleap, postgres;
        CREATE ROLE \"Team A\" LOGIN; CREATE SCHEMA team AUTHORIZATION \"Team A\" CREATE TABLE t (id serial PRIMARY KEY)";
    old.execute("shop", weaken).await?;
    let grants = [
        r#"ALTER ROLE "pgleap" CREATEDB;"#,
        r#"ALTER ROLE "pgleap" CREATEROLE;"#,
        r#"ALTER ROLE "pgleap" REPLICATION;"#,
        r#"GRANT rds_superuser TO "pgleap";"#,
        r#"GRANT pg_monitor TO "pgleap";"#,
        r#"GRANT pg_signal_backend TO "pgleap";"#,
        r#"GRANT "Team A" TO "pgleap";"#,
    ];
    expect(&scenario, &grants).await?;
    old.execute("shop", &grants.concat()).await?;
    expect(&scenario, &[]).await?;

    let obstacles = "ALTER TABLE team.t ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        REVOKE INSERT ON team.t FROM \"Team A\"; CREATE MATERIALIZED VIEW team.v AS SELECT random();
        CREATE TABLE team.guest (id int PRIMARY KEY); ALTER TABLE team.guest OWNER TO postgres;
        CREATE ROLE heir LOGIN IN ROLE pgleap; CREATE TRIGGER pgleap_0123ab_truncate BEFORE UPDATE ON team.t
        FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
        ALTER TABLE team.t ENABLE ALWAYS TRIGGER pgleap_0123ab_truncate";
    old.execute("shop", obstacles).await?;
    old.execute("shop", "CREATE DATABASE hidden").await?;
    new.execute("postgres", "SET ROLE postgres; CREATE TABLE public.occupied ()").await?;
    let texts = [
        "security on their owner: team.t",
        "privileges are missing for these tables: team.t",
        "lacks USAGE on their schema: team.guest",
        "cannot mute on a remote node: team.t",
        "volatile functions: team.v",
        "to the provider: team.v",
        "no password on the new cluster: Team A",
        "Without a fence",
        "neither copied nor fenced",
        "the server is not empty",
    ];
    expect(&scenario, &texts).await?;
    scenario.fleet.passed();
    Ok(())
}
