//! What a check is, and how its verdict becomes findings.

use std::collections::HashMap;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use pgleap_proto::agent::{CureFacts, DatabaseFacts};
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::fleet::{Finding, FindingItem};

use super::checks::{OF_PG_UPGRADE, TABLE};
use super::facts::{Facts, View};
use super::owners::{Owners, Thing};
use super::waivers;
use crate::fleet::ClusterSpec;

/// One precondition.
pub struct Check {
    /// Its name in kebab case. Unique.
    pub name: &'static str,
    /// Why it matters, in one sentence.
    pub why: &'static str,
    /// Judges the facts.
    pub run: fn(&View<'_>) -> Verdict,
}

/// The verdict of a check: the problems found. None: the facts that it needs are missing, and another check
/// says why.
pub type Verdict = Option<Vec<Problem>>;

/// One problem that a check found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    severity: Severity,
    subject: String,
    message: String,
    cure: String,
    /// What the cure would remove, and what to do instead if somebody needs it.
    takes: Vec<Thing>,
    instead: String,
    /// Every single thing, and the database in which all of them are.
    items: Vec<FindingItem>,
    database: String,
}

impl Problem {
    /// A problem that would make the upgrade fail or lose something.
    pub fn error(subject: impl Into<String>, message: impl Into<String>, cure: impl Into<String>) -> Problem {
        Problem::of(Severity::Error, subject, message, cure)
    }

    /// A problem about which a person has to decide.
    pub fn warning(
        subject: impl Into<String>,
        message: impl Into<String>,
        cure: impl Into<String>,
    ) -> Problem {
        Problem::of(Severity::Warning, subject, message, cure)
    }

    /// Something good to know.
    pub fn note(subject: impl Into<String>, message: impl Into<String>, cure: impl Into<String>) -> Problem {
        Problem::of(Severity::Note, subject, message, cure)
    }

    fn of(
        severity: Severity,
        subject: impl Into<String>,
        message: impl Into<String>,
        cure: impl Into<String>,
    ) -> Problem {
        Problem {
            severity,
            subject: subject.into(),
            message: message.into(),
            cure: cure.into(),
            takes: Vec::new(),
            instead: String::new(),
            items: Vec::new(),
            database: String::new(),
        }
    }

    /// Lists every single thing of one database, with the statements that cure them.
    pub fn listing(self, database: &DatabaseFacts, names: &[String]) -> Problem {
        let cures: HashMap<&str, &CureFacts> =
            database.cures.iter().map(|cure| (cure.entry.as_str(), cure)).collect();
        let item = |name: &String| {
            let cure = cures.get(name.as_str()).copied().cloned().unwrap_or_default();
            FindingItem { name: name.clone(), statement: cure.statement, rewrites: cure.rewrites }
        };
        Problem { items: names.iter().map(item).collect(), database: database.name.clone(), ..self }
    }

    /// Names what the cure removes. If an operation or a cluster needs one of these things, `instead` becomes
    /// the cure.
    pub fn taking(self, takes: impl IntoIterator<Item = Thing>, instead: impl Into<String>) -> Problem {
        Problem { takes: takes.into_iter().collect(), instead: instead.into(), ..self }
    }

    /// Replaces a cure that would remove something an operation or a cluster needs.
    fn sparing(mut self, owners: &Owners) -> Problem {
        if let Some(owner) = self.takes.iter().find_map(|thing| owners.of(thing)) {
            self.cure = format!("{}; leave what is there alone: {owner}", self.instead);
        }
        self
    }
}

/// Name of the one finding that lists the checks which could not run.
pub(crate) const NOT_CHECKED: &str = "not-checked";

/// Runs every check of [`TABLE`] that matters to the cluster, in order. Each gives at least one finding.
/// Checks whose facts are missing share the last finding. Warnings that are waived at that time are notes.
pub fn run(cluster: &ClusterSpec, facts: &Facts, owners: &Owners, now: Timestamp) -> Vec<Finding> {
    let mut findings = judge(cluster, facts, owners, TABLE.iter());
    waivers::apply(&mut findings, &cluster.waivers, now.to_zoned(TimeZone::UTC).date());
    findings
}

/// Runs only the checks with these names.
pub fn run_some(cluster: &ClusterSpec, facts: &Facts, owners: &Owners, names: &[&str]) -> Vec<Finding> {
    judge(cluster, facts, owners, TABLE.iter().filter(|check| names.contains(&check.name)))
}

fn judge<'t>(
    cluster: &ClusterSpec,
    facts: &Facts,
    owners: &Owners,
    checks: impl Iterator<Item = &'t Check>,
) -> Vec<Finding> {
    let view = View { owners, ..View::new(cluster, facts) };
    let mut findings = Vec::new();
    let mut unjudged = Vec::new();
    for check in checks.filter(|check| !cluster.is_move() || !OF_PG_UPGRADE.contains(&check.name)) {
        match (check.run)(&view) {
            None => unjudged.push(check.name),
            Some(problems) if problems.is_empty() => {
                let fine = Problem::of(Severity::Ok, &cluster.name, "", "");
                findings.push(finding(check.name, check.why, fine));
            }
            Some(problems) => {
                let spared = problems.into_iter().map(|problem| problem.sparing(owners));
                findings.extend(spared.map(|problem| finding(check.name, check.why, problem)));
            }
        }
    }
    if !unjudged.is_empty() {
        let missing = Problem::note(
            &cluster.name,
            format!("facts are missing for: {}", unjudged.join(", ")),
            "cure the errors of the other checks and check again",
        );
        findings.push(finding(NOT_CHECKED, "What could not be looked at may still be wrong.", missing));
    }
    findings
}

fn finding(check: &str, why: &str, problem: Problem) -> Finding {
    let Problem { severity, subject, message, cure, items, database, .. } = problem;
    Finding {
        check: check.to_owned(),
        severity: severity.into(),
        subject,
        message,
        why: why.to_owned(),
        cure,
        items,
        database,
        ..Finding::default()
    }
}

/// A size such as `12.3 GiB`, for messages.
pub fn bytes(amount: u64) -> String {
    let mut value = amount as f64;
    let mut unit = "bytes";
    for larger in ["KiB", "MiB", "GiB", "TiB"] {
        if value < 1024.0 {
            break;
        }
        value /= 1024.0;
        unit = larger;
    }
    if unit == "bytes" { format!("{amount} bytes") } else { format!("{value:.1} {unit}") }
}

/// The first few names of a list, for messages.
pub(super) fn few<T: AsRef<str>>(names: &[T]) -> String {
    const SHOWN: usize = 5;
    let shown: Vec<&str> = names.iter().take(SHOWN).map(AsRef::as_ref).collect();
    match names.len().saturating_sub(SHOWN) {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words() {
        assert_eq!(bytes(1023), "1023 bytes");
        assert_eq!(bytes(3 * 1024 * 1024 * 1024 / 2), "1.5 GiB");
        assert_eq!(few(&["a", "b"]), "a, b");
        assert_eq!(few(&["a", "b", "c", "d", "e", "f", "g"]), "a, b, c, d, e and 2 more");
    }

    #[test]
    fn names_are_unique_and_everything_has_a_why() {
        let mut names: Vec<_> = TABLE.iter().map(|check| check.name).collect();
        names.sort_unstable();
        let count = names.len();
        names.dedup();
        assert_eq!(names.len(), count);
        for check in TABLE {
            assert!(check.name.chars().all(|c| c.is_ascii_lowercase() || c == '-'), "{}", check.name);
            assert!(check.why.ends_with('.') || check.why.ends_with('?'), "{}: {}", check.name, check.why);
        }
    }

    /// The findings that are not ok. "failover-slots" is left out: a failover of major 15 always means to
    /// start again, however healthy the cluster is. So is "minor-faults": no minor without them can go to 18.6.
    fn bad(case: &crate::check::testing::Case) -> Vec<Finding> {
        let findings = run(&case.cluster, &case.facts, &case.owners, Timestamp::UNIX_EPOCH).into_iter();
        findings
            .filter(|f| {
                f.severity() != Severity::Ok
                    && !["failover-slots", "minor-faults"].contains(&f.check.as_str())
            })
            .collect()
    }

    #[test]
    fn a_healthy_cluster_is_all_ok() {
        let case = crate::check::testing::healthy();
        assert_eq!(bad(&case), Vec::new());
    }

    #[test]
    fn a_move_minds_nothing_of_pg_upgrade() {
        use crate::check::testing::{healthy, of, of_a_move};
        assert!(OF_PG_UPGRADE.iter().all(|name| TABLE.iter().any(|check| check.name == *name)));
        let mut case = of(of_a_move(healthy().cluster));
        for host in ["db3", "db4"] {
            case.host(host).rsync_version.clear();
        }
        case.database("app").refused_columns = vec!["public.t.a (regproc)".into()];
        // What is adopted fills the one directory of its node.
        case.adopt(0, 1);
        let server = case.seed(0).clone();
        *case.node(0) = server;
        assert_eq!(bad(&case), Vec::new());
        // And what is missing there is told once, by the one name it has.
        case.node(1).binaries.as_mut().unwrap().missing = vec!["pg_ctl".into()];
        case.seed(1).binaries.as_mut().unwrap().missing = vec!["pg_ctl".into()];
        case.expect("binaries", Severity::Error, "or correct cluster.new.bin_dir");
    }

    #[test]
    fn without_facts_nothing_is_called_ok_that_needs_them() {
        let case = crate::check::testing::healthy();
        let facts = Facts {
            unreachable: case
                .cluster
                .agents()
                .into_keys()
                .map(|host| (host, "timed out".to_owned()))
                .collect(),
            ..Facts::default()
        };
        let findings = run(&case.cluster, &facts, &case.owners, Timestamp::UNIX_EPOCH);
        let ok: Vec<_> = findings.iter().filter(|f| f.severity() == Severity::Ok).map(|f| &f.check).collect();
        assert_eq!(ok, Vec::<&String>::new());
        // One error for each lost agent, and one note for all the rest.
        assert_eq!(findings.len(), case.cluster.agents().len() + 1, "{findings:#?}");
    }
}
