//! The contents of an operation's report, from its events and the audit log, and their Markdown.

use jiff::Timestamp;
use pgleap_common::pg_version::PgVersion;
use pgleap_core::format::{self, labelled};
use pgleap_core::observations::{
    self, APPLICATION, FINDINGS, PROBLEM, PROBLEM_ENDED, SEPARATOR, SETTINGS, VERSIONS,
};
use pgleap_core::state::Operation;
use pgleap_core::state::audit::{
    ACTIONS_KEPT, Audit, CONSENT, DRY_RUN, Entry, Note, REFUSALS_KEPT, VALIDATED,
};
use pgleap_core::state::events::{AGENT_EVENTS_KEPT, EVENTS_KEPT, Event, OF_AGENT};
use pgleap_proto::fleet::OperationStatus;
use pgleap_proto::step::output::Kind;

use super::sentences::{capitalized, is_notable, sentence};

/// When, who and what.
type Line = (Timestamp, String, String);

pub(super) struct Report {
    pub title: String,
    pub summary: Vec<(&'static str, String)>,
    /// By heading. The rows have the [`COLUMNS`].
    pub tables: Vec<(&'static str, Vec<[String; 3]>)>,
}

pub(super) const COLUMNS: [&str; 3] = ["Time (UTC)", "By", "Details"];
pub(super) const PAUSES: &str = "Pauses";
pub(super) const EMPTY: &str = "None recorded.";

impl Report {
    pub fn of(operation: &Operation, status: &OperationStatus, audit: &Audit, now: Timestamp) -> Report {
        let plan = &operation.plan;
        let entries = Vec::from_iter(audit.entries().filter(|entry| concerns(entry, operation)));
        let is_truncated = |is_refused: bool, kept: usize| {
            let list =
                Vec::from_iter(audit.entries().filter(|entry| entry.note.refused.is_some() == is_refused));
            list.len() >= kept && list.first().is_some_and(|oldest| oldest.at >= operation.started_at)
        };
        let recorded = |verb: &'static str| {
            entries
                .iter()
                .filter(move |entry| entry.note.verb == verb)
                .map(|entry| (entry.at, entry.by.clone(), entry.note.detail.clone()))
        };
        let events = |is_wanted: fn(&Event) -> bool| {
            operation
                .events
                .iter()
                .filter(move |event| is_wanted(event))
                .map(|event| (event.at, event.by.clone(), without_pause(operation, event)))
        };
        let observed = observations::recorded(audit, &operation.id);
        let latest = |verb: &str| {
            rows(observations::latest(&observed, verb).into_iter().flat_map(|entry| {
                entry
                    .note
                    .detail
                    .split(SEPARATOR)
                    .map(move |line| (entry.at, entry.by.clone(), line.to_owned()))
            }))
        };
        let results =
            [&[CONSENT, DRY_RUN, VALIDATED, PROBLEM, PROBLEM_ENDED, APPLICATION][..], &observations::VERBS]
                .concat();
        let commands = entries.iter().filter(|entry| !results.contains(&entry.note.verb.as_str()));
        let accepts = |event: &Event| event.kind == "abandoned" || !event.accepted.is_empty();

        let mut summary = vec![
            ("Operation", operation.id.clone()),
            (
                "Result",
                if operation.is_active() {
                    format!("Not ended yet ({}). {}", status.state, capitalized(&status.reason))
                } else {
                    format!("{}: {}", capitalized(&status.state), status.over)
                },
            ),
            ("Started", format!("{} UTC by {}", utc(operation.started_at), operation.started_by)),
        ];
        summary.extend(
            (!operation.is_active()).then(|| ("Ended", format!("{} UTC", utc(operation.status_since)))),
        );
        let mut versions = Vec::from_iter(recorded(VERSIONS).map(|(_, _, text)| text));
        versions.dedup();
        summary.extend((!versions.is_empty()).then(|| ("Versions", versions.join("; "))));
        if let Some(topology) = plan.traffic_topology() {
            let nodes = topology
                .nodes
                .iter()
                .map(|(side, at)| format!("{} ({side}, {}:{})", at.what.name, at.what.address, at.what.port));
            summary.push(("Nodes", Vec::from_iter(nodes).join(", ")));
        }
        summary.extend(status.left.iter().map(|task| ("To do", task.clone())));
        if is_truncated(false, ACTIONS_KEPT)
            || is_truncated(true, REFUSALS_KEPT)
            || operation.events.iter().count() >= EVENTS_KEPT
            || operation.events.iter().filter(|event| event.kind == OF_AGENT).count() >= AGENT_EVENTS_KEPT
        {
            summary.push((
                "Incomplete",
                "The oldest events or audit entries of this operation have been discarded.".to_owned(),
            ));
        }
        summary.push(("Generated", format!("{} UTC by pgleap {}", utc(now), env!("CARGO_PKG_VERSION"))));
        Report {
            title: format!(
                "{}: PostgreSQL {} to {}",
                labelled(&plan.cluster, operation.rehearsal),
                PgVersion(plan.old_major),
                plan.new_major
            ),
            summary,
            tables: vec![
                (PAUSES, rows(pauses(operation))),
                ("Dry runs", rows(recorded(DRY_RUN).map(|(at, by, text)| (at, by, capitalized(&text))))),
                ("Findings", latest(FINDINGS)),
                ("Application", rows(recorded(APPLICATION))),
                ("Changed settings", latest(SETTINGS)),
                (
                    "Problems",
                    rows(recorded(PROBLEM).chain(
                        recorded(PROBLEM_ENDED).map(|(at, by, code)| (at, by, format!("{code} has ended"))),
                    )),
                ),
                ("Validation", rows(validations(operation).chain(recorded(VALIDATED)))),
                ("Consents", rows(recorded(CONSENT).chain(events(accepts)))),
                ("Timeline", rows(events(is_notable).chain(phases(operation)))),
                ("Commands", rows(commands.map(|entry| (entry.at, entry.by.clone(), command(&entry.note))))),
            ],
        }
    }

    pub fn markdown(&self) -> String {
        let mut lines = vec![format!("# {}\n", escaped(&self.title))];
        lines.extend(self.summary.iter().map(|(name, value)| format!("- **{name}:** {}", escaped(value))));
        for (heading, rows) in &self.tables {
            lines.push(format!("\n## {heading}\n"));
            lines.push(if rows.is_empty() {
                EMPTY.to_owned()
            } else {
                format!("| {} |\n| --- | --- | --- |", COLUMNS.join(" | "))
            });
            lines.extend(
                rows.iter()
                    .map(|row| format!("| {} |", row.each_ref().map(|cell| escaped(cell)).join(" | "))),
            );
        }
        lines.join("\n")
    }
}

/// Some entries have only the name that the user typed, which may be the cluster's.
fn concerns(entry: &Entry, operation: &Operation) -> bool {
    let subject = &entry.note.subject;
    let is_meanwhile =
        entry.at >= operation.started_at && (operation.is_active() || entry.at <= operation.status_since);
    *subject == operation.id
        || Some(subject) == operation.place.rollout.as_ref()
        || *subject == operation.plan.cluster && is_meanwhile
}

fn command(Note { verb, detail, refused, count, .. }: &Note) -> String {
    let command = format!("{verb} {detail}");
    let Some(why) = refused else { return command };
    let times = if *count > 1 { format!(" {count} times") } else { String::new() };
    format!("{} was refused{times}: {why}", command.trim_end())
}

fn pauses(operation: &Operation) -> impl Iterator<Item = Line> {
    operation.traffic.last.iter().chain(operation.traffic.earlier.iter().map(AsRef::as_ref)).map(|one| {
        let result = if one.decided { "Switched" } else { "Aborted a switchover" };
        let pause = one.pause_us.map_or("the pause was not measured".to_owned(), |us| {
            format!("clients waited {}", format::seconds(us as f64 / 1e6))
        });
        let longest = one
            .longest_us
            .filter(|_| one.longest_us < one.pause_us)
            .map_or(String::new(), |us| format!(", at most {} at a time", format::seconds(us as f64 / 1e6)));
        (one.at, one.by.clone(), format!("{result} to the {} cluster: {pause}{longest}", one.to))
    })
}

/// Omits the pause if [`pauses`] has it, which has only the latest switchovers.
fn without_pause(operation: &Operation, event: &Event) -> String {
    let mut switchovers =
        operation.traffic.last.iter().chain(operation.traffic.earlier.iter().map(AsRef::as_ref));
    match switchovers.find(|one| event.kind == "switched" && one.at == event.at) {
        Some(switchover) => format!("Writes go to the {} cluster.", switchover.to),
        None => sentence(operation, event),
    }
}

/// Those of the steps. A step has only the output of its latest success.
fn validations(operation: &Operation) -> impl Iterator<Item = Line> {
    let failures =
        operation.events.iter().filter(|event| event.kind == "failed" && event.step == "replicate.validate");
    let successes = operation.steps.iter().filter_map(|(id, record)| {
        let Kind::Validated(output) = record.output.as_ref()?.kind.as_ref()? else { return None };
        let done = operation.events.iter().rfind(|event| event.step == *id && event.kind == "done");
        Some((
            done.map(|event| event.at).or(record.touched_at)?,
            format!("step {id}"),
            [&[format::validation(output)], &output.notes[..]].concat().join("; "),
        ))
    });
    successes
        .chain(failures.map(|event| (event.at, format!("step {}", event.step), sentence(operation, event))))
}

/// From the events, because the records of steps change when they are undone.
fn phases(operation: &Operation) -> impl Iterator<Item = Line> {
    operation.plan.steps.chunk_by(|one, next| one.phase == next.phase).filter_map(|steps| {
        let first = |id: &str, kind: &str| {
            operation.events.iter().find(|event| event.step == id && event.kind == kind)
        };
        let start =
            steps.iter().filter_map(|step| first(&step.id, "started")).min_by_key(|event| event.at)?;
        let ends: Option<Vec<_>> = steps
            .iter()
            .filter(|step| operation.wants(step))
            .map(|step| Some(first(&step.id, "done")?.at))
            .collect();
        let took =
            ends.into_iter().flatten().max().map(|end| {
                format!(" and took {}", format::seconds(end.duration_since(start.at).as_secs_f64()))
            });
        Some((
            start.at,
            start.by.clone(),
            format!("Phase “{}” started{}.", steps.first()?.phase, took.unwrap_or_default()),
        ))
    })
}

fn rows(lines: impl Iterator<Item = Line>) -> Vec<[String; 3]> {
    let mut lines = Vec::from_iter(lines);
    lines.sort_by_key(|line| line.0);
    lines.into_iter().map(|(at, by, text)| [utc(at), by, text]).collect()
}

fn utc(at: Timestamp) -> String {
    at.strftime("%F %T").to_string()
}

/// Names of users' objects must not become markup or terminal commands.
fn escaped(text: &str) -> String {
    let escape = |character: char| match character {
        '<' => "&lt;".to_owned(),
        '&' => "&amp;".to_owned(),
        '\\' | '`' | '*' | '_' | '[' | ']' | '|' | '~' | '$' => format!("\\{character}"),
        _ if character.is_control() => " ".to_owned(),
        _ => character.to_string(),
    };
    text.trim_end().chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_stay_text() {
        assert_eq!(super::escaped("a|b\n![x](y)<img>\u{1b}\\"), r"a\|b !\[x\](y)&lt;img> \\");
    }
}
