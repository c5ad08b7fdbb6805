//! Ordinary roles whose code an apply worker would run with other roles' privileges.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::agent::DatabaseFacts;

use super::{Check, Method, Problem, Verdict, View, answer, databases, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "apply-privileges",
    methods: Method::ALL,
    needs: &[],
    verifies: "No ordinary role's code can reach other owners' tables on a subscriber, and owners have the privileges to apply changes.",
    why: "Before PostgreSQL 16, an apply worker runs constraints and index expressions with the privileges of all owners of the database's tables. The old cluster is a subscriber after a switchover.",
    hint: FIX,
    run,
};

const FIX: &str = "Drop the constraints and indexes that call them until the operation is finished, or give all tables of the database to one ordinary role.";

fn run(view: &View<'_>) -> Verdict {
    let mut problems = code_of_users(view)?;
    problems.extend(owners_without_privileges(view)?);
    Some(problems)
}

fn owners_without_privileges(view: &View<'_>) -> Verdict {
    let (old, new) = (&view.cluster.old, &view.cluster.new);
    // A subscriber with an agent lends the privileges.
    let is_stopped = |is_remote, major| is_remote && PgVersion(major).has(Feature::ApplyAsOwner);
    if !is_stopped(old.is_remote(), old.version) && !is_stopped(new.is_remote(), new.version) {
        return Some(Vec::new());
    }
    in_databases(
        view,
        |db| answer(db, "owner-privileges"),
        |subject, tables| {
            let message = format!(
                "a change for which the table's owner lacks the privilege will stop replication: {}",
                few(tables)
            );
            Problem::harm(
                subject,
                message,
                "GRANT ALL ON TABLE ... TO the owner until the operation is finished.",
            )
        },
    )
}

fn code_of_users(view: &View<'_>) -> Verdict {
    let cluster = view.cluster;
    let major = PgVersion(cluster.old.version);
    // What the code of a database gains, if anything.
    let gain = |db: &DatabaseFacts| {
        if major.has(Feature::ApplyAsOwner) {
            None
        } else if major.needs_pglogical() {
            Some("while either cluster subscribes, they run as superuser".to_owned())
        } else if cluster.old.is_remote() || cluster.new.is_remote() {
            Some(format!("while PostgreSQL {major} subscribes, they run as the owner of the subscription"))
        } else {
            let owners = Some(&db.mixed_owners).filter(|owners| !owners.is_empty())?;
            Some(format!("while PostgreSQL {major} subscribes, they can reach the tables of {}", few(owners)))
        }
    };
    let judge = |db: &DatabaseFacts| {
        let (at, functions) = (format!("database \"{}\"", db.name), few(&db.applied_functions));
        match (gain(db), db.applied_functions.is_empty()) {
            (Some(gain), false) => {
                Some(Problem::harm(at, format!("the subscriber runs the functions {functions}; {gain}"), FIX))
            }
            (Some(_), true) if db.code_authors.is_empty() || major.needs_pglogical() => None,
            (Some(gain), true) => {
                let message =
                    format!("{} could add functions that the subscriber runs; {gain}", few(&db.code_authors));
                let (problem, hint) = if cluster.old.is_remote() || cluster.new.is_remote() {
                    (
                        Problem::note as fn(_, _, _) -> _,
                        "Unless you trust these roles, make sure that they add no function to a constraint, index or generated column until the operation ends.",
                    )
                } else if PgVersion(cluster.new.version).has(Feature::ApplyAsOwner) {
                    (
                        Problem::note as _,
                        "No action is required. Such a function needs consent at the switchover, and afterwards a superuser's session.",
                    )
                } else {
                    (
                        Problem::harm as _,
                        "Upgrade to version 16 or later, or give all tables of the database to one ordinary role.",
                    )
                };
                Some(problem(at, message, hint))
            }
            (None, false) => Some(Problem::note(
                at,
                format!(
                    "the subscriber runs these functions, whose owners can thus change rows there: {functions}"
                ),
                "Unless you trust them, run \"pgleap validate\" before each switchover.",
            )),
            (None, true) => None,
        }
    };
    Some(databases(view)?.into_iter().filter_map(judge).collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::agent::Refusal;
    use pgleap_proto::fleet::finding::Severity::{Error, Note};

    #[test]
    fn owner_without_a_privilege_is_named() {
        let mut case = healthy();
        let items = vec!["public.t (owner app lacks DELETE)".into()];
        case.database("app").refusals.push(Refusal { question: "owner-privileges".into(), items });
        case.expect_none("apply-privileges");
        case.cluster.new.nodes[0].remote = Some(case.cluster.old.replication.clone());
        case.expect("apply-privileges", Error, "will stop replication: public.t");
    }

    #[test]
    fn code_needs_consent_only_where_it_reaches_other_owners() {
        let mut case = healthy();
        case.database("app").code_authors.push("app".into());
        case.expect_none("apply-privileges");
        case.database("app").mixed_owners = vec!["app".into(), "hr".into()];
        case.expect("apply-privileges", Note, "app could add functions");
        case.cluster.new.version = 15;
        case.expect("apply-privileges", Error, "app could add functions");
        case.cluster.new.version = 18;
        case.database("app").applied_functions.push("public.f(integer) (owner app)".into());
        case.expect(
            "apply-privileges",
            Error,
            "(owner app); while PostgreSQL 15 subscribes, they can reach the tables of app",
        );
        case.database("app").mixed_owners.clear();
        case.expect("apply-privileges", Note, "change rows there: public.f");
        case.database("app").mixed_owners = vec!["app".into(), "hr".into()];
        case.cluster.old.version = 16;
        case.expect("apply-privileges", Note, "change rows there: public.f");
    }
}
