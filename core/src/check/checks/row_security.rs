//! Row-level security that also applies to the owner of a table.

use pgleap_common::pg_version::{Feature, PgVersion};

use super::{Check, Method, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "row-security",
    methods: Method::ALL,
    verifies: "No table forces row-level security on its owner, if the new version is 16 or later.",
    why: "Since PostgreSQL 16, a subscription writes to a table as its owner, and fails permanently if FORCE ROW LEVEL SECURITY applies to that owner.",
    hint: "Until the upgrade is finished, use NO FORCE ROW LEVEL SECURITY, or give the owner BYPASSRLS.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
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
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn tables_are_named_with_their_owner() {
        let mut case = healthy();
        case.database("app").forced_row_security.push("public.tenants (owner app)".into());
        case.expect("row-security", Error, "public.tenants (owner app)");
    }
}
