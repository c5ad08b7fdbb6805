//! Generates the tables of `docs/runbook.md` from the catalogue, and tests the text around them.

use std::collections::BTreeSet;
use std::path::Path;

use super::{CATALOGUE, Entry, Table, anchor};
use crate::plan::table;

const FILE: &str = "docs/runbook.md";

fn runbook() -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(FILE)).unwrap()
}

/// All texts in backticks, outside of code blocks.
fn quoted(text: &str) -> BTreeSet<&str> {
    let prose = text.split("\n```").step_by(2);
    prose.flat_map(|part| part.lines().flat_map(|line| line.split('`').skip(1).step_by(2))).collect()
}

fn in_backticks(texts: impl Iterator<Item = String>) -> String {
    texts.map(|text| format!("`{text}`")).collect::<Vec<_>>().join(", ")
}

fn cells(entry: &Entry) -> [(&'static str, String); 7] {
    [
        ("code", entry.code.clone()),
        ("checks", in_backticks(entry.checks.iter().cloned())),
        ("step", in_backticks(entry.steps.iter().filter(|step| *step != "*").cloned())),
        ("cause", entry.why.clone()),
        ("clients", entry.clients.clone()),
        ("what to do", entry.hint.clone()),
        (
            "checked beforehand by",
            if entry.why_unpredictable.is_empty() {
                entry.predicted_by.join(", ")
            } else {
                format!("({})", entry.why_unpredictable)
            },
        ),
    ]
}

/// Without the columns that no entry fills.
fn rendered(table: &Table) -> String {
    let rows: Vec<_> = table.entry.iter().map(cells).collect();
    let line = |cell: &dyn Fn(usize) -> String| {
        let filled = (0..rows[0].len()).filter(|at| rows.iter().any(|row| !row[*at].1.is_empty()));
        format!("| {} |", filled.map(cell).collect::<Vec<_>>().join(" | "))
    };
    let mut lines = vec![line(&|at| rows[0][at].0.to_owned()), line(&|_| "---".to_owned())];
    lines.extend(rows.iter().map(|row| line(&|at| row[at].1.clone())));
    lines.join("\n")
}

#[test]
fn runbook_tables_match_the_catalogue() {
    let (text, mut tables, mut section) = (runbook(), CATALOGUE.table.iter(), "");
    let mut paragraphs = Vec::new();
    for paragraph in text.split("\n\n") {
        if paragraph.starts_with('#') {
            section = paragraph.lines().next().unwrap().trim_start_matches(['#', ' ']);
        }
        paragraphs.push(if paragraph.starts_with("| code |") {
            let table = tables.next().unwrap();
            assert_eq!(table.section, section);
            rendered(table)
        } else {
            paragraph.to_owned()
        });
    }
    assert!(tables.next().is_none(), "{FILE} needs a paragraph `| code |` for each table");
    crate::golden::check(FILE, &paragraphs.join("\n\n"));
}

/// `status` prints a step's name at the beginning of the reason. A step without a row would leave the reader
/// with nothing to look for.
#[test]
fn runbook_covers_exactly_the_existing_steps() {
    let text = runbook();
    let quoted = quoted(&text);
    let names: BTreeSet<String> = table::rows().map(|row| format!("{}.{}", row.phase, row.name)).collect();
    let missing: Vec<_> = names.iter().filter(|name| !quoted.contains(name.as_str())).cloned().collect();
    assert!(missing.is_empty(), "{FILE}: add a row under \"A step failed\" for `{}`", missing.join("`, `"));

    let phases: BTreeSet<String> = table::rows().map(|row| row.phase.to_string()).collect();
    let of_a_phase = |name: &&&str| name.split_once('.').is_some_and(|(phase, _)| phases.contains(phase));
    // A quoted text starts with the name of its step.
    let known = |text: &str| text.split(['/', ':']).next().is_some_and(|name| names.contains(name));
    let gone: Vec<_> = quoted.iter().filter(of_a_phase).filter(|text| !known(text)).collect();
    assert!(gone.is_empty(), "{FILE} mentions steps that are not in the step table: {gone:?}");
}

#[test]
fn every_link_within_the_runbook_leads_to_a_heading() {
    let text = runbook();
    let headings: BTreeSet<String> = text
        .lines()
        .filter(|line| line.starts_with('#'))
        .map(|line| anchor(line.trim_start_matches(['#', ' '])))
        .collect();
    let links = text.split("](#").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link);
    let broken: Vec<_> = links.filter(|link| !headings.contains(*link)).collect();
    assert!(broken.is_empty(), "{FILE}: no such heading: {broken:?}");
}
