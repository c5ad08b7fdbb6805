//! The prerequisites and limits of an upgrade from PostgreSQL 9.6, which replicates through pglogical.

use pgleap_common::pg_version::PgVersion;
use pgleap_proto::agent::ServerFacts;

use super::super::releases::shown;
use super::{Check, Method, Need, Problem, Verdict, View, databases, few, installations, number, setting};

pub(super) const CHECK: Check = Check {
    name: "pglogical",
    methods: Method::ALL,
    needs: &[Need::Pglogical, Need::AgentsToPass],
    verifies: "Both clusters can replicate through pglogical.",
    why: "PostgreSQL 9.6 has no publications and subscriptions, so pgleap uses the extension pglogical, which can do less.",
    hint: "Install pglogical 2.4 for both major versions, and preload it. See \"PostgreSQL 9.6\" in docs/support.md.",
    run,
};

const NAME: &str = "pglogical";
const PRELOAD: &str = "shared_preload_libraries";
const TIMESTAMPS: &str = "track_commit_timestamp";
const FINAL_RELEASE: u32 = 90_624;

/// Each limit that needs the operator's decision, with a hint.
const WARNINGS: [(&str, &str); 2] = [
    (
        "until the operation ends, DDL is refused, and so is TRUNCATE of a table that another one references",
        "Postpone migrations, and do not create, rename or drop databases. Temporary objects and REFRESH MATERIALIZED VIEW are allowed.",
    ),
    (
        "the operation cannot repair a table or reconcile writes on the subscriber, and does not survive a failover of either cluster",
        "Avoid planned failovers. After a failover, or if tables differ, end the operation and start again.",
    ),
];

const NOTES: [(&str, &str); 6] = [
    (
        "an UPDATE of a row whose key is stored out of line stops replication permanently, because 9.6 does not decode that key",
        "No table that is not named here has such a row yet. If keys can get that long, run ALTER TABLE ... ALTER ... SET STORAGE MAIN.",
    ),
    (
        "a conflict stops replication, and only a validation finds transactions that were skipped by moving a slot or an origin",
        "Do not write on the subscriber, and do not advance pgleap's slots.",
    ),
    (
        "a switchover does not hand over large objects, unlogged tables, logical slots or subscriptions",
        "It names those that exist, and needs --accept for them.",
    ),
    (
        "PostgreSQL 9.6 cannot use SCRAM, neither to replicate from the new cluster nor for its clients after a rollback",
        "Until the operation ends, keep md5 in pg_hba.conf and password_encryption of the new cluster, and set no SCRAM passwords.",
    ),
    (
        "the password for reverse replication is stored in table pglogical.node_interface of the old cluster",
        "Physical backups contain it. Change it after the operation. To keep it out of the server log, the bootstrap superuser gets log_error_verbosity = terse in each database.",
    ),
    (
        "one worker applies the changes of a database, without streams or prefetching, and decoding has bugs that were fixed only in later major versions",
        "Run \"pgleap rehearse\" at a busy time, and \"pgleap validate\" shortly before a switchover or rollback.",
    ),
];

fn run(view: &View<'_>) -> Verdict {
    let (server, subject) = (view.leader_server()?, format!("cluster {}", view.cluster.name));
    // A launcher, a manager for each database, and a worker for each subscription.
    let workers =
        1 + server.databases.iter().filter(|db| db.allow_connections).count() + databases(view)?.len();
    let mut problems = missing_packages(view);
    for node in &view.old {
        let subject = format!("node {} on {}", node.spec.name, node.spec.host);
        problems
            .extend(node.server().into_iter().flat_map(|server| settings(&subject, server, workers as i64)));
    }
    problems.extend(patroni_settings(view));
    for db in &server.databases {
        let subject = format!("database \"{}\"", db.name);
        if db.extensions.iter().any(|extension| extension.name == NAME) {
            problems.push(Problem::error(
                &subject,
                "extension pglogical is already installed, but pgleap needs it for itself",
                "If nothing uses it, run DROP EXTENSION pglogical, and DROP SCHEMA pglogical.",
            ));
        }
        for found in db.refusals.iter().filter(|found| found.question == "long-keys") {
            let message = format!(
                "these keys may be stored out of line, and an UPDATE of such a row stops replication permanently: {}",
                few(&found.items)
            );
            let hint = "For each, run ALTER TABLE t ALTER key SET STORAGE MAIN, and then UPDATE t SET key = key || '' WHERE octet_length(key) > 24.";
            problems.push(Problem::harm(&subject, message, hint).listing(db, &found.items));
        }
        for found in db.refusals.iter().filter(|found| found.question == "hash-indexes") {
            let message = format!("these hash indexes are rebuilt on the new cluster: {}", few(&found.items));
            let hint = "No action is required. It lengthens the upgrade, but not the pause.";
            problems.push(Problem::note(&subject, message, hint).listing(db, &found.items));
        }
    }
    if server.version_num < FINAL_RELEASE {
        problems.push(Problem::warning(
            &subject,
            format!(
                "PostgreSQL {} lacks fixes for logical decoding that can lose changes",
                shown(server.version_num)
            ),
            format!(
                "Update to {}, or run \"pgleap validate\" shortly before a switchover.",
                shown(FINAL_RELEASE)
            ),
        ));
    }
    problems.extend(WARNINGS.map(|(limit, hint)| Problem::warning(&subject, limit, hint)));
    problems.extend(NOTES.map(|(limit, hint)| Problem::note(&subject, limit, hint)));
    Some(problems)
}

fn missing_packages(view: &View<'_>) -> Vec<Problem> {
    let old = view.old.iter().filter_map(|node| Some((node.facts?, &node.spec.host)));
    let new = view.new.iter().chain(&view.later).flat_map(|node| {
        installations(view, node).into_iter().map(move |(facts, _)| (facts, &node.spec.host))
    });
    let missing = old.chain(new).filter_map(|(facts, host)| {
        // The check `binaries` reports an installation that cannot be listed.
        let binaries = facts.binaries.as_ref().filter(|binaries| !binaries.extensions_available.is_empty())?;
        let major = PgVersion::of_number(binaries.version_num);
        (!binaries.extensions_available.iter().any(|name| name == NAME)).then(|| {
            Problem::error(
                format!("{} on host {host}", binaries.bin_dir),
                "pglogical is not installed",
                format!("Install pglogical 2.4 for PostgreSQL {major}. The new version has to be one that pglogical supports."),
            )
        })
    });
    missing.collect()
}

fn libraries(list: &str) -> Vec<&str> {
    let names = list.split(',').map(|name| name.trim().trim_matches('"'));
    names.filter(|name| !name.is_empty()).collect()
}

fn is_preloaded(list: &str) -> bool {
    libraries(list).iter().any(|path| path.trim_end_matches(".so").rsplit('/').next() == Some(NAME))
}

fn settings(subject: &str, server: &ServerFacts, workers: i64) -> Vec<Problem> {
    let change = |message: String, name: &str, value: String| {
        let hint = format!("Set {name} = '{value}' on every old node. This requires a restart.");
        Problem::error(subject, message, hint).needing(name, value)
    };
    let mut problems = Vec::new();
    match server.settings.get(PRELOAD) {
        Some(list) if is_preloaded(list) => {}
        Some(list) => {
            let wanted = [libraries(list), vec![NAME]].concat().join(",");
            problems.push(change("pglogical is not preloaded".to_owned(), PRELOAD, wanted));
        }
        None => problems.push(Problem::warning(
            subject,
            "could not check that shared_preload_libraries includes pglogical",
            "Connect as a superuser.",
        )),
    }
    if setting(server, TIMESTAMPS) == "on" {
        let message = format!("with {TIMESTAMPS} = on, pglogical takes ordinary updates for conflicts");
        problems.push(change(message, TIMESTAMPS, "off".to_owned()));
    }
    if setting(server, "log_destination").contains("csvlog") {
        problems.push(Problem::harm(
            subject,
            "whenever reverse replication cannot connect, pglogical would write its password to the CSV log",
            "Replace csvlog in log_destination by stderr until the operation ends, and reload.",
        ));
    }
    if let Some(most) = number(server, "max_worker_processes").filter(|most| *most < workers) {
        let message =
            format!("max_worker_processes = {most} is too low for the {workers} workers of pglogical");
        problems.push(change(message, "max_worker_processes", workers.to_string()));
    }
    problems
}

/// The new nodes inherit the settings of the old ones, unless Patroni replaces them.
fn patroni_settings(view: &View<'_>) -> Vec<Problem> {
    let members = Vec::from_iter(view.new.iter().filter_map(|node| node.node?.patroni_to_come.as_ref()));
    let wrong = members.iter().filter_map(|member| {
        // Only the first member's file creates the dynamic configuration.
        let value = |name: &str| member.own_parameters.get(name).or(members[0].parameters.get(name));
        let has_timestamps = value(TIMESTAMPS).is_some_and(|value| matches!(value.as_str(), "on" | "true"));
        (has_timestamps || value(PRELOAD).is_some_and(|list| !is_preloaded(list))).then(|| {
            Problem::error(
                format!("Patroni member {}", member.member),
                "Patroni would start the new cluster with settings that do not suit pglogical",
                format!("In {}, add pglogical to {PRELOAD}, and turn {TIMESTAMPS} off.", member.config),
            )
        })
    });
    wrong.collect()
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::finding::Severity;

    use super::*;
    use crate::check::testing::of_file;
    use crate::fleet::samples::LEDGER;
    use crate::fleet::{DdlSpec, parse};

    #[test]
    fn version_9_6_needs_pglogical_and_refuses_ddl() {
        for version in ["version = 9.6", "version = \"9.6\""] {
            let file = LEDGER.replace("version = 15", version);
            let case = of_file(&file);
            assert_eq!((case.cluster.old.version, case.cluster.options.ddl), (9, DdlSpec::Refuse));
            assert!(case.cluster.seed(&case.cluster.new.nodes[0]).pglogical);
            let findings = case.findings(CHECK.name);
            let errors = || findings.iter().filter(|found| found.severity() == Severity::Error);
            assert!(errors().any(|found| found.message == "pglogical is not installed"));
            assert!(errors().any(|found| found.cure.contains("'pg_stat_statements,pglogical'")));
            assert!(parse(&file.replace("9.6", "9.5"), "ledger.toml").is_err());
        }
    }

    #[test]
    fn csv_log_would_show_the_password() {
        let mut case = of_file(&LEDGER.replace("version = 15", "version = 9.6"));
        let is_refused = |case: &crate::check::testing::Case| {
            case.findings(CHECK.name).iter().any(|found| found.message.contains("CSV log"))
        };
        assert!(!is_refused(&case));
        case.set(0, "log_destination", "stderr,csvlog");
        assert!(is_refused(&case));
    }

    #[test]
    fn a_library_may_have_a_path() {
        assert!(is_preloaded("a, \"$libdir/pglogical.so\"") && !is_preloaded("pglogical_ticker"));
    }
}
