//! The pauses of an operation's switchovers as bars on one scale of time.

use maud::{Html, html};
use pgleap_common::pg_version::PgVersion;
use pgleap_proto::fleet::{LastSwitchover, OperationStatus, TrySwitchoverReply};
use pgleap_proto::timing::part_name;
use pgleap_proto::traffic::Timing;

use super::{linked, time};
use pgleap_core::codes::with_code;
use pgleap_core::format;

/// The timings that make up a pause, in their order.
const PARTS: [&str; 7] = ["pause", "fence", "settle", "seal", "decide", "lead", "resume"];

/// Draws the expected pause above the measured ones. Nothing, if there is neither.
pub(super) fn pauses(status: &OperationStatus, dry_run: Option<&TrySwitchoverReply>) -> Html {
    bars(status, dry_run, linked)
}

/// The same, with the reason for an abort rendered by `text`.
pub(super) fn bars(
    status: &OperationStatus,
    dry_run: Option<&TrySwitchoverReply>,
    text: fn(&str) -> Html,
) -> Html {
    let expected_ms = dry_run.and_then(|dry_run| dry_run.expected_ms);
    let all: Vec<&LastSwitchover> =
        status.traffic.iter().flat_map(|traffic| traffic.last.iter().chain(&traffic.earlier)).collect();
    let lengths = all.iter().map(|one| one.pause_ms.max(parts(&one.timings).map(|part| part.ms).sum()));
    let Some(longest) = lengths.chain(expected_ms).reduce(f64::max).map(|ms| ms.max(1.0)) else {
        return html! {};
    };
    let share = |ms: f64| format!("{:.2}%", ms.max(0.0) * 100.0 / longest);
    let bar = |ms: f64, timings: &[Timing]| {
        html! {
            svg class="bar" aria-hidden="true" {
                rect width=(share(ms)) height="100%" {}
                @for part in parts(timings) { rect class=(part.name) x=(share(part.from)) width=(share(part.ms)) height="100%" {} }
            }
            ul class="legend" { @for part in parts(timings) { li class=(part.name) { (part_name(part.name)) " " (duration(part.ms)) } } }
        }
    };
    html! {
        h2 { "Parts of each pause" }
        @if let Some((ms, dry_run)) = expected_ms.zip(dry_run) {
            p { strong { "Expected: about " (duration(ms)) } }
            (bar(ms, &dry_run.expected_parts))
        }
        @for one in all {
            p.bad[!one.decided] {
                (time(&one.at)) " to PostgreSQL " (PgVersion(if one.to == "new" { status.new_major } else { status.old_major }).to_string())
                @if one.pause_ms >= 0.0 { ": " strong { "clients waited " (duration(one.pause_ms)) } }
                @if one.tries > 1 { ", " (one.tries) " attempts" }
                @if !one.decided { ", aborted: " (text(&with_code(&one.reason, &one.code))) }
                " " span class="dim" { (one.by) }
            }
            (bar(one.pause_ms, &one.timings))
            @if let Some(why) = discrepancy(one) { p class="dim" { (why) } }
        }
    }
}

/// Why the parts do not add up to the time that clients waited. `None`: they do, except for rounding.
fn discrepancy(one: &LastSwitchover) -> Option<String> {
    let sum = parts(&one.timings).last().map(|part| part.from + part.ms)?;
    let reason = if one.pause_ms < 0.0 {
        "How long clients waited was not measured."
    } else if (sum - one.pause_ms).abs() < 1.0 || duration(sum) == duration(one.pause_ms) {
        return None;
    } else if sum > one.pause_ms {
        "They are timed at the coordinator, and include its calls to the agents before and after clients wait."
    } else if one.tries > 1 {
        "They cover the last attempt, and the wait covers all attempts."
    } else {
        "Clients also waited outside the parts that the coordinator timed."
    };
    Some(format!("The parts add up to {}. {reason}", duration(sum)))
}

struct Part {
    name: &'static str,
    from: f64,
    ms: f64,
}

fn parts(timings: &[Timing]) -> impl Iterator<Item = Part> {
    let mut end = 0.0;
    PARTS.into_iter().filter_map(move |name| {
        let ms = timings.iter().find(|timing| timing.name == name)?.us as f64 / 1000.0;
        end += ms;
        Some(Part { name, from: end - ms, ms })
    })
}

fn duration(ms: f64) -> String {
    format::seconds(ms / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_agree_with_the_total_or_are_explained() {
        let explain = |pause_ms, tries| {
            let timings =
                ["arm", "pause", "resume"].map(|name| Timing { name: name.into(), us: 50_000 }).into();
            discrepancy(&LastSwitchover { pause_ms, tries, timings, ..Default::default() })
        };
        assert_eq!(explain(100.4, 1), None);
        for (ms, tries, words) in [
            (60.0, 1, "its calls"),
            (300.0, 2, "all attempts"),
            (300.0, 1, "outside"),
            (-1.0, 1, "not measured"),
        ] {
            assert!(explain(ms, tries).unwrap().contains(words), "{words}");
        }
    }
}
