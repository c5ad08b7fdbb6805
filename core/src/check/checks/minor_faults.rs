//! Faults of minor releases that this way of upgrading meets. Each comes from the release notes of PostgreSQL 15 of the
//! day on which it was mended. The other majors of that day are taken to have it, too.

use super::super::releases::{is_before, shown};
use super::{Check, Problem, Verdict, View, databases, few};

pub(super) const CHECK: Check = Check {
    name: "minor-faults",
    why: "The new cluster is a physical copy that follows by logical decoding. It inherits damaged indexes, and depends on parts of the old \
          minor that the cluster may never have used.",
    run,
};

struct Fault {
    mended: &'static str,
    /// The release whose notes describe it.
    source: &'static str,
    meets: Meets,
    what: &'static str,
    cure: &'static str,
}

enum Meets {
    /// The old leader.
    Decoding,
    /// A seed that pgleap does not start itself. Its own ones read no archive.
    ForeignSeed,
    /// The indexes that agents list under this name.
    Indexes(&'static str),
}

const REBUILD: &str = "REINDEX INDEX CONCURRENTLY each one on the new leader before the switchover; or update the old minor and rebuild them \
                       there before the start";

const FAULTS: [Fault; 5] = [
    Fault {
        mended: "2026-08-13",
        source: "15.19",
        meets: Meets::ForeignSeed,
        what: "a standby of a standby may not connect again after it has read from the archive",
        cure: "update the old major's packages on this host, or let the seed stream from the old leader",
    },
    Fault {
        mended: "2026-11-12",
        source: "15.20",
        meets: Meets::Decoding,
        what: "logical decoding may send wrong rows after DDL was rolled back to a savepoint",
        cure: "update the minors of both sides, or run `pgleap validate` between such a migration and the switchover",
    },
    Fault {
        mended: "2026-11-12",
        source: "15.20",
        meets: Meets::Indexes("gin-indexes"),
        what: "VACUUM may have damaged GIN indexes",
        cure: REBUILD,
    },
    Fault {
        mended: "2026-11-12",
        source: "15.20",
        meets: Meets::Indexes("bpchar-indexes"),
        what: "B-tree indexes on bpchar without a length may return other blanks than the rows have",
        cure: REBUILD,
    },
    Fault {
        mended: "2026-11-12",
        source: "15.20",
        meets: Meets::Indexes("trigram-indexes"),
        what: "GiST indexes of pg_trgm may miss rows",
        cure: REBUILD,
    },
];

fn run(view: &View<'_>) -> Verdict {
    let old = view.leader_server()?.version_num;
    let mut problems = Vec::new();
    for Fault { mended, source, meets, what, cure } in FAULTS {
        let note = |subject: String, version: u32, more: &str| {
            let message = format!(
                "in PostgreSQL {}, {what} (mended on {mended}, notes of {source}){more}",
                shown(version)
            );
            is_before(version, mended).then(|| Problem::note(subject, message, cure))
        };
        match meets {
            Meets::Decoding => problems.extend(note(format!("cluster {}", view.cluster.name), old, "")),
            Meets::ForeignSeed => {
                let seeds = view
                    .new
                    .iter()
                    .filter(|node| node.seed_server().is_some() || node.seed_patroni().is_some());
                problems.extend(seeds.filter_map(|node| {
                    let version = node.seed?.binaries.as_ref()?.version_num;
                    note(format!("node {} on {}", node.spec.name, node.spec.host), version, "")
                }));
            }
            Meets::Indexes(question) => problems.extend(databases(view)?.into_iter().filter_map(|db| {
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
    fn a_fault_is_told_until_the_minor_that_mends_it() {
        let mut case = healthy();
        case.server(0).version_num = 150_019;
        case.expect("minor-faults", Note, "15.19, logical decoding may send wrong rows");
        case.server(0).version_num = 150_020;
        case.seed(0).binaries.as_mut().unwrap().version_num = 150_018;
        case.expect_none("minor-faults");
        case.adopt(0, 1);
        case.seed(0).binaries.as_mut().unwrap().version_num = 150_018;
        case.expect("minor-faults", Note, "15.18, a standby of a standby");
    }
}
