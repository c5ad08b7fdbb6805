//! Two PgBouncers serve two clusters, which are upgraded and switched over at the same time.
//!
//! Verifies that:
//! - while one cluster's clients are paused, the other's clients continue and its switchover waits;
//! - simultaneous switchovers both succeed on their first attempt;
//! - cancelling one operation does not affect the other;
//! - no client gets an error, and each transaction exists exactly once on its own cluster.

use anyhow::{Context, Result, ensure};
use pgleap_tests::faults;
use pgleap_tests::harness::cluster::{Cluster, ClusterOptions};
use pgleap_tests::harness::failpoints::COORDINATOR;
use pgleap_tests::harness::fleet_file::{FleetFile, NodeEntry};
use pgleap_tests::harness::ports::Port;
use pgleap_tests::harness::{Server, eventually};
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::{self, ACCEPT_WATCHED, SWITCHOVER_TIMEOUT, Side, verb};

use crate::programs::{Switchovers, make_table, pgbench, wait_for_writes};

/// The second cluster, and its entry in the poolers.
const STOCK: &str = "stock";
/// The hosts of its old and new primary. Each runs one of the poolers.
const HOSTS: [&str; 2] = ["o3", "n3"];

struct Stock {
    old: Cluster,
    new: Server,
    _port: Port,
}

impl Stock {
    /// Creates the cluster, and adds it to the poolers.
    async fn make(scenario: &Scenario) -> Result<Stock> {
        let (base, [old, new]) = (&scenario.fleet.base, HOSTS);
        let old =
            Cluster::make(base, ClusterOptions { nodes: vec![old.into()], ..ClusterOptions::default() })
                .await?;
        let (leader, port) = (old.primary(), Port::reserve()?);
        leader.execute("postgres", "CREATE DATABASE shop OWNER app").await?;
        leader.execute("shop", "CREATE SCHEMA shop AUTHORIZATION app").await?;
        make_table(leader).await?;
        let entry =
            format!("[databases]\n{STOCK} = host={} port={} dbname=shop\n", leader.address, leader.port);
        for pooler in scenario.fleet.pooler_processes() {
            base.user.write(&pooler.config, &(std::fs::read_to_string(&pooler.config)? + &entry), 0o640)?;
            pooler.console(base, &leader.bin_dir.join("psql"), "RELOAD").await?;
        }
        let new = Server {
            name: new.into(),
            data_dir: base.make_dir(format!("{new}/{STOCK}"))?.join("new"),
            socket_dir: base.make_dir(format!("{new}/run"))?,
            port: port.number,
            ..scenario.leader(Side::New).clone()
        };
        Ok(Stock { old, new, _port: port })
    }

    /// Applies a fleet file with both clusters.
    async fn declare(&self, scenario: &Scenario) -> Result<()> {
        let (fleet, text) = (&scenario.fleet, |path: &std::path::Path| path.display().to_string());
        let seed_dir = text(&fleet.seed(&self.new).data_dir);
        let (old, new) = (
            vec![NodeEntry::of(self.old.primary())],
            vec![NodeEntry { seed_dir, ..NodeEntry::of(&self.new) }],
        );
        let own =
            FleetFile { cluster: STOCK.into(), old, new, balancers: Vec::new(), ..fleet.file.clone() }.text();
        let own = &own[own.find("[[cluster]]").context("no cluster")?..];
        let file = fleet.write_file()?;
        fleet.base.user.write(&file, &(fleet.file.text() + own), 0o644)?;
        fleet.pgleap_ok(&["fleet", "apply", &text(&file)]).await.map(drop)
    }

    fn leader(&self, side: Side) -> &Server {
        if side == Side::Old { self.old.primary() } else { &self.new }
    }
}

async fn switch_cluster(scenario: &Scenario, cluster: &str, from: Side) -> Result<()> {
    let ran = scenario
        .fleet
        .begin(&[verb(from), cluster, "--accept", ACCEPT_WATCHED])
        .end(SWITCHOVER_TIMEOUT)
        .await?;
    ensure!(ran.code == 0, "{}", ran.text());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_clusters_behind_the_same_poolers_move_in_turn() -> Result<()> {
    let mut options = switching::options(&[("hold", "\"60s\""), ("tries", "1")]);
    let traffic = options.fleet.traffic.as_mut().context("no traffic")?;
    (traffic.pooler_hosts, traffic.processes) = (HOSTS.map(str::to_owned).into(), 1);
    let mut scenario = Scenario::begin(options).await?;
    make_table(scenario.leader(Side::Old)).await?;
    let stock = Stock::make(&scenario).await?;
    stock.declare(&scenario).await?;
    let fleet = &scenario.fleet;
    fleet.pgleap_ok(&["start", STOCK, "--accept-warnings"]).await?;
    scenario.prepare_for_switchover().await?;
    eventually("the second cluster to be ready for switchover", LIMIT, || async {
        Ok(fleet.status(STOCK).await?.filter(|status| status.state == "waiting"))
    })
    .await?;

    let (mut of_ledger, mut of_stock) = (Vec::new(), Vec::new());
    for pooler in fleet.pooler_processes() {
        for (entry, clients) in [("shop", &mut of_ledger), (STOCK, &mut of_stock)] {
            let name = format!("{entry}-by-{}", pooler.name);
            clients.push(pgbench(&scenario, &name, &["-R", "50"], ("127.0.0.1", pooler.port), entry)?);
        }
    }
    let all_clients_write = async |side| {
        wait_for_writes(scenario.leader(side), &Vec::from_iter(&of_ledger)).await?;
        wait_for_writes(stock.leader(side), &Vec::from_iter(&of_stock)).await
    };
    all_clients_write(Side::Old).await?;
    let mut switchovers = Switchovers::default();
    for from in [Side::Old, Side::New] {
        let both = async {
            tokio::try_join!(
                switch_cluster(&scenario, &fleet.name, from),
                switch_cluster(&scenario, STOCK, from)
            )
        };
        switchovers.time(both).await?;
        all_clients_write(from.other()).await?;
    }
    for client in of_ledger {
        println!("{}", client.end(scenario.leader(Side::Old), &switchovers).await?);
    }

    let place = "switchover.paused";
    fleet.hold(COORDINATOR, place)?;
    let first = faults::begin(&scenario, Side::Old);
    faults::held(&scenario, place, &first).await?;
    let meanwhile = async {
        eventually("the second switchover to wait", SWITCHOVER_TIMEOUT, || async {
            let traffic = fleet.status(STOCK).await?.and_then(|status| status.traffic);
            let waiting = traffic.and_then(|traffic| traffic.switchover).unwrap_or_default().waiting;
            Ok(waiting.iter().any(|line| line.contains(&format!("{}-", fleet.name))).then_some(()))
        })
        .await?;
        wait_for_writes(stock.leader(Side::Old), &Vec::from_iter(&of_stock)).await?;
        fleet.release(COORDINATOR, place)?;
        let ran = first.end(SWITCHOVER_TIMEOUT).await?;
        ensure!(ran.code == 0, "{}", ran.text());
        Ok(())
    };
    switchovers
        .time(async { tokio::try_join!(switch_cluster(&scenario, STOCK, Side::Old), meanwhile) })
        .await?;
    wait_for_writes(stock.leader(Side::New), &Vec::from_iter(&of_stock)).await?;

    scenario.poolers_point_to(Side::New).await?;
    switchovers.time(scenario.switch()).await?;
    scenario.cancel().await?;
    scenario.poolers_point_to(Side::Old).await?;
    wait_for_writes(stock.leader(Side::New), &Vec::from_iter(&of_stock)).await?;
    for client in of_stock {
        println!("{}", client.end(stock.leader(Side::New), &switchovers).await?);
    }
    scenario.fleet.passed();
    Ok(())
}
