//! Poolers and balancers that a later phase would refuse.

use pgleap_proto::agent::PoolerFacts;

use super::{Check, Method, Need, Problem, Verdict, View, few};

pub(super) const CHECK: Check = Check {
    name: "poolers",
    methods: Method::ALL,
    needs: &[Need::Agents],
    verifies: "pgleap can control the declared poolers and load balancers, and the poolers can reach the new primary.",
    why: "Poolers and load balancers are prepared after the data is copied, which can take hours. Problems that would stop the operation at that point can be fixed in advance.",
    hint: "Correct the configuration of the pooler or load balancer before phase \"route\".",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let leader = view.leader()?;
    let mut problems = members_without_pooler(view);
    for (host, reply) in &view.facts.replies {
        for pooler in &reply.poolers {
            let Some(facts) = pooler.moves.iter().find(|facts| facts.source == leader.spec.name) else {
                continue;
            };
            let subject = format!("pooler {} on {host}", pooler.name);
            if !facts.refused.is_empty() {
                problems.push(problem(subject.clone(), &facts.refused));
            }
            problems.extend(unreached(subject.clone(), pooler, view.cluster.method()));
            let hint =
                "Inform the application owners, or use a PgBouncer older than 1.26 during the operation.";
            problems
                .extend(facts.notes.iter().map(|note| Problem::note(subject.clone(), note.clone(), hint)));
        }
        for balancer in &reply.balancers {
            let subject = format!("balancer {} on {host}", balancer.name);
            if !balancer.refused.is_empty() {
                problems.push(problem(subject, &balancer.refused));
            } else if !balancer.unlisted.is_empty() {
                problems.push(Problem::warning(
                    subject,
                    format!(
                        "servers that are not in the fleet file would keep receiving reads: {}",
                        few(&balancer.unlisted)
                    ),
                    "Add them to old_servers or new_servers, or set their weight to 0.",
                ));
            }
        }
    }
    Some(problems)
}

fn members_without_pooler(view: &View<'_>) -> Vec<Problem> {
    let members = Vec::from_iter(view.cluster.poolers.iter().filter_map(|pooler| pooler.member()));
    let others = view
        .cluster
        .old
        .nodes
        .iter()
        .filter(|node| !members.is_empty() && !members.contains(&node.name.as_str()));
    let hint = "If it has one, declare it. Otherwise its clients stay on the old cluster.";
    others
        .map(|node| {
            Problem::warning(
                format!("node {}", node.name),
                "other members have a pooler, but this one has none".to_owned(),
                hint,
            )
        })
        .collect()
}

/// A virtual address or a Consul name may not resolve to a host until the new cluster has a primary.
fn unreached(subject: String, pooler: &PoolerFacts, method: Method) -> Option<Problem> {
    let why = Some(pooler.unreached.clone()).filter(|why| !why.is_empty())?;
    Some(if method == Method::Snapshot {
        let hint = "No action is required, because the new instance does not exist yet. When the operation is ready for switchover, \"pgleap switchover --dry-run\" tests it again.";
        Problem::note(subject, why, hint)
    } else if pooler.by_endpoint {
        let hint = "No action is required if this address becomes available with the new primary. Otherwise, correct new_endpoint or allow the connection. When the operation is ready for switchover, \"pgleap switchover --dry-run\" tests it again.";
        Problem::note(subject, why, hint)
    } else {
        Problem::warning(
            subject,
            why,
            "Allow connections from this host. Until then, a switchover is refused.",
        )
    })
}

/// Only a warning, because the poolers can be set up while the data is copied.
fn problem(subject: String, refused: &str) -> Problem {
    Problem::warning(subject, refused.to_owned(), "Fix this before phase \"route\", which would fail.")
        .stopping_later()
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::{BalancerFacts, MoveFacts};
    use pgleap_proto::fleet::finding::Severity::{Note, Warning};

    use crate::check::testing::movable;

    #[test]
    fn reports_what_would_stop_a_later_phase() {
        let mut case = movable();
        case.expect_none("poolers");
        let moves = |source: &str| MoveFacts {
            source: source.into(),
            refused: format!("not from {source}"),
            ..MoveFacts::default()
        };
        let pooler = case.facts.replies.values_mut().find_map(|reply| reply.poolers.first_mut()).unwrap();
        pooler.moves = vec![moves("ledger-old-2"), moves("ledger-old-1")];
        case.expect("poolers", Warning, "not from ledger-old-1");
        let mut case = movable();
        let pooler = case.facts.replies.values_mut().find_map(|reply| reply.poolers.first_mut()).unwrap();
        let notes = vec!["it closes connections on rollback".to_owned()];
        pooler.moves = vec![MoveFacts { source: "ledger-old-1".into(), notes, ..MoveFacts::default() }];
        case.expect("poolers", Note, "it closes connections on rollback");
        let mut case = movable();
        let refused =
            BalancerFacts { name: "lb1".into(), refused: "no runtime socket".into(), unlisted: Vec::new() };
        case.facts.replies.values_mut().next().unwrap().balancers.push(refused);
        case.expect("poolers", Warning, "no runtime socket");
        let mut case = movable();
        let partly = BalancerFacts { unlisted: vec!["o3".into()], ..BalancerFacts::default() };
        case.facts.replies.values_mut().next().unwrap().balancers.push(partly);
        case.expect("poolers", Warning, "receiving reads: o3");
    }

    #[test]
    fn only_an_endpoint_may_be_unreachable_before_the_new_cluster_runs() {
        for (by_endpoint, severity) in [(false, Warning), (true, Note)] {
            let mut case = movable();
            let pooler = case.facts.replies.values_mut().find_map(|reply| reply.poolers.first_mut()).unwrap();
            pooler.moves = vec![MoveFacts { source: "ledger-old-1".into(), ..MoveFacts::default() }];
            (pooler.unreached, pooler.by_endpoint) = ("no route".into(), by_endpoint);
            case.expect("poolers", severity, "no route");
        }
    }
}
