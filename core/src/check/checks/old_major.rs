//! What an operation cannot do because the old cluster runs an old major version.

use pgleap_common::pg_version::{Feature, PgVersion};

use super::super::releases::shown;
use super::{Check, Method, Problem, Verdict, View, databases, few, number};

pub(super) const CHECK: Check = Check {
    name: "old-major",
    methods: Method::ALL,
    needs: &[],
    verifies: "The old major version supports everything that an operation uses.",
    why: "Versions from PostgreSQL 9.6 on can be upgraded, but older ones lack some features that make an operation faster or safer.",
    hint: "Read each finding, and decide whether the limit is acceptable.",
    run,
};

/// Each feature, the effect of its absence, and a hint.
const LIMITS: [(Feature, &str, &str); 5] = [
    (
        Feature::ReplicatedTruncate,
        "does not replicate TRUNCATE, so each table gets an internal trigger for it until the operation ends",
        "Adding the trigger cancels an autovacuum of the table, and waits for one that prevents wraparound. Let those finish before you start. A TRUNCATE restarts the resync of its table; docs/support.md has further limits.",
    ),
    (
        Feature::FastDefaults,
        "lacks procedures, keys and indexes of partitioned tables, and default partitions, and rewrites a table to add a column with a default",
        "After the switchover, run only DDL that both versions accept, until you finish the operation.",
    ),
    (
        Feature::SlotCopies,
        "cannot copy replication slots: while it is the publisher, nothing is prefetched, only heartbeats detect skipped transactions, and a failover of the new cluster may require a comparison of all tables",
        "Do not advance pgleap's slots or origins manually. Run \"pgleap validate\" shortly before the switchover.",
    ),
    (
        Feature::ShortestFloats,
        "rounds floating-point numbers for clients that do not set extra_float_digits, whereas the new version prints all digits",
        "Values are replicated and compared exactly. To keep the old output, set extra_float_digits = 0 for the application's role.",
    ),
    (
        Feature::WalKeepSize,
        "has no max_slot_wal_keep_size, so only the agent limits the WAL that slots retain",
        "Keep the agents on the old hosts running, and monitor the free disk space.",
    ),
];

/// Columns whose text differs if only the new version has a feature: the query that finds them, the effect, and a hint.
const COLUMNS: [(&str, Feature, &str, &str); 2] = [
    (
        "cube-columns",
        Feature::ShortestFloats,
        "the versions print these columns differently, so their rows may be reported as differing",
        "Convert them to double precision[] for the upgrade.",
    ),
    (
        "char-columns",
        Feature::EscapedChars,
        "a byte above 127 in these columns of type \"char\" can stop replication, and is replicated back as a backslash",
        "If the application stores anything but ASCII in them, convert them to smallint for the upgrade.",
    ),
];

/// The minor releases that fix CVE-2020-25695, on which the sandbox for replayed DDL relies.
const SANDBOX_FIXES: [u32; 5] = [90_620, 100_015, 110_010, 120_005, 130_001];

/// Earlier minor releases require a replica identity of the catalogs if a publication is `FOR ALL TABLES`.
const ALL_TABLES_FIXES: [u32; 2] = [100_008, 110_003];

fn run(view: &View<'_>) -> Verdict {
    let (server, old) = (view.leader_server()?, PgVersion(view.cluster.old.version));
    let subject = format!("cluster {}", view.cluster.name);
    // The check `pglogical` names stricter limits instead of the others.
    let applies =
        |feature| !old.needs_pglogical() || matches!(feature, Feature::ShortestFloats | Feature::WalKeepSize);
    let limits = LIMITS.into_iter().filter(|(feature, ..)| !old.has(*feature) && applies(*feature));
    let mut problems = Vec::from_iter(limits.map(|(feature, effect, hint)| {
        let problem = if feature == Feature::SlotCopies { Problem::warning } else { Problem::note };
        problem(&subject, format!("PostgreSQL {old} {effect}"), hint)
    }));
    if !old.has(Feature::RoleSenderTimeout)
        && applies(Feature::RoleSenderTimeout)
        && let Some(ms @ 1..) = number(server, "wal_sender_timeout")
    {
        problems.push(Problem::note(
            &subject,
            format!(
                "DDL whose replay takes longer than wal_sender_timeout ({} s) is interrupted and repeated",
                ms / 1000
            ),
            "Before a long migration, increase wal_sender_timeout on the old primary and reload.",
        ));
    }
    if !old.has(Feature::RewindRole) && view.cluster.new.patroni.is_some() {
        problems.push(Problem::warning(
            &subject,
            format!("Patroni has no rewind user on PostgreSQL {old}, but uses the one in authentication.rewind on the new cluster"),
            "If you configure one, create it on the old primary first; see \"PostgreSQL 10 to 12\" in docs/support.md.",
        ));
    }
    let lacking = |fixes: &[u32]| {
        fixes.iter().copied().find(|fixed| fixed / 10_000 == old.0 && server.version_num < *fixed)
    };
    if let Some(fixed) = lacking(&SANDBOX_FIXES) {
        problems.push(Problem::warning(&subject, format!("in PostgreSQL {}, a role that can create objects can become a superuser, also through replicated DDL (CVE-2020-25695)", shown(server.version_num)), format!("Update to {} or later, unless all roles are trusted.", shown(fixed))));
    }
    for db in databases(view)? {
        if let Some(fixed) = lacking(&ALL_TABLES_FIXES).filter(|_| !db.all_tables_publications.is_empty()) {
            problems.push(Problem::error(
                format!("database \"{}\"", db.name),
                format!(
                    "in PostgreSQL {}, publications FOR ALL TABLES make pgleap's updates of the catalogs fail: {}",
                    shown(server.version_num),
                    few(&db.all_tables_publications)
                ),
                format!("Update to {} or later, or list the tables of these publications.", shown(fixed)),
            ));
        }
        for (question, feature, effect, hint) in COLUMNS {
            let found = db.refusals.iter().filter(|found| found.question == question);
            problems.extend(found.filter(|_| PgVersion(view.cluster.new.version).has(feature)).map(
                |found| {
                    let message = format!("{effect}: {}", few(&found.items));
                    let problem =
                        if feature == Feature::EscapedChars { Problem::harm } else { Problem::warning };
                    problem(format!("database \"{}\"", db.name), message, hint).listing(db, &found.items)
                },
            ));
        }
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::healthy;
    use pgleap_proto::agent::Refusal;
    use pgleap_proto::fleet::finding::Severity;

    #[test]
    fn version_10_has_limits_and_early_minors_refuse_publications_of_all_tables() {
        let on = |version_num| {
            let mut case = healthy();
            case.cluster.old.version = 10;
            case.server(0).version_num = version_num;
            case.database("app").all_tables_publications.push("feed".into());
            case
        };
        let has = |version_num, severity, text| {
            let findings = on(version_num).findings(CHECK.name);
            findings.iter().any(|found| found.severity() == severity && found.message.contains(text))
        };
        assert!(has(100_007, Severity::Error, "feed") && !has(100_008, Severity::Error, ""));
        assert!(has(100_008, Severity::Note, "does not replicate TRUNCATE"));
    }

    #[test]
    fn columns_of_type_char_matter_from_version_15_on() {
        let is_reported = |new| {
            let mut case = healthy();
            (case.cluster.old.version, case.cluster.new.version) = (13, new);
            let items = vec!["public.flags.kind".into()];
            case.database("app").refusals.push(Refusal { question: "char-columns".into(), items });
            case.findings(CHECK.name).iter().any(|found| found.message.contains("public.flags.kind"))
        };
        assert!(is_reported(15) && !is_reported(14));
    }
}
