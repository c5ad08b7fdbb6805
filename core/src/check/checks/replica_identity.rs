//! Every table has a replica identity.

use super::{Check, Method, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "replica-identity",
    methods: Method::ALL,
    needs: &[],
    verifies: "Every table has a primary key or another usable replica identity.",
    why: "As soon as it is published, a table without a usable replica identity rejects UPDATE and DELETE in production. pglogical would lose them instead.",
    hint: "Add a primary key, or set REPLICA IDENTITY USING INDEX or FULL. \"pgleap check CLUSTER --fix-sql\" prints the statements.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    in_databases(
        view,
        |db| &db.no_replica_identity,
        |subject, tables| {
            if view.cluster.uses_pglogical() {
                return Problem::error(
                    subject,
                    format!("pglogical would lose changes of these tables, or stop at them: {}", few(tables)),
                    format!(
                        "Give each table a primary key or REPLICA IDENTITY USING INDEX; FULL is not sufficient. Recreate deferrable constraints as NOT DEFERRABLE. \"pgleap check {} --fix-sql\" prints the statements that need no decision.",
                        view.cluster.name
                    ),
                );
            }
            Problem::error(
                subject,
                format!("UPDATE and DELETE would fail on these tables: {}", few(tables)),
                format!(
                    "Add a primary key, or use ALTER TABLE ... REPLICA IDENTITY USING INDEX or FULL (FULL is slow on large tables). \"pgleap check {} --fix-sql\" prints a statement for each table.",
                    view.cluster.name
                ),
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
        case.database("app").no_replica_identity = vec!["public.log: no primary key".into()];
        case.expect(
            "replica-identity",
            Error,
            "database \"app\": UPDATE and DELETE would fail on these tables: public.log",
        );
    }
}
