//! Poolers and balancers that a later phase would refuse.

use pgleap_proto::agent::PoolerFacts;

use super::{Check, Problem, Verdict, View, few};

pub(super) const CHECK: Check = Check {
    name: "poolers",
    why: "Poolers and balancers are prepared after the data is copied, hours later on a large cluster. What would stop the operation there can \
          be cured now.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let leader = view.leader()?;
    let mut problems = Vec::new();
    for (host, reply) in &view.facts.replies {
        for pooler in &reply.poolers {
            let Some(facts) = pooler.moves.iter().find(|facts| facts.source == leader.spec.name) else {
                continue;
            };
            let subject = format!("pooler {} on {host}", pooler.name);
            if !facts.refused.is_empty() {
                problems.push(problem(subject.clone(), &facts.refused));
            }
            problems.extend(unreached(subject.clone(), pooler));
            let cure = "tell those who own the applications, or take a PgBouncer before 1.26 for the time of the operation";
            problems
                .extend(facts.notes.iter().map(|note| Problem::note(subject.clone(), note.clone(), cure)));
        }
        for balancer in &reply.balancers {
            let subject = format!("balancer {} on {host}", balancer.name);
            if !balancer.refused.is_empty() {
                problems.push(problem(subject, &balancer.refused));
            } else if !balancer.unlisted.is_empty() {
                problems.push(Problem::warning(
                    subject,
                    format!(
                        "servers that the fleet file does not list would keep their reads: {}",
                        few(&balancer.unlisted)
                    ),
                    "add them to old_servers or new_servers, or give them weight 0",
                ));
            }
        }
    }
    Some(problems)
}

/// A virtual address is on no host, and a name of Consul's has no address, until the new cluster has a leader.
fn unreached(subject: String, pooler: &PoolerFacts) -> Option<Problem> {
    let why = Some(pooler.unreached.clone()).filter(|why| !why.is_empty())?;
    Some(if pooler.by_endpoint {
        let cure = "nothing, if this address or name comes with the new cluster's leader; otherwise correct new_endpoint, or open the \
                    way. At the gate, `pgleap switchover --dry-run` tries it again";
        Problem::note(subject, why, cure)
    } else {
        Problem::warning(subject, why, "open the way from this host; a switchover is refused until then")
    })
}

/// A warning, because whoever sets poolers up while the data is copied may start now.
fn problem(subject: String, refused: &str) -> Problem {
    Problem::warning(subject, refused.to_owned(), "cure it before the phase \"route\", which stops there")
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::{BalancerFacts, MoveFacts};
    use pgleap_proto::fleet::finding::Severity::{Note, Warning};

    use crate::check::testing::movable;

    #[test]
    fn what_would_stop_a_later_phase_is_told() {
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
        let notes = vec!["it closes connections on the way back".to_owned()];
        pooler.moves = vec![MoveFacts { source: "ledger-old-1".into(), notes, ..MoveFacts::default() }];
        case.expect("poolers", Note, "it closes connections on the way back");
        let mut case = movable();
        let refused =
            BalancerFacts { name: "lb1".into(), refused: "no runtime socket".into(), unlisted: Vec::new() };
        case.facts.replies.values_mut().next().unwrap().balancers.push(refused);
        case.expect("poolers", Warning, "no runtime socket");
        let mut case = movable();
        let partly = BalancerFacts { unlisted: vec!["o3".into()], ..BalancerFacts::default() };
        case.facts.replies.values_mut().next().unwrap().balancers.push(partly);
        case.expect("poolers", Warning, "would keep their reads: o3");
    }

    #[test]
    fn only_an_endpoint_may_be_silent_before_the_new_cluster_runs() {
        for (by_endpoint, severity) in [(false, Warning), (true, Note)] {
            let mut case = movable();
            let pooler = case.facts.replies.values_mut().find_map(|reply| reply.poolers.first_mut()).unwrap();
            pooler.moves = vec![MoveFacts { source: "ledger-old-1".into(), ..MoveFacts::default() }];
            (pooler.unreached, pooler.by_endpoint) = ("no route".into(), by_endpoint);
            case.expect("poolers", severity, "no route");
        }
    }
}
