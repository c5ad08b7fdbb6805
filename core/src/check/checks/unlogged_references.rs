//! Unlogged tables that refer to replicated ones.

use super::{Check, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "unlogged-references",
    why: "TRUNCATE ... CASCADE of a table reaches the unlogged tables that refer to it, but is replicated without them: the new \
          cluster then refuses it, and replication stops.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    in_databases(
        view,
        |db| &db.unlogged_references,
        |subject, references| {
            Problem::warning(
                subject,
                format!("unlogged tables with foreign keys to replicated ones: {}", few(references)),
                "until the upgrade is finished, truncate none of the tables referred to; or drop the foreign key, or ALTER TABLE ... \
                 SET LOGGED",
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Warning;

    #[test]
    fn both_tables_are_named() {
        let mut case = healthy();
        case.database("app").unlogged_references.push("public.cache refers to public.item".into());
        case.expect("unlogged-references", Warning, "public.cache refers to public.item");
    }
}
