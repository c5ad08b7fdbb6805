//! Cuts the network between hosts: at random while something runs, or at a failpoint of a switchover.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::faults::{COORDINATOR_FAILPOINTS, SERVICE_TIMEOUT, at_rest, begin, held, load};
use crate::harness::coordinators::member_host;
use crate::harness::eventually;
use crate::harness::failpoints::COORDINATOR;
use crate::harness::network::Network;
use crate::scenario::Scenario;
use crate::switching::{SWITCHOVER_TIMEOUT, Side};

/// One direction of a connection: the second host gets nothing that the first one sends.
pub type Link = (String, String);

/// Returns all links between two groups of hosts, in one direction or in both.
fn between(from: &[String], to: &[String], both: bool) -> Vec<Link> {
    let pairs = from.iter().flat_map(|a| to.iter().map(move |b| (a.clone(), b.clone())));
    let pairs = pairs.filter(|(a, b)| a != b);
    let back = |(a, b): Link| if both { vec![(b.clone(), a.clone()), (a, b)] } else { vec![(a, b)] };
    pairs.flat_map(back).collect()
}

/// Random network failures: cuts a random part of the network for a random time, restores it, and starts over.
#[derive(Debug)]
pub struct RandomCuts {
    rng: StdRng,
    hosts: Vec<String>,
    /// Number of cuts so far, for messages.
    pub cuts: u32,
}

impl RandomCuts {
    /// Creates random failures. The same seed gives the same failures.
    pub fn new(seed: u64, hosts: Vec<String>) -> RandomCuts {
        RandomCuts { rng: StdRng::seed_from_u64(seed), hosts, cuts: 0 }
    }

    /// Causes failures until the future `disturbed` has ended, and then restores the network.
    pub async fn during<T>(
        &mut self,
        network: &Network,
        disturbed: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let ended = tokio::select! {
            ended = disturbed => ended,
            broken = self.inject_cuts(network) => broken.map(|never| match never {}),
        };
        network.restore_all()?;
        ended
    }

    async fn inject_cuts(&mut self, network: &Network) -> Result<std::convert::Infallible> {
        loop {
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(200..2500))).await;
            let links = self.next();
            for (from, to) in &links {
                network.cut(from, to)?;
            }
            self.cuts += 1;
            tokio::time::sleep(Duration::from_millis(self.rng.random_range(300..6000))).await;
            network.restore_all()?;
        }
    }

    /// Returns the next links to cut: between two hosts, or between one host and all others; in one direction
    /// or in both.
    fn next(&mut self) -> Vec<Link> {
        self.hosts.shuffle(&mut self.rng);
        let others = if self.rng.random_bool(0.5) { 1 } else { self.hosts.len() - 1 };
        between(&self.hosts[..1], &self.hosts[1..=others], self.rng.random_bool(0.6))
    }
}

/// Which hosts are cut off from each other while a switchover is held at a failpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Between {
    /// The leading coordinator and all other hosts.
    Leader,
    /// The leading coordinator and the other coordinators. All coordinators still reach every agent.
    Group,
    /// All coordinators and every host with poolers.
    Poolers,
    /// All coordinators and the host from which writes are moved.
    Source,
    /// All coordinators and the host to which writes are moved.
    Target,
    /// The two primaries: their agents and their databases.
    Sides,
    /// One host with poolers, and the agents and databases of both clusters.
    PoolerAndSides,
}

/// All variants of [`Between`].
pub const BETWEEN: [Between; 7] = [
    Between::Leader,
    Between::Group,
    Between::Poolers,
    Between::Source,
    Between::Target,
    Between::Sides,
    Between::PoolerAndSides,
];

/// The direction in which packets are dropped. The first-named group of [`Between`] is the point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// In both directions.
    Both,
    /// The first group can receive but not send.
    Outbound,
    /// The first group can send but not receive.
    Inbound,
}

/// All variants of [`Direction`].
pub const DIRECTIONS: [Direction; 3] = [Direction::Both, Direction::Outbound, Direction::Inbound];

/// A cut at a failpoint.
pub type Partition = (&'static str, Between, Direction);

/// Returns every cut at every failpoint.
pub fn all() -> Vec<Partition> {
    let mut all = Vec::new();
    for place in COORDINATOR_FAILPOINTS {
        for between in BETWEEN {
            all.extend(DIRECTIONS.map(|direction| (place, between, direction)));
        }
    }
    all
}

/// Returns `count` cuts that the seed selects.
pub fn sample(seed: u64, count: usize) -> Vec<Partition> {
    let mut rng = StdRng::seed_from_u64(seed);
    all().sample(&mut rng, count).copied().collect()
}

/// Longest time that clients may wait while a cut lasts: the deadline of the pause in this scenario, plus the
/// time in which the agents find out which cluster is open.
pub const DEADLINE: Duration = Duration::from_secs(30);

/// Whether clients must be served while the cut lasts.
///
/// They must, except when the cluster that has to open cannot be notified:
/// - The target is cut off after the source was sealed. The coordinator still checks that the target is
///   reachable while it seals the source, so an earlier cut is noticed in time.
/// - The source is sealed, but its response does not arrive, and so no new connection to it succeeds either.
///   The source must not open on its own, because it cannot know the decision.
///
/// In these cases clients wait, or are served if the message arrived before the cut.
fn served_meanwhile((place, between, direction): Partition) -> bool {
    match between {
        Between::Target => !["switchover.sealed", "switchover.decided"].contains(&place),
        Between::Source if direction == Direction::Outbound => {
            !["switchover.fenced", "switchover.settled"].contains(&place)
        }
        _ => true,
    }
}

/// What a pooler's agent logs when a pause has expired and neither cluster is known to accept writes. Log lines
/// have no error code.
const WRITER_UNKNOWN: &str = "which cluster accepts writes";

/// Cuts the network once in one switchover, and checks the result. The switchover moves writes away from the
/// cluster that has them now, under a load of its own.
///
/// # Errors
/// When clients are not served again in time, when not exactly one cluster serves them, or when a transaction is
/// lost or doubled.
pub async fn survive(scenario: &mut Scenario, partition: Partition, number: i32) -> Result<()> {
    let survived = inject(scenario, partition, number).await;
    let restored = scenario.fleet.base.network.restore_all();
    scenario.explain(survived).await.and(restored)
}

async fn inject(scenario: &mut Scenario, partition: Partition, number: i32) -> Result<()> {
    let (place, between, direction) = partition;
    let from = scenario.writer(Duration::from_secs(30)).await?;
    let watch = scenario.watch_sides();
    scenario.load(load(number)).await?;
    scenario.write_more(30).await?;
    scenario.fleet.hold(COORDINATOR, place)?;
    let verb = begin(scenario, from);
    held(scenario, place, &verb).await?;
    let warnings = warnings_of_poolers(scenario)?;
    for (sender, receiver) in links(scenario, from, between, direction).await? {
        scenario.fleet.base.network.cut(&sender, &receiver)?;
    }
    scenario.fleet.release(COORDINATOR, place)?;
    if served_meanwhile(partition) {
        scenario.write_more_within(30, DEADLINE).await.context("while the cut lasts")?;
    } else {
        let (before, poolers) = (scenario.acknowledged(), scenario.fleet.poolers.len());
        let ended =
            eventually("the poolers to poll both clusters, or clients to be served", DEADLINE, || {
                let now = scenario.acknowledged();
                let warnings = warnings_of_poolers(scenario)
                    .map(|now| now.iter().zip(&warnings).filter(|(a, b)| a > b).count());
                async move { Ok((warnings? == poolers || now > before + 30).then_some(())) }
            });
        ended.await.context("while the cut lasts")?;
    }
    scenario.fleet.base.network.restore_all()?;
    // The failpoint of the cut decides whether the switchover succeeds or is aborted. Both are correct.
    verb.end(SWITCHOVER_TIMEOUT).await?;
    scenario.write_more_within(30, SERVICE_TIMEOUT).await.context("after the network was restored")?;
    let writer = at_rest(scenario).await?;
    scenario.write_more(30).await?;
    watch.end().await?;
    scenario.fleet.clear_failpoints()?;
    let records = scenario.stop_load().await?;
    scenario.prove_both_sides(writer, &records).await
}

/// Returns how often the agent of each pooler host has logged [`WRITER_UNKNOWN`] so far.
fn warnings_of_poolers(scenario: &Scenario) -> Result<Vec<usize>> {
    let count = |host: &str| -> Result<usize> {
        let log = scenario.fleet.base.join(format!("log/agent-{host}.log"));
        Ok(std::fs::read_to_string(log)?.matches(WRITER_UNKNOWN).count())
    };
    scenario.fleet.poolers.iter().map(|pooler| count(&pooler.name)).collect()
}

async fn links(scenario: &Scenario, from: Side, cut: Between, direction: Direction) -> Result<Vec<Link>> {
    let fleet = &scenario.fleet;
    let leader = member_host(fleet.leading_member().await?);
    let all_hosts: Vec<String> = fleet.host_names().into_iter().chain(fleet.member_hosts()).collect();
    ensure!(all_hosts.contains(&leader), "{leader} is not among {all_hosts:?}");
    let coordinators = fleet.member_hosts();
    let source = [scenario.leader(from).name.clone()];
    let target = [scenario.leader(from.other()).name.clone()];
    let poolers: Vec<String> = fleet.poolers.iter().map(|pooler| pooler.name.clone()).collect();
    let pooler = [poolers.first().context("no pooler")?.clone()];
    let sides = [source.clone(), target.clone()].concat();
    let (these, those) = match cut {
        Between::Leader => (vec![leader], all_hosts),
        Between::Group => (vec![leader], coordinators),
        Between::Poolers => (poolers, coordinators),
        Between::Source => (source.into(), coordinators),
        Between::Target => (target.into(), coordinators),
        Between::Sides => (source.into(), target.into()),
        Between::PoolerAndSides => (pooler.into(), sides),
    };
    Ok(match direction {
        Direction::Both => between(&these, &those, true),
        Direction::Outbound => between(&these, &those, false),
        Direction::Inbound => between(&those, &these, false),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cuts_and_samples_are_determined_by_the_seed() {
        let hosts = || ["a", "b", "c", "d"].map(String::from).to_vec();
        let days = |seed| {
            let mut weather = RandomCuts::new(seed, hosts());
            (0..20).map(|_| weather.next()).collect::<Vec<_>>()
        };
        assert_eq!(days(1), days(1));
        assert_ne!(days(1), days(2));
        let directions =
            |links: &Vec<Link>| links.iter().any(|(a, b)| links.contains(&(b.clone(), a.clone())));
        assert!(days(1).iter().any(directions) && !days(1).iter().all(directions));
        assert!(days(1).iter().all(|links| !links.is_empty() && links.iter().all(|(a, b)| a != b)));
        assert_eq!(sample(1, 4), sample(1, 4));
        assert_ne!(sample(1, 4), sample(2, 4));
        assert_eq!(all().len(), COORDINATOR_FAILPOINTS.len() * BETWEEN.len() * DIRECTIONS.len());
    }
}
