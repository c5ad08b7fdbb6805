//! What pg_upgrade refuses between these majors, beside columns' types. Its own check finds it, too, but only after
//! the new nodes have been seeded.

use super::{Check, Problem, Verdict, View, databases, few};

pub(super) const CHECK: Check = Check {
    name: "pg-upgrade",
    why: "pg_upgrade refuses clusters with things that the new major does not know or stores otherwise.",
    run,
};

/// A thing that pg_upgrade refuses from one major on.
struct Refused {
    /// The agent's name for the question.
    question: &'static str,
    since: u32,
    what: &'static str,
    cure: &'static str,
}

const REFUSED: [Refused; 7] = [
    Refused {
        question: "names",
        since: 19,
        what: "names with line breaks",
        cure: "rename them: ALTER DATABASE, ROLE or TABLESPACE ... RENAME TO ...",
    },
    Refused {
        question: "encodings",
        since: 19,
        what: "an encoding that is gone",
        cure: "dump these databases into ones with another encoding, and drop them",
    },
    Refused {
        question: "inet-indexes",
        since: 19,
        what: "indexes with btree_gist's operator classes for inet and cidr",
        cure: "make them anew with the operator class inet_ops, which PostgreSQL itself has",
    },
    Refused {
        question: "not-null",
        since: 18,
        what: "columns of children that may be NULL, though those of their parents may not",
        cure: "ALTER TABLE ... ALTER COLUMN ... SET NOT NULL on the children, or DROP NOT NULL on the parents",
    },
    Refused {
        question: "conversions",
        since: 14,
        what: "conversions between encodings",
        cure: "DROP CONVERSION, and make them anew after the upgrade",
    },
    Refused {
        question: "postfix-operators",
        since: 14,
        what: "postfix operators",
        cure: "replace them by functions, and DROP OPERATOR",
    },
    Refused {
        question: "polymorphic-functions",
        since: 14,
        what: "aggregates and operators on functions for arrays whose arguments have other types now",
        cure: "drop them, and make them anew after the upgrade with anycompatible types",
    },
];

fn run(view: &View<'_>) -> Verdict {
    let (old, new) = (view.cluster.old.version, view.cluster.new.version);
    let mut problems = Vec::new();
    for db in databases(view)? {
        for refusal in &db.refusals {
            let known = REFUSED.iter().find(|known| known.question == refusal.question);
            let Some(known) = known.filter(|known| old < known.since && known.since <= new) else { continue };
            let problem = Problem::error(
                format!("database \"{}\"", db.name),
                format!("pg_upgrade refuses {}: {}", known.what, few(&refusal.items)),
                known.cure,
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
    fn only_what_the_new_major_refuses_is_told() {
        let mut case = healthy();
        let refusal =
            |question: &str| Refusal { question: question.into(), items: vec!["public.c.a".into()] };
        case.database("app").refusals =
            vec![refusal("names"), refusal("conversions"), refusal("of-tomorrow")];
        case.expect_none("pg-upgrade");
        case.database("app").refusals.push(refusal("not-null"));
        case.expect("pg-upgrade", Error, "though those of their parents may not: public.c.a");
        case.cluster.new.version = 17;
        case.expect_none("pg-upgrade");
    }
}
