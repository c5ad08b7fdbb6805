//! Runs the checks and turns their verdicts into findings.

use std::collections::HashMap;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use pgleap_proto::Code;
use pgleap_proto::agent::{CureFacts, DatabaseFacts};
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::fleet::{Finding, FindingItem};

use super::checks::TABLE;
use super::costs;
use super::facts::{Facts, View};
use super::owners::{Owners, Thing};
use super::waivers::{self, Candidate};
use crate::fleet::{ClusterSpec, Method};

/// One precondition.
pub struct Check {
    /// Its name in kebab case. Unique.
    pub name: &'static str,
    /// The methods to which it applies.
    pub methods: &'static [Method],
    /// What it needs besides the catalogs of the old primary, which every role can read.
    pub needs: &'static [Need],
    /// What it verifies, for `pgleap explain`.
    pub verifies: &'static str,
    /// Why it matters.
    pub why: &'static str,
    /// What to do in general when it fails, for `pgleap explain`. A finding has a more specific hint.
    pub hint: &'static str,
    /// Evaluates the facts.
    pub run: fn(&View<'_>) -> Verdict,
}

/// What a check needs in order to run, or to apply at all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// A role that sees all settings and sessions.
    Monitor,
    /// A fleet file, and the reports of its agents.
    Agents,
    /// The same in order to pass. The primary alone can show problems.
    AgentsToPass,
    /// An old cluster that is not remote.
    OldHosts,
    /// A new cluster that is not remote.
    NewHosts,
    /// A remote old cluster.
    RemoteOld,
    /// A remote new cluster.
    RemoteNew,
    /// A new cluster of a later major version.
    NewerMajor,
    /// An old cluster that needs pglogical.
    Pglogical,
    /// An old cluster with logical replication of its own.
    NativeReplication,
}

impl Check {
    /// Whether it matters for the cluster's method and kind of nodes.
    pub(super) fn applies_to(&self, cluster: &ClusterSpec) -> bool {
        let is_met = |need: &Need| match need {
            Need::Monitor | Need::Agents | Need::AgentsToPass => true,
            Need::OldHosts => !cluster.old.is_remote(),
            Need::NewHosts => !cluster.new.is_remote(),
            Need::RemoteOld => cluster.old.is_remote(),
            Need::RemoteNew => cluster.new.is_remote(),
            Need::NewerMajor => cluster.new.version > cluster.old.version,
            Need::Pglogical => cluster.uses_pglogical(),
            Need::NativeReplication => !cluster.uses_pglogical(),
        };
        self.methods.contains(&cluster.method()) && self.needs.iter().all(is_met)
    }
}

/// The verdict of a check: the problems found. None: the facts that it needs are missing, and another check
/// says why.
pub type Verdict = Option<Vec<Problem>>;

/// One problem that a check found. The message is a lower-case clause; the hint is complete sentences.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    severity: Severity,
    /// Whether a waiver accepts it.
    is_waivable: bool,
    subject: String,
    message: String,
    hint: String,
    /// Set only if the check has several codes. Otherwise the code follows from the check's name.
    code: Option<Code>,
    /// The objects that the hint would remove, and the hint to give instead if one of them is in use.
    removes: Vec<Thing>,
    instead: String,
    /// All affected objects, and their database.
    items: Vec<FindingItem>,
    database: String,
    settings: HashMap<String, String>,
    stops_later: bool,
}

impl Problem {
    /// A problem that would make the upgrade fail or lose something.
    pub fn error(subject: impl Into<String>, message: impl Into<String>, hint: impl Into<String>) -> Problem {
        Problem::of(Severity::Error, subject, message, hint)
    }

    /// An error that only a waiver accepts: it can give wrong results, lose data or stop replication, depending on what
    /// the application does.
    pub fn harm(subject: impl Into<String>, message: impl Into<String>, hint: impl Into<String>) -> Problem {
        Problem { is_waivable: true, ..Problem::error(subject, message, hint) }
    }

    /// A problem that needs the operator's decision.
    pub fn warning(
        subject: impl Into<String>,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Problem {
        Problem::of(Severity::Warning, subject, message, hint)
    }

    /// An informational finding.
    pub fn note(subject: impl Into<String>, message: impl Into<String>, hint: impl Into<String>) -> Problem {
        Problem::of(Severity::Note, subject, message, hint)
    }

    fn of(
        severity: Severity,
        subject: impl Into<String>,
        message: impl Into<String>,
        hint: impl Into<String>,
    ) -> Problem {
        Problem {
            severity,
            is_waivable: severity == Severity::Warning,
            subject: subject.into(),
            message: message.into(),
            hint: hint.into(),
            code: None,
            removes: Vec::new(),
            instead: String::new(),
            items: Vec::new(),
            database: String::new(),
            settings: HashMap::new(),
            stops_later: false,
        }
    }

    /// Sets the code, in a check that has several.
    pub fn with_code(self, code: Code) -> Problem {
        Problem { code: Some(code), ..self }
    }

    /// Marks a warning at which a later phase stops.
    pub fn stopping_later(self) -> Problem {
        Problem { stops_later: true, ..self }
    }

    /// Names a setting of the old cluster that fixes it after a restart. A number is the minimum.
    pub fn needing(mut self, name: &str, value: impl std::fmt::Display) -> Problem {
        self.settings.insert(name.to_owned(), value.to_string());
        self
    }

    /// Lists all affected objects of one database, with the statements that fix them.
    pub fn listing(self, database: &DatabaseFacts, names: &[String]) -> Problem {
        let fixes: HashMap<&str, &CureFacts> =
            database.cures.iter().map(|fix| (fix.entry.as_str(), fix)).collect();
        let item = |name: &String| {
            let fix = fixes.get(name.as_str()).copied().cloned().unwrap_or_default();
            FindingItem { name: name.clone(), statement: fix.statement, rewrites: fix.rewrites }
        };
        Problem { items: names.iter().map(item).collect(), database: database.name.clone(), ..self }
    }

    /// Declares what the hint would remove. If an operation or a cluster uses any of it, `instead` is the hint.
    pub fn removing(self, removes: impl IntoIterator<Item = Thing>, instead: impl Into<String>) -> Problem {
        Problem { removes: removes.into_iter().collect(), instead: instead.into(), ..self }
    }

    /// Only its provider can change the settings of a remote cluster.
    fn with_parameters_of(mut self, cluster: &ClusterSpec) -> Problem {
        if cluster.old.is_remote() && !self.settings.is_empty() {
            self.hint =
                Vec::from_iter(self.settings.drain().map(|(name, value)| parameter_hint(&name, &value)))
                    .join(" ");
        }
        self
    }

    /// Replaces a hint that would remove something that an operation or a cluster uses.
    fn protecting(mut self, owners: &Owners) -> Problem {
        if let Some(owner) = self.removes.iter().find_map(|thing| owners.of(thing)) {
            self.hint = format!("{} Do not change what is there: {owner}.", self.instead);
        }
        self
    }
}

/// How to change a setting of a remote node that needs a restart. A number is the minimum.
pub(super) fn parameter_hint(name: &str, value: &str) -> String {
    let (least, on_rds) =
        if name == "wal_level" { ("", "rds.logical_replication = 1 ") } else { ("at least ", "") };
    format!(
        "Set {name} to {least}{value} at the provider (on RDS: {on_rds}in the parameter group), and restart the instance."
    )
}

/// Name of the one finding that lists the checks which could not run.
pub(crate) const NOT_CHECKED: &str = "not-checked";

/// Runs every check of [`TABLE`] that matters to the cluster, in order. Each gives at least one finding.
/// Checks whose facts are missing share the last finding. Warnings that are waived at that time are notes.
pub fn run(cluster: &ClusterSpec, facts: &Facts, owners: &Owners, now: Timestamp) -> Vec<Finding> {
    let findings = evaluate(cluster, facts, owners, TABLE.iter());
    waivers::apply(findings, &cluster.waivers, now.to_zoned_datetime(TimeZone::UTC).date())
}

/// Runs only the checks with these names.
pub fn run_some(cluster: &ClusterSpec, facts: &Facts, owners: &Owners, names: &[&str]) -> Vec<Finding> {
    let checks = TABLE.iter().filter(|check| names.contains(&check.name));
    evaluate(cluster, facts, owners, checks).into_iter().map(|one| one.finding).collect()
}

fn evaluate<'t>(
    cluster: &ClusterSpec,
    facts: &Facts,
    owners: &Owners,
    checks: impl Iterator<Item = &'t Check>,
) -> Vec<Candidate> {
    let candidate = |check: &str, why: &str, problem: Problem| {
        let is_waivable = problem.is_waivable;
        debug_assert!(!is_waivable || costs::of(check, problem.severity).is_some(), "costs.rs lacks {check}");
        Candidate { finding: finding(check, why, problem), is_waivable }
    };
    let view = View { owners, ..View::new(cluster, facts) };
    let mut findings = Vec::new();
    let mut skipped = Vec::new();
    for check in checks.filter(|check| check.applies_to(cluster)) {
        match (check.run)(&view) {
            None => skipped.push(check.name),
            Some(problems) if problems.is_empty() => {
                let fine = Problem::of(Severity::Ok, &cluster.name, "", "");
                findings.push(candidate(check.name, check.why, fine));
            }
            Some(problems) => {
                let protected = problems
                    .into_iter()
                    .map(|problem| problem.protecting(owners).with_parameters_of(cluster));
                findings.extend(protected.map(|problem| candidate(check.name, check.why, problem)));
            }
        }
    }
    if !skipped.is_empty() {
        let missing = Problem::note(
            &cluster.name,
            format!("information is missing for these checks: {}", skipped.join(", ")),
            "Fix the errors of the other checks, then run the check again.",
        );
        findings.push(candidate(NOT_CHECKED, "A check that could not run may hide a problem.", missing));
    }
    findings
}

pub(super) fn finding(check: &str, why: &str, problem: Problem) -> Finding {
    let Problem { severity, subject, message, hint, code, items, database, settings, stops_later, .. } =
        problem;
    Finding {
        check: check.to_owned(),
        severity: severity.into(),
        subject,
        message,
        why: why.to_owned(),
        cure: hint,
        items,
        database,
        settings,
        stops_later,
        code: code.map(String::from).unwrap_or_default(),
    }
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
    fn long_lists_are_abbreviated() {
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

    /// The findings that are not ok, except those that a healthy cluster has too: "failover-slots", because
    /// PostgreSQL 15 has no failover slots, and "minor-faults", because no fixed minor can be upgraded to 18.6.
    fn bad(case: &crate::check::testing::Case) -> Vec<Finding> {
        let findings = run(&case.cluster, &case.facts, &case.owners, Timestamp::UNIX_EPOCH).into_iter();
        findings
            .filter(|f| {
                f.severity() != Severity::Ok
                    && !["failover-slots", "forecast", "minor-faults", "restrictions", "statements"]
                        .contains(&f.check.as_str())
            })
            .collect()
    }

    #[test]
    fn a_healthy_cluster_is_all_ok() {
        let case = crate::check::testing::healthy();
        assert_eq!(bad(&case), Vec::new());
    }

    #[test]
    fn move_skips_the_checks_for_pg_upgrade() {
        use crate::check::testing::{healthy, of, of_a_move};
        let mut case = of(of_a_move(healthy().cluster));
        for host in ["db3", "db4"] {
            case.host(host).rsync_version.clear();
        }
        case.database("app").refused_columns = vec!["public.t.a (regproc)".into()];
        // An adopted standby occupies the node's only directory.
        case.adopt(0, 1);
        let server = case.seed(0).clone();
        *case.node(0) = server;
        assert_eq!(bad(&case), Vec::new());
        // A missing binary is reported once.
        case.node(1).binaries.as_mut().unwrap().missing = vec!["pg_ctl".into()];
        case.seed(1).binaries.as_mut().unwrap().missing = vec!["pg_ctl".into()];
        case.expect("binaries", Severity::Error, "or correct cluster.new.bin_dir");
    }

    #[test]
    fn checks_without_facts_do_not_pass() {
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
