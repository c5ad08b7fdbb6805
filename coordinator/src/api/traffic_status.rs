//! Which side takes writes and reads, and how far a switchover is, for the status screen.

use jiff::{SignedDuration, Timestamp};
use pgleap_proto::fleet::{BalancerStatus, LastSwitchover, NodeStatus, SwitchoverStatus, TrafficStatus};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Comparison, ObserveReply, RouteReadsReply};

use pgleap_core::codes::{Occasion, code};
use crate::driver::{TrafficNow, strays};
use pgleap_core::plan::{Phase, Side, TrafficTopology};
use pgleap_core::state::{Operation, Status as Stands, StepState, Traffic};

/// How long agents and HAProxy's checks may lack answers after the operation reached the gate or the writes
/// moved.
const SETTLES: SignedDuration = SignedDuration::from_secs(10);

/// None before the phase that makes traffic movable has begun, and for plans without that phase.
pub(super) fn present(operation: &Operation, now: &TrafficNow, at: Timestamp) -> Option<TrafficStatus> {
    let topology = operation.plan.traffic_topology()?;
    let begun = |step: &pgleap_core::plan::PlannedStep| {
        let record = operation.steps.get(&step.id);
        step.phase == Phase::Route && record.is_some_and(|record| record.state != StepState::Pending)
    };
    if !operation.plan.steps.iter().any(begun) {
        return None;
    }
    let Traffic { writer, reads, count, .. } = operation.traffic;
    // The coordinator watches the nodes only at the gate.
    let settled = operation.status == Stands::AtGate && at.duration_since(operation.status_since) > SETTLES;
    Some(TrafficStatus {
        writer: writer.to_string(),
        switchovers: count,
        reads: u32::from(reads),
        switchover: switchover(operation, now),
        last: operation.traffic.last.as_ref().map(|known| {
            let is_direct = known.decided && topology.poolers.is_empty();
            let connect_to = if is_direct { topology.address(writer) } else { String::new() };
            LastSwitchover { connect_to, ..last(known) }
        }),
        balancers: topology.balancers.iter().map(|at| balancer(&at.what.name, now, settled)).collect(),
        nodes: nodes(&topology, now, settled),
        comparisons: comparisons(now),
        earlier: operation.traffic.earlier.iter().map(|known| last(known)).collect(),
        max_lag_bytes: operation.plan.traffic.max_lag_bytes,
    })
}

/// How far the switchover is, and why.
pub(super) fn reason(operation: &Operation) -> (String, Vec<String>) {
    let Some(switchover) = &operation.traffic.switchover else { return (String::new(), Vec::new()) };
    let (to, from) = (switchover.to, switchover.to.other());
    if switchover.served {
        let text = format!(
            "writes go to the {to} cluster, which serves its clients, and the {from} one is to follow it; if it never does any more, \
             `pgleap finish` gives up the way back"
        );
        return (text, switchover.evidence.clone());
    }
    let latest = if switchover.reason.is_empty() {
        String::new()
    } else {
        format!("; the latest try: {}", switchover.reason)
    };
    let text = format!(
        "writes are to go to the {} cluster: try {} of {}, {}{latest}",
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
        reason: known.reason.clone(),
        evidence: known.evidence.clone(),
        clients: Vec::new(),
        waiting: now.waiting.values().map(|waiting| waiting.why.clone()).collect(),
    })
}

fn last(known: &pgleap_core::state::traffic::LastSwitchover) -> LastSwitchover {
    LastSwitchover {
        to: known.to.to_string(),
        decided: known.decided,
        at: known.at.to_string(),
        by: known.by.clone(),
        tries: known.tries,
        reason: known.reason.clone(),
        evidence: known.evidence.clone(),
        pause_ms: known.pause_us.map_or(-1.0, |us| us as f64 / 1000.0),
        code: code(Occasion::Try, &known.reason),
        timings: known.timings.clone(),
        longest_wait_ms: known.longest_us.map(|us| us as f64 / 1000.0),
        connect_to: String::new(),
    }
}

fn balancer(name: &str, now: &TrafficNow, settled: bool) -> BalancerStatus {
    let found = now.balancers.get(name);
    let being_looked_at = match found {
        Some(Ok(reply)) => !settled && !reply.reason.is_empty(),
        Some(Err(_)) => false,
        None => true,
    };
    let (effective, reason, servers) = match found {
        Some(Ok(RouteReadsReply { servers, effective_percent, reason })) => {
            (i32::try_from(*effective_percent).unwrap_or(-1), reason.clone(), servers.clone())
        }
        Some(Err(why)) => (-1, why.clone(), Vec::new()),
        None => (-1, "not asked yet".to_owned(), Vec::new()),
    };
    BalancerStatus { name: name.to_owned(), effective, reason, servers, being_looked_at }
}

/// The latest comparisons of everything and of a part. After a switchover, another host has made them.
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

fn nodes(topology: &TrafficTopology, now: &TrafficNow, settled: bool) -> Vec<NodeStatus> {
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
        };
        match now.nodes.get(name) {
            None => NodeStatus { being_looked_at: true, ..unknown("not asked yet") },
            Some(Err(why)) => unknown(why),
            Some(Ok(seen)) => {
                let ObserveReply { running, in_recovery, fenced, lag_bytes, lag_ms, reason, strays, .. } =
                    seen.clone();
                let strays = strays::summary(&strays);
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
                }
            }
        }
    };
    topology.nodes.iter().map(|(side, at)| one(*side, &at.what)).collect()
}

/// Patroni's name for the cluster of a node. Empty: no Patroni runs it.
pub(super) fn scope(node: &Node) -> String {
    node.patroni.as_ref().map(|patroni| patroni.scope.clone()).unwrap_or_default()
}
