//! One cluster: what to do next, phases and steps, the old and the new cluster, the pauses, and the events.

use maud::{Markup, html};
use pgleap_common::tls::Role;
use pgleap_common::units::{bytes, count};
use pgleap_proto::fleet::{NodeStatus, OperationStatus, PageReply, StepStatus};
use pgleap_proto::states::{DatabaseState, OperationState, StepState};

use super::pauses::pauses;
use super::{Refresh, badge, lines, needs_attention, page, path, prose, time};
use crate::api::seconds_left;
use crate::web::actions::{Action, has_moved};
use crate::web::login::Visitor;
use pgleap_core::codes::with_code;
use pgleap_core::format;
use pgleap_core::state::events::Events;

/// How many of the newest events the page shows.
const EVENTS: usize = 12;

pub(in crate::web) fn operation(
    visitor: &Visitor,
    status: &OperationStatus,
    events: Option<&Events>,
) -> PageReply {
    let active = !status.steps.is_empty() && status.over.is_empty();
    // The parts keep their places, so that the script replaces none because another one has appeared.
    let main = html! {
        h1 { (status.cluster) " " span class="dim" { (status.old_major) " → " (status.new_major) } " " (badge(status)) }
        (next(visitor, status))
        section { @if active { (phases(status)) } }
        div class="columns" { @if active { (side(status, false)) (side(status, true)) (health(status)) } }
        section { (pauses(status, None)) }
        section {
            @if let Some(events) = events {
                h2 { "Events " span class="dim" { "UTC" } }
                ul class="rows" {
                    @for event in events.iter().rev().take(EVENTS) {
                        li {
                            (time(&event.at.to_string())) " " strong { (event.kind) } " " (event.step) " "
                            (with_code(&event.message, &events.code(event))) " "
                            span class="dim" { (event.by) }
                        }
                    }
                }
            }
        }
    };
    page(&format!("{} {}", status.cluster, status.state), Some(visitor), Refresh::Live, main)
}

fn next(visitor: &Visitor, status: &OperationStatus) -> Markup {
    let switchover = status.traffic.as_ref().and_then(|traffic| traffic.switchover.as_ref());
    let is_blocker = |message: &str| {
        status
            .blockers
            .iter()
            .filter_map(|blocker| blocker.diagnostic.as_ref())
            .any(|one| one.message == message)
    };
    // Reminders with a value of `--accept` are among the blockers.
    let tasks = status.reminders.iter().filter(|reminder| reminder.accept.is_empty());
    html! {
        section.attention[needs_attention(status)] {
            div {
                p { (prose(&with_code(&status.reason, &status.code))) (status.over) }
                (lines(&status.evidence))
                @if let Some(switchover) = switchover {
                    (lines(&switchover.waiting))
                    @if let Some(held) = format::held_clients(&switchover.clients) { p { strong { "Clients " (held) } } }
                }
                @for problem in status.problems.iter().filter(|one| !status.reason.starts_with(&one.message) && !is_blocker(&one.message)) {
                    p { strong { "Also: " } (with_code(&problem.message, &problem.code)) " " span class="dim" { (prose(&problem.cure)) } }
                }
                @for one in status.databases.iter().filter(|one| !one.is(DatabaseState::Replicated)) {
                    p { strong { "Database " (one.name) ": " } (one.description) }
                }
                @if !status.blockers.is_empty() {
                    p { strong { @if has_moved(status) { "Rollback" } @else { "Switchover" } " blockers:" } }
                    (lines(&status.blockers.iter().flat_map(format::blocker_lines).collect::<Vec<_>>()))
                }
                @if !status.deferred_checks.is_empty() {
                    p class="dim" { "Checked only by a switchover or dry run: " (status.deferred_checks.join(", ")) }
                }
                @if let Some(ages) = format::check_ages(status) { p class="dim" { "Last checks: " (ages) } }
                @for left in tasks.map(|reminder| &reminder.message).chain(&status.left) {
                    p { strong { "To do: " } (prose(left)) }
                }
                // It says on which condition each command is right.
                @if needs_attention(status) || status.is(OperationState::Queued) { p { strong { "Next: " } code { (status.next) } } }
            }
            ul class="actions" {
                @for (at, action) in Action::offered(status).into_iter().enumerate() {
                    li {
                        @if visitor.peer.role == Role::Operator {
                            a.button.first[at == 0 && action != Action::Hold] href={ (path(status)) "/" (action.verb()) } {
                                (action.label_and_consequence(status).0)
                            }
                        }
                        " " code { "pgleap " (action.verb()) " " (status.cluster) }
                    }
                }
            }
        }
    }
}

fn phases(status: &OperationStatus) -> Markup {
    let in_progress = |step: &&StepStatus| {
        !matches!(step.state(), Some(StepState::Pending | StepState::Done | StepState::Undone))
    };
    html! {
        ol class="phases" {
            @for steps in status.steps.chunk_by(|one, next| one.phase == next.phase) {
                @let name = steps.first().map_or("", |step| &step.phase);
                @let done = steps.iter().filter(|step| step.is(StepState::Done)).count();
                li.done[done == steps.len()].now[steps.iter().any(|step| in_progress(&step))] {
                    strong { (name) } " " (done) " of " (steps.len())
                    @if let Some(took) = status.phases.iter().find(|phase| phase.name == name) { " · " (format::seconds(took.seconds)) }
                    div class="dots" aria-hidden="true" { @for step in steps { i class=(step.state) title=(step.title) {} } }
                }
            }
        }
        p { @if let Some(left) = seconds_left(status) { "Ready for switchover in about " (format::seconds(left)) ", based on the previous operation." } }
        ul class="rows" { @for one in status.steps.iter().filter(in_progress) { (step(one)) } }
        details {
            summary { "All " (status.steps_total) " steps" }
            ul class="rows" { @for one in &status.steps { (step(one)) } }
        }
    }
}

fn step(step: &StepStatus) -> Markup {
    html! {
        li {
            strong { (step.state) } " " (step.title) " "
            span class="dim" { "on " (step.host) @if !step.is(StepState::Pending) { ", " (format::seconds(step.seconds)) } }
            @if let Some(progress) = &step.progress {
                @if progress.total > 0 { progress aria-label=(step.title) value=(progress.done) max=(progress.total) {} }
                " " (format::amount(progress.done, progress.total, &progress.unit)) " " (progress.message)
            }
            @if step.remaining_seconds >= 0.0 { ", about " (format::seconds(step.remaining_seconds)) " left" }
            @if let Some(progress) = &step.progress { (lines(&progress.details)) }
        }
    }
}

fn side(status: &OperationStatus, new: bool) -> Markup {
    let (name, major) = if new { ("new", status.new_major) } else { ("old", status.old_major) };
    let writes = has_moved(status) == new;
    html! {
        section.writes[writes] {
            h2 { "PostgreSQL " (major) " " span class="dim" { (name) } @if writes { " " span class="badge good" { "accepts writes" } } }
            @if let Some(traffic) = &status.traffic {
                @for one in traffic.nodes.iter().filter(|node| node.side == name) { (node(one, writes, traffic.max_lag_bytes)) }
            } @else if new {
                @for lag in &status.lag {
                    p { (lag.database) ": " @if lag.bytes >= 0 { (bytes(lag.bytes.unsigned_abs())) " behind" } @else { "lag unknown" } }
                }
            }
        }
    }
}

fn node(node: &NodeStatus, writes: bool, limit: u64) -> Markup {
    let is_primary = node.role == "leader";
    html! {
        p {
            strong { (node.name) } " " @if is_primary { "primary" } @else { (node.role) }
            @if node.fenced { ", fenced" }
            @if node.lag_bytes >= 0 && !(writes && is_primary) {
                ", " (bytes(node.lag_bytes.unsigned_abs())) " behind"
                @if is_primary {
                    meter aria-label="lag" value=(node.lag_bytes) max=(limit) high=(limit / 2) optimum="0" {}
                    span class="dim" { " a switchover allows " (bytes(limit)) }
                }
            }
            @if !node.being_looked_at { " " span class="bad" { (node.reason) " " (node.strays) } }
            span class="dim" { (format::observed(node.age_seconds)) }
        }
    }
}

fn health(status: &OperationStatus) -> Markup {
    html! {
        section {
            @for lines in format::apply_rates(&status.apply_rates) { p { "Applying " (lines.join("; ")) } }
            @if let Some(wal) = &status.wal {
                p {
                    (format::kept_wal(wal)) span class="dim" { (format::observed(wal.age_seconds)) }
                    @if let Some(kept) = wal.kept.as_ref().filter(|kept| kept.unknown.is_empty()) {
                        @let room = kept.bytes.saturating_add(kept.free_bytes);
                        meter aria-label="Retained WAL compared with free disk space" value=(kept.bytes) max=(room) high=(room / 2) optimum="0" {}
                    }
                }
            }
            @if let Some(traffic) = &status.traffic {
                @for last in &traffic.comparisons {
                    p.bad[last.differing > 0] {
                        "Rows compared " (format::seconds(last.seconds_ago as f64)) " ago: differences in " (last.differing)
                        " of " (count(last.tables, "table", "tables")) " " (last.scope)
                    }
                }
                @for balancer in traffic.balancers.iter().filter(|balancer| !balancer.being_looked_at) {
                    p {
                        "Reads through " (balancer.name) ": "
                        @if balancer.effective >= 0 { (balancer.effective) "% on the new cluster " } @else { "unknown; " }
                        span class="bad" { (balancer.reason) }
                        span class="dim" { (format::observed(balancer.age_seconds)) }
                    }
                }
            }
        }
    }
}
