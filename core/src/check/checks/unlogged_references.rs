//! Unlogged tables that refer to replicated ones.

use super::{Check, Method, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "unlogged-references",
    methods: Method::ALL,
    needs: &[],
    verifies: "With a remote node, no unlogged table has a foreign key to a replicated table.",
    why: "TRUNCATE ... CASCADE includes the unlogged tables that reference a table, but is replicated without them. A remote subscriber would reject it, so it is refused.",
    hint: "Drop the foreign key, or use ALTER TABLE ... SET LOGGED.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    if !view.cluster.old.is_remote() && !view.cluster.new.is_remote() {
        return view.leader_server().map(|_| Vec::new());
    }
    in_databases(
        view,
        |db| &db.unlogged_references,
        |subject, references| {
            Problem::harm(
                subject,
                format!(
                    "TRUNCATE will be refused for tables that unlogged ones reference: {}",
                    few(references)
                ),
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
    fn matters_only_with_a_remote_node() {
        let mut case = healthy();
        case.database("app").unlogged_references.push("public.cache refers to public.item".into());
        case.expect_none("unlogged-references");
        case.cluster.new.nodes[0].remote = Some(case.cluster.old.replication.clone());
        case.expect("unlogged-references", Error, "public.cache refers to public.item");
    }
}
