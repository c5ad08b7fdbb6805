//! The old leader can be closed to clients, and so can the new one, which gets its client authentication file.

use super::{Check, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "fence",
    why: "The side that follows is closed to clients by a narrower form of its client authentication file.",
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
            "cure it on every old node: upgrade.fence_node or the switchover stops there",
        )
    });
    Some(problem.into_iter().collect())
}
