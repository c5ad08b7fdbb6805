//! Unlogged tables.

use super::{Check, Method, Problem, Verdict, View, databases, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "unlogged-tables",
    methods: Method::ALL,
    needs: &[],
    verifies: "The unlogged tables can be copied.",
    why: "Unlogged tables are not written to WAL, so they are not replicated. A switchover copies them if no database has more than 64 MB of them, and the old cluster runs PostgreSQL 10 or later.",
    hint: "Use ALTER TABLE ... SET LOGGED for tables whose rows you need, or refill them after the switchover.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let are_copied = databases(view)?.iter().all(|db| db.copies_unlogged_tables);
    in_databases(
        view,
        |db| &db.unlogged_tables,
        |subject, tables| {
            if are_copied {
                let hint = "Those that change lengthen the pause. Switch over with \"--accept unlogged-tables\" if you do not need their rows.";
                return Problem::note(
                    subject,
                    format!("a switchover copies these unlogged tables: {}", few(tables)),
                    hint,
                );
            }
            Problem::warning(
                subject,
                format!("unlogged tables will be empty on the new cluster: {}", few(tables)),
                CHECK.hint,
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Note, Warning};

    #[test]
    fn reports_them() {
        let mut case = healthy();
        case.database("app").unlogged_tables.push("public.cache".into());
        case.expect("unlogged-tables", Warning, "public.cache");
        case.server(0).databases.iter_mut().for_each(|db| db.copies_unlogged_tables = true);
        case.expect("unlogged-tables", Note, "public.cache");
    }
}
