//! The catalogue and the programs say the same.

use std::collections::BTreeSet;
use std::path::Path;

use super::*;
use crate::check::{NOT_CHECKED, TABLE as CHECKS};
use crate::plan::table::rows;

const REHEARSAL: &str = "rehearsal";

/// Words of the operating system, of PostgreSQL and of libraries.
const FOREIGN: [&str; 6] = [
    "Read-only file system",
    "Permission denied",
    "exit status",
    "lock timeout",
    "statement timeout",
    "connection closed",
];

/// The code below a directory, without tests and comments, and with each string in one line.
fn source(path: &Path) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path);
    let name = path.file_name().unwrap().to_string_lossy();
    if name.ends_with("tests.rs") || ["tests", "testing", "simulation", "codes"].contains(&&*name) {
        return String::new();
    }
    if path.is_dir() {
        return path.read_dir().unwrap().map(|entry| source(&entry.unwrap().path())).collect();
    }
    let text = std::fs::read_to_string(&path).unwrap();
    let lines = text.split("#[cfg(test)]\nmod tests {").take(1).flat_map(str::lines).map(str::trim_start);
    lines
        .filter(|line| !line.starts_with("//"))
        .map(|line| line.trim_end_matches('\\').replace('`', ""))
        .collect()
}

#[test]
fn each_code_is_there_once_and_none_is_taken_away() {
    for table in toml::from_str::<Catalogue>(SOURCE).unwrap().table {
        for (number, entry) in (1..).zip(&table.entry) {
            assert_eq!(entry.code, format!("PGL-{}{number:02}", &table.entry[0].code[4..6]));
            assert!(!entry.why.is_empty() && !entry.cure.is_empty(), "{entry:?}");
        }
    }
    assert!(entries().map(|(_, entry)| &entry.code).is_sorted_by(|one, next| one < next));
}

#[test]
fn each_text_is_one_that_the_programs_have() {
    let all = ["agent/src", "coordinator/src", "common/src", "proto/src"]
        .map(|path| source(path.as_ref()))
        .concat()
        .replace("\\\"", "\"");
    let mut gone = Vec::new();
    for (_, entry) in entries() {
        let words = entry.texts.iter().flat_map(|text| text.split(['…', '|']));
        let words = words.map(|words| words.trim_matches([':', ';', ',', '(', ')', ' ']));
        gone.extend(
            words
                .filter(|words| !all.contains(words) && !FOREIGN.contains(words))
                .map(|words| (&entry.code, words)),
        );
    }
    assert!(gone.is_empty(), "reworded messages have to keep their codes: {gone:#?}");
    for named in all.split("\"PGL-").skip(1).filter_map(|rest| rest.get(..4)?.parse::<u16>().ok()) {
        assert!(entries().any(|(_, entry)| entry.code == format!("PGL-{named}")), "{named}");
    }
}

#[test]
fn each_text_leads_to_its_own_code() {
    let mut hidden = Vec::new();
    for (table, entry) in entries() {
        let first = |names: &'static [String]| names.first().map_or("", String::as_str);
        let named = [
            Occasion::Check(first(&entry.checks)),
            Occasion::Command(first(&entry.verbs)),
            Occasion::Step(first(&entry.steps)),
        ];
        let all =
            [Occasion::Ending, Occasion::Operation, Occasion::Try, Occasion::Undoing, Occasion::Decided];
        for text in entry.texts().chain(entry.texts.is_empty().then(|| "unheard of".to_owned())) {
            let own = named.iter().chain(&all).filter(|occasion| has(&table.on, occasion.name()));
            let found: Vec<String> = own.map(|occasion| code(*occasion, &text)).collect();
            if !found.contains(&entry.code) {
                hidden.push(format!("{} {text}: {found:?}", entry.code));
            }
        }
    }
    assert!(hidden.is_empty(), "{hidden:#?}");
}

#[test]
fn the_occasion_decides_between_equal_words() {
    let away = "agent of host db1 at 10.0.0.1:7432 does not answer since 03:00: connection refused";
    assert_eq!(code(Occasion::Step("seed.clone_node/n1"), away), "PGL-2001");
    assert_eq!(code(Occasion::Try, away), "PGL-4205");
    assert_eq!(
        code(Occasion::Ending, &format!("{away}; if it never comes back: pgleap abandon a-1 db1")),
        "PGL-5001"
    );
    assert_eq!(known_code(Occasion::Operation, "burn-in: every step is done"), "");
    assert_eq!(
        code(Occasion::Command("fleet"), "f.toml:3:1: the operation of host a is there twice; drop one"),
        "PGL-1103"
    );
    assert_eq!(
        code(Occasion::Command("cancel"), "operation a-1 has this"),
        "PGL-8016",
        "only whole words count"
    );
    assert_eq!(code(Occasion::Try, ""), "");
}

#[test]
fn each_check_has_a_code() {
    for name in CHECKS.iter().map(|check| check.name).chain([NOT_CHECKED, REHEARSAL])
    {
        assert_ne!(code(Occasion::Check(name), "unheard of"), "", "{name}");
    }
}

#[test]
fn each_refusal_of_a_step_has_a_code_of_its_own() {
    let steps = ["agent/src/step", "agent/src/upgrade"]
        .map(|path| source(path.as_ref()))
        .concat()
        .replace("\\\"", "\0");
    let begins = ["StepError::new(", "StepError::late(", "Probe::Blocked("];
    let refusals: Vec<String> = begins
        .iter()
        .flat_map(|begin| steps.split(begin).skip(1))
        .filter_map(|rest| {
            Some(
                rest.trim_start_matches("format!(").strip_prefix('"')?.split('"').next()?.replace('\0', "\""),
            )
        })
        .collect();
    assert!(refusals.len() > 100, "{refusals:#?}");
    let of_steps = || entries().filter(|(table, _)| has(&table.on, "step") || has(&table.on, "ending"));
    let unknown: Vec<_> =
        refusals.iter().filter(|text| of_steps().all(|(_, entry)| entry.knows(text).is_none())).collect();
    assert!(
        unknown.is_empty(),
        "add them to the catalogue, with the checks that ask beforehand: {unknown:#?}"
    );
}

/// These tell what a person should know. No step refuses anything because of them.
const ONLY_TOLD: [&str; 17] = [
    "archiving",
    "certificates",
    "collations",
    "direct-clients",
    "event-triggers",
    "failover-slots",
    "large-objects",
    "latest-minor",
    "materialized-views",
    "minor-faults",
    "other-replication",
    "pooler-logins",
    "reindex",
    "replica-triggers",
    "sequences",
    "synchronous",
    "unlogged-tables",
];

#[test]
fn each_code_of_a_step_says_who_asks_beforehand() {
    let design = include_str!("../../../docs/design/steps.md");
    for (_, entry) in entries().filter(|(table, _)| has(&table.on, "step") && !has(&table.on, "operation")) {
        assert!(entry.asked.is_empty() != entry.unasked.is_empty(), "{entry:?}");
        assert!(
            entry.unasked.is_empty() || design.contains(&format!("\n| {} |", entry.unasked)),
            "{entry:?}"
        );
    }
    let asking: BTreeSet<&str> = entries().flat_map(|(_, entry)| &entry.asked).map(String::as_str).collect();
    assert!(rows().flat_map(|row| row.phase.checked_again()).all(|name| asking.contains(name)));
    let known = CHECKS.iter().map(|check| check.name).chain([REHEARSAL]);
    assert_eq!(
        asking,
        known.filter(|name| !ONLY_TOLD.contains(name)).collect(),
        "a check without a step, or a name that is none"
    );
}
