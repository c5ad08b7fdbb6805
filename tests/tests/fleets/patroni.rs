//! Real Patroni manages the old cluster in a typical setup: three members that connect to PostgreSQL over TCP with a
//! password, `pg_hba` in their local files, and a password-protected REST API. Patroni is killed, restarted and
//! reloaded before the switchover and while its primary is fenced, when it also restarts PostgreSQL.
//!
//! Verifies that:
//! - `fleet import` describes the cluster;
//! - Patroni neither drops a pgleap slot nor lifts a fence;
//! - Patroni can connect through the fence, but other clients with its role cannot;
//! - no transaction fails or is lost in the upgrade, the switchover, the rollback and a second switchover;
//! - the Patroni leader never changes;
//! - Patroni's configuration is restored in the end.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::patroni::{Hba, PatroniOptions, REST_USER};
use pgleap_tests::harness::postgres::PASSWORD;
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::patroni_fleets;
use pgleap_tests::scenario::{Options, Scenario};
use pgleap_tests::switching::Side;
use serde_json::{Value, json};

fn options() -> Options {
    patroni_fleets::options(
        3,
        PatroniOptions {
            ignore_slots: json!([{"type": "logical", "plugin": "wal2json"}]),
            password: true,
            // Patroni is killed and restarted, and no other member may become the leader meanwhile.
            ..PatroniOptions::steady()
        },
    )
}

/// Returns the dynamic configuration of the old cluster's Patroni.
async fn dynamic(scenario: &Scenario) -> Result<Value> {
    scenario.patroni(Side::Old)?.dynamic().await
}

async fn o1_leads(scenario: &Scenario) -> Result<()> {
    eventually("o1 to be the leader", Duration::from_secs(60), || async {
        ensure!(scenario.patroni(Side::Old)?.leader().await? == Some(0), "another member is the leader");
        Ok(Some(()))
    })
    .await
}

/// Makes Patroni check its slots and rewrite its files: by a reload, its own restart, and a restart of PostgreSQL.
async fn reload_and_restart(scenario: &mut Scenario, restart: bool) -> Result<()> {
    scenario.reload_patroni(Side::Old).await?;
    scenario.patroni_mut(Side::Old)?.kill(0);
    scenario.start_member(0)?;
    let patroni = scenario.patroni_mut(Side::Old)?;
    patroni.wait_for_leader(0).await?;
    patroni.wait_healthy().await?;
    if restart {
        patroni.restart(0).await?;
        patroni.wait_for_leader(0).await?;
        patroni.wait_healthy().await?;
    }
    Ok(())
}

/// Returns the old primary's pg_hba.conf.
fn hba_file(scenario: &Scenario) -> Result<String> {
    Ok(std::fs::read_to_string(scenario.leader(Side::Old).data_dir.join("pg_hba.conf"))?)
}

/// The old primary accepts Patroni, but rejects Patroni's role from other addresses.
async fn stays_fenced(scenario: &Scenario) -> Result<()> {
    let leader = scenario.leader(Side::Old);
    ensure!(
        !patroni_fleets::superuser_from_elsewhere(leader).await,
        "a superuser can connect from another address"
    );
    let sql = "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'Patroni%' AND client_addr IS NOT NULL";
    eventually("Patroni to have its sessions over TCP", Duration::from_secs(30), || async {
        Ok(leader.value("postgres", sql).await?.filter(|count| count != "0").map(drop))
    })
    .await
}

/// Returns the parts of the dynamic configuration that pgleap changes.
fn touched(dynamic: &Value) -> Value {
    json!([dynamic["ignore_slots"], dynamic["postgresql"]["pg_hba"], dynamic["pgleap"]])
}

#[tokio::test(flavor = "multi_thread")]
async fn patroni_manages_old_cluster_during_whole_operation() -> Result<()> {
    let mut scenario = Scenario::begin(options()).await?;
    let before = dynamic(&scenario).await?;
    let rules = hba_file(&scenario)?;
    import(&scenario).await?;
    ensure!(
        patroni_fleets::superuser_from_elsewhere(scenario.leader(Side::Old)).await,
        "no pg_hba.conf entry accepts the superuser"
    );

    scenario.load(ledger::Options::light(40.0)).await?;
    scenario.prepare_for_switchover().await?;
    let made = scenario.pgleap_slots(Side::Old).await?;
    ensure!(made.split(' ').count() == scenario.databases.len() + 1, "slots: {made}");
    let during = dynamic(&scenario).await?;
    ensure!(during["ignore_slots"][0] == before["ignore_slots"][0], "the existing entry is gone: {during}");
    reload_and_restart(&mut scenario, false).await?;
    ensure!(
        scenario.pgleap_slots(Side::Old).await? == made,
        "Patroni dropped slots: {made} became {}",
        scenario.pgleap_slots(Side::Old).await?
    );

    let watch = scenario.watch_sides();
    scenario.switch().await?;
    scenario.write_more(50).await?;
    stays_fenced(&scenario).await?;
    reload_and_restart(&mut scenario, true).await?;
    stays_fenced(&scenario).await?;
    scenario.follows(Side::Old).await?;
    ensure!(
        scenario.open_sides().await == [Side::New],
        "Patroni lifted the fence: {:?}",
        scenario.open_sides().await
    );
    ensure!(scenario.pgleap_slots(Side::Old).await? == made, "Patroni dropped slots while fenced");
    scenario.write_more(50).await?;

    scenario.switch().await?;
    scenario.write_more(50).await?;
    o1_leads(&scenario).await?;
    watch.end().await?;
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_both_sides(Side::Old, &records).await?;

    ensure!(hba_file(&scenario)? == rules, "pg_hba.conf was not restored");

    // Switch over again and finish. The old primary stays fenced.
    scenario.switch().await?;
    scenario.finish().await?;
    let after = dynamic(&scenario).await?;
    ensure!(after == before, "{before} became {after}");
    scenario.reload_patroni(Side::Old).await?;
    ensure!(scenario.open_sides().await == [Side::New], "the old primary is not fenced");
    // A fence that is overwritten while the agent is down is restored when the agent starts.
    scenario.fleet.kill_agent("o1");
    scenario.reload_patroni(Side::Old).await?;
    scenario.fleet.start_agent("o1").await?;
    scenario.wait_until_fenced(scenario.leader(Side::Old), Duration::from_secs(30)).await?;
    o1_leads(&scenario).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn cancel_restores_patroni_configuration_of_old_cluster() -> Result<()> {
    let mut options = options();
    options.fleet.old.patroni.as_mut().context("Patroni")?.hba = Hba::Dynamic;
    let mut scenario = Scenario::begin(options).await?;
    let before = dynamic(&scenario).await?;
    scenario.prepare_for_switchover().await?;
    ensure!(touched(&dynamic(&scenario).await?) != touched(&before), "the configuration was not changed");
    scenario.switch().await?;
    scenario.switch().await?;
    scenario.cancel().await?;
    let after = dynamic(&scenario).await?;
    ensure!(after == before, "{before} became {after}");
    reload_and_restart(&mut scenario, true).await?;
    ensure!(scenario.open_sides().await == [Side::Old], "clients cannot write");
    ensure!(scenario.pgleap_slots(Side::Old).await?.is_empty(), "slots are left");
    scenario.fleet.passed();
    Ok(())
}

/// Verifies `fleet import` from a standby's REST API, and from a member's configuration file.
async fn import(scenario: &Scenario) -> Result<()> {
    let patroni = scenario.patroni(Side::Old)?;
    let password = scenario.fleet.base.join("o1/rest-password").to_string_lossy().into_owned();
    let rest = format!("http://{}", patroni.members[1].rest_address());
    let arguments = ["fleet", "import", &rest, "--user", REST_USER, "--password-file", &password, "--json"];
    let found: Value = serde_json::from_str(&scenario.fleet.pgleap_ok(&arguments).await?)?;
    ensure!(found["members"][0]["name"] == "o1" && found["members"][0]["role"] == "leader", "{found}");
    ensure!(found["major"] == 15 && found["hba"] == "" && found["members"][2]["port"].is_u64(), "{found}");

    let file = patroni.members[0].config.to_string_lossy().into_owned();
    let part = scenario.fleet.pgleap_ok(&["fleet", "import", &file]).await?;
    ensure!(!part.contains(PASSWORD) && !part.contains("s3cret"), "a password is printed: {part}");
    // The import assumes this file's directories for all members, but here each has its own. Agent addresses differ
    // too.
    let written = std::fs::read_to_string(scenario.fleet.write_file()?)?;
    let mut part: toml::Table = part.parse()?;
    let mut whole: toml::Table = written.parse()?;
    let known = whole["cluster"][0]["old"]["node"].clone();
    let old = part["cluster"][0]["old"].clone();
    for key in ["version", "bin_dir", "superuser", "patroni"] {
        ensure!(
            old[key] == whole["cluster"][0]["old"][key],
            "{key}: {} is not {}",
            old[key],
            whole["cluster"][0]["old"][key]
        );
    }
    for (index, member) in old["node"].as_array().context("nodes")?.iter().enumerate() {
        for key in ["name", "address", "port", "rest"] {
            ensure!(
                member[key] == known[index][key],
                "{key} of {index}: {} is not {}",
                member[key],
                known[index][key]
            );
        }
    }
    for key in ["socket_dir", "data_dir"] {
        ensure!(old["node"][0][key] == known[0][key], "{key}: {}", old["node"][0][key]);
    }
    // The file is accepted once the new cluster is added and the directories are corrected. The members share one
    // address, so the import put them on one host; the balancer checks each at the agent of its own.
    let nodes = part["cluster"][0]["old"]["node"].as_array_mut().context("nodes")?;
    for (index, node) in nodes.iter_mut().enumerate() {
        for key in ["host", "socket_dir", "data_dir"] {
            node.as_table_mut().context("node")?.insert(key.into(), known[index][key].clone());
        }
    }
    let replication = whole["cluster"][0]["old"]["replication"].clone();
    let mut old = part["cluster"][0]["old"].clone();
    old.as_table_mut().context("old")?.insert("replication".into(), replication);
    whole["cluster"][0].as_table_mut().context("cluster")?.insert("old".into(), old);
    let path = scenario.fleet.base.join("imported.toml");
    scenario.fleet.base.user.write(&path, &whole.to_string(), 0o644)?;
    scenario.fleet.pgleap_ok(&["fleet", "apply", &path.to_string_lossy()]).await.map(drop)
}
