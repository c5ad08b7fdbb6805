//! Upgrades an idle primary without other standbys to a single new node, whose seed directory already contains a
//! streaming standby of that primary.
//!
//! Verifies that:
//! - the upgrade does not wait for a WAL record that is never written (the slots' position is past the end of WAL);
//! - existing rows are preserved, and later writes are replicated;
//! - checksums (off), WAL segment size and locale provider are the old cluster's, not the new version's defaults;
//! - the standby is adopted, not cloned;
//! - a cancel before its promotion leaves it unchanged and streaming;
//! - a later cancel leaves it stopped, and removes none of its files.

use anyhow::{Context, Result, ensure};
use pgleap_common::failpoint::STEP_FAILPOINTS;
use pgleap_proto::step::output::Kind;
use pgleap_tests::harness::Server;
use pgleap_tests::harness::cluster::tablespace_dir;
use pgleap_tests::ledger;
use pgleap_tests::scenario::{LIMIT, Options, Scenario, TABLESPACE};
use pgleap_tests::snapshot::Snapshot;

/// Creates the standby to be adopted. Returns it with snapshots of it and of the old cluster.
async fn create_standby(scenario: &Scenario) -> Result<(Server, Snapshot, Vec<Snapshot>)> {
    let (fleet, base) = (&scenario.fleet, &scenario.fleet.base);
    let standby = fleet.seed(fleet.new_leader());
    base.user.make_dir(&tablespace_dir(base, &standby.name, TABLESPACE), 0o700)?;
    fleet.old.make_replica(base, &standby).await?;
    let found = Snapshot::glance(&standby).await?;
    Ok((standby, found, scenario.old_cluster().await?))
}

/// Cancels while the standby is stopped but not yet promoted.
async fn cancel_before_promotion(scenario: &Scenario) -> Result<()> {
    let fleet = &scenario.fleet;
    let (primary, failpoint) =
        (&fleet.old.primary().name, format!("{}@convert.create_slots", STEP_FAILPOINTS[0]));
    fleet.hold(primary, &failpoint)?;
    scenario.start().await?;
    fleet.held(primary, &failpoint, LIMIT).await?;
    fleet.pgleap_ok(&["cancel", &fleet.name, "--yes"]).await?;
    fleet.release(primary, &failpoint)?;
    fleet.wait_for("cancelled", LIMIT, |status| status.state == "cancelled").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_completes_on_idle_primary() -> Result<()> {
    let mut options = Options { rate: 0.0, ..Options::default() };
    options.fleet.old.nodes.truncate(1);
    options.fleet.new_nodes.truncate(1);
    // None of these is the default, so the new cluster must inherit them.
    options.fleet.old.checksums = false;
    options.fleet.old.initdb =
        ["--wal-segsize=32", "--locale-provider=icu", "--icu-locale=de-AT"].map(str::to_owned).into();
    // No background process may write WAL.
    options.fleet.old.settings =
        [("autovacuum", "off"), ("checkpoint_timeout", "1h"), ("bgwriter_lru_maxpages", "0")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
    let mut scenario = Scenario::begin(options).await?;
    let (standby, found, old) = create_standby(&scenario).await?;
    cancel_before_promotion(&scenario).await.context("cancel before the promotion")?;
    scenario.old_cluster_unchanged(&old).await?;
    found.require_same(&Snapshot::glance(&standby).await?).context("the adopted standby")?;
    standby.catch_up(scenario.fleet.old.primary()).await?;

    scenario.start().await?;
    scenario.fleet.wait_done(LIMIT).await?;
    scenario.load(ledger::Options::default()).await?;
    let proof = scenario.prove().await?;
    assert!(proof.records[0].acknowledged() >= 100);
    let outputs = proof.status.steps.iter().filter_map(|step| step.output.as_ref()?.kind.as_ref());
    let cloned: Vec<bool> = outputs
        .filter_map(|kind| if let Kind::Cloned(cloned) = kind { Some(cloned.created) } else { None })
        .collect();
    assert_eq!(cloned, [false], "adopted, and not cloned");

    scenario.cancel().await?;
    ensure!(!standby.is_running(), "a promoted standby still runs");
    for file in ["PG_VERSION", "base", "postgresql.conf"] {
        ensure!(standby.data_dir.join(file).exists(), "{file} of an adopted standby is gone");
    }
    let space = tablespace_dir(&scenario.fleet.base, &standby.name, TABLESPACE);
    ensure!(std::fs::read_dir(&space)?.count() == 1, "{} is not as pg_basebackup left it", space.display());
    let new = &scenario.fleet.new_leader().data_dir;
    ensure!(!new.exists() || std::fs::read_dir(new)?.count() == 0, "{} is left", new.display());
    scenario.fleet.passed();
    Ok(())
}
