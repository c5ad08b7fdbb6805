//! The page of one cluster, in the order of a decision: the state and the actions, then the evidence.

use maud::{Html, html};
use pgleap_common::pg_version::PgVersion;
use pgleap_core::apply_health::resync;
use pgleap_core::codes::with_code;
use pgleap_core::format;
use pgleap_core::plan::Phase;
use pgleap_proto::Code;
use pgleap_proto::fleet::{OperationStatus, PageReply};
use pgleap_proto::states::{DatabaseState, OperationState};

use super::application::application;
use super::charts::charts;
use super::checklist::{checklist, measured_pause};
use super::data::data;
use super::journey::journey;
use super::log::events;
use super::pauses::pauses;
use super::state::{Health, badge, explanation, needs_attention, words};
use super::topology::topology;
use super::{Cluster, Refresh, button, command, lines, linked, next_commands, page, path, prose};
use crate::driver::local_writes::PROMPT;
use crate::web::actions::{Action, has_moved, majors};
use crate::web::login::Visitor;
use crate::web::sentences::is_notable;

/// How many of the newest events the page shows.
const EVENTS: usize = 8;
/// More would push the buttons off the screen.
const MAX_EVIDENCE_LINES: usize = 5;

pub(in crate::web) fn operation(visitor: &Visitor, cluster: &Cluster, range: &str) -> PageReply {
    let status = &cluster.status;
    let active = cluster.operation.as_ref().filter(|operation| operation.is_upgrading());
    // The parts keep their places, so that the script replaces none because another one has appeared.
    let main = html! {
        div class="heading" {
            h1 { (status.cluster) " " span class="dim" { (PgVersion(status.old_major).to_string()) " → " (status.new_major) } " " (badge(status)) }
            @if cluster.operation.is_some() { nav { a href={ (path(status)) "/log" } { "All events" } a href={ (path(status)) "/report" } { "Report" } } }
        }
        div class="columns" {
            (decision(visitor, status))
            section { @if active.is_some() { (topology(cluster)) } }
        }
        section { (application(status)) }
        section {
            (charts(cluster, Some(range)))
            @for lines in format::apply_rates(&status.apply_rates) { p class="dim" { "Applying " (lines.join("; ")) } }
            @if let Some(wal) = &status.wal { p class="dim" { (format::kept_wal(wal)) (format::observed(wal.age_seconds)) } }
        }
        section { @if !status.steps.is_empty() { (journey(status)) } }
        div class="columns" {
            section { @if active.is_some_and(|operation| operation.phase() >= Some(Phase::Replicate)) { (data(visitor, status)) } }
            section { (pauses(status, None)) }
        }
        section {
            @if let Some(operation) = &cluster.operation { (events(operation, operation.events.iter().rev().filter(|event| is_notable(event)).take(EVENTS))) }
        }
    };
    page(&format!("{}: {}", status.cluster, words(status)), Some(visitor), Refresh::Live, main)
}

fn decision(visitor: &Visitor, status: &OperationStatus) -> Html {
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
    // A dry run takes seconds, so it precedes the confirmation only if nothing else can tell the pause.
    let needs_dry_run = measured_pause(status).is_none() && Health::of(status) == Health::Good;
    let can_shift_reads = Action::next_move(status).is_some()
        && status.traffic.as_ref().is_some_and(|traffic| !traffic.balancers.is_empty());
    html! {
        section.attention[needs_attention(status)].stopped[status.is(OperationState::Stopped)] {
            h2 {
                @if status.is(OperationState::Stopped) { "The upgrade has stopped. " }
                @if switchover.is_some() { "Writes are being moved" } @else { "Writes go to PostgreSQL " (majors(status).0.to_string()) }
            }
            div {
                p { (prose(&explanation(status))) }
                @if status.is(OperationState::Running) {
                    p { "Phase " (status.phase) ": " (status.steps_done) " of " (status.steps_total) " steps are done." }
                    progress aria-label="steps done" value=(status.steps_done) max=(status.steps_total) {}
                }
                @if status.evidence.len() > MAX_EVIDENCE_LINES { details { summary { "Details" } (evidence(status)) } }
                @else { (evidence(status)) }
                @if let Some(switchover) = switchover {
                    (lines(&switchover.waiting))
                    @if let Some(held) = format::held_clients(&switchover.clients) { p { strong { "Clients " (held) } } }
                }
                @for problem in status.problems.iter().filter(|one| !status.reason.starts_with(&one.message) && !is_blocker(&one.message)) {
                    p { strong { "Also: " } (linked(&with_code(&problem.message, &problem.code))) " " span class="dim" { (prose(&problem.cure)) } }
                }
                @for one in status.databases.iter().filter(|one| !one.is(DatabaseState::Replicated)) {
                    p { strong { "Database " (one.name) ": " } (linked(&one.description)) }
                }
                @for one in &status.only_copies { p { strong { "Only copy: " } (one.description) } }
                @for left in tasks.map(|reminder| &reminder.message).chain(&status.left) { p { strong { "To do: " } (prose(left)) } }
            }
            div {
                @if status.is(OperationState::Waiting) {
                    h3 { @if has_moved(status) { "If you need to roll back" } @else { "Before you switch over" } }
                    (checklist(status, None, None))
                }
            }
            ul class="actions" {
                @for action in Action::offered(status).into_iter().chain(can_shift_reads.then_some(Action::Reads)) {
                    li { (button(visitor, status, action, action == Action::Switchover && needs_dry_run)) }
                }
            }
            div class="next" { (next_commands(&status.suggestions)) (repairs(status)) }
        }
    }
}

/// pgleap composes every line of the evidence of local writes. Any other evidence may be a server's log.
fn evidence(status: &OperationStatus) -> Html {
    if !status.diagnostic.as_ref().is_some_and(|error| error.is(Code::LocalWrites)) {
        return lines(&status.evidence);
    }
    html! {
        pre {
            @for line in &status.evidence {
                @if let Some(text) = line.strip_prefix(PROMPT) { (PROMPT) (command(text)) } @else { (line) }
                "\n"
            }
        }
    }
}

/// The resynchronizations that hints recommend. Each command is composed here; the hint only selects it.
fn repairs(status: &OperationStatus) -> Html {
    html! {
        @for problem in &status.problems {
            @let text = resync(&status.cluster, &problem.database, &problem.table);
            @if problem.cure.contains(&text) { p { span class="dim" { "To copy the table again: " } (command(&text)) } }
        }
    }
}
