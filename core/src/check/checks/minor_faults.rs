//! Bugs of minor releases that affect this upgrade method. Those of [`KNOWN_BUGS`] share one finding for each
//! installation. Those of [`BUGS`] have a workaround, and so a finding of their own. They come from the PostgreSQL 15
//! release notes; the other majors released on that date are assumed to have them too.

use pgleap_common::units::count;
use pgleap_proto::agent::NodeFacts;

use super::super::known_bugs::{KNOWN_BUGS, Part};
use super::super::releases::{is_before, shown};
use super::{Check, Method, Problem, Verdict, View, databases, few};

pub(super) const CHECK: Check = Check {
    name: "minor-faults",
    methods: Method::ALL,
    needs: &[],
    verifies: "The minor releases have no known bugs that affect this upgrade method.",
    why: "Logical decoding relies on code of the old version that the cluster may never have used, and a physical copy inherits corrupted indexes.",
    hint: "Update to a minor release with the fix, or apply the workaround that the finding shows.",
    run,
};

struct Bug {
    fixed: &'static str,
    /// The release whose notes describe it.
    source: &'static str,
    affects: Affects,
    what: &'static str,
    hint: &'static str,
}

enum Affects {
    /// The old primary.
    Decoding,
    /// A seed that pgleap does not start itself. Those that it starts read no archive.
    ForeignSeed,
    /// The indexes that agents list under this name.
    Indexes(&'static str),
}

const REINDEX_HINT: &str = "Run REINDEX INDEX CONCURRENTLY for each on the new primary before the switchover, or update the old cluster's minor release and rebuild them there before the start.";

const BUGS: [Bug; 5] = [
    Bug {
        fixed: "2026-08-13",
        source: "15.19",
        affects: Affects::ForeignSeed,
        what: "a cascading standby may fail to reconnect after reading from the archive",
        hint: "Update the old version's packages on this host, or let the seed stream from the old primary.",
    },
    Bug {
        fixed: "2026-11-12",
        source: "15.20",
        affects: Affects::Decoding,
        what: "logical decoding may send wrong rows after DDL was rolled back to a savepoint",
        hint: "Update the minor release of both clusters, or run \"pgleap validate\" between such a migration and the switchover.",
    },
    Bug {
        fixed: "2026-11-12",
        source: "15.20",
        affects: Affects::Indexes("gin-indexes"),
        what: "VACUUM may have corrupted GIN indexes",
        hint: REINDEX_HINT,
    },
    Bug {
        fixed: "2026-11-12",
        source: "15.20",
        affects: Affects::Indexes("bpchar-indexes"),
        what: "B-tree indexes on bpchar without a length may return wrong trailing spaces",
        hint: REINDEX_HINT,
    },
    Bug {
        fixed: "2026-11-12",
        source: "15.20",
        affects: Affects::Indexes("trigram-indexes"),
        what: "GiST indexes of pg_trgm may miss rows",
        hint: REINDEX_HINT,
    },
];

/// The number of bugs that a summary names.
const NAMED_BUGS: usize = 3;

/// Whether the replication of a release can lose or change rows without an error. Version 9.6 lacks many fixes.
pub fn can_lose_changes(version: u32) -> bool {
    version < 100_000
        || KNOWN_BUGS.iter().any(|bug| bug.corrupts && bug.part == Part::Replication && bug.affects(version))
}

/// One finding for all known bugs in these parts of a release.
fn summary(subject: &str, version: u32, parts: &[Part]) -> Option<Problem> {
    let bugs =
        Vec::from_iter(KNOWN_BUGS.iter().filter(|bug| parts.contains(&bug.part) && bug.affects(version)));
    let corrupts = bugs.first()?.corrupts;
    let message = format!(
        "PostgreSQL {} has {} that can affect the operation{}: {}",
        shown(version),
        count(bugs.len(), "known bug", "known bugs"),
        if bugs.len() > NAMED_BUGS { ", including these" } else { "" },
        Vec::from_iter(bugs.iter().take(NAMED_BUGS).map(|bug| bug.what)).join("; ")
    );
    let fixes = Vec::from_iter(bugs.iter().filter_map(|bug| bug.fix_for(version)));
    let update = match fixes.iter().max() {
        Some(fix) if fixes.len() == bugs.len() => format!("Update to {} or later. Otherwise,", shown(*fix)),
        Some(fix) => {
            format!("Update to {} or later, which fixes {} of them. For the rest,", shown(*fix), fixes.len())
        }
        None => "No minor release of this version has a fix, so".to_owned(),
    };
    let within = if corrupts { "within the hour" } else { "shortly" };
    let hint = format!(
        "{update} run \"pgleap validate\" {within} before a switchover or rollback. See \"Minor releases\" in docs/support.md."
    );
    Some(if corrupts {
        Problem::warning(subject, message, hint)
    } else {
        Problem::note(subject, message, hint)
    })
}

/// Summarizes the oldest release of each cluster, since any node can become the primary.
fn summaries(view: &View<'_>) -> Vec<Problem> {
    let installed = |facts: Option<&NodeFacts>| {
        Some(facts?.binaries.as_ref()?.version_num).filter(|version| *version > 0)
    };
    let old = view.old.iter().filter_map(|node| Some(node.server()?.version_num)).min();
    let new = view
        .new
        .iter()
        .filter_map(|node| installed(node.node).or(node.remote_server().map(|server| server.version_num)))
        .min();
    let is_upgrade = view.cluster.method() == Method::Upgrade;
    let seed = view
        .new
        .iter()
        .filter_map(|node| installed(node.seed))
        .min()
        .filter(|seed| is_upgrade && Some(*seed) < old);
    let server: &[Part] = &[Part::Replication, Part::Recovery];
    let all: &[Part] = &[Part::Replication, Part::Recovery, Part::PgUpgrade];
    let found = [
        old.and_then(|old| summary("old cluster", old, server)),
        seed.and_then(|seed| summary("old binaries on the new hosts", seed, &[Part::Recovery])),
        new.and_then(|new| summary("new cluster", new, if is_upgrade { all } else { server })),
    ];
    found.into_iter().flatten().collect()
}

fn run(view: &View<'_>) -> Verdict {
    let old = view.leader_server()?.version_num;
    let mut problems = summaries(view);
    for Bug { fixed, source, affects, what, hint } in BUGS {
        let note = |subject: String, version: u32, more: &str| {
            let message = format!(
                "in PostgreSQL {}, {what} (fixed on {fixed}, see the release notes of {source}){more}",
                shown(version)
            );
            is_before(version, fixed).then(|| Problem::note(subject, message, hint))
        };
        match affects {
            Affects::Decoding => problems.extend(note(format!("cluster {}", view.cluster.name), old, "")),
            Affects::ForeignSeed => {
                let seeds = view
                    .new
                    .iter()
                    .filter(|node| node.seed_server().is_some() || node.seed_patroni().is_some());
                problems.extend(seeds.filter_map(|node| {
                    let version = node.seed?.binaries.as_ref()?.version_num;
                    note(format!("node {} on {}", node.spec.name, node.spec.host), version, "")
                }));
            }
            Affects::Indexes(_) if view.cluster.method() == Method::Copy => {}
            Affects::Indexes(question) => problems.extend(databases(view)?.into_iter().filter_map(|db| {
                let names = &db.refusals.iter().find(|found| found.question == question)?.items;
                Some(
                    note(format!("database \"{}\"", db.name), old, &format!(": {}", few(names)))?
                        .listing(db, names),
                )
            })),
        }
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::finding::Severity::{Note, Warning};

    use crate::check::testing::{Case, healthy};

    /// A cluster whose releases have no known bug.
    fn up_to_date() -> Case {
        let mut case = healthy();
        case.server(0).version_num = 150_020;
        for index in 0..case.cluster.new.nodes.len() {
            case.node(index).binaries.as_mut().unwrap().version_num = 180_007;
        }
        case
    }

    #[test]
    fn bugs_of_the_oldest_server_share_one_finding() {
        let mut case = up_to_date();
        for (version, severity, text) in [
            (110_022, Warning, "has a fix, so run \"pgleap validate\" within the hour"),
            (130_004, Warning, "Update to 13.22 or later, which fixes"),
            (150_012, Warning, "4 known bugs"),
            (150_013, Note, "decoding can exhaust memory"),
            (150_015, Note, "Update to 15.16 or later. Otherwise, run"),
        ] {
            case.server(1).version_num = version;
            case.expect("minor-faults", severity, text);
        }
        case.server(1).version_num = 150_016;
        case.expect_none("minor-faults");
    }

    #[test]
    fn binaries_on_new_hosts_count_for_what_they_run() {
        let mut case = up_to_date();
        case.node(1).binaries.as_mut().unwrap().version_num = 170_004;
        case.expect("minor-faults", Warning, "new cluster: PostgreSQL 17.4");
        case.node(1).binaries.as_mut().unwrap().version_num = 150_008;
        case.expect("minor-faults", Warning, "pg_upgrade fails");
        case.node(1).binaries.as_mut().unwrap().version_num = 0;
        case.seed(0).binaries.as_mut().unwrap().version_num = 140_003;
        case.expect("minor-faults", Note, "new hosts: PostgreSQL 14.3 has 1 known bug that");
    }

    #[test]
    fn reports_a_bug_until_the_minor_that_fixes_it() {
        let mut case = up_to_date();
        case.server(0).version_num = 150_019;
        case.expect("minor-faults", Note, "15.19, logical decoding may send wrong rows");
        case.server(0).version_num = 150_020;
        case.seed(0).binaries.as_mut().unwrap().version_num = 150_018;
        case.expect_none("minor-faults");
        case.adopt(0, 1);
        case.seed(0).binaries.as_mut().unwrap().version_num = 150_018;
        case.expect("minor-faults", Note, "15.18, a cascading standby");
    }
}
