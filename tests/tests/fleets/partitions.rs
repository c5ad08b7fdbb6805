//! Network partitions between three coordinators and the hosts, each of which has its own address.
//!
//! Verifies that:
//! - an upgrade completes despite random partitions; if it stops, it reports why and continues after `retry`;
//! - after any partition during a switchover, exactly one cluster serves clients again, without waiting for the network
//!   to recover if either can still serve them;
//! - every transaction exists exactly once.
//!
//! The tests in [`each`] cover every cut at every place; the others take a sample that `PGLEAP_PARTITION_SEED` selects.
//! `PGLEAP_PARTITIONS` replaces that sample: a number of cuts, or part of the name of a place or cut. Requires root.

use anyhow::{Context, Result, bail, ensure};
use pgleap_tests::harness::network::Network;
use pgleap_tests::harness::os_user::OsUser;
use pgleap_tests::harness::pgleap::describe;
use pgleap_tests::partitions::{self, Partition, RandomCuts};
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::{faults, switching};

/// Number of partitions in a sample.
const SAMPLE: usize = 4;
/// How often an operation may stop during random partitions.
const MAX_STOPS: u32 = 20;
const SEED: &str = "PGLEAP_PARTITION_SEED";

fn options(options: Options) -> Options {
    let mut options = options;
    options.fleet.separate = true;
    options.fleet.coordinators = 3;
    options
}

fn chosen(seed: u64) -> Vec<Partition> {
    let wanted = std::env::var("PGLEAP_PARTITIONS").unwrap_or_default();
    match (wanted.as_str(), wanted.parse()) {
        ("", _) => partitions::sample(seed, SAMPLE),
        (_, Ok(count)) => partitions::sample(seed, count),
        (name, Err(_)) => partitions::all()
            .into_iter()
            .filter(|partition| format!("{partition:?}").contains(name))
            .collect(),
    }
}

/// Retries the operation whenever it stops, until it is ready for switchover. Returns the reasons for the stops.
async fn retry_until_ready(scenario: &Scenario) -> Result<Vec<String>> {
    let name = &scenario.fleet.name;
    let mut stops = Vec::new();
    for _ in 0..MAX_STOPS {
        let status = scenario.fleet.wait_done(LIMIT).await;
        let Err(why) = status else { return Ok(stops) };
        let current = scenario.fleet.status(name).await?.context("no operation")?;
        if current.state != "stopped" {
            return Err(why);
        }
        ensure!(!current.reason.is_empty() && current.next.contains("retry"), "{}", describe(&current));
        stops.push(current.reason);
        scenario.fleet.pgleap_ok(&["retry", name]).await?;
    }
    bail!("stopped {MAX_STOPS} times")
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_survives_random_network_cuts() -> Result<()> {
    if !OsUser::may("an upgrade with random network cuts") {
        return Ok(());
    }
    let seed = faults::seed(SEED);
    println!("{SEED}={seed}");
    let mut scenario = Scenario::begin(options(Options::default())).await?;
    scenario.start().await?;
    let fleet = &scenario.fleet;
    let mut random_cuts =
        RandomCuts::new(seed, fleet.host_names().into_iter().chain(fleet.member_hosts()).collect());
    let stops = random_cuts.during(&fleet.base.network, retry_until_ready(&scenario)).await?;
    ensure!(random_cuts.cuts > 0, "the network was never cut");
    println!("{} cuts; stopped: {stops:#?}", random_cuts.cuts);
    scenario.prove().await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn network_cut_during_switchover_never_causes_split_brain() -> Result<()> {
    let seed = faults::seed(SEED);
    println!("{SEED}={seed}");
    survive(chosen(seed)).await
}

async fn survive(partitions: Vec<Partition>) -> Result<()> {
    if !OsUser::may("a switchover with a cut network") {
        return Ok(());
    }
    ensure!(!partitions.is_empty(), "no cut is selected");
    let mut scenario = Scenario::begin(options(switching::options(&switching::SHORT_DEADLINES))).await?;
    scenario.prepare_for_switchover().await?;
    for (number, partition) in (0..).zip(partitions) {
        println!("{number}: {partition:?}");
        let survived = partitions::survive(&mut scenario, partition, number).await;
        survived.with_context(|| format!("{partition:?}"))?;
    }
    scenario.fleet.passed();
    Ok(())
}

mod each {
    use pgleap_tests::partitions::{BETWEEN, Between};

    use super::*;

    async fn survive_cuts(between: Between) -> Result<()> {
        survive(partitions::all().into_iter().filter(|(_, cut, _)| *cut == between).collect()).await
    }

    test_each! {
        survive_cuts, covering BETWEEN;
        leading_coordinator_from_all: Between::Leader,
        leading_coordinator_from_its_group: Between::Group,
        coordinators_from_poolers: Between::Poolers,
        coordinators_from_source: Between::Source,
        coordinators_from_target: Between::Target,
        source_from_target: Between::Sides,
        pooler_from_both_clusters: Between::PoolerAndSides,
    }
}

/// Tests the harness: a cut in one direction prevents connections, and restoring the link allows them again.
#[tokio::test(flavor = "multi_thread")]
async fn harness_network_cut_works() -> Result<()> {
    if !OsUser::may("the harness's network cuts") {
        return Ok(());
    }
    let mut base = pgleap_tests::harness::Base::new()?;
    base.separate(["a".to_owned(), "b".to_owned()])?;
    // A connection attempt needs one packet in each direction.
    let arrives = |from: &str, to: &str| -> Result<bool> {
        let mut ping = std::process::Command::new("bash");
        let port = 9;
        // A closed port refuses at once, whereas a cut link times out.
        let address = base.network.address(to);
        ping.arg("-c").arg(format!("timeout 1 bash -c '</dev/tcp/{address}/{port}'; test $? -ne 124"));
        Ok(base.network.on(from, ping).stderr(std::process::Stdio::null()).status()?.success())
    };
    assert!(arrives("a", "b")? && arrives("b", "a")?);
    base.network.cut("a", "b")?;
    assert!(!arrives("a", "b")? && !arrives("b", "a")?, "a connection needs both directions");
    assert!(matches!(base.network, Network::Hosts(_)));
    base.network.restore("a", "b")?;
    assert!(arrives("a", "b")? && arrives("b", "a")?);
    assert_ne!(base.network.address("a"), base.network.address("b"));
    base.passed();
    Ok(())
}
