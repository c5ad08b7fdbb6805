//! Bugs of minor releases that affect this upgrade method. Each comes from the PostgreSQL 15 release notes of
//! its fix. The other majors released on that date are assumed to have it too.

use super::super::releases::{is_before, shown};
use super::{Check, Method, Problem, Verdict, View, databases, few};

pub(super) const CHECK: Check = Check {
    name: "minor-faults",
    methods: Method::ALL,
    verifies: "The old minor release has no known bugs that affect this upgrade method.",
    why: "The new cluster is a physical copy that replicates by logical decoding. It inherits corrupted indexes, and relies on code of the old version that the cluster may never have used.",
    hint: "Update the old cluster to a minor release with the fix, or apply the workaround that the finding shows.",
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

fn run(view: &View<'_>) -> Verdict {
    let old = view.leader_server()?.version_num;
    let mut problems = Vec::new();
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
    use pgleap_proto::fleet::finding::Severity::Note;

    use crate::check::testing::healthy;

    #[test]
    fn reports_a_bug_until_the_minor_that_fixes_it() {
        let mut case = healthy();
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
