//! Events as sentences, for the page and the report.

use pgleap_core::state::Operation;
use pgleap_core::state::events::Event;

pub(super) fn capitalized(text: &str) -> String {
    let mut rest = text.chars();
    rest.next().into_iter().flat_map(char::to_uppercase).chain(rest).collect()
}

/// Whether it says more than that a step or an attempt is proceeding normally.
pub(super) fn is_notable(event: &Event) -> bool {
    match event.kind.as_str() {
        "try" | "decided" | "served" | "started" | "resumed" | "undoing" | "undone" => false,
        "done" => event.has_remark,
        _ => true,
    }
}

/// Without the evidence, which follows on further lines of the message.
pub(super) fn sentence(operation: &Operation, event: &Event) -> String {
    let (by, message) = (&event.by, event.message.lines().next().unwrap_or_default().trim_end_matches('.'));
    let text = match (operation.plan.step(&event.step), event.kind.as_str()) {
        (Some(step), kind) => {
            let verb = match kind {
                "done" => "completed",
                "undoing" => "is being undone",
                "undone" => "was undone",
                "blocked" => "is waiting",
                "converting" => "was requested",
                other => other,
            };
            let colon = if message.is_empty() { "" } else { ": " };
            format!("step “{}” {verb} on host {}{colon}{message}", step.title, step.host)
        }
        (None, "operation-started") => format!("{by} started {message}"),
        (None, "queued") => format!("{by} queued the operation: {message}"),
        (None, "admitted") => "the operation left the queue".to_owned(),
        (None, "switchover") => format!("{by} requested {message}"),
        (None, "reads") => format!("{by} shifted reads from {}", message.replace("->", "to")),
        (None, "retry") => format!("{by} retried the failed steps"),
        (None, "cancelling") => format!("{by} cancelled the operation"),
        (None, "finishing") => format!("{by} requested the finish: {message}"),
        (None, "finished") => format!("the operation finished: {message}"),
        (None, "held") => format!("{by} put the operation on hold: {message}"),
        (None, "proceeds") => format!("{by} released the hold"),
        (None, "abandoned") => format!("{by} abandoned a host: {message}"),
        (None, "try") => format!("switchover {message} started"),
        (None, "try-failed") => format!("a switchover attempt failed: {message}"),
        (None, "disturbed" | "not-ready") => format!("the operation stopped: {message}"),
        (None, "database") => format!("database {message}"),
        // It may start with a name.
        (None, "note") => format!("note: {message}"),
        (None, _) => message.to_owned(),
    };
    pgleap_core::codes::with_code(&format!("{}.", capitalized(&text)), &operation.events.code(event))
}
