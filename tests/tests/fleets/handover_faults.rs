//! Kills the coordinator, the primaries and their agents while a slot, a subscription, a large object and an unlogged
//! table are handed over. A third server feeds the cluster, and subscribes to whichever primary accepts writes.
//!
//! Verifies that every row passes through the cluster exactly once, and that the subscription also survives a failover
//! of the target right after the decision.

use anyhow::{Context, Result, ensure};
use pgleap_tests::faults::{self, Fault, HostRole, Victim, at_rest};
use pgleap_tests::harness::failpoints::COORDINATOR;
use pgleap_tests::harness::{Cluster, ClusterOptions, REPLICATOR, Server};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, SWITCHOVER_TIMEOUT, Side};

use crate::neighbors::{HUB, WRITE};

/// Without a key, a repeated change shows as a second row.
const FEED: &str = "CREATE TABLE feed (event text); CREATE PUBLICATION feed FOR TABLE feed";
const PLACES: [&str; 4] = ["switchover.fenced", "switchover.settled", "switchover.decided", "switchover.led"];

test_each!(survive_faults;
    coordinator_and_agents: &[Victim::Coordinator, Victim::Agent(HostRole::Source), Victim::Agent(HostRole::Target)],
    primaries: &[Victim::Source, Victim::Target],
);

/// Waits until a database has the rows that exist now, and checks that it has each of them once.
async fn has_all(third: &Server, server: &Server, database: &str) -> Result<()> {
    let rows = third.until(HUB, "SELECT count(*) + 1 FROM feed").await?;
    let sql = format!(
        "SELECT concat_ws(' ', count(*), count(DISTINCT n)) FROM feed, CAST(substring(event FROM '\\d+') AS int) AS n \
         WHERE n <= {rows} HAVING max(n) = {rows}"
    );
    let found = server.until(database, &sql).await?;
    ensure!(found == format!("{rows} {rows}"), "{} has {found} of {rows} rows", server.name);
    Ok(())
}

async fn survive_faults(victims: &[Victim]) -> Result<()> {
    let mut options = switching::options(&[("hold", "\"20s\""), ("tries", "2")]);
    options.fleet.old.settings.push(("wal_retrieve_retry_interval".into(), "200ms".into()));
    let outside = ClusterOptions {
        nodes: vec!["x1".into()],
        settings: options.fleet.old.settings.clone(),
        ..ClusterOptions::default()
    };
    let mut scenario = Scenario::begin(options).await?;
    scenario.omit_balancer().await?;
    scenario.prepare_for_switchover().await?;
    let outside = Cluster::make(&scenario.fleet.base, outside).await?;
    let (third, old, new) = (outside.primary(), scenario.leader(Side::Old), scenario.leader(Side::New));
    third.execute(HUB, "CREATE DATABASE warehouse").await?;
    for (server, database) in [(third, HUB), (old, HUB), (third, "warehouse")] {
        server.execute(database, FEED).await?;
    }
    for (server, database, name, [a, b]) in
        [(old, HUB, "upstream", [third; 2]), (third, "warehouse", "warehouse", [old, new])]
    {
        let sql = format!(
            "CREATE SUBSCRIPTION {name} CONNECTION 'host={},{} port={},{} target_session_attrs=read-write dbname={HUB} \
             user={REPLICATOR} passfile={}' PUBLICATION feed WITH (copy_data = false)",
            a.address,
            b.address,
            a.port,
            b.port,
            scenario.fleet.old.passfile.display()
        );
        server.execute(database, &sql).await?;
    }
    old.execute(HUB, "CREATE UNLOGGED TABLE cache (n int PRIMARY KEY)").await?;
    let client = third.connect(HUB).await?;
    tokio::spawn(async move { client.batch_execute(WRITE).await });
    has_all(third, third, "warehouse").await?;

    let kills = victims.iter().flat_map(|&victim| PLACES.map(|place| (place, victim)));
    let mut writer = Side::Old;
    for (number, (place, victim)) in (1..).zip(kills) {
        let fault = Fault::Kill { place, victim };
        println!("{}", fault.name());
        let write = format!("INSERT INTO cache VALUES (lo_from_bytea({number}, 'text'))");
        scenario.leader(writer).execute(HUB, &write).await?;
        faults::survive(&mut scenario, fault, number).await.with_context(|| fault.name())?;
        writer = at_rest(&scenario).await?;
        has_all(third, third, "warehouse").await.with_context(|| fault.name())?;
        // A crash of a server empties its unlogged tables.
        let has_crashed = matches!(victim, Victim::Source | Victim::Target);
        let sql = format!(
            "SELECT count(*) FROM pg_largeobject WHERE data = 'text' AND ({has_crashed} OR loid IN (TABLE cache))"
        );
        let kept = scenario.leader(writer).until(HUB, &sql).await?;
        ensure!(kept == number.to_string(), "{}: {kept} of {number} documents", fault.name());
    }

    scenario.fleet.hold(COORDINATOR, "switchover.decided")?;
    let command = faults::begin(&scenario, writer);
    faults::held(&scenario, "switchover.decided", &command).await?;
    let [lost, standby] = [0, 1].map(|index| scenario.nodes_mut(writer.other())[index].clone());
    standby.catch_up(&lost).await?;
    scenario.fleet.kill_agent(&lost.name);
    lost.kill().await?;
    standby.execute("postgres", "SELECT pg_promote()").await?;
    scenario.fleet.release(COORDINATOR, "switchover.decided")?;
    let ran = command.end(SWITCHOVER_TIMEOUT).await?;
    ensure!(ran.code == 0, "{}", ran.text());
    has_all(third, &standby, HUB).await?;
    scenario.fleet.passed();
    Ok(())
}
