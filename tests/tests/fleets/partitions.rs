//! Three coordinators and every host at an address of its own; the network between them is cut.
//!
//! Claims: under cuts at random an upgrade completes (an operation that stops says why, and goes on when told to);
//! whatever is cut in the middle of a switchover, clients are served again by exactly one side, without waiting for the
//! network where anybody can still serve them; every transaction is there exactly once.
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

/// Cuts of a sample.
const SAMPLE: usize = 4;
/// How often an operation may stop in bad weather.
const PATIENCE: u32 = 20;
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

/// Tells an operation that stopped to go on, until it is at its gate; why it stopped.
async fn carry_through(scenario: &Scenario) -> Result<Vec<String>> {
    let name = &scenario.fleet.name;
    let mut stops = Vec::new();
    for _ in 0..PATIENCE {
        let status = scenario.fleet.wait_done(LIMIT).await;
        let Err(why) = status else { return Ok(stops) };
        let stands = scenario.fleet.status(name).await?.context("no operation")?;
        if stands.state != "stopped" {
            return Err(why);
        }
        ensure!(!stands.reason.is_empty() && stands.next.contains("retry"), "{}", describe(&stands));
        stops.push(stands.reason);
        scenario.fleet.pgleap_ok(&["retry", name]).await?;
    }
    bail!("stopped {PATIENCE} times")
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_survives_random_network_cuts() -> Result<()> {
    if !OsUser::may("an upgrade in bad weather") {
        return Ok(());
    }
    let seed = faults::seed(SEED);
    println!("{SEED}={seed}");
    let mut scenario = Scenario::begin(options(Options::default())).await?;
    scenario.start().await?;
    let fleet = &scenario.fleet;
    let mut weather =
        RandomCuts::new(seed, fleet.host_names().into_iter().chain(fleet.member_hosts()).collect());
    let stops = weather.during(&fleet.base.network, carry_through(&scenario)).await?;
    ensure!(weather.cuts > 0, "the weather was fine");
    println!("{} cuts; stopped: {stops:#?}", weather.cuts);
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

/// The harness itself: what is cut does not arrive, the other way does, and mended is mended.
#[tokio::test(flavor = "multi_thread")]
async fn harness_network_cut_works() -> Result<()> {
    if !OsUser::may("what the harness's cuts do") {
        return Ok(());
    }
    let mut base = pgleap_tests::harness::Base::new()?;
    base.separate(["a".to_owned(), "b".to_owned()])?;
    // One packet a way; an answer needs both.
    let arrives = |from: &str, to: &str| -> Result<bool> {
        let mut ping = std::process::Command::new("bash");
        let port = 9;
        // A closed port answers at once; a cut does not answer at all.
        let address = base.network.address(to);
        ping.arg("-c").arg(format!("timeout 1 bash -c '</dev/tcp/{address}/{port}'; test $? -ne 124"));
        Ok(base.network.on(from, ping).stderr(std::process::Stdio::null()).status()?.success())
    };
    assert!(arrives("a", "b")? && arrives("b", "a")?);
    base.network.cut("a", "b")?;
    assert!(!arrives("a", "b")? && !arrives("b", "a")?, "an answer needs both ways");
    assert!(matches!(base.network, Network::Hosts(_)));
    base.network.mend("a", "b")?;
    assert!(arrives("a", "b")? && arrives("b", "a")?);
    assert_ne!(base.network.address("a"), base.network.address("b"));
    base.passed();
    Ok(())
}
