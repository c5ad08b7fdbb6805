//! What pg_upgrade refuses between these majors, beside columns' types. Its own check finds it, too, but only after
//! the new nodes have been seeded.

use super::{Check, Method, Need, Problem, Verdict, View, databases, few};

pub(super) const CHECK: Check = Check {
    name: "pg-upgrade",
    methods: &[Method::Upgrade, Method::Copy, Method::Snapshot],
    needs: &[Need::NewerMajor],
    verifies: "The databases contain no objects that pg_upgrade rejects between these major versions.",
    why: "pg_upgrade rejects objects that the new version does not support or stores differently.",
    hint: "Change or drop the objects as the finding says.",
    run,
};

/// A thing that pg_upgrade refuses from one major on.
struct Refused {
    /// The agent's name for the question.
    question: &'static str,
    since: u32,
    what: &'static str,
    hint: &'static str,
}

const REFUSED: [Refused; 9] = [
    Refused {
        question: "nonstandard-strings",
        since: 19,
        what: "standard_conforming_strings = off",
        hint: "Have the applications write E'...' where a backslash is an escape, and then reset the setting.",
    },
    Refused {
        question: "oid-tables",
        since: 12,
        what: "tables WITH OIDS",
        hint: "If no application uses their OIDs, run ALTER TABLE ... SET WITHOUT OIDS, which rewrites the table.",
    },
    Refused {
        question: "names",
        since: 19,
        what: "names with line breaks",
        hint: "Rename them with ALTER DATABASE, ALTER ROLE or ALTER TABLESPACE.",
    },
    Refused {
        question: "encodings",
        since: 19,
        what: "encodings that are no longer supported",
        hint: "Dump these databases, restore them with another encoding, and drop the originals.",
    },
    Refused {
        question: "inet-indexes",
        since: 19,
        what: "indexes with btree_gist's operator classes for inet and cidr",
        hint: "Recreate them with the built-in operator class inet_ops.",
    },
    Refused {
        question: "not-null",
        since: 18,
        what: "nullable columns of child tables whose parent column is NOT NULL",
        hint: "Use ALTER TABLE ... ALTER COLUMN ... SET NOT NULL on the children, or DROP NOT NULL on the parents.",
    },
    Refused {
        question: "conversions",
        since: 14,
        what: "user-defined encoding conversions",
        hint: "Drop them with DROP CONVERSION, and recreate them after the upgrade.",
    },
    Refused {
        question: "postfix-operators",
        since: 14,
        what: "postfix operators",
        hint: "Replace them with function calls, and drop them with DROP OPERATOR.",
    },
    Refused {
        question: "polymorphic-functions",
        since: 14,
        what: "aggregates and operators that use array functions whose argument types have changed",
        hint: "Drop them, and recreate them with anycompatible types after the upgrade.",
    },
];

/// A copy builds all indexes again, and can change the encoding. Its rehearsal decides about these.
const NOT_FOR_COPIES: [&str; 2] = ["inet-indexes", "encodings"];

fn run(view: &View<'_>) -> Verdict {
    let (old, new) = (view.cluster.old.version, view.cluster.new.version);
    let is_copy = view.cluster.method() == Method::Copy;
    let verdict = if is_copy { "the copy cannot preserve" } else { "pg_upgrade rejects" };
    let mut problems = Vec::new();
    for db in databases(view)? {
        for refusal in &db.refusals {
            let known = REFUSED.iter().find(|known| known.question == refusal.question);
            let Some(known) = known.filter(|known| old < known.since && known.since <= new) else { continue };
            if is_copy && NOT_FOR_COPIES.contains(&known.question) {
                continue;
            }
            let problem = Problem::error(
                format!("database \"{}\"", db.name),
                format!("{verdict} {}: {}", known.what, few(&refusal.items)),
                known.hint,
            );
            problems.push(problem.listing(db, &refusal.items));
        }
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::agent::Refusal;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn a_copy_may_have_indexes_that_pg_upgrade_rejects() {
        let mut case = healthy();
        case.cluster.new.version = 19;
        case.database("app").refusals =
            vec![Refusal { question: "inet-indexes".into(), items: vec!["i".into()] }];
        case.expect("pg-upgrade", Error, "inet and cidr");
        case.cluster.copy = Some(Default::default());
        case.expect_none("pg-upgrade");
    }

    #[test]
    fn reports_only_what_the_new_major_rejects() {
        let mut case = healthy();
        let refusal =
            |question: &str| Refusal { question: question.into(), items: vec!["public.c.a".into()] };
        case.database("app").refusals =
            vec![refusal("names"), refusal("conversions"), refusal("of-tomorrow")];
        case.expect_none("pg-upgrade");
        case.database("app").refusals.push(refusal("not-null"));
        case.expect("pg-upgrade", Error, "NOT NULL: public.c.a");
        case.cluster.new.version = 17;
        case.expect_none("pg-upgrade");
    }
}
