//! The stepper, from the first check to the finish. Every step links to its log.

use maud::{Html, html};
use pgleap_core::format;
use pgleap_core::plan::Phase;
use pgleap_proto::fleet::{OperationStatus, StepStatus};
use pgleap_proto::states::{OperationState, StepState};

use super::{lines, path, url};
use crate::api::seconds_left;
use crate::web::actions::has_moved;

pub(super) fn journey(status: &OperationStatus) -> Html {
    // The finish undoes the steps that only both clusters needed, which is no setback.
    let is_ending = status.is(OperationState::Finishing) || status.is(OperationState::Finished);
    let is_done = |step: &StepStatus| step.is(StepState::Done) || is_ending && step.is(StepState::Undone);
    let in_progress = |step: &StepStatus| {
        !matches!(step.state(), Some(StepState::Pending | StepState::Done | StepState::Undone))
    };
    let (retiring, steps): (Vec<_>, Vec<_>) =
        status.steps.iter().partition(|step| step.phase == Phase::Retire.to_string());
    // The list below has the same links for the keyboard.
    let dots = |steps: &[&StepStatus]| {
        html! {
            div class="dots" aria-hidden="true" {
                @for step in steps { a class=(if is_done(step) { "done" } else { &step.state }) href=(log_url(status, step)) title=(step.title) tabindex="-1" {} }
            }
        }
    };
    let is_switching = status.is(OperationState::Switching);
    let is_stopped = status.is(OperationState::Stopped);
    // An operation can also stop between two steps, or after the last one.
    let stopped_phase = status
        .steps
        .iter()
        .find(|step| step.is(StepState::Failed))
        .or_else(|| steps.iter().copied().find(|step| !is_done(step)))
        .filter(|_| is_stopped)
        .map(|step| step.phase.as_str());
    let stopped_after_steps = is_stopped && stopped_phase.is_none();
    let stopped_at_finish = stopped_after_steps && has_moved(status)
        || retiring.iter().any(|step| stopped_phase == Some(step.phase.as_str()));
    html! {
        ol.phases.stopped[is_stopped] {
            @for steps in steps.chunk_by(|one, next| one.phase == next.phase) {
                @let name = steps.first().map_or("", |step| &step.phase);
                @let done = steps.iter().filter(|step| is_done(step)).count();
                li.done[done == steps.len()].now[steps.iter().any(|step| in_progress(step))].failed[stopped_phase == Some(name) || steps.iter().any(|step| step.is(StepState::Failed))] {
                    strong { (name) } " " @if stopped_phase == Some(name) { "stopped at " } (done) " of " (steps.len())
                    @if let Some(took) = status.phases.iter().find(|phase| phase.name == name && !is_ending && status.over.is_empty()) { " · " (format::seconds(took.seconds)) }
                    (dots(steps))
                }
            }
            li.done[has_moved(status)].now[is_switching].failed[stopped_after_steps && !stopped_at_finish] {
                strong { "switchover" } " "
                @if is_switching { "in progress" }
                @else if has_moved(status) { "done" }
                @else if stopped_after_steps { "stopped" }
                @else if status.rehearsal { "not in a rehearsal" }
                @else if status.traffic.as_ref().is_some_and(|traffic| traffic.switchovers > 0) { "rolled back" }
                @else if status.is(OperationState::Waiting) { "your decision" }
                @else { "not started" }
            }
            li.done[status.is(OperationState::Finished)].now[status.is(OperationState::Finishing)].failed[stopped_at_finish] {
                strong { "finish" } " "
                @if status.is(OperationState::Finished) { "done" } @else if is_ending { "in progress" } @else if stopped_at_finish { "stopped" } @else { "no rollback after it" }
                (dots(&retiring))
            }
        }
        p { @if let Some(left) = seconds_left(status) { "Ready for switchover in about " (format::seconds(left)) ", based on the previous operation." } }
        ul class="rows" { @for one in status.steps.iter().filter(|step| in_progress(step)) { (step(status, one)) } }
        details {
            summary { "All " (status.steps_total) " steps and their logs" }
            ul class="rows" { @for one in &status.steps { (step(status, one)) } }
        }
    }
}

fn log_url(status: &OperationStatus, step: &StepStatus) -> String {
    url(&format!("{}/log", path(status)), &[("step", &step.id)])
}

fn step(status: &OperationStatus, step: &StepStatus) -> Html {
    html! {
        li {
            strong { (step.state) } " " a href=(log_url(status, step)) { (step.title) } " "
            span class="dim" { "host " (step.host) @if !step.is(StepState::Pending) { ", " (format::seconds(step.seconds)) } }
            @if let Some(progress) = &step.progress {
                @if progress.total > 0 { progress aria-label=(step.title) value=(progress.done) max=(progress.total) {} }
                " " (format::amount(progress.done, progress.total, &progress.unit)) " " (progress.message)
            }
            @if step.remaining_seconds >= 0.0 { ", about " (format::seconds(step.remaining_seconds)) " left" }
            @if let Some(progress) = &step.progress { (lines(&progress.details)) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_shows_its_tables() {
        let progress =
            pgleap_proto::agent::Progress { details: vec!["public.<t>: 40%".into()], ..Default::default() };
        let steps =
            vec![StepStatus { state: "running".into(), progress: Some(progress), ..Default::default() }];
        let html = journey(&OperationStatus { steps, ..Default::default() }).into_string();
        assert!(html.split("<details>").next().unwrap().contains("public.&lt;t&gt;: 40%"), "{html}");
    }
}
