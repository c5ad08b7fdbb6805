//! Tables with generated columns that PostgreSQL 18 cannot publish completely.

use pgleap_common::pg_version::{Feature, PgVersion};

use super::{Check, Method, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "generated-columns",
    methods: Method::ALL,
    needs: &[],
    verifies: "No replica identity includes a generated column, if the new version is 18 or later.",
    why: "Since PostgreSQL 18, a replica identity cannot include a generated column. With reverse replication, UPDATE and DELETE on such a table would fail after the switchover.",
    hint: "Add a primary key without generated columns, or use REPLICA IDENTITY USING INDEX with such an index.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    if !PgVersion(view.cluster.new.version).has(Feature::StrictGeneratedIdentity) {
        return Some(Vec::new());
    }
    in_databases(
        view,
        |db| &db.generated_identity,
        |subject, tables| {
            Problem::error(
                subject,
                format!("tables have generated columns and no primary key without them: {}", few(tables)),
                CHECK.hint,
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn tables_are_named() {
        let mut case = healthy();
        case.database("app").generated_identity.push("public.totals".into());
        case.expect("generated-columns", Error, "no primary key without them: public.totals");
    }
}
