//! Operations whose new nodes are on the hosts of old nodes.

use super::*;
use crate::check::testing;

fn ready() -> Gate {
    let mut cluster = testing::healthy().cluster;
    for (new, old) in cluster.new.nodes.iter_mut().zip(&cluster.old.nodes) {
        (new.host, new.agent) = (old.host.clone(), old.agent.clone());
    }
    let case = testing::of(cluster);
    let mut gate =
        Gate(started(crate::plan::build(&case.cluster, &case.facts, "c-1", "pgleap_0123ab").unwrap().steps));
    run_to_rest(&mut gate.0, "c-1");
    gate
}

#[test]
fn abandoning_a_node_still_cleans_up_its_neighbor() {
    let mut gate = ready();
    let topology = gate.operation().plan.traffic_topology().unwrap();
    gate.apply(5, Command::Cancel { operation: "c-1".into() }).unwrap();
    gate.apply(
        5,
        Command::Abandon {
            operation: "c-1".into(),
            host: format!("{}/{}", topology.old.host, topology.new.what.name),
        },
    )
    .unwrap();
    let undone = run_to_rest(&mut gate.0, "c-1");
    assert!(
        undone.contains(&"convert.create_slots".to_owned())
            && !undone.contains(&"route.create_slots".to_owned()),
        "{undone:?}"
    );
}

#[test]
fn old_data_is_not_removed_while_it_has_the_writes() {
    let takeover = Takeover { remove_old: true, ..Takeover::default() };
    assert!(
        ready().apply(5, Command::Finish { operation: "c-1".into(), decommission: false, takeover }).is_err()
    );
}
