//! PURE: what the status says about an operation that is over: which side serves clients, and what a person
//! still has to do.

use std::collections::BTreeSet;

use pgleap_core::plan::TrafficTopology;
use pgleap_core::state::{Operation, Side, Status};

/// Returns a sentence that says which side serves clients, and what is left to do by hand. Both are empty
/// before the operation's end.
pub(super) fn over(operation: &Operation) -> (String, Vec<String>) {
    let (old, new) = (operation.plan.old_major, operation.plan.new_major);
    let topology = operation.plan.traffic_topology();
    let nodes = |side: Side| topology.as_ref().map(|topology| names(topology, side)).unwrap_or_default();
    match (&operation.status, operation.traffic.writer) {
        (Status::Cancelled, _) => {
            let hosts: Vec<&str> = operation.abandoned.iter().map(String::as_str).collect();
            let left = (!hosts.is_empty()).then(|| {
                let cluster = &operation.plan.cluster;
                format!(
                    "what was not taken back on {}, which was given up: pgleap events {cluster}",
                    list(&hosts)
                )
            });
            let text = format!("everything is taken back, and PostgreSQL {old} serves as before");
            (text, left.into_iter().collect())
        }
        (Status::Finished, Side::New) => {
            let text = format!(
                "PostgreSQL {new} serves on {}; the old cluster (PostgreSQL {old}) is closed to clients for good",
                nodes(Side::New)
            );
            (text, left_by_hand(operation, topology.as_ref()))
        }
        (Status::Finished, Side::Old) => {
            let text = format!(
                "PostgreSQL {old} serves on {}, and goes on as before; the new cluster (PostgreSQL {new}) is given up",
                nodes(Side::Old)
            );
            (text, vec![servers(operation, &nodes(Side::New), "new")])
        }
        _ => (String::new(), Vec::new()),
    }
}

/// What is left to do by hand if the new cluster stays.
fn left_by_hand(operation: &Operation, topology: Option<&TrafficTopology>) -> Vec<String> {
    let Some(topology) = topology else { return Vec::new() };
    let new = names(topology, Side::New);
    let mut left = vec![
        "backups and archive: none is taken of the new cluster until you set up its own (never in the archive of the old one)"
            .to_owned(),
    ];
    let (leader, major) = (&topology.new.what, operation.plan.new_major);
    left.push(if leader.patroni.is_some() {
        format!("start at boot: enable the unit of Patroni on the hosts of {new}")
    } else if leader.config_file.starts_with(&format!("/etc/postgresql/{major}/")) {
        format!("failover: nothing fails {new} over; they start at boot where start.conf beside their configuration says auto")
    } else if leader.data_dir == format!("/var/lib/pgsql/{major}/data") {
        format!("start at boot: systemctl enable postgresql-{major} on the hosts of {new}; nothing fails them over")
    } else {
        format!("start at boot, and failover: nothing does either for {new} until you set it up")
    });
    left.extend(poolers(topology));
    if !topology.balancers.is_empty() {
        left.push(
            "HAProxy: write its weights into its configuration, and have it check the nodes by what watches them now"
                .to_owned(),
        );
    }
    left.push(servers(operation, &names(topology, Side::Old), "old"));
    left
}

/// What to do so that the poolers follow the new cluster's failovers.
fn poolers(topology: &TrafficTopology) -> Vec<String> {
    let mut endpoints: BTreeSet<&str> = topology.poolers.iter().map(|at| at.what.endpoints()[1]).collect();
    let direct = endpoints.remove("").then(|| {
        let which = if endpoints.is_empty() { "they" } else { "those without new_endpoint" };
        let leader = &topology.new.what.name;
        format!(
            "poolers: {which} point to {leader}, whoever leads; give them back to what follows the leader"
        )
    });
    let by_endpoint = (!endpoints.is_empty())
        .then(|| format!("endpoints of poolers: keep {} on whoever leads", list(&Vec::from_iter(endpoints))));
    direct.into_iter().chain(by_endpoint).collect()
}

/// What to do about the servers of the side that is given up.
fn servers(operation: &Operation, nodes: &str, side: &str) -> String {
    let stopped = operation.traffic.finish.as_ref().is_some_and(|order| order.decommission);
    if stopped {
        format!(
            "the {side} servers, {nodes}, are stopped: see that nothing starts them again; their directories are left"
        )
    } else {
        format!(
            "the {side} servers, {nodes}, still run: stop them, replicas first, and see that nothing starts them again"
        )
    }
}

fn names(topology: &TrafficTopology, side: Side) -> String {
    let nodes = topology.nodes.iter().filter(|(of, _)| *of == side).map(|(_, at)| at.what.name.as_str());
    list(&nodes.collect::<Vec<_>>())
}

/// `a, b and c`
fn list(names: &[&str]) -> String {
    match names {
        [] => "its nodes".to_owned(),
        [one] => (*one).to_owned(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgleap_core::check::testing::movable;
    use pgleap_core::plan::build;
    use pgleap_core::state::samples::envelope;
    use pgleap_core::state::traffic::FinishOrder;
    use pgleap_core::state::{Command, Position, State};

    #[test]
    fn it_says_who_serves_and_what_is_left() {
        let case = movable();
        let plan = build(&case.cluster, &case.facts, "ledger-1", "pgleap_aaaaaa").unwrap();
        let begin = Command::StartOperation { id: "ledger-1".into(), plan: plan.into(), generation: 0 };
        let mut state = State::default();
        state.apply(Position { index: 1, term: 1 }, &envelope(1, begin)).unwrap();
        let mut operation = (*state.operations["ledger-1"]).clone();
        assert_eq!(over(&operation), (String::new(), Vec::new()));
        let mut told = String::new();
        let mut tell = |what: &str, operation: &Operation| {
            let (text, left) = over(operation);
            told.push_str(&format!("{what}: {text}\n"));
            told.extend(left.iter().map(|line| format!("  {line}\n")));
        };
        operation.status = Status::Cancelled;
        tell("cancelled", &operation);
        operation.abandoned.insert("db4".into());
        tell("without a host", &operation);
        operation.status = Status::Finished;
        operation.traffic.finish = Some(FinishOrder { decommission: false, by: "alice".into() });
        tell("finished on the old side", &operation);
        operation.traffic.writer = Side::New;
        tell("finished on the new side", &operation);
        operation.traffic.finish = Some(FinishOrder { decommission: true, by: "alice".into() });
        tell("with --decommission", &operation);
        pgleap_core::golden::check("coordinator/src/api/golden/over.txt", &told);
    }

    #[test]
    fn only_poolers_without_an_endpoint_are_to_be_given_back() {
        let case = movable();
        let plan = build(&case.cluster, &case.facts, "ledger-1", "pgleap_aaaaaa").unwrap();
        let all = plan.traffic_topology().unwrap();
        for (by_endpoint, advice) in
            [(false, "poolers: they point to ledger-new-1"), (true, "endpoints of poolers")]
        {
            let mut topology = all.clone();
            topology.poolers.retain(|at| at.what.endpoints()[1].is_empty() != by_endpoint);
            let told = poolers(&topology);
            assert!(told.len() == 1 && told[0].starts_with(advice), "{told:?}");
        }
    }
}
