//! The events of an operation, and the log of one step.

use maud::{Html, html};
use pgleap_core::plan::PlannedStep;
use pgleap_core::state::Operation;
use pgleap_core::state::events::Event;
use pgleap_proto::fleet::PageReply;

use super::{Refresh, lines, linked, page, time};
use crate::driver::LiveLine;
use crate::web::login::Visitor;
use crate::web::sentences::{capitalized, sentence};

pub(in crate::web) fn log(
    visitor: &Visitor,
    operation: &Operation,
    step: Option<&PlannedStep>,
    output: &[LiveLine],
) -> PageReply {
    let (cluster, title) =
        (&operation.plan.cluster, step.map_or("All events".to_owned(), |step| capitalized(&step.title)));
    let is_shown = |id: &str| step.is_none_or(|step| step.id == id);
    let output = output.iter().filter(|line| is_shown(&line.step));
    let output = Vec::from_iter(
        output.map(|line| format!("{} {}: {}", line.at.strftime("%T"), line.log.source, line.log.line)),
    );
    let main = html! {
        h1 { a href={ "/clusters/" (cluster) } { (cluster) } ": " (title) }
        section { (events(operation, operation.events.iter().filter(|event| is_shown(&event.step)))) }
        @if let Some(step) = step {
            section {
                h2 { "Output of " code { (step.id) } " on host " (step.host) }
                (lines(&output))
                p class="dim" {
                    @if output.is_empty() { "There is none. " }
                    "The coordinator that ran a step keeps its last 400 lines until it restarts or the operation ends."
                }
            }
        }
    };
    page(&title, Some(visitor), Refresh::Live, main)
}

pub(super) fn events<'a>(operation: &Operation, events: impl Iterator<Item = &'a Event>) -> Html {
    html! {
        h2 { "Events " span class="dim" { "UTC" } }
        ul class="rows" {
            @for event in events {
                li {
                    (time(&event.at.to_string())) " " (linked(&sentence(operation, event)))
                    @if let Some((_, evidence)) = event.message.split_once('\n') { details { summary { "Details" } pre { (evidence) } } }
                }
            }
        }
    }
}
