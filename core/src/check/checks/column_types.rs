//! Columns of types that pg_upgrade refuses. pg_upgrade's own check finds them, too, but only after the new
//! node has been seeded.

use super::{Check, Method, Need, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "column-types",
    methods: &[Method::Upgrade, Method::Snapshot],
    needs: &[Need::NewerMajor],
    verifies: "No column has a data type that pg_upgrade rejects.",
    why: "pg_upgrade rejects columns whose stored values are unreadable or have another meaning in the new version.",
    hint: "Change the type of these columns to text, or drop them.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    in_databases(
        view,
        |db| &db.refused_columns,
        |subject, columns| {
            Problem::error(
                subject,
                format!("pg_upgrade would reject these columns: {}", few(columns)),
                "Convert them with ALTER TABLE ... ALTER COLUMN ... TYPE text USING column::text, or drop them.",
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn reports_them() {
        let mut case = healthy();
        case.database("app").refused_columns.push("public.grants.acl (aclitem[])".into());
        case.expect("column-types", Error, "public.grants.acl (aclitem[])");
    }
}
