//! Tests that the catalogue matches the code.

use std::collections::BTreeSet;
use std::path::Path;

use super::*;
use crate::check::{NOT_CHECKED, TABLE as CHECKS};
use crate::plan::table::rows;

const REHEARSAL: &str = "rehearsal";

/// The code below a directory, without tests and comments.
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
    lines.filter(|line| !line.starts_with("//")).collect()
}

#[test]
fn codes_are_unique_and_consecutive() {
    for table in toml::from_str::<Catalogue>(SOURCE).unwrap().table {
        for (number, entry) in (1..).zip(&table.entry) {
            assert_eq!(entry.code, format!("PGL-{}{number:02}", &table.entry[0].code[4..6]));
            assert!(!entry.why.is_empty() && !entry.hint.is_empty(), "{entry:?}");
        }
    }
    assert!(entries().map(|(_, entry)| &entry.code).is_sorted_by(|one, next| one < next));
}

/// The page and `explain` show an entry without the runbook around it.
#[test]
fn no_hint_is_only_a_link() {
    let is_only_link = |hint: &str| {
        hint.trim_start_matches("See ").starts_with('[') && hint.find(')') == Some(hint.len() - 1)
    };
    let bare = Vec::from_iter(
        entries().filter(|(_, entry)| is_only_link(&entry.hint)).map(|(_, entry)| &entry.code),
    );
    assert!(bare.is_empty(), "{bare:?}");
}

#[test]
fn catalogue_explains_exactly_the_codes_of_the_enum() {
    let explained: Vec<Code> = entries().map(|(_, entry)| entry.code.parse().unwrap()).collect();
    assert_eq!(explained, Code::ALL);
}

/// Otherwise its errors would be shown with a general code, which breaks alerts on the released one.
#[test]
fn every_specific_code_is_raised() {
    let crates = ["agent", "aws", "cli", "common", "coordinator", "core", "host", "postgres", "system"];
    let all = crates.map(|name| source(&Path::new(name).join("src"))).concat();
    let name = |rest: &str| rest.chars().take_while(char::is_ascii_alphanumeric).collect::<String>();
    let raised: BTreeSet<String> = all.split("Code::").skip(1).map(name).collect();
    let missing: Vec<Code> = entries()
        .filter(|(_, entry)| !entry.is_general() && !entry.retired && entry.replaces.is_empty())
        .map(|(_, entry)| entry.code.parse().unwrap())
        .filter(|code| !raised.contains(&format!("{code:?}")))
        .collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn typed_code_does_not_depend_on_wording() {
    let step = Occasion::Step("replicate.catch_up/n1");
    let words_of_another_code = "agent of host db1 does not answer since 03:00";
    let disabled = Diagnostic::new(Code::SubscriptionDisabled, words_of_another_code);
    assert_eq!(shown(step, &disabled), "PGL-2606");
    assert_eq!(shown(Occasion::Attempt, &disabled), "PGL-4211", "replaced on this occasion");
    assert_eq!(shown(Occasion::Ending, &disabled), "PGL-5017", "does not apply on this occasion");
    assert_eq!(shown(step, &Diagnostic::unspecified(words_of_another_code)), "PGL-2129");
    assert_eq!(shown(step, &Diagnostic { code: "PGL-9901".into(), ..disabled }), "PGL-9901");
}

#[test]
fn every_code_is_shown_on_an_occasion_of_its_table() {
    let mut hidden = Vec::new();
    for (table, entry) in entries() {
        let first = |names: &'static [String]| names.first().map_or("", String::as_str);
        let named = [
            Occasion::Check(first(&entry.checks)),
            Occasion::Command(first(&entry.verbs)),
            Occasion::Step(first(&entry.steps)),
        ];
        let all =
            [Occasion::Ending, Occasion::Operation, Occasion::Attempt, Occasion::Undoing, Occasion::Decided];
        let mut error = Diagnostic::unspecified("any message");
        if !entry.is_general() {
            error.code.clone_from(&entry.code);
        }
        let own = named.iter().chain(&all).filter(|occasion| has(&table.on, occasion.name()));
        let found: Vec<String> = own.map(|occasion| shown(*occasion, &error)).collect();
        if !found.contains(&entry.code) {
            hidden.push(format!("{}: {found:?}", entry.code));
        }
    }
    assert!(hidden.is_empty(), "{hidden:#?}");
    assert_eq!(shown(Occasion::Attempt, &Diagnostic::unspecified("")), "");
}

#[test]
fn each_check_has_a_code() {
    for name in CHECKS.iter().map(|check| check.name).chain([NOT_CHECKED, REHEARSAL]) {
        assert_ne!(shown(Occasion::Check(name), &Diagnostic::unspecified("any message")), "", "{name}");
    }
}

/// No step fails because of what these checks find.
const INFORMATIONAL_CHECKS: [&str; 33] = [
    "apply-privileges",
    "archiving",
    "authentication",
    "certificates",
    "cluster-managers",
    "collations",
    "connections",
    "copy-forecast",
    "dependents",
    "direct-clients",
    "event-triggers",
    "failover-slots",
    "forecast",
    "key-ranges",
    "large-objects",
    "latest-minor",
    "materialized-views",
    "minor-faults",
    "old-major",
    "other-replication",
    "pooler-logins",
    "provider-objects",
    "reindex",
    "remote-limits",
    "replica-triggers",
    "restrictions",
    "role-administration",
    "sequences",
    "statements",
    "synchronous",
    "throughput",
    "unlogged-tables",
    "untested-major",
];

#[test]
fn each_step_code_names_the_checks_that_predict_it() {
    let design = include_str!("../../../docs/design/steps.md");
    for (_, entry) in entries().filter(|(table, _)| has(&table.on, "step") && !has(&table.on, "operation")) {
        assert!(entry.predicted_by.is_empty() != entry.why_unpredictable.is_empty(), "{entry:?}");
        assert!(
            entry.why_unpredictable.is_empty()
                || design.contains(&format!("\n| {} |", entry.why_unpredictable)),
            "{entry:?}"
        );
    }
    let predicting: BTreeSet<&str> =
        entries().flat_map(|(_, entry)| &entry.predicted_by).map(String::as_str).collect();
    assert!(rows().flat_map(|row| row.phase.repeated_checks()).all(|name| predicting.contains(name)));
    let known = CHECKS.iter().map(|check| check.name).chain([REHEARSAL]);
    assert_eq!(
        predicting,
        known.filter(|name| !INFORMATIONAL_CHECKS.contains(name)).collect(),
        "a check without a step, or an unknown name"
    );
}
