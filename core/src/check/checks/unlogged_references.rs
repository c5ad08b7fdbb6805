//! Unlogged tables that refer to replicated ones.

use super::{Check, Method, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "unlogged-references",
    methods: Method::ALL,
    needs: &[],
    verifies: "No unlogged table has a foreign key to a replicated table.",
    why: "TRUNCATE ... CASCADE includes the unlogged tables that reference a table, but is replicated without them. The new cluster then rejects it, and replication stops.",
    hint: "Drop the foreign key, or use ALTER TABLE ... SET LOGGED.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    in_databases(
        view,
        |db| &db.unlogged_references,
        |subject, references| {
            Problem::harm(
                subject,
                format!("unlogged tables have foreign keys to replicated tables: {}", few(references)),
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
    fn both_tables_are_named() {
        let mut case = healthy();
        case.database("app").unlogged_references.push("public.cache refers to public.item".into());
        case.expect("unlogged-references", Error, "public.cache refers to public.item");
    }
}
