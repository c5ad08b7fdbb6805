//! The part of the status screen about reads and writes.

use pgleap_common::units::{bytes, count};
use pgleap_proto::fleet::{BalancerStatus, NodeStatus, OperationStatus, TrafficStatus};
use pgleap_proto::timing::part_name;
use pgleap_proto::traffic::Comparison;

use super::format;
use super::output::{Out, Tone};
use super::status::label;
use super::switchover::{render_result, stage};

/// Whether the new cluster accepts writes.
pub(super) fn writes_on_new(operation: &OperationStatus) -> bool {
    operation.traffic.as_ref().is_some_and(|traffic| traffic.writer == "new")
}

/// Shows which cluster serves writes and reads, the switchover in progress, and the last one.
pub(super) fn render(out: &Out, traffic: &TrafficStatus, lines: &mut Vec<String>) {
    let counted = match traffic.switchovers {
        0 => String::new(),
        switchovers => format!("  ({})", count(switchovers, "switchover", "switchovers")),
    };
    let writer = out.paint(Tone::Strong, &format!("the {} cluster", traffic.writer));
    lines.push(format!("  {} go to {writer}{counted}", label(out, "writes")));
    for balancer in &traffic.balancers {
        lines.push(format!("  {} {}", label(out, "reads"), reads(out, traffic.reads, balancer)));
    }
    lines
        .extend(traffic.nodes.iter().map(|status| format!("  {} {}", label(out, "node"), node(out, status))));
    lines.extend(
        traffic.comparisons.iter().map(|result| format!("  {} {}", label(out, "rows"), rows(out, result))),
    );
    if let Some(current) = &traffic.switchover {
        let text = format!(
            "to the {} cluster by {}: attempt {} of {}, {}",
            current.to,
            current.by,
            current.tries,
            current.most,
            stage(current)
        );
        lines.push(format!("  {} {}", label(out, "switch"), out.paint(Tone::Warn, &text)));
        lines.extend(
            current.waiting.iter().map(|cause| format!("           {}", out.paint(Tone::Warn, cause))),
        );
        lines.extend(
            format::held_clients(&current.clients).map(|text| format!("  {} {text}", label(out, "clients"))),
        );
    }
    if let Some(last) = &traffic.last {
        let at = last.at.split('.').next().unwrap_or_default();
        lines.push(format!(
            "  {} {}",
            label(out, "last"),
            out.paint(Tone::Dim, &format!("{at} by {}", last.by))
        ));
        lines
            .extend(render_result(out, last).lines().map(|line| format!("           {}", line.trim_start())));
        let parts: Vec<String> = last
            .timings
            .iter()
            .filter(|part| !part.name.contains('.'))
            .map(|part| format!("{} {:.1} ms", part_name(&part.name), part.us as f64 / 1000.0))
            .collect();
        if !parts.is_empty() {
            lines.push(format!("           {}", out.paint(Tone::Dim, &parts.join(", "))));
        }
    }
}

fn reads(out: &Out, requested: u32, balancer: &BalancerStatus) -> String {
    let servers: Vec<String> = balancer
        .servers
        .iter()
        .map(|server| {
            let up = if server.up { "" } else { " down" };
            format!("{} {}{up}", server.server, server.weight)
        })
        .collect();
    if balancer.being_looked_at {
        return format!("{}: being checked, {requested}% requested on the new cluster", balancer.name);
    }
    let effective = match balancer.effective {
        ..0 => out.paint(Tone::Warn, "unknown"),
        percent => format!("{percent}%"),
    };
    let mut text = format!("{}: {effective} on the new cluster, {requested}% requested", balancer.name);
    if !servers.is_empty() {
        text.push_str(&out.paint(Tone::Dim, &format!("  ({})", servers.join(", "))));
    }
    if !balancer.reason.is_empty() {
        text.push_str(&format!("; {}", out.paint(Tone::Warn, &balancer.reason)));
    }
    text.push_str(&format::observed(balancer.age_seconds));
    text
}

/// The result of a comparison.
fn rows(out: &Out, comparison: &Comparison) -> String {
    let Comparison { seconds_ago, tables, differing, scope, unresolved_tables, .. } = comparison;
    let scope = if scope.is_empty() { String::new() } else { format!(" ({scope})") };
    let tables = count(*tables, "table", "tables");
    let result = match differing {
        0 if comparison.tables == 0 => format::NOT_COMPARED.to_owned(),
        0 => format!("{tables} identical on both clusters"),
        _ if comparison.unresolved == Some(0) => {
            format!("{differing} of {tables} differed, which is resolved")
        }
        _ => out.paint(Tone::Bad, &format!("{differing} of {tables} DIFFERENT")),
    };
    let open = match unresolved_tables.as_slice() {
        [] => String::new(),
        tables => format!("; still differing: {}", tables.join(", ")),
    };
    format!("compared {} ago{scope}: {result}{open}", format::seconds(*seconds_ago as f64))
}

fn node(out: &Out, node: &NodeStatus) -> String {
    let role = match node.role.as_str() {
        "leader" => "primary",
        "replica" => "standby",
        "unknown" if node.being_looked_at => "is being checked",
        other => other,
    };
    let mut text = format!("{} ({}) {role}", node.name, node.side);
    if node.fenced {
        text.push_str(", fenced");
    }
    match u64::try_from(node.lag_bytes) {
        Ok(lag) => {
            text.push_str(&format!(", {} behind", bytes(lag)));
            if node.lag_ms >= 0 {
                text.push_str(&format!(" ({})", format::seconds(node.lag_ms as f64 / 1000.0)));
            }
        }
        Err(_) if node.reason.is_empty() || node.being_looked_at => {}
        Err(_) => text.push_str(&format!("; {}", out.paint(Tone::Warn, &node.reason))),
    }
    if !node.strays.is_empty() {
        text.push_str(&format!("; {}", out.paint(Tone::Warn, &node.strays)));
    }
    text.push_str(&format::observed(node.age_seconds));
    text
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::LastSwitchover;
    use pgleap_proto::traffic::Timing;

    use super::*;

    #[test]
    fn every_line_of_the_last_switchover_is_indented() {
        let last =
            Some(LastSwitchover { decided: true, connect_to: "host=n1".into(), ..LastSwitchover::default() });
        let mut lines = Vec::new();
        render(&Out::captured(false), &TrafficStatus { last, ..TrafficStatus::default() }, &mut lines);
        assert!(lines.join("\n").contains("\n           no pooler"), "{lines:#?}");
    }

    #[test]
    fn parts_of_the_pause_have_their_documented_names() {
        let names = ["pause", "fence", "fence.clients", "settle", "seal", "decide", "lead", "resume"];
        let timings = names.map(|name| Timing { name: name.into(), us: 1000 }).into();
        let last = Some(LastSwitchover { timings, ..LastSwitchover::default() });
        let mut lines = Vec::new();
        render(&Out::captured(false), &TrafficStatus { last, ..TrafficStatus::default() }, &mut lines);
        let parts = lines.last().unwrap().trim().replace(" 1.0 ms", "");
        assert_eq!(parts, "pause, lock out, catch up, confirm, decision, open, resume");
    }
}
