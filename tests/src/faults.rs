//! Faults during a switchover. A process is held or aborted at a failpoint, and another process may be killed
//! in the meantime.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;

use crate::harness::eventually;
use crate::harness::failpoints::COORDINATOR;
use crate::harness::pgleap::Running;
use crate::ledger;
use crate::scenario::Scenario;
use crate::switching::{ACCEPT_WATCHED, SWITCHOVER_TIMEOUT, Side, verb};

/// Failpoints of the coordinator, in the order in which a switchover reaches them.
pub const COORDINATOR_FAILPOINTS: [&str; 9] = [
    "switchover.armed",
    "switchover.paused",
    "switchover.fenced",
    "switchover.settled",
    "switchover.sealed",
    "switchover.decided",
    "switchover.led",
    "switchover.resumed",
    "switchover.followed",
];

/// Failpoints of agents, each with the host whose agent reaches it.
pub const AGENT_FAILPOINTS: [(&str, HostRole); 9] = [
    ("pooler.paused", HostRole::Pooler),
    ("side.fenced", HostRole::Source),
    ("side.marked", HostRole::Source),
    ("side.settled", HostRole::Target),
    ("side.sealed", HostRole::Source),
    ("side.led", HostRole::Target),
    ("pooler.resumed", HostRole::Pooler),
    ("side.followed", HostRole::Source),
    ("side.aborted", HostRole::Source),
];

/// A host, identified by its role in the switchover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostRole {
    /// The host of the primary that accepts writes at the beginning.
    Source,
    /// The host of the other primary.
    Target,
    /// A host with poolers.
    Pooler,
    /// Another host with poolers.
    SecondPooler,
    /// The host of the balancer.
    Balancer,
    /// The host of a standby in the cluster that is to accept writes.
    Replica,
}

/// What to kill and restart, or to freeze.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Victim {
    /// The coordinator.
    Coordinator,
    /// An agent.
    Agent(HostRole),
    /// A PgBouncer process.
    Pooler,
    /// The server that accepts writes at the beginning.
    Source,
    /// The server that is to accept writes.
    Target,
}

/// One fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The coordinator is held at a failpoint while a process is killed and restarted.
    Kill {
        /// Failpoint of the coordinator.
        place: &'static str,
        /// What to kill.
        victim: Victim,
    },
    /// The coordinator is held at a failpoint, and continues when a process has been frozen with SIGSTOP.
    Freeze {
        /// Failpoint of the coordinator.
        place: &'static str,
        /// What to freeze.
        victim: Victim,
    },
    /// Throughout the pause, a process runs for a twentieth of the time, as on an overloaded host.
    Starve(Victim),
    /// An agent dies at one of its own failpoints, and is restarted.
    AgentDies {
        /// Failpoint of the agent.
        place: &'static str,
        /// Which agent dies.
        role: HostRole,
    },
}

impl Fault {
    /// Returns the fault's name for messages. `PGLEAP_FAULTS` can select a single fault by this name.
    pub fn name(self) -> String {
        match self {
            Fault::Kill { place, victim } => format!("{place} {victim:?}"),
            Fault::Freeze { place, victim } => format!("{place} frozen {victim:?}"),
            Fault::Starve(victim) => format!("starved {victim:?}"),
            Fault::AgentDies { place, role } => format!("{place} dies {role:?}"),
        }
    }
}

/// Returns every crash.
pub fn all() -> Vec<Fault> {
    use HostRole::{Balancer, Pooler, Replica, SecondPooler, Source, Target};
    let agents = [Source, Target, Pooler, SecondPooler, Balancer, Replica].map(Victim::Agent);
    let victims = [Victim::Coordinator, Victim::Pooler, Victim::Source, Victim::Target];
    let victims: Vec<Victim> = victims.into_iter().chain(agents).collect();
    let kills = COORDINATOR_FAILPOINTS
        .iter()
        .flat_map(|place| victims.iter().map(|victim| Fault::Kill { place, victim: *victim }));
    let deaths = AGENT_FAILPOINTS.iter().map(|(place, role)| Fault::AgentDies { place, role: *role });
    kills.chain(deaths).collect()
}

/// The failpoints at which clients wait.
pub const PAUSE_FAILPOINTS: [&str; 6] = [
    "switchover.paused",
    "switchover.fenced",
    "switchover.settled",
    "switchover.sealed",
    "switchover.decided",
    "switchover.led",
];

/// Returns a freeze of each participant at one of those.
pub fn freezes(place: &'static str) -> Vec<Fault> {
    participants().map(|victim| Fault::Freeze { place, victim }).collect()
}

/// Returns the starvation of each participant, and of the coordinator.
pub fn starvations() -> Vec<Fault> {
    participants().chain([Victim::Coordinator]).map(Fault::Starve).collect()
}

fn participants() -> impl Iterator<Item = Victim> {
    let agents = [HostRole::Source, HostRole::Target, HostRole::Pooler].map(Victim::Agent);
    agents.into_iter().chain([Victim::Source, Victim::Target, Victim::Pooler])
}

/// Clients that need a starved process wait for its few steps, but for no retry of a call that timed out.
const STARVED_LIMIT: Duration = Duration::from_secs(60);

/// How long a starved process stands still, and then runs.
const STARVED_CYCLE: [(Signal, Duration); 2] =
    [(Signal::SIGSTOP, Duration::from_millis(950)), (Signal::SIGCONT, Duration::from_millis(50))];

/// Whether no client can be served without this process, if it freezes at that failpoint.
fn is_needed(victim: Victim, place: &str) -> bool {
    let is_sealed = PAUSE_FAILPOINTS[3..].contains(&place);
    match victim {
        Victim::Source | Victim::Agent(HostRole::Source) => !is_sealed,
        Victim::Agent(HostRole::Target) => is_sealed && place != "switchover.led",
        Victim::Target => is_sealed,
        Victim::Coordinator | Victim::Pooler | Victim::Agent(_) => false,
    }
}

/// `hold` of [`SHORT_DEADLINES`](crate::switching::SHORT_DEADLINES), and time for a busy machine.
const FREEZE_LIMIT: Duration = Duration::from_secs(12);

/// Returns the seed for random samples: the value of the environment variable, or 1.
pub fn seed(variable: &str) -> u64 {
    std::env::var(variable).ok().and_then(|seed| seed.parse().ok()).unwrap_or(1)
}

/// Returns `count` faults that the seed selects, in the order of [`all`].
pub fn sample(seed: u64, count: usize) -> Vec<Fault> {
    use rand::SeedableRng;
    use rand::seq::IteratorRandom;
    let mut rng = rand::rngs::StdRng::seed_from_u64(seed);
    let all = all();
    let mut chosen = (0..all.len()).sample(&mut rng, count);
    chosen.sort_unstable();
    chosen.into_iter().map(|index| all[index]).collect()
}

/// Timeout until clients are served again after the killed process was restarted.
pub const SERVICE_TIMEOUT: Duration = Duration::from_secs(30);

/// Causes one fault in one switchover, and checks the result. The switchover moves writes away from the cluster
/// that has them now, under a load of its own.
///
/// # Errors
/// When clients are not served again in time, when not exactly one cluster serves them, or when a transaction is
/// lost or doubled.
pub async fn survive(scenario: &mut Scenario, fault: Fault, number: i32) -> Result<()> {
    let survived = inject(scenario, fault, number).await;
    scenario.explain(survived).await
}

async fn inject(scenario: &mut Scenario, fault: Fault, number: i32) -> Result<()> {
    let from = scenario.writer(Duration::from_secs(30)).await?;
    let watch = scenario.watch_sides();
    scenario.load(load(number)).await?;
    scenario.write_more(30).await?;
    match fault {
        Fault::Kill { place, victim: Victim::Coordinator } => {
            scenario.fleet.abort(COORDINATOR, place)?;
            let verb = begin(scenario, from);
            dies(scenario, COORDINATOR, place, verb).await?;
        }
        Fault::Kill { place, victim } => {
            scenario.fleet.hold(COORDINATOR, place)?;
            let verb = begin(scenario, from);
            held(scenario, place, &verb).await?;
            kill_and_start(scenario, from, victim).await?;
            scenario.fleet.release(COORDINATOR, place)?;
            // Depending on the failpoint, the switchover succeeds or is aborted. Both are correct.
            verb.end(SWITCHOVER_TIMEOUT).await?;
        }
        Fault::Freeze { place, victim } => {
            scenario.fleet.hold(COORDINATOR, place)?;
            let verb = begin(scenario, from);
            held(scenario, place, &verb).await?;
            signal(scenario, from, victim, Signal::SIGSTOP)?;
            scenario.fleet.release(COORDINATOR, place)?;
            // For a process that is needed, this lets every deadline pass.
            let served = scenario.write_more_within(30, FREEZE_LIMIT).await;
            signal(scenario, from, victim, Signal::SIGCONT)?;
            if !is_needed(victim, place) {
                served.context("clients wait for a process that they do not need")?;
            }
            scenario.write_more_within(30, FREEZE_LIMIT).await.context("clients wait after the freeze")?;
            verb.end(SWITCHOVER_TIMEOUT).await?;
        }
        Fault::Starve(victim) => {
            let place = PAUSE_FAILPOINTS[0];
            scenario.fleet.hold(COORDINATOR, place)?;
            let verb = begin(scenario, from);
            held(scenario, place, &verb).await?;
            let is_needed = !matches!(victim, Victim::Pooler | Victim::Agent(HostRole::Pooler));
            let began = std::time::Instant::now();
            let served = async {
                scenario.fleet.release(COORDINATOR, place)?;
                scenario.write_more_within(30, if is_needed { STARVED_LIMIT } else { FREEZE_LIMIT }).await
            };
            let result = tokio::select! {
                biased;
                failed = starve(scenario, from, victim) => failed,
                served = served => served.context("clients wait too long"),
            };
            signal(scenario, from, victim, Signal::SIGCONT)?;
            result?;
            println!("clients were served after {:.1?}", began.elapsed());
            verb.end(SWITCHOVER_TIMEOUT).await?;
        }
        Fault::AgentDies { place, role } => {
            let host = host(scenario, from, role)?;
            if place == "side.aborted" {
                // Make the switchover fail, because only then does the agent reach this failpoint.
                scenario.fleet.fail(COORDINATOR, "switchover.fenced")?;
            }
            scenario.fleet.abort(&host, place)?;
            let verb = begin(scenario, from);
            dies(scenario, &host, place, verb).await?;
        }
    }
    scenario.write_more_within(30, SERVICE_TIMEOUT).await?;
    let writer = at_rest(scenario).await?;
    scenario.write_more(30).await?;
    watch.end().await?;
    scenario.fleet.clear_failpoints()?;
    let records = scenario.stop_load().await?;
    scenario.prove_both_sides(writer, &records).await?;
    if let Fault::Kill { victim: Victim::Source | Victim::Target, .. } = fault {
        scenario.poolers_admit_clients().await?;
    }
    Ok(())
}

/// Returns the options of a small load. Its workers' numbers are not used for any other fault.
pub fn load(number: i32) -> ledger::Options {
    ledger::Options {
        light: true,
        workers: 4,
        rate: 100.0,
        first_worker: 1000 + number * 10,
        ..ledger::Options::default()
    }
}

/// Starts the command that moves writes away from a cluster.
pub fn begin(scenario: &Scenario, from: Side) -> Running {
    // A logical copy to a managed server changes the OIDs of types.
    scenario.fleet.begin(&[verb(from), &scenario.fleet.name, "--accept", &format!("{ACCEPT_WATCHED},types")])
}

fn host(scenario: &Scenario, from: Side, role: HostRole) -> Result<String> {
    let fleet = &scenario.fleet;
    let name = match role {
        HostRole::Source => Some(&scenario.leader(from).name),
        HostRole::Target => Some(&scenario.leader(from.other()).name),
        HostRole::Pooler => fleet.poolers.first().map(|host| &host.name),
        HostRole::SecondPooler => fleet.poolers.get(1).map(|host| &host.name),
        HostRole::Balancer => fleet.balancer.as_ref().map(|balancer| &balancer.host),
        HostRole::Replica => {
            let nodes = if from == Side::Old { &fleet.new } else { &fleet.old.nodes };
            nodes.get(1).map(|node| &node.name)
        }
    };
    name.cloned().with_context(|| format!("the fleet has no host for {role:?}"))
}

/// Waits until the coordinator is held. Fails immediately if the command exits before.
pub async fn held(scenario: &Scenario, place: &str, verb: &Running) -> Result<()> {
    let come = eventually(&format!("the coordinator to reach {place}"), SWITCHOVER_TIMEOUT, || async {
        let held = scenario.fleet.is_held(COORDINATOR, place)?;
        Ok((held || verb.has_ended()).then_some(held))
    })
    .await?;
    ensure!(come, "pgleap {} ended before the coordinator reached {place}", verb.name);
    Ok(())
}

/// Waits until the process has exited at its failpoint, restarts it, and waits until the command exits.
pub async fn dies(scenario: &mut Scenario, process: &str, place: &str, verb: Running) -> Result<()> {
    let began = std::time::Instant::now();
    while !scenario.fleet.has_ended(process) {
        if began.elapsed() > SWITCHOVER_TIMEOUT
            || (verb.has_ended() && began.elapsed() > Duration::from_secs(20))
        {
            let ran = verb.end(SWITCHOVER_TIMEOUT).await?;
            bail!("{process} never reached {place}; the command exited with {}: {}", ran.code, ran.text());
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    scenario.fleet.start_daemon(process).await?;
    verb.end(SWITCHOVER_TIMEOUT).await.map(drop)
}

/// Returns only an error.
async fn starve(scenario: &Scenario, from: Side, victim: Victim) -> Result<()> {
    for (sent, duration) in STARVED_CYCLE.into_iter().cycle() {
        signal(scenario, from, victim, sent)?;
        tokio::time::sleep(duration).await;
    }
    Ok(())
}

fn signal(scenario: &Scenario, from: Side, victim: Victim, signal: Signal) -> Result<()> {
    match victim {
        Victim::Coordinator => scenario.fleet.signal_member(1, signal),
        Victim::Agent(role) => scenario.fleet.signal_agent(&host(scenario, from, role)?, signal),
        Victim::Pooler => scenario.fleet.poolers[0].poolers[0].signal(signal),
        Victim::Source => scenario.leader(from).signal_all(signal),
        Victim::Target => scenario.leader(from.other()).signal_all(signal),
    }
}

async fn kill_and_start(scenario: &mut Scenario, from: Side, victim: Victim) -> Result<()> {
    match victim {
        Victim::Coordinator => bail!("the coordinator is not killed while it is held"),
        Victim::Agent(role) => {
            let host = host(scenario, from, role)?;
            scenario.fleet.kill_agent(&host);
            scenario.fleet.start_agent(&host).await
        }
        Victim::Pooler => {
            let pooler = scenario.fleet.poolers[0].poolers[0].name.clone();
            scenario.fleet.kill_pooler(&pooler)?;
            scenario.fleet.start_pooler(&pooler).await
        }
        Victim::Source | Victim::Target => {
            let side = if victim == Victim::Source { from } else { from.other() };
            let server = scenario.leader(side).clone();
            server.kill().await?;
            server.start(&scenario.fleet.base).await
        }
    }
}

/// Waits for the state after any switchover: one cluster accepts writes, all poolers point to it, none is paused,
/// and the other cluster replicates from it. Returns the cluster that accepts writes.
pub async fn at_rest(scenario: &Scenario) -> Result<Side> {
    eventually("poolers, fences and replication to agree", SWITCHOVER_TIMEOUT, || async {
        let writer = scenario.writer(Duration::from_secs(5)).await?;
        scenario.follows(writer.other()).await?;
        scenario.poolers_point_to(writer).await?;
        Ok(Some(writer))
    })
    .await
    .context("after the fault")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_differ_by_seed_and_keep_the_order_of_the_matrix() {
        let all = all();
        assert_eq!(all.len(), COORDINATOR_FAILPOINTS.len() * 10 + AGENT_FAILPOINTS.len());
        let names: std::collections::BTreeSet<String> = all.iter().map(|fault| fault.name()).collect();
        assert_eq!(names.len(), all.len(), "two faults of one name");
        let place = |fault: &Fault| all.iter().position(|other| other == fault).unwrap();
        let (one, two) = (sample(1, 8), sample(2, 8));
        assert_eq!((one.len(), sample(1, 8)), (8, one.clone()));
        assert_ne!(one, two);
        assert!(one.iter().map(place).is_sorted());
    }
}
