//! Patroni does not lift a fence. Its authentication rules may come from the
//! dynamic configuration; pgleap removes them there. They may also come from the member's own file. The agent
//! then restores the fence whenever Patroni writes pg_hba.conf.

use super::{Check, Method, Need, Problem, Verdict, View, without_patroni};
use crate::check::OldView;

pub(super) const CHECK: Check = Check {
    name: "patroni-rules",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::OldHosts],
    verifies: "A fence stays in effect when Patroni rewrites pg_hba.conf.",
    why: "The fence is part of pg_hba.conf. If postgresql.pg_hba is set, Patroni rewrites that file at every reload.",
    hint: "Keep pgleap-agent running whenever Patroni runs.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    if view.cluster.old.patroni.is_none() {
        return without_patroni(view);
    }
    let facts: Vec<_> =
        view.old.iter().filter_map(|node| Some((node, node.facts?.patroni.as_ref()?))).collect();
    if facts.iter().all(|(_, patroni)| patroni.hba.is_empty()) {
        return None;
    }
    let local = facts.into_iter().filter(|(_, patroni)| patroni.hba == "local").map(|(node, _)| node);
    let note = |node: &OldView<'_>| {
        Problem::note(
            format!("node {} on {}", node.spec.name, node.spec.host),
            "postgresql.pg_hba is set in the member's own file: while the node is fenced, the agent restores the fence whenever Patroni writes pg_hba.conf, and Patroni's version takes effect afterwards",
            "No action is required. Keep the agent running whenever Patroni runs.",
        )
    };
    Some(local.map(note).collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Note;

    #[test]
    fn local_pg_hba_needs_an_agent_that_restores_the_fence() {
        healthy().expect_none("patroni-rules");
        let mut case = healthy().under_patroni();
        for fine in ["file", "dynamic"] {
            case.patroni(1).hba = fine.into();
            case.expect_none("patroni-rules");
        }
        case.patroni(1).hba = "local".into();
        case.expect("patroni-rules", Note, "restores the fence");
    }
}
