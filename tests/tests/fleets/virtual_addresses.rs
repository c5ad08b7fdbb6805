//! Patroni manages both clusters on hosts with separate addresses, and keepalived maintains a virtual address on each
//! primary. One PgBouncer uses that address, and another a DNS name for it. A third client has no pooler, and uses a
//! DNS name that a hook changes.
//!
//! Verifies that:
//! - `check` tolerates an address that is not assigned yet, but a switchover and its dry run fail on it;
//! - the poolers follow a Patroni switchover of the old cluster before `start`, and of the new cluster once it accepts
//!   writes;
//! - pgleap's switchovers cause no errors for pooled clients;
//! - each transaction that a client counts exists exactly once.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_proto::fleet::Finding;
use pgleap_proto::fleet::finding::Severity;
use pgleap_tests::harness::name_server::NameServer;
use pgleap_tests::harness::os_user::OsUser;
use pgleap_tests::harness::patroni::PatroniOptions;
use pgleap_tests::harness::virtual_address::VirtualAddress;
use pgleap_tests::harness::{connect, eventually};
use pgleap_tests::patroni_fleets::{self, DETECTION_TIMEOUT};
use pgleap_tests::scenario::{Options, Scenario};
use pgleap_tests::switching::Side;

use crate::programs::{make_table, pgbench, reconnecting, set_connection, switch_with_clients};

/// The names of the two virtual addresses.
const OLD: &str = "old.test";
const NEW: &str = "new.test";
/// The name that the hook points to the primary that accepts writes.
const WRITES: &str = "writes.test";

fn options() -> Result<Options> {
    // The third node serves reads when the second is the primary.
    let mut options = patroni_fleets::options(3, PatroniOptions::steady());
    options.fleet.new_patroni = Some(PatroniOptions::steady().for_new());
    options.fleet.separate = true;
    options.fleet.traffic.as_mut().context("no traffic")?.pooler_hosts.clear();
    Ok(options)
}

/// Waits until clients can write to this node through every pooler.
async fn poolers_reach(scenario: &Scenario, side: Side, index: usize) -> Result<()> {
    let node = &scenario.patroni(side)?.members[index].server;
    let started = "SELECT pg_postmaster_start_time()::text WHERE NOT pg_is_in_recovery()";
    let wanted = node.value("postgres", started).await?.context("it is not the leader")?;
    for host in &scenario.fleet.poolers {
        eventually(&format!("{} to reach {}", host.name, node.name), DETECTION_TIMEOUT, || async {
            let client = connect(&host.config("shop")).await?;
            client.batch_execute("INSERT INTO shop.written (who) VALUES ('anybody')").await?;
            let row = client.query_typed(started, &[]).await?.pop();
            Ok(row.filter(|row| row.get::<_, &str>(0) == wanted).map(drop))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_follow_virtual_addresses_and_dns_names() -> Result<()> {
    if !OsUser::may("virtual addresses and a name server") {
        return Ok(());
    }
    let mut scenario = Scenario::begin(options()?).await?;
    make_table(scenario.leader(Side::Old)).await?;
    let base = &scenario.fleet.base;
    let old = VirtualAddress::start(base, scenario.patroni(Side::Old)?, 0)?;
    let new = base.network.spare_address(1)?;
    let addresses = [(OLD, old.address.as_str()), (NEW, &new), (WRITES, &old.address)];
    let dns = NameServer::start(base, "lb1", &addresses).await?;
    let more = "server_login_retry = 1\n";
    let by_address = scenario.fleet.add_pooler("lb1", &old.address, Some(&new), more).await?;
    // On the host that will hold the address itself.
    let by_name = scenario.fleet.add_pooler("o2", OLD, Some(NEW), more).await?;
    scenario.fleet.restart_agent("o2").await?;
    let hook = format!(
        r#"#!/bin/sh
to=$(jq -r 'select(.event == "switch") | .to.host')
[ -n "$to" ] || exit 0
echo "$to {WRITES}" >{:?} && kill -HUP {}
"#,
        dns.names.join(WRITES),
        dns.process.pid()
    );
    scenario.fleet.apply_with_hook("lb1", &hook).await?;
    poolers_reach(&scenario, Side::Old, 0).await?;

    scenario.patroni_mut(Side::Old)?.switch_over(0, 1).await?;
    scenario.fleet.old.nodes.swap(0, 1);
    poolers_reach(&scenario, Side::Old, 1).await?;
    let (findings, ran) = scenario.fleet.check(&["--quick"]).await?;
    let of_poolers =
        findings.iter().filter(|one| one.check.starts_with("pooler") && one.severity() != Severity::Ok);
    let is_unreachable =
        |one: &Finding| one.severity() == Severity::Note && one.cure.contains("new_endpoint");
    ensure!(of_poolers.map(is_unreachable).eq([true, true]), "{}", ran.text());
    scenario.prepare_for_switchover().await?;
    for ran in [scenario.dry_run(Side::Old).await?, scenario.try_switch(Side::Old).await?] {
        let names_endpoint = [new.as_str(), NEW].iter().any(|host| ran.text().contains(&format!("{host}:")));
        let is_reported = ran.text().contains("PGL-4208") && names_endpoint;
        ensure!(ran.code == 6 && is_reported, "{}", ran.text());
    }
    let _daemons = VirtualAddress::start(&scenario.fleet.base, scenario.patroni(Side::New)?, 1)?;
    eventually("the new cluster's address", Duration::from_secs(60), || async {
        Ok(Some(tokio::net::TcpStream::connect((new.as_str(), scenario.leader(Side::New).port)).await?))
    })
    .await?;

    let network = &scenario.fleet.base.network;
    let [lb1, o2] = ["lb1", "o2"].map(|host| network.address(host));
    let ports = [Side::Old, Side::New].map(|side| scenario.leader(side).port);
    let clients = vec![
        pgbench(
            &scenario,
            "by-virtual-address",
            &["-M", "extended", "-R", "50"],
            (&lb1, by_address),
            "shop",
        )?,
        pgbench(&scenario, "by-its-name", &["-C", "-R", "20"], (&o2, by_name), "shop")?,
        reconnecting(&scenario, "by-dns", |command| {
            // Here the clusters also have different ports, which a DNS name cannot convey.
            set_connection(command, &format!("{WRITES},{WRITES}"), 0, "shop");
            command.env("PGPORT", format!("{},{}", ports[0], ports[1]));
            *command = network.on("lb1", std::mem::replace(command, std::process::Command::new("")));
        })?,
    ];
    println!("{}", switch_with_clients(&mut scenario, clients, async |_| Ok(())).await?);

    scenario.patroni_mut(Side::New)?.switch_over(0, 1).await?;
    poolers_reach(&scenario, Side::New, 1).await?;
    scenario.until_adopted(Side::New).await?;
    scenario.until_repaired(Side::New).await?;
    scenario.finish().await?;
    poolers_reach(&scenario, Side::New, 1).await?;
    scenario.fleet.passed();
    Ok(())
}
