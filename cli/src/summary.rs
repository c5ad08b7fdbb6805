//! Many operations on one screen: counts, rollouts with their waves, what operations wait for, and a line for
//! each operation that needs attention.

use pgleap_proto::fleet::{FleetSummary, OperationStatus, RolloutStatus, StateCount, StatusReply};
use pgleap_proto::states::{OperationState, RolloutState, WaveState};

use super::output::{Out, Tone};
use super::status::label;
use pgleap_core::codes::with_code;

/// Up to this many operations are shown in full.
pub(super) const MAX_DETAILED_OPERATIONS: usize = 4;
/// The maximum number of operations that get their own line.
const MAX_LINES: usize = 30;

/// The screen for many operations.
pub(super) fn render(out: &Out, reply: &StatusReply, lines: &mut Vec<String>) {
    let Some(summary) = &reply.summary else { return };
    let total = reply.operations.len();
    lines.push(format!(
        "{}  {}",
        out.paint(Tone::Strong, &format!("{total} operations")),
        state_counts(out, &summary.states)
    ));
    let limit = match summary.limit {
        0 => String::new(),
        limit => format!(" of at most {limit}"),
    };
    lines.push(format!(
        "  {} {}{limit} being prepared for switchover",
        label(out, "active"),
        summary.working
    ));
    for rollout in &summary.rollouts {
        render_rollout(out, rollout, lines);
    }
    render_waiting(out, summary, lines);
    lines.push(String::new());
    // Operations that need an operator come first. Queued ones appear only in the counts above.
    let mut shown: Vec<&OperationStatus> =
        reply.operations.iter().filter(|operation| priority(operation) < LOWEST_PRIORITY).collect();
    shown.sort_by_key(|operation| priority(operation));
    lines.extend(shown.iter().take(MAX_LINES).map(|operation| line(out, operation)));
    if shown.len() > MAX_LINES {
        lines.push(format!("… and {} more; \"pgleap status --json\" lists all", shown.len() - MAX_LINES));
    }
    lines.push(format!("  {} {}", label(out, "next"), out.paint(Tone::Strong, "pgleap status CLUSTER")));
}

/// The [`priority`] of operations that get no line.
const LOWEST_PRIORITY: u8 = 5;

fn priority(operation: &OperationStatus) -> u8 {
    match operation.state() {
        Some(OperationState::Stopped) => 0,
        _ if operation.needs_attention => 1,
        Some(OperationState::Switching | OperationState::Finishing | OperationState::Cancelling) => 1,
        _ if !operation.held.is_empty() => 2,
        Some(OperationState::Running) => 3,
        Some(OperationState::Waiting) => 4,
        _ => LOWEST_PRIORITY,
    }
}

fn line(out: &Out, operation: &OperationStatus) -> String {
    let tone = match operation.state() {
        Some(OperationState::Stopped) => Tone::Bad,
        Some(OperationState::Cancelling | OperationState::Switching | OperationState::Finishing) => {
            Tone::Warn
        }
        _ if operation.needs_attention => Tone::Bad,
        _ => Tone::Good,
    };
    let wave = if operation.wave > 0 { format!("wave {}", operation.wave) } else { String::new() };
    let state = out.paint(tone, &format!("{:<10}", operation.state));
    let steps = format!("{}/{}", operation.steps_done, operation.steps_total);
    let cluster = pgleap_core::format::labelled(&operation.cluster, operation.rehearsal);
    let mut text = format!("  {cluster:<24} {state} {:<10} {steps:<7} {wave:<8}", operation.phase);
    if (!operation.is(OperationState::Waiting) || operation.needs_attention) && !operation.reason.is_empty() {
        text.push_str(&format!(" {}", with_code(&operation.reason, &operation.code)));
    } else if !operation.held.is_empty() {
        text.push_str(&format!(" {}", operation.held));
    }
    let mut text = text.trim_end().to_owned();
    if operation.is(OperationState::Stopped) {
        text.push_str(&format!("\n{:27}{}", "", out.paint(Tone::Strong, &operation.next)));
    }
    text
}

fn render_rollout(out: &Out, rollout: &RolloutStatus, lines: &mut Vec<String>) {
    let tone = match rollout.state() {
        Some(RolloutState::Stopped) => Tone::Bad,
        Some(RolloutState::Held) => Tone::Warn,
        _ => Tone::Good,
    };
    let started = rollout.started_at.split('.').next().unwrap_or_default();
    lines.push(String::new());
    lines.push(format!(
        "{}  {}  since {started} by {}",
        out.paint(Tone::Strong, &rollout.rollout),
        out.paint(tone, &rollout.state),
        rollout.started_by
    ));
    for (n, wave) in (1..).zip(&rollout.waves) {
        let icon = match wave.state() {
            Some(WaveState::Passed) => out.paint(Tone::Good, "✓"),
            Some(WaveState::Open) => out.paint(Tone::Strong, "▸"),
            _ => out.paint(Tone::Dim, "·"),
        };
        let name = label(out, &format!("wave {n}"));
        lines.push(format!("  {name} {icon} {:<4} {}", wave.total, state_counts(out, &wave.states)));
    }
    if !rollout.reason.is_empty() {
        lines.push(format!("  {} {}", label(out, "waiting"), out.paint(tone, &rollout.reason)));
    }
    if !rollout.next.is_empty() {
        lines.push(format!("  {} {}", label(out, "next"), out.paint(Tone::Strong, &rollout.next)));
    }
}

fn render_waiting(out: &Out, summary: &FleetSummary, lines: &mut Vec<String>) {
    let queue = summary.waiting.iter().take(MAX_LINES);
    let mut queue = queue.filter(|waiting| waiting.count > 0).peekable();
    if queue.peek().is_some() {
        lines.push(String::new());
    }
    for waiting in queue {
        let more = usize::try_from(waiting.count).unwrap_or_default().saturating_sub(waiting.clusters.len());
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        let clusters = waiting.clusters.join(", ");
        lines.push(format!(
            "  {} {}: {}{more}",
            label(out, "waiting"),
            out.paint(Tone::Warn, &waiting.reason),
            clusters
        ));
    }
}

fn state_counts(out: &Out, states: &[StateCount]) -> String {
    let one = |state: &StateCount| {
        let text = format!("{} {}", state.count, state.state);
        match state.state() {
            Some(OperationState::Stopped) => out.paint(Tone::Bad, &text),
            Some(OperationState::Cancelled | OperationState::Cancelling | OperationState::Switching) => {
                out.paint(Tone::Warn, &text)
            }
            _ => text,
        }
    };
    states.iter().map(one).collect::<Vec<_>>().join("  ")
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::{Waiting, WaveStatus};

    use super::*;

    fn states(counts: &[(&str, u32)]) -> Vec<StateCount> {
        counts.iter().map(|(state, count)| StateCount { state: (*state).into(), count: *count }).collect()
    }

    #[test]
    fn three_hundred_operations_fit_on_a_screen() {
        let operation = |n: usize| {
            let (state, reason, next) = match n {
                0 => ("waiting", "burn-in", "pgleap switchover c000"),
                1 => ("stopped", "seed.clone_node: disk full on db2", "pgleap retry c001-000001"),
                2..20 => ("running", "", "pgleap watch"),
                _ => ("queued", "wave 2 of 3 of rollout-1 comes first", "pgleap watch"),
            };
            OperationStatus {
                cluster: format!("c{n:03}"),
                state: state.into(),
                phase: if n < 20 { "seed".into() } else { String::new() },
                wave: 1 + u32::from(n > 0),
                steps_done: 3,
                steps_total: 40,
                reason: reason.into(),
                next: next.into(),
                ..OperationStatus::default()
            }
        };
        let wave = |state: &str, total, counts: &[(&str, u32)]| WaveStatus {
            state: state.into(),
            total,
            states: states(counts),
        };
        let rollout = RolloutStatus {
            rollout: "rollout-4be1c0".into(),
            started_at: "2026-11-28T21:00:00.5Z".into(),
            started_by: "operator alice".into(),
            state: "stopped".into(),
            reason: "wave 2 of 3 failed: c001-000001; no later wave starts".into(),
            next: "pgleap retry c001-000001   (or continue without it: pgleap proceed rollout-4be1c0)".into(),
            suggestions: Vec::new(),
            waves: vec![
                wave("passed", 1, &[("waiting", 1)]),
                wave("open", 19, &[("running", 18), ("stopped", 1)]),
                wave("waiting", 280, &[("queued", 280)]),
            ],
        };
        let waiting = Waiting {
            reason: "wave 2 of 3 of rollout-1 comes first".into(),
            count: 280,
            clusters: vec!["c020".into(), "c021".into()],
        };
        let summary = FleetSummary {
            states: states(&[("queued", 280), ("running", 18), ("waiting", 1), ("stopped", 1)]),
            working: 19,
            limit: 20,
            rollouts: vec![rollout],
            waiting: vec![waiting],
        };
        let operations = (0..300).map(operation).collect();
        let reply = StatusReply { operations, summary: Some(summary), ..StatusReply::default() };
        let mut lines = Vec::new();
        render(&Out::new(false), &reply, &mut lines);
        pgleap_core::golden::check("cli/src/golden/summary.txt", &(lines.join("\n") + "\n"));
    }
}
