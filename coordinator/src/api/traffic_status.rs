//! Which cluster receives writes and reads, and the progress of a switchover, for the status.

use std::time::Duration;

use pgleap_proto::fleet::{BalancerStatus, LastSwitchover, NodeStatus, SwitchoverStatus, TrafficStatus};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Comparison, ObserveReply, RouteReadsReply};

use super::unknown_status::is_monitored;
use crate::driver::{STALE, TrafficNow, local_writes};
use pgleap_core::codes::{Occasion, shown};
use pgleap_core::plan::{Phase, Side, TrafficTopology};
use pgleap_core::state::{Operation, StepState, Traffic};

/// How long agents and HAProxy's checks may lack results after the operation became ready for switchover, or
/// after a switchover.
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// None before the phase `route` has started, and for plans without that phase.
pub(super) fn present(operation: &Operation, now: &TrafficNow, monitored: Duration) -> Option<TrafficStatus> {
    let topology = operation.plan.traffic_topology()?;
    let started = |step: &pgleap_core::plan::PlannedStep| {
        let record = operation.steps.get(&step.id);
        step.phase == Phase::Route && record.is_some_and(|record| record.state != StepState::Pending)
    };
    if !operation.plan.steps.iter().any(started) {
        return None;
    }
    let Traffic { writer, reads, count, .. } = operation.traffic;
    let settled = is_monitored(operation) && monitored > GRACE_PERIOD;
    Some(TrafficStatus {
        writer: writer.to_string(),
        switchovers: count,
        reads: u32::from(reads),
        switchover: switchover(operation, now),
        last: operation.traffic.last.as_ref().map(|known| {
            let is_direct = known.decided && topology.poolers.is_empty() && !topology.swaps_ports();
            let connect_to = if is_direct { topology.address(writer) } else { String::new() };
            LastSwitchover { connect_to, ..last(known) }
        }),
        balancers: topology.balancers.iter().map(|at| balancer(&at.what.name, now, settled)).collect(),
        nodes: nodes(&topology, now, settled, operation.traffic.switchover.is_some()),
        comparisons: comparisons(now),
        earlier: operation.traffic.earlier.iter().map(|known| last(known)).collect(),
        max_lag_bytes: operation.plan.traffic.lag.max_lag_bytes,
        max_lag_ms: operation.plan.traffic.lag.max_lag_ms.unwrap_or(0),
    })
}

/// The progress of the switchover, and the evidence of its latest failure.
pub(super) fn reason(operation: &Operation) -> (String, Vec<String>) {
    let Some(switchover) = &operation.traffic.switchover else { return (String::new(), Vec::new()) };
    let (to, from) = (switchover.to, switchover.to.other());
    if switchover.served {
        let text = format!(
            "the {to} cluster accepts writes, and reverse replication to the {from} cluster has not started yet; \
             if it cannot start, \"pgleap finish\" completes the operation without it"
        );
        return (text, switchover.evidence.clone());
    }
    let latest = if switchover.reason.is_empty() {
        String::new()
    } else {
        format!("; latest attempt: {}", switchover.reason)
    };
    let text = format!(
        "switching over to the {} cluster: attempt {} of {}, {}{latest}",
        switchover.to,
        switchover.tries,
        switchover.most,
        switchover.stage.name()
    );
    (text, switchover.evidence.clone())
}

fn switchover(operation: &Operation, now: &TrafficNow) -> Option<SwitchoverStatus> {
    let known = operation.traffic.switchover.as_ref()?;
    Some(SwitchoverStatus {
        to: known.to.to_string(),
        stage: known.stage.name().to_owned(),
        tries: known.tries,
        most: known.most,
        by: known.by.clone(),
        reason: known.reason.to_string(),
        diagnostic: (!known.reason.is_empty()).then(|| known.reason.diagnostic()),
        evidence: known.evidence.clone(),
        clients: Vec::new(),
        waiting: now.waiting.values().map(|waiting| waiting.why.to_string()).collect(),
    })
}

fn last(known: &pgleap_core::state::traffic::LastSwitchover) -> LastSwitchover {
    LastSwitchover {
        to: known.to.to_string(),
        decided: known.decided,
        at: known.at.to_string(),
        by: known.by.clone(),
        tries: known.tries,
        reason: known.reason.to_string(),
        diagnostic: (!known.reason.is_empty()).then(|| known.reason.diagnostic()),
        evidence: known.evidence.clone(),
        pause_ms: known.pause_us.map_or(-1.0, |us| us as f64 / 1000.0),
        code: shown(Occasion::Attempt, &known.reason.diagnostic()),
        timings: known.timings.clone(),
        longest_wait_ms: known.longest_us.map(|us| us as f64 / 1000.0),
        connect_to: String::new(),
        notes: known.notes.clone(),
    }
}

fn balancer(name: &str, now: &TrafficNow, settled: bool) -> BalancerStatus {
    let found = now.balancers.get(name);
    let is_pending = match found {
        Some(Ok(reply)) => !settled && !reply.reason.is_empty(),
        Some(Err(_)) => false,
        None => !settled,
    };
    let (effective, reason, servers) = match found {
        Some(Ok(RouteReadsReply { servers, effective_percent, reason })) => {
            (i32::try_from(*effective_percent).unwrap_or(-1), reason.clone(), servers.clone())
        }
        Some(Err(why)) => (-1, why.clone(), Vec::new()),
        None => (-1, "not polled yet".to_owned(), Vec::new()),
    };
    BalancerStatus {
        name: name.to_owned(),
        effective,
        reason,
        servers,
        being_looked_at: is_pending,
        age_seconds: None,
    }
}

/// The latest complete and the latest partial comparison. After a switchover, they are on different hosts.
fn comparisons(now: &TrafficNow) -> Vec<Comparison> {
    let all = now.nodes.values().flatten().flat_map(|reply| reply.comparisons.clone());
    let mut all: Vec<Comparison> = all.collect();
    all.sort_by_key(|comparison| comparison.seconds_ago);
    let (mut whole, mut part) = (all.clone(), all);
    whole.retain(|comparison| comparison.scope.is_empty());
    part.retain(|comparison| !comparison.scope.is_empty());
    let mut latest: Vec<Comparison> = whole.into_iter().take(1).chain(part.into_iter().take(1)).collect();
    latest.sort_by_key(|comparison| comparison.seconds_ago);
    latest
}

fn nodes(topology: &TrafficTopology, now: &TrafficNow, settled: bool, is_switching: bool) -> Vec<NodeStatus> {
    let one = |side: Side, node: &Node| {
        let (name, scope) = (&node.name, scope(node));
        let unknown = |reason: &str| NodeStatus {
            name: name.to_owned(),
            side: side.to_string(),
            role: "unknown".to_owned(),
            fenced: false,
            lag_bytes: -1,
            lag_ms: -1,
            reason: reason.to_owned(),
            being_looked_at: false,
            strays: String::new(),
            scope: scope.clone(),
            age_seconds: None,
            fence_unknown: true,
        };
        match now.nodes.get(name) {
            None => NodeStatus { being_looked_at: !settled, ..unknown("not polled yet") },
            Some(Err(why)) if is_switching && why == STALE => {
                NodeStatus { being_looked_at: true, ..unknown("not polled during a switchover") }
            }
            Some(Err(why)) => unknown(why),
            Some(Ok(observation)) => {
                let ObserveReply { running, in_recovery, fenced, lag_bytes, lag_ms, reason, strays, .. } =
                    observation.clone();
                let strays = local_writes::summary(&strays);
                let role = match (running, in_recovery) {
                    (false, _) => "stopped",
                    (true, true) => "standby",
                    (true, false) => "leader",
                };
                let (name, side, role) = (name.to_owned(), side.to_string(), role.to_owned());
                let being_looked_at = !settled && running && lag_bytes < 0;
                NodeStatus {
                    name,
                    side,
                    role,
                    fenced,
                    lag_bytes,
                    lag_ms,
                    reason,
                    being_looked_at,
                    strays,
                    scope,
                    age_seconds: None,
                    fence_unknown: !fenced && !observation.open,
                }
            }
        }
    };
    topology.nodes.iter().map(|(side, at)| one(*side, &at.what)).collect()
}

/// Patroni's name for the cluster of a node. Empty: it is not managed by Patroni.
pub(super) fn scope(node: &Node) -> String {
    node.patroni.as_ref().map(|patroni| patroni.scope.clone()).unwrap_or_default()
}
