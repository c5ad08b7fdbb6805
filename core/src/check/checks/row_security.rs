//! Row-level security that also applies to the owner of a table, or to a replication login.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::quote::ident;

use super::{Check, Method, Need, Problem, Verdict, View, databases, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "row-security",
    methods: Method::ALL,
    needs: &[Need::NativeReplication],
    verifies: "No table forces row-level security on its owner, if the new version is 16 or later. It also names the tables whose resynchronization needs BYPASSRLS.",
    why: "Since PostgreSQL 16, a subscription writes to a table as its owner, and fails permanently if FORCE ROW LEVEL SECURITY applies to that owner. A resynchronization reads as the replication login.",
    hint: "Until the upgrade is finished, use NO FORCE ROW LEVEL SECURITY, or give the owner BYPASSRLS.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let mut problems = forced_on_owners(view)?;
    let logins = [&view.cluster.old.replication.user, &view.cluster.new.replication.user];
    for database in databases(view).into_iter().flatten() {
        for login in database.row_security_logins.iter().filter(|login| logins.contains(login)) {
            // It has the owners' privileges.
            if view.cluster.old.is_remote() && *login == view.cluster.old.superuser {
                continue;
            }
            // Not a warning, because most operations never resynchronize these tables.
            problems.push(Problem::note(
                format!("database \"{}\"", database.name),
                format!(
                    "role \"{login}\" needs BYPASSRLS to resynchronize these tables: {}",
                    few(&database.row_security)
                ),
                format!(
                    "Run ALTER ROLE {} BYPASSRLS, now or when a resynchronization asks for it.",
                    ident(login)
                ),
            ));
        }
    }
    Some(problems)
}

fn forced_on_owners(view: &View<'_>) -> Verdict {
    if !PgVersion(view.cluster.new.version).has(Feature::ApplyAsOwner) {
        return Some(Vec::new());
    }
    in_databases(
        view,
        |db| &db.forced_row_security,
        |subject, tables| {
            Problem::error(
                subject,
                format!("row-level security would block replication into these tables: {}", few(tables)),
                "Until the upgrade is finished, use ALTER TABLE ... NO FORCE ROW LEVEL SECURITY, or ALTER ROLE ... BYPASSRLS for the owner. Either lets the owner see all rows.",
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Error, Note};

    #[test]
    fn only_the_replication_login_needs_bypassrls() {
        let mut case = healthy();
        case.database("app").row_security.push("public.tenants".into());
        case.database("app").row_security_logins.push("backup".into());
        case.expect_none("row-security");
        case.database("app").row_security_logins.push("replicator".into());
        case.expect("row-security", Note, "BYPASSRLS to resynchronize these tables: public.tenants");
    }

    #[test]
    fn tables_are_named_with_their_owner() {
        let mut case = healthy();
        case.database("app").forced_row_security.push("public.tenants (owner app)".into());
        case.expect("row-security", Error, "public.tenants (owner app)");
    }
}
