//! Unlogged tables.

use super::{Check, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "unlogged-tables",
    verifies: "The databases contain no unlogged tables.",
    why: "Unlogged tables are not written to WAL, so they are not replicated and are empty on the new cluster.",
    hint: "Use ALTER TABLE ... SET LOGGED for tables whose rows you need, or refill them after the switchover.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    in_databases(
        view,
        |db| &db.unlogged_tables,
        |subject, tables| {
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
    use pgleap_proto::fleet::finding::Severity::Warning;

    #[test]
    fn reports_them() {
        let mut case = healthy();
        case.database("app").unlogged_tables.push("public.cache".into());
        case.expect("unlogged-tables", Warning, "public.cache");
    }
}
