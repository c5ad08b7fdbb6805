//! Adds to the status how old its facts are, and which of them are missing. Unknown is never shown as healthy.

use std::time::Duration;

use pgleap_core::apply_health::WAIT_FOR_TABLES;
use pgleap_core::format::seconds;
use pgleap_core::plan::TrafficTopology;
use pgleap_core::state::{Operation, Status as Lifecycle};
use pgleap_proto::fleet::suggestion::Subcommand;
use pgleap_proto::fleet::{FollowerProblem, OperationStatus, WalStatus};
use pgleap_proto::side::Side;
use pgleap_proto::traffic::KeptWal;
use pgleap_proto::{Code, Diagnostic, Next};
use tokio::time::Instant;

use crate::driver::{Fact, Freshness, MAX_FACT_AGE, TrafficNow, Unknown, guarded_nodes};

/// The times at which facts are evaluated.
#[derive(Debug, Clone, Copy)]
pub(super) struct Times {
    pub now: Instant,
    /// How long this Raft leader has monitored the operation in its current state.
    pub monitored: Duration,
    /// How long the operation has been in that state.
    pub in_state: Duration,
}

struct Missing<'t> {
    fact: Fact,
    name: &'t str,
    host: &'t str,
    unknown: Unknown,
}

/// Whether all nodes should be running and replicating: the operation is ready for switchover, has stopped then, or
/// repeats steps after a failover.
pub(super) fn is_monitored(operation: &Operation) -> bool {
    match operation.status {
        Lifecycle::Ready => true,
        Lifecycle::Running => operation.has_adopted(),
        Lifecycle::Stopped(_) => {
            operation.is_upgrading() && (operation.all_done() || operation.has_adopted())
        }
        _ => false,
    }
}

/// Adds a problem for each node or balancer about which a fact is overdue. Returns true if the operation is ready
/// for switchover and it is too early to say whether it is healthy.
pub(super) fn add(
    status: &mut OperationStatus,
    operation: &Operation,
    now: &TrafficNow,
    times: Times,
) -> bool {
    let freshness = &now.freshness;
    let Some(topology) = operation.plan.traffic_topology().filter(|_| operation.is_upgrading()) else {
        return false;
    };
    let missing = missing_facts(operation, &topology, freshness, times);
    if let Some(wal) = missing.iter().find(|one| one.fact == Fact::Wal).filter(|_| status.wal.is_none()) {
        let kept =
            KeptWal { node: wal.name.to_owned(), unknown: wal.unknown.why.clone(), ..KeptWal::default() };
        let kept_for = operation.traffic.writer.other().to_string();
        status.wal = Some(WalStatus { kept_for, kept: Some(kept), age_seconds: None });
    }
    let mut overdue: Vec<&Missing<'_>> = missing.iter().filter(|one| one.unknown.overdue).collect();
    // The first fact of a node explains its others, and an unreachable node explains the lag of the others.
    overdue.dedup_by_key(|one| (one.name, one.fact == Fact::Reads));
    overdue.sort_by_key(|one| one.fact);
    let problems: Vec<FollowerProblem> = overdue
        .into_iter()
        .map(|one| match now.hung.contains(one.name) && one.fact != Fact::Reads {
            true => FollowerProblem {
                message: format!(
                    "PostgreSQL on node {} does not respond; {}",
                    one.name,
                    effect(&topology, operation.traffic.writer, one.name)
                ),
                cure: format!(
                    "Its agent is running. Check the postmaster, and the load and the disks of host \"{}\".",
                    one.host
                ),
                ..problem(one, now)
            },
            false => problem(one, now),
        })
        .collect();

    let (is_ready, cluster) = (operation.status == Lifecycle::Ready, &operation.plan.cluster);
    // The steps or the switchover that have just completed are recent evidence, too.
    let lacks_evidence = times.in_state >= MAX_FACT_AGE
        && missing.iter().any(|one| freshness.is_stale(one.fact, one.name, times.now));
    if let Some(first) = problems.first().filter(|_| is_ready) {
        if !status.needs_attention {
            status.reason.clone_from(&first.message);
            status.diagnostic = Some(Diagnostic::new(Code::StateUnknown, &first.message));
            status.evidence =
                first.evidence.iter().cloned().chain([format!("hint: {}", first.cure)]).collect();
        }
        status.suggest(super::next::after_fixing(cluster));
    } else if is_ready && lacks_evidence && !status.needs_attention {
        status.reason = "the state of both clusters is being checked".to_owned();
        status.suggest(Next::run(Subcommand::Watch, cluster).options("--until-idle"));
    }
    status.needs_attention |= !problems.is_empty();
    status.problems.extend(problems);
    is_ready && !status.needs_attention && !missing.is_empty()
}

/// Sets the ages of the nodes, the balancers and the WAL figures.
pub(super) fn add_ages(status: &mut OperationStatus, freshness: &Freshness, now: Instant) {
    let age = |fact: Fact, name: &str| freshness.age(fact, name, now).map(|age| age.as_secs_f64());
    if let Some(wal) = &mut status.wal {
        wal.age_seconds = wal.kept.as_ref().and_then(|kept| age(Fact::Wal, &kept.node));
    }
    let Some(traffic) = &mut status.traffic else { return };
    for node in &mut traffic.nodes {
        node.age_seconds = age(Fact::Sample, &node.name);
    }
    for balancer in &mut traffic.balancers {
        balancer.age_seconds = age(Fact::Reads, &balancer.name);
    }
}

/// The facts that should be known in the operation's state and are not, by node.
fn missing_facts<'t>(
    operation: &Operation,
    topology: &'t TrafficTopology,
    freshness: &Freshness,
    times: Times,
) -> Vec<Missing<'t>> {
    let (writer, monitored, guarded) =
        (operation.traffic.writer, is_monitored(operation), guarded_nodes(operation));
    let mut required: Vec<(Fact, &'t str, &'t str)> = Vec::new();
    for (side, at) in &topology.nodes {
        let name = at.what.name.as_str();
        let is_primary = topology.leader(*side).what.name == name;
        let has_slots = *side == writer && guarded.iter().any(|one| one.what.name == name);
        let facts = [
            (Fact::Sample, monitored),
            (Fact::Server, monitored),
            (Fact::Lag, monitored && is_primary),
            (Fact::Apply, monitored && is_primary && *side != writer),
            // Polling starts when a step creates the slots, not at a change of state.
            (Fact::Wal, has_slots && freshness.was_polled(Fact::Wal, name)),
        ];
        let facts = facts.into_iter().filter(|(_, is_required)| *is_required);
        required.extend(facts.map(|(fact, _)| (fact, name, at.host.as_str())));
    }
    if operation.status == Lifecycle::Ready {
        required.extend(
            topology.balancers.iter().map(|at| (Fact::Reads, at.what.name.as_str(), at.host.as_str())),
        );
    }
    let has_primary = |host: &str| topology.old.host == host || topology.new.host == host;
    required.retain(|(_, _, host)| !operation.abandoned.contains(*host) || has_primary(host));
    let missing = required.into_iter().filter_map(|(fact, name, host)| {
        Some(Missing {
            fact,
            name,
            host,
            unknown: freshness.unknown(fact, name, times.monitored, times.now)?,
        })
    });
    missing.collect()
}

/// What the loss of a node means for clients and for the rollback.
fn effect(topology: &TrafficTopology, writer: Side, node: &str) -> &'static str {
    let is_primary = |side| topology.leader(side).what.name == node;
    match writer {
        _ if is_primary(writer) => "clients cannot write",
        Side::Old if is_primary(Side::New) => {
            "writes are not affected, but no switchover is possible until it has caught up"
        }
        Side::New if is_primary(Side::Old) => {
            "writes are not affected, but no rollback is possible until it has caught up"
        }
        _ => "it is a standby, so only its readers are affected",
    }
}

fn problem(missing: &Missing<'_>, now: &TrafficNow) -> FollowerProblem {
    let Missing { fact, name, host, unknown } = missing;
    let (what, check) = match fact {
        Fact::Sample => (format!("the state of node \"{name}\" is unknown"), "pgleap-agent"),
        Fact::Server => (format!("node \"{name}\" is stopped or does not respond"), "PostgreSQL"),
        Fact::Lag => {
            (format!("the lag of node \"{name}\" is unknown"), "the agent's connections to both primaries")
        }
        Fact::Apply => (format!("the apply state of node \"{name}\" is unknown"), "the agent's log"),
        Fact::Wal => (
            format!("the WAL retained on node \"{name}\" is unknown"),
            "pgleap-agent and the free disk space",
        ),
        Fact::Reads => (format!("the state of balancer \"{name}\" is unknown"), "pgleap-agent and HAProxy"),
    };
    // The age is not in the message, because `watch` prints a message again whenever it changes.
    let age = match unknown.age {
        Some(age) => format!("last known {} ago", seconds(age.as_secs_f64())),
        None => "never observed by the current Raft leader".to_owned(),
    };
    let awaits_resync = matches!(now.nodes.get(*name), Some(Ok(reply)) if reply.lag_awaits_resync);
    FollowerProblem {
        kind: "unknown".to_owned(),
        code: Code::StateUnknown.to_string(),
        message: format!("{what}: {}", unknown.why),
        evidence: vec![age],
        cure: if *fact == Fact::Lag && awaits_resync {
            WAIT_FOR_TABLES.to_owned()
        } else {
            format!("Check {check} on host \"{host}\".")
        },
        needs_attention: true,
        ..FollowerProblem::default()
    }
}

#[cfg(test)]
#[path = "unknown_tests.rs"]
pub(super) mod tests;
