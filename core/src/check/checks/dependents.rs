//! Standbys and foreign servers that point to the old cluster.

use pgleap_proto::agent::ServerFacts;
use pgleap_proto::node::Node;

use super::{Check, Method, Need, Problem, Verdict, View};
use crate::neighbors::{self, Report};

pub(super) const CHECK: Check = Check {
    name: "dependents",
    methods: Method::ALL,
    needs: &[Need::Agents],
    verifies: "No other standby and no foreign server points to the old cluster.",
    why: "A foreign server that points to the old primary fails from the switchover on. A standby receives no changes after the finish.",
    hint: "Plan to point them to the new cluster, as each finding says.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let primary = view.leader_server()?.neighbors.as_ref()?;
    let old = view.old.iter().map(|node| (view.cluster.old_node(node.spec), node.server()));
    let seeds =
        view.new.iter().filter_map(|node| Some((view.cluster.seed(node.spec), Some(node.seed_server()?))));
    let nodes: Vec<(Node, Option<&ServerFacts>)> = old.chain(seeds).collect();
    let nodes: Vec<Report<'_>> = nodes
        .iter()
        .map(|(node, server)| (node, server.and_then(|server| server.neighbors.as_ref())))
        .collect();
    let new = view.cluster.new_node(view.new.first()?.spec);
    let found =
        [neighbors::standbys(&nodes), neighbors::foreign_servers(&primary.foreign_servers, &nodes, &new)];
    let subject = format!("cluster {}", view.cluster.name);
    Some(found.into_iter().flatten().map(|one| Problem::warning(&subject, one.message, one.hint)).collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Warning;
    use pgleap_proto::traffic::WalReceiver;

    #[test]
    fn reports_only_other_standbys() {
        let mut case = healthy();
        case.server(1).neighbors.get_or_insert_default().receiver_name = "own".into();
        let receiver = |name: &str| WalReceiver { application: name.into(), address: "10.9.9.9".into() };
        case.server(0).neighbors.get_or_insert_default().receivers.push(receiver("own"));
        case.expect_none("dependents");
        case.server(0).neighbors.get_or_insert_default().receivers.push(receiver("delayed"));
        case.expect("dependents", Warning, "\"delayed\" at 10.9.9.9");
    }
}
