//! What a report needs from the servers, which may be gone when it is written. It is kept in the audit log.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use std::collections::BTreeMap;

use pgleap_common::pg_version::release_name;
use pgleap_proto::agent::{ConfigurationItem, ServerFacts};
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::fleet::{Finding, FollowerProblem};

use crate::check::View;
use crate::configuration;
use crate::state::audit::{Audit, Entry, Note, TEXT_BYTES, shortened};

/// The verb of the minor versions. Every observation of them starts with them.
pub const VERSIONS: &str = "versions";
/// The verb of the findings of the check.
pub const FINDINGS: &str = "findings";
/// The verb of the settings that differ.
pub const SETTINGS: &str = "settings";
/// All of these verbs.
pub const VERBS: [&str; 3] = [VERSIONS, FINDINGS, SETTINGS];
/// The verb of a review of the application.
pub const APPLICATION: &str = "application";
/// The verb of a problem that needed attention without stopping the operation, and therefore has no event.
pub const PROBLEM: &str = "problem";
/// The verb of its end. The detail is its code.
pub const PROBLEM_ENDED: &str = "problem-ended";
/// The entries of one operation for problems with the same code, whose messages may contain a changing number.
const MAX_PROBLEMS_PER_CODE: usize = 5;
/// Separates the lines that share an entry.
pub const SEPARATOR: &str = " | ";
/// The entries for one list. The whole fleet shares the audit log.
const MAX_ENTRIES: usize = 8;

/// The verbs and details of consecutive audit entries.
pub type Observation = Vec<(&'static str, String)>;

/// The versions of all nodes, and the findings by severity.
pub fn at_start(view: &View<'_>, findings: &[Finding]) -> Observation {
    let old = view.old.iter().filter_map(|node| Some(node.server()?.version_num));
    let new = view.new.iter().filter_map(|node| Some(node.node?.binaries.as_ref()?.version_num));
    let mut findings = Vec::from_iter(findings.iter().filter(|one| one.severity() != Severity::Ok));
    findings.sort_by_key(|one| Reverse(one.severity));
    let lines = Vec::from_iter(findings.iter().map(|one| {
        let severity = one.severity().as_str_name().to_lowercase();
        format!("{severity} {} ({}): {}", one.check, one.subject, one.message)
    }));
    packed(format!("{} to {} at the start", releases(old), releases(new)), FINDINGS, &lines)
}

/// The versions of the primaries, and their different settings. None: an agent did not report its settings.
pub fn before_switchover(old: &ServerFacts, new: &ServerFacts) -> Option<Observation> {
    let lines = configuration::changed_settings(settings(old)?, settings(new)?);
    let [old, new] = [old, new].map(|server| releases([server.version_num]));
    Some(packed(format!("{old} to {new} at the check for a switchover"), SETTINGS, &lines))
}

/// The summary of a review, and the lines of its findings.
pub fn of_application(summary: String, lines: Vec<String>) -> Observation {
    std::iter::once(summary).chain(lines).map(|detail| (APPLICATION, detail)).collect()
}

/// The detail of an entry for the first of these problems that needs attention, and is not recorded since it last ended.
pub fn new_problem(audit: &Audit, operation: &str, problems: &[FollowerProblem]) -> Option<String> {
    problems.iter().filter(|one| one.needs_attention).find_map(|one| {
        let detail = shortened(format!("{}: {}", one.code, one.message), TEXT_BYTES - '…'.len_utf8());
        let known =
            Vec::from_iter(problem_notes(audit, operation).filter(|note| note.detail.starts_with(&one.code)));
        let mut open = known.iter().rev().take_while(|note| note.verb == PROBLEM);
        let has_room = known.iter().filter(|note| note.verb == PROBLEM).count() < MAX_PROBLEMS_PER_CODE;
        (has_room && open.all(|note| note.detail != detail)).then_some(detail)
    })
}

/// The codes of the recorded problems that have ended since, given the current ones.
pub fn ended_problems(audit: &Audit, operation: &str, problems: &[FollowerProblem]) -> Vec<String> {
    let latest =
        problem_notes(audit, operation).filter_map(|note| Some((note.detail.split(':').next()?, note)));
    let open = BTreeMap::from_iter(latest).into_iter().filter(|(_, note)| note.verb == PROBLEM);
    open.map(|(code, _)| code.to_owned())
        .filter(|code| problems.iter().all(|one| one.code != *code))
        .collect()
}

fn problem_notes<'a>(audit: &'a Audit, operation: &str) -> impl Iterator<Item = &'a Note> {
    let notes = audit.entries().map(|entry| &entry.note);
    notes.filter(move |note| {
        note.subject == operation && [PROBLEM, PROBLEM_ENDED].contains(&note.verb.as_str())
    })
}

/// The entries of all observations of an operation, oldest first.
pub fn recorded<'a>(audit: &'a Audit, operation: &str) -> Vec<&'a Entry> {
    let accepted = audit.entries().map(|entry| &**entry).filter(|entry| entry.note.refused.is_none());
    accepted
        .filter(|entry| entry.note.subject == operation && VERBS.contains(&entry.note.verb.as_str()))
        .collect()
}

/// The entries with this verb of the latest observation that has any.
pub fn latest<'a>(recorded: &[&'a Entry], verb: &str) -> Vec<&'a Entry> {
    let mut runs = recorded.chunk_by(|one, next| one.note.verb == next.note.verb);
    runs.rfind(|run| run[0].note.verb == verb).unwrap_or_default().to_vec()
}

fn settings(server: &ServerFacts) -> Option<&[ConfigurationItem]> {
    let part = server.configuration.as_ref()?.settings.as_ref()?;
    part.error.is_empty().then_some(part.items.as_slice())
}

fn releases(numbers: impl IntoIterator<Item = u32>) -> String {
    let distinct = BTreeSet::from_iter(numbers).into_iter();
    Vec::from_iter(distinct.map(release_name)).join(" and ")
}

fn packed(versions: String, verb: &'static str, lines: &[String]) -> Observation {
    let mut details: Vec<String> = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        if let Some(last) =
            details.last_mut().filter(|last| last.len() + SEPARATOR.len() + line.len() <= TEXT_BYTES)
        {
            last.extend([SEPARATOR, line.as_str()]);
        } else if details.len() < MAX_ENTRIES {
            details.push(line.clone());
        } else {
            details.push(format!("and {} more", lines.len() - index));
            break;
        }
    }
    details.extend(lines.is_empty().then(|| "none".to_owned()));
    std::iter::once((VERSIONS, versions)).chain(details.into_iter().map(|detail| (verb, detail))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::healthy;

    #[test]
    fn start_has_each_minor_version_and_warnings_first() {
        let mut case = healthy();
        case.server(1).version_num = 150_002;
        let findings = [Severity::Ok, Severity::Note, Severity::Warning].map(|severity| Finding {
            severity: severity.into(),
            check: "c".into(),
            subject: "s".into(),
            message: "m".into(),
            ..Finding::default()
        });
        let observation = at_start(&View::new(&case.cluster, &case.facts), &findings);
        assert!(observation[0].1.starts_with("15.2 and 15.19 to 18."), "{observation:?}");
        assert_eq!(observation[1].1, "warning c (s): m | note c (s): m");
    }

    #[test]
    fn long_list_says_how_much_is_omitted() {
        let observation = packed(String::new(), SETTINGS, &vec!["x".repeat(150); 100]);
        assert!(observation.iter().all(|(_, detail)| detail.len() <= TEXT_BYTES));
        assert_eq!(observation.last().unwrap().1, "and 84 more");
    }

    #[test]
    fn problem_is_recorded_once_and_cannot_flood_the_audit_log() {
        let problem = |code: &str, message: String, needs_attention| FollowerProblem {
            code: code.into(),
            message,
            needs_attention,
            ..FollowerProblem::default()
        };
        let mut audit = Audit::default();
        for round in 0..20 {
            let problems = [
                problem("PGL-3106", "lagging".into(), false),
                problem("PGL-3103", "x".repeat(2 * TEXT_BYTES), true),
                problem("PGL-3107", format!("{round} conflicts"), true),
            ];
            if let Some(detail) = new_problem(&audit, "a", &problems) {
                audit.record(round, jiff::Timestamp::UNIX_EPOCH, "", "", Note::new(PROBLEM, "", "a", detail));
            }
        }
        let codes = Vec::from_iter(audit.entries().filter_map(|entry| entry.note.detail.get(4..8)));
        assert_eq!(codes, ["3103", "3107", "3107", "3107", "3107", "3107"]);
        assert!(new_problem(&audit, "b", &[problem("PGL-3107", String::new(), true)]).is_some());
    }

    #[test]
    fn problem_ends_once_and_can_return() {
        let hung = [FollowerProblem {
            code: "PGL-3103".into(),
            needs_attention: true,
            ..FollowerProblem::default()
        }];
        let mut audit = Audit::default();
        for (round, problems) in (0..).zip([&hung[..], &hung, &[], &[], &hung]) {
            let begun = new_problem(&audit, "a", problems).map(|detail| (PROBLEM, detail));
            let ended = ended_problems(&audit, "a", problems).pop().map(|code| (PROBLEM_ENDED, code));
            if let Some((verb, detail)) = begun.or(ended) {
                audit.record(round, jiff::Timestamp::UNIX_EPOCH, "", "", Note::new(verb, "", "a", detail));
            }
        }
        let verbs = Vec::from_iter(audit.entries().map(|entry| entry.note.verb.as_str()));
        assert_eq!(verbs, [PROBLEM, PROBLEM_ENDED, PROBLEM]);
    }

    #[test]
    fn corrected_setting_is_not_reported() {
        let (mut audit, lines) = (Audit::default(), ["work_mem".to_owned()]);
        for (operation, count) in [("a", 1), ("a", 0), ("b", 1)] {
            for (verb, detail) in packed(String::new(), SETTINGS, &lines[..count]) {
                audit.record(1, jiff::Timestamp::UNIX_EPOCH, "", "", Note::new(verb, "", operation, detail));
            }
        }
        let entries = latest(&recorded(&audit, "a"), SETTINGS);
        assert_eq!(Vec::from_iter(entries.iter().map(|entry| entry.note.detail.as_str())), ["none"]);
    }
}
