//! The picture of the poolers, both clusters and their neighbors, with the flow of writes, reads and changes.

use maud::{Html, html};
use pgleap_common::units::bytes;
use pgleap_core::format;
use pgleap_core::plan::{OnHost, Phase, Side, TrafficTopology};
use pgleap_proto::fleet::OperationStatus;
use pgleap_proto::node::Node;
use pgleap_proto::states::OperationState;
use pgleap_proto::traffic::{Neighbors, Pooler, pooler};

use super::Cluster;
use super::state::Health;

pub(super) fn topology(cluster: &Cluster) -> Html {
    let (Some(topology), Some(operation), status) = (&cluster.topology, &cluster.operation, &cluster.status)
    else {
        return html! {};
    };
    let (writer, balancers) =
        (operation.traffic.writer, status.traffic.as_ref().map_or(&[][..], |traffic| &traffic.balancers));
    let (health, tone) = match status.state() {
        Some(OperationState::Switching) => ("changing direction", "busy"),
        _ if status.traffic.is_some() => Health::of(status).words_and_tone(),
        Some(OperationState::Stopped) => ("setup stopped", "bad"),
        _ if operation.phase() >= Some(Phase::Replicate) => ("being set up", "idle"),
        _ => ("not started yet", "idle"),
    };
    html! {
        h2 { "Topology" }
        div class="topology" {
            div class="box clients" {
                h3 { "Clients" }
                @if topology.poolers.is_empty() { span class="warn" { "connect directly: no pooler is declared" } }
                @for at in &topology.poolers { span class="chip" { (pooler_name(at)) } }
                @for at in &topology.balancers { span class="chip" { "HAProxy " (at.what.name) " on " (at.host) } }
            }
            @for side in [Side::Old, Side::New] {
                div class={ "flows " (side) } {
                    @if side == writer { span class="flow busy" { "writes" } }
                    @if balancers.is_empty() && side == writer { span class="flow" { "reads" } }
                    @for one in balancers {
                        @let on_new = if one.effective < 0 { i32::from(operation.traffic.reads) } else { one.effective };
                        @let share = if side == Side::New { on_new } else { 100 - on_new };
                        @if share > 0 {
                            span class="flow" {
                                (share) "% of reads" @if one.effective < 0 { " requested, not confirmed" }
                                @if balancers.len() > 1 { " (" (one.name) ")" }
                            }
                        }
                    }
                }
                div.box.writes[side == writer].(side.to_string()) {
                    h3 { "PostgreSQL " (cluster.major(side)) " " span class="dim" { (side) } }
                    ul class="rows" { @for (_, at) in topology.nodes.iter().filter(|(of, _)| *of == side) { (node(status, topology, (side, writer), at)) } }
                }
            }
            div class={ "replication to-" (writer.other()) " " (tone) } {
                span { "replication to " (cluster.major(writer.other())) } i {} strong { (health) }
            }
            @let moving = cluster.neighbors.as_ref().map(handed_over);
            @if moving.as_ref().is_some_and(|moving| !moving.is_empty()) {
                div class={ "neighbors " (writer) } {
                    h3 { "To be handed over" }
                    @for name in moving.iter().flatten() { span class="chip" { (name) } }
                }
            }
        }
        @if cluster.neighbors.is_none() { p class="dim" { "Logical consumers and subscriptions have not been inspected." } }
        @for one in balancers.iter().filter(|one| !one.being_looked_at && !one.reason.is_empty()) {
            p class="warn" { "Reads through " (one.name) ": " (one.reason) }
        }
    }
}

pub(super) fn pooler_name(at: &OnHost<Pooler>) -> String {
    let kind = match at.what.kind {
        Some(pooler::Kind::Pgbouncer(_)) => "PgBouncer",
        Some(pooler::Kind::Pgcat(_)) => "PgCat",
        Some(pooler::Kind::Pgdog(_)) => "PgDog",
        Some(pooler::Kind::Hook(_)) | None => "hook",
    };
    format!("{kind} {} on {}", at.what.name, at.host)
}

pub(super) fn handed_over(neighbors: &Neighbors) -> Vec<String> {
    let slots = neighbors.consumers.iter().map(|one| {
        format!("slot {} in {}{}", one.slot, one.database, if one.pid == 0 { " (not connected)" } else { "" })
    });
    slots
        .chain(
            neighbors
                .subscriptions
                .iter()
                .map(|one| format!("subscription {} in {}", one.name, one.database)),
        )
        .collect()
}

fn node(
    status: &OperationStatus,
    topology: &TrafficTopology,
    (side, writer): (Side, Side),
    at: &OnHost<Node>,
) -> Html {
    let (Node { name, address, .. }, port) = (&at.what, topology.port(&at.what, writer));
    let observed = status.traffic.iter().flat_map(|traffic| &traffic.nodes).find(|node| node.name == *name);
    let planned = if topology.leader(side).what.name == *name { "primary" } else { "standby" };
    html! {
        li {
            strong { (name) } " "
            @match observed.map(|node| (node.role.as_str(), node.being_looked_at)) {
                Some(("leader", _)) => "primary",
                Some(("standby", _)) => "standby",
                Some((_, true)) => span class="dim" { "being checked" },
                Some(("stopped", _)) => strong class="bad" { "stopped" },
                Some(_) => strong class="bad" { "state unknown" },
                None if side == Side::New => { "future " (planned) },
                None => (planned),
            }
            br; span class="dim" title={ "host " (at.host) } { (address) ":" (port) }
            @if let Some(node) = observed.filter(|node| !node.being_looked_at) {
                @if node.role == "unknown" { span class="dim" { (format::observed(node.age_seconds)) } }
                @else if side != writer || node.role != "leader" {
                    br;
                    @if node.lag_bytes < 0 { span class="bad" title=(node.reason) { "lag unknown" } }
                    @else { (bytes(node.lag_bytes.unsigned_abs())) " behind" }
                }
                @if node.fenced && node.role == "leader" { br; span class="dim" { "closed to clients" } }
                @if !node.strays.is_empty() { br; span class="bad" { (node.strays) } }
            }
        }
    }
}
