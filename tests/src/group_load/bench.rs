//! The two runs for each size of fleet. The first measures resource use without faults. In the second, the
//! leader is killed repeatedly.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use pgleap_proto::fleet::OperationEvent;

use super::arena::Arena;
use super::disk;
use super::failover::{Failover, kill_leader};
use super::figures::{Cost, Disturbed, Figures, Spread, Undisturbed};
use super::group::{Group, MEMBERS};
use super::layout::PROBE;
use super::load::{Load, prepare};
use super::probe::Probe;
use super::serve::Swarm;
use super::verify::History;

/// Longest wait until all operations are at their gates.
const READY_TIMEOUT: Duration = Duration::from_secs(1800);

/// Options of the benchmark.
#[derive(Debug, Clone)]
pub struct Options {
    /// Numbers of simulated agents, one for each size of fleet.
    pub sizes: Vec<usize>,
    /// Mean duration of a step in the first run. It is short, so that the run measures the coordinators.
    pub work: Duration,
    /// Mean duration of a step in the second run. It is long, so that steps are left after the last kill.
    pub long_work: Duration,
    /// How often the leader is killed in the second run.
    pub kills: u32,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            sizes: vec![10, 100, 1000],
            work: Duration::from_millis(5),
            long_work: Duration::from_millis(600),
            kills: 7,
        }
    }
}

/// Does both runs for one size.
pub async fn measure(arena: &Arena, agents: usize, options: &Options) -> Result<Figures> {
    let (undisturbed, steps) = undisturbed(arena, agents, options).await.context("undisturbed")?;
    let disturbed =
        disturbed(arena, agents, options.long_work, options.kills).await.context("with failovers")?;
    Ok(Figures { agents, operations: agents / 10 * 3, steps, undisturbed, disturbed })
}

async fn undisturbed(arena: &Arena, agents: usize, options: &Options) -> Result<(Undisturbed, u64)> {
    let swarm = Swarm::serve(arena, agents, options.work)?;
    let mut group = Group::begin(arena, &format!("load-{agents}")).await?;
    let operator = group.operator.clone();
    prepare(&operator, &swarm.layout).await?;
    let (leader, led, before) = (group.leader().await?, term(&group).await?, group.usage()?);
    let probe = Probe::begin(operator.clone());
    let load = Load::begin(&operator, &swarm).await?;
    load.wait_until_ready(&operator, &swarm, READY_TIMEOUT).await?;
    let latencies = probe.end().await?;
    let after = group.usage()?;
    let one_leader = term(&group).await? == led;
    let processes = before.iter().zip(&after).map(|((index, before), (_, after))| {
        Cost::between(*index, *index == leader && one_leader, *before, *after)
    });
    let processes = processes.collect();
    let events = operator.events().await?;
    let seconds = seconds_to_gates(&load, &events)?;
    let hosts = swarm.recorder.steps();
    let history = history(&load, &hosts, &events);
    let turnaround_ms = Spread::of(&history.turnarounds());
    must_hold(history.violations())?;
    let files = end(&mut group)?;
    let undisturbed = Undisturbed {
        start_seconds: load.start_seconds,
        seconds,
        steps_per_second: load.steps() as f64 / seconds,
        turnaround_ms,
        commit_ms: Spread::of(&latencies.commit),
        status_ms: Spread::of(&latencies.status),
        status_all_ms: Spread::of(&latencies.all),
        processes,
        files,
        one_leader,
    };
    Ok((undisturbed, load.steps()))
}

/// Runs a load in which leaders are killed. The kills are spread evenly over the steps. Each killed
/// coordinator is restarted before the next one is killed.
pub async fn disturbed(arena: &Arena, agents: usize, work: Duration, kills: u32) -> Result<Disturbed> {
    let swarm = Swarm::serve(arena, agents, work)?;
    let mut group = Group::begin(arena, &format!("deaths-{agents}")).await?;
    let operator = group.operator.clone();
    prepare(&operator, &swarm.layout).await?;
    let load = Load::begin(&operator, &swarm).await?;
    let mut failovers: Vec<Failover> = Vec::new();
    for kill in 1..=u64::from(kills) {
        let due = load.steps() * kill / (u64::from(kills) + 1);
        load.wait_runs(&operator, &swarm, due, READY_TIMEOUT).await?;
        let failover = kill_leader(&mut group, &swarm.recorder).await?;
        failovers.push(failover);
        group.restart(failover.killed - 1).await?;
    }
    load.wait_until_ready(&operator, &swarm, READY_TIMEOUT).await?;
    let events = operator.events().await?;
    let hosts = swarm.recorder.steps();
    let history = history(&load, &hosts, &events);
    let joined = history.joined();
    must_hold(history.violations())?;
    let (seconds, refused) = (seconds_to_gates(&load, &events)?, swarm.recorder.calls_rejected());
    end(&mut group)?;
    Ok(Disturbed { seconds, failovers, joined, refused })
}

fn history<'s>(
    load: &'s Load,
    hosts: &'s std::collections::BTreeMap<super::recorder::Key, super::recorder::StepRecord>,
    events: &'s [OperationEvent],
) -> History<'s> {
    History { operations: &load.operations, plans: &load.plans, hosts, events }
}

/// Returns the seconds from the first `start` until the last operation was at its gate, according to the
/// coordinators' log.
fn seconds_to_gates(load: &Load, events: &[OperationEvent]) -> Result<f64> {
    let gates = events.iter().filter(|event| event.kind == "waiting");
    let times = gates.map(|event| event.at.parse::<Timestamp>()).collect::<Result<Vec<_>, _>>()?;
    let last = times.into_iter().max().context("no operation reached its gate")?;
    Ok(last.duration_since(load.began).as_secs_f64())
}

/// Returns the Raft term. If two calls return the same term, one coordinator led all the time between them.
async fn term(group: &Group<'_>) -> Result<u64> {
    let reply = group.operator.status(PROBE).await?;
    Ok(reply.coordinator.context("the status names no coordinator")?.term)
}

fn must_hold(violations: Vec<String>) -> Result<()> {
    ensure!(violations.is_empty(), "{}", violations.join("\n"));
    Ok(())
}

/// Ends the group, and checks that all members have left the same log on the disk.
fn end(group: &mut Group<'_>) -> Result<Vec<disk::Stored>> {
    group.stop()?;
    let read = (0..MEMBERS).map(|index| disk::read(&group.file(index))).collect::<Result<Vec<_>>>()?;
    let (files, logs): (Vec<_>, Vec<_>) = read.into_iter().unzip();
    must_hold(disk::differences(&logs))?;
    Ok(files)
}
