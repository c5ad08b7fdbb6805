//! The new nodes run on the hosts of the old ones.

use anyhow::{Context, Result, ensure};
use pgleap_tests::failovers::TIMEOUT;
use pgleap_tests::harness::os_user::OsUser;
use pgleap_tests::harness::patroni::PatroniOptions;
use pgleap_tests::harness::{Server, eventually};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::patroni_fleets;
use pgleap_tests::scenario::{Options, Scenario};
use pgleap_tests::switching::{self, Side};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

async fn begin(mut options: Options) -> Result<Scenario> {
    options.rows = 300;
    options.fleet.beside = vec!["o2".into(), "o1".into()];
    Scenario::begin(options).await
}

pub fn under_patroni() -> Options {
    let mut options =
        patroni_fleets::options(2, PatroniOptions { controlled: true, ..PatroniOptions::steady() });
    options.fleet.new_patroni = Some(PatroniOptions::default().for_new());
    options
}

#[tokio::test(flavor = "multi_thread")]
async fn cancels_then_upgrades_with_checksums_and_removes_the_old_data() -> Result<()> {
    let mut options = switching::options(&[]);
    options.fleet.old.checksums = false;
    let mut scenario = begin(options).await?;
    scenario.fleet.file.new_settings.push(("enable_checksums".into(), "true".into()));
    let wal_dirs = scenario.separate_wal().await?;
    scenario.load(ledger::Options::light(30.0)).await?;
    let before = scenario.old_cluster().await?;
    scenario.prepare_for_switchover().await?;
    scenario.cancel().await?;
    scenario.as_found(&before).await?;

    scenario.prepare_for_switchover().await?;
    let logs = scenario.fleet.pgleap_ok(&["logs", "ledger"]).await?;
    for old in ["o1", "o2"] {
        println!(
            "{}",
            logs.lines()
                .find(|line| line.contains(&format!("from node {old} on this host")))
                .context(logs.clone())?
        );
    }
    scenario.switch_three_times().await?;
    let fleet = &scenario.fleet;
    for (node, status) in [(&fleet.new[0], "200"), (&fleet.old.nodes[1], "503")] {
        eventually("the health of each node on one host", TIMEOUT, || async {
            let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", fleet.health_port("o2").context("a port")?)).await?;
            stream.write_all(format!("GET /primary HTTP/1.0\r\nX-Haproxy-Server-State: UP; address=127.0.0.1; port={}; name=a/b\r\n\r\n", node.port).as_bytes()).await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await?;
            ensure!(response.split(' ').nth(1) == Some(status), "{response}");
            Ok(Some(()))
        }).await?;
    }
    ensure!(fleet.old.primary().until("postgres", "SHOW data_checksums").await? == "off");
    let refused = fleet.pgleap(&["finish", "ledger", "--yes", "--take-port"]).await?;
    ensure!(refused.code == 1 && refused.text().contains("poolers"), "{}", refused.text());
    let listed = fleet.pgleap_ok(&["finish", "ledger", "--remove-old", "--dry-run"]).await?;
    let names = |node: &Server| listed.contains(&format!("\"{}\"", node.data_dir.display()));
    ensure!(fleet.old.nodes.iter().all(names) && !fleet.new.iter().any(names), "{listed}");
    let old = fleet.old.primary().connect("postgres").await?;
    old.batch_execute("SET default_transaction_read_only = off").await?;
    old.batch_execute("CREATE DATABASE closed TEMPLATE template0 ALLOW_CONNECTIONS false").await?;
    let finish = ["finish", "ledger", "--yes", "--remove-old", "--accept", "loss:database:closed"];
    let refused = fleet.pgleap(&finish[..4]).await?;
    ensure!(refused.code == 1 && refused.text().contains(finish[5]), "{}", refused.text());
    fleet.pgleap_ok(&finish).await?;
    scenario.write_more(30).await?;
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    let fleet = &scenario.fleet;
    fleet.new[1].catch_up(&fleet.new[0]).await?;
    for ((old, new), wal_dir) in fleet.old.nodes.iter().zip(&fleet.new).zip(wal_dirs) {
        ensure!(new.data_dir.join("pg_wal").read_link()? == wal_dir);
        ensure!(!old.data_dir.exists() && !fleet.seed(new).data_dir.exists());
        scenario.prove_on(&[new], &records).await?;
        new.stop(&fleet.base).await?;
        fleet
            .base
            .run(new.bin_dir.join("pg_checksums"), &["--check", "-D", &new.data_dir.to_string_lossy()])
            .await?;
    }
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_copy_releases_its_slot_before_the_disk_is_full() -> Result<()> {
    if !OsUser::may("a small disk") {
        return Ok(());
    }
    let mut scenario = begin(switching::options(&[])).await?;
    let disk = crate::copy::small_wal_disk(&mut scenario, 1).await?;
    let (fleet, neighbor) = (&scenario.fleet, &scenario.fleet.old.nodes[1]);
    let held = fleet.hold_phase("check").await?;
    scenario.start().await?;
    fleet.pgleap_ok(&["throttle", "ledger", "1kB"]).await?;
    fleet.release(&held.process, &held.name)?;
    let slots = "SELECT 1 FROM pg_replication_slots WHERE slot_name ~ '^pgleap_clone' HAVING count(*)";
    neighbor.until("postgres", &format!("{slots} = 1")).await?;
    disk.leave_free(150)?;
    neighbor.until("postgres", &format!("{slots} = 0")).await?;
    fleet.pgleap_ok(&["throttle", "ledger", "off"]).await?;
    let stopped = fleet.wait_stopped("the guard", TIMEOUT).await?;
    ensure!(stopped.reason.contains("WAL disk of node o2 is nearly full"), "{}", stopped.reason);
    scenario.cancel().await?;
    scenario.nothing_of_the_new_cluster()?;
    scenario.fleet.passed();
    Ok(())
}

/// The lost host has an old standby and the new primary.
#[tokio::test(flavor = "multi_thread")]
async fn under_patroni_survives_the_loss_of_a_host() -> Result<()> {
    let mut scenario = begin(under_patroni()).await?;
    scenario.omit_balancer().await?;
    scenario.load(ledger::Options::light(20.0)).await?;
    scenario.start().await?;
    scenario.fleet.wait_phase("convert", TIMEOUT).await?;
    scenario.cancel().await?;
    scenario.nothing_of_the_new_cluster()?;
    scenario.prepare_for_switchover().await?;
    scenario.until_trailing(Side::Old).await?;
    scenario.lose_host("o2", &["o2", "n1"]).await?;
    scenario.until_adopted(Side::New).await?;
    scenario.until_repaired(Side::Old).await?;
    scenario.switch_three_times().await?;
    finish_without(&scenario, "o2").await?;
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_on(&[scenario.leader(Side::New)], &records).await?;
    scenario.fleet.passed();
    Ok(())
}

pub async fn finish_without(scenario: &Scenario, host: &str) -> Result<()> {
    let finish = |accept| ["finish", "ledger", "--yes", "--no-wait", "--accept", accept];
    let refused = scenario.fleet.pgleap(&finish("dependents")).await?;
    ensure!(refused.code == 1 && refused.text().contains("no streaming standby"), "{}", refused.text());
    scenario.fleet.pgleap_ok(&finish("dependents,loss:redundancy")).await?;
    scenario.fleet.pgleap_ok(&["abandon", "ledger", host, "--yes"]).await?;
    scenario.fleet.wait_for("the finish", TIMEOUT, |status| status.state == "finished").await.map(drop)
}

test_each!(takes_the_old_ports; plain_takes_the_old_ports: false, patroni_takes_the_old_ports: true,);

async fn takes_the_old_ports(has_patroni: bool) -> Result<()> {
    let mut options = if has_patroni { under_patroni() } else { switching::options(&[]) };
    options.fleet.traffic = None;
    let mut scenario = begin(options).await?;
    let fleet = &scenario.fleet;
    scenario.start().await?;
    fleet.wait_done(TIMEOUT).await?;
    fleet.pgleap_ok(&["switchover", "ledger", "--accept", scenario.accept()]).await?;
    let ran = fleet.pgleap(&["finish", "ledger", "--yes", "--take-port", "--remove-old"]).await?;
    ensure!(ran.code == if has_patroni { 5 } else { 0 }, "{}", ran.text());
    if let Some(old) = &fleet.old.patroni {
        for (_, stop) in old.members.iter().rev().filter_map(|member| member.commands.as_ref()) {
            fleet.base.run(stop, &[]).await?;
        }
        fleet.pgleap_ok(&["retry", "ledger"]).await?;
        fleet.wait_for("the finish", TIMEOUT, |status| status.state == "finished").await?;
    }
    let [primary, standby] =
        [0, 1].map(|at| Server { port: fleet.old.nodes[1 - at].port, ..fleet.new[at].clone() });
    ensure!(switching::accepts_writes(&primary.direct("shop")).await);
    standby.until("shop", &primary.insert_mark("shop").await?).await?;
    scenario.fleet.passed();
    Ok(())
}
