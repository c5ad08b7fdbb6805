//! All clusters and waves on one screen. What needs attention comes first.

use maud::{Html, html};
use pgleap_common::pg_version::PgVersion;
use pgleap_proto::fleet::{OperationStatus, PageReply, RolloutStatus, StateCount, StatusReply};
use pgleap_proto::states::{OperationState, WaveState};

use super::state::{badge, explanation, needs_attention};
use super::{Refresh, manual, next_commands, page, path, prose};
use crate::api::seconds_left;
use crate::web::actions::{has_moved, majors};
use crate::web::login::Visitor;

use pgleap_core::format;

/// With more clusters, each one gets a small tile.
const MAX_LARGE_TILES: usize = 12;

/// The order of states on the page.
fn rank(status: &OperationStatus) -> u8 {
    match status.state() {
        Some(OperationState::Switching) => 0,
        Some(OperationState::Waiting) => 1,
        Some(OperationState::Running) => 2,
        Some(OperationState::Finishing) => 3,
        Some(OperationState::Cancelling) => 4,
        Some(OperationState::Queued) => 5,
        // The cluster has no operation yet.
        None => 6,
        Some(OperationState::Stopped | OperationState::Finished | OperationState::Cancelled) => 7,
    }
}

pub(in crate::web) fn fleet(visitor: &Visitor, name: &str, status: StatusReply) -> PageReply {
    let StatusReply { coordinator, mut operations, summary } = status;
    let (coordinator, summary) = (coordinator.unwrap_or_default(), summary.unwrap_or_default());
    operations.sort_by_key(|one| (!needs_attention(one), rank(one)));
    let troubled = operations.iter().filter(|one| needs_attention(one)).count();
    let main = html! {
        h1 { "Fleet " (name) }
        p class="dim" {
            "Coordinator " (coordinator.leader) " is the leader. " (counts(&summary.states))
            @for member in coordinator.members.iter().filter(|member| !member.problem.is_empty()) {
                br; span class="bad" { "Coordinator " (member.id) ": " (member.problem) }
            }
        }
        @if operations.is_empty() { p { (manual("There are no clusters yet. Run `pgleap fleet apply FILE`.")) } }
        ul.tiles.many[operations.len() > MAX_LARGE_TILES] { @for one in &operations { (tile(one)) } }
        @for one in &summary.rollouts { (rollout(one)) }
    };
    let title = if troubled > 0 { format!("({troubled}!) {name}") } else { name.to_owned() };
    page(&title, Some(visitor), Refresh::Live, main)
}

fn tile(status: &OperationStatus) -> Html {
    html! {
        li.attention[needs_attention(status)] {
            h2 { a href=(path(status)) { (status.cluster) } " " (badge(status)) }
            p {
                (PgVersion(status.old_major).to_string()) " → " (status.new_major) " · writes on "
                strong { (majors(status).0.to_string()) @if has_moved(status) { " (new)" } @else { " (old)" } }
                @if status.wave > 0 { " · wave " (status.wave) }
            }
            @if status.is(OperationState::Running) {
                progress aria-label="steps done" value=(status.steps_done) max=(status.steps_total) {}
                p {
                    (status.phase) ", " (status.steps_done) " of " (status.steps_total) " steps"
                    @if let Some(left) = seconds_left(status) { ", ready for switchover in about " (format::seconds(left)) }
                }
            }
            p class="why" { (prose(&explanation(status))) }
        }
    }
}

fn rollout(status: &RolloutStatus) -> Html {
    html! {
        section {
            h2 { (status.rollout) ": " (status.state) }
            ol class="phases" {
                @for (number, wave) in (1..).zip(&status.waves) {
                    li.done[wave.is(WaveState::Passed)].now[wave.is(WaveState::Open)] {
                        strong { "wave " (number) ": " (wave.state) } " " (counts(&wave.states))
                    }
                }
            }
            p { (prose(&status.reason)) }
            div class="next" { (next_commands(&status.suggestions)) }
        }
    }
}

fn counts(states: &[StateCount]) -> String {
    states.iter().map(|one| format!("{} {}", one.count, one.state)).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use pgleap_core::state::sessions::Session;

    #[test]
    fn problems_come_first_and_are_escaped() {
        let one = |cluster: &str, state: &str, reason: &str| OperationStatus {
            cluster: cluster.into(),
            state: state.into(),
            reason: reason.into(),
            ..OperationStatus::default()
        };
        let operations =
            vec![one("a", "finished", ""), one("b", "running", ""), one("c", "stopped", "table `<script>`")];
        let visitor = Visitor::of(&Session { name: "v".into(), operator: false, ends: Timestamp::MAX }, "");
        let html = fleet(&visitor, "f", StatusReply { operations, ..StatusReply::default() }).html;
        assert!(
            ["c", "b", "a"].map(|name| html.find(&format!("/clusters/{name}")).unwrap()).is_sorted(),
            "{html}"
        );
        assert!(
            html.contains("Table <code>&lt;script&gt;</code>") && html.contains("<title>(1!) f"),
            "{html}"
        );
    }
}
