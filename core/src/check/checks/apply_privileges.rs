//! Ordinary roles whose code an apply worker would run as superuser.

use pgleap_common::pg_version::{Feature, PgVersion};

use super::{Check, Method, Problem, Verdict, View, answer, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "apply-privileges",
    methods: Method::ALL,
    needs: &[],
    verifies: "No ordinary role's code can run as superuser on a subscriber, and owners have the privileges to apply changes.",
    why: "Before PostgreSQL 16, an apply worker runs constraints and index expressions as superuser. The old cluster is a subscriber after a switchover.",
    hint: "Unless you trust these roles, make a superuser the owner of their tables and functions, and revoke CREATE, until the operation ends. On a remote node, they could become only pgleap's login.",
    run,
};

const FIX: &str = "Review each function, and make a superuser its owner until the operation is finished: ALTER FUNCTION ... OWNER TO. A SECURITY DEFINER function would then have more privileges; drop the constraint or index that calls such a function, or a built-in one.";

fn run(view: &View<'_>) -> Verdict {
    let mut problems = code_of_users(view)?;
    problems.extend(owners_without_privileges(view)?);
    Some(problems)
}

fn owners_without_privileges(view: &View<'_>) -> Verdict {
    let (old, new) = (PgVersion(view.cluster.old.version), PgVersion(view.cluster.new.version));
    if old.needs_pglogical() || !new.has(Feature::ApplyAsOwner) {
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
    let major = PgVersion(view.cluster.old.version);
    if major.has(Feature::ApplyAsOwner) {
        let note = |at, all: &[String]| {
            let message = format!(
                "the subscriber runs these functions, whose owners can thus change rows there: {}",
                few(all)
            );
            Problem::note(
                at,
                message,
                "Unless you trust them, run \"pgleap validate\" before each switchover.",
            )
        };
        return in_databases(view, |db| &db.applied_functions, note);
    }
    let subscriber =
        if major.needs_pglogical() { "either cluster".to_owned() } else { format!("PostgreSQL {major}") };
    let note = |at, roles: &[String]| {
        let message =
            format!("while {subscriber} subscribes, these roles can run code as superuser: {}", few(roles));
        Problem::note(at, message, CHECK.hint)
    };
    let mut found = in_databases(view, |db| &db.code_authors, note)?;
    found.extend(in_databases(
        view,
        |db| &db.applied_functions,
        |at, all| {
            let message =
                format!("while {subscriber} subscribes, these functions run as superuser: {}", few(all));
            Problem::harm(at, message, FIX)
        },
    )?);
    Some(found)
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
        case.expect("apply-privileges", Error, "will stop replication: public.t");
    }

    #[test]
    fn roles_and_functions_are_named() {
        let mut case = healthy();
        case.database("app").code_authors.push("app".into());
        case.expect("apply-privileges", Note, "can run code as superuser: app");
        let mut case = healthy();
        case.database("app").applied_functions.push("public.f(integer) (owner app)".into());
        case.expect("apply-privileges", Error, "public.f(integer) (owner app)");
        case.cluster.old.version = 16;
        case.expect("apply-privileges", Note, "change rows there: public.f");
    }
}
