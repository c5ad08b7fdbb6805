//! The old primary can be fenced, and so can the new one, which inherits its pg_hba.conf.

use super::{Check, Method, Need, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "fence",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::OldHosts],
    verifies: "The old primary's pg_hba.conf can be converted into a fence.",
    why: "The subscriber is fenced with a restricted version of its pg_hba.conf.",
    hint: "Correct the reported line of pg_hba.conf on every old node.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let leader = view.leader()?;
    let refused = Some(&leader.facts?.fence_refused).filter(|refused| !refused.is_empty());
    // A warning, because the new nodes may get rules of their own.
    let problem = refused.map(|refused| {
        Problem::warning(
            format!("node {} on {}", leader.spec.name, leader.spec.host),
            refused,
            "Fix this on every old node. Otherwise, step upgrade.fence_node or the switchover fails.",
        )
    });
    Some(problem.into_iter().collect())
}
