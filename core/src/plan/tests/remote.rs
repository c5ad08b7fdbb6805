//! Plans with remote nodes.

use pgleap_proto::traffic::ObserveReply;

use super::*;
use crate::fleet::samples::{REMOTE, leaving_remote};

fn planned(text: &str) -> Plan {
    let case = testing::of_file(text);
    build(&case.cluster, &case.facts, OPERATION, TAG).unwrap()
}

#[test]
fn no_step_needs_the_host_of_a_remote_node() {
    for plan in [planned(REMOTE), planned(&leaving_remote())] {
        for step in &plan.steps {
            assert!(step.after.iter().all(|id| plan.step(id).is_some()), "{}", step.id);
            let text = format!("{} {}", step.title, step.commands.concat());
            let needs_host =
                ["/pg_ctl", "initdb for", "/pg_hba.conf", "-h ''"].iter().any(|word| text.contains(word));
            assert!(!(needs_host && step.node().unwrap().is_remote()), "{}", step.id);
        }
        assert!(plan.has_remote() && !plan.is_on_same_hosts());
    }
    assert_eq!(planned(REMOTE).step("upgrade.create_marker").unwrap().after, ["upgrade.fence_node"]);
}

#[test]
fn a_failover_needs_a_known_fork_behind_the_same_endpoint() {
    let topology = planned(REMOTE).traffic_topology().unwrap();
    let find = |at: &OnHost<Node>, reply: &ObserveReply| {
        primary(&topology, Side::Old, 1, &[NodeReport { side: Side::Old, at, reply }])
    };
    let mut reply =
        ObserveReply { running: true, timeline: 2, slots: vec![Default::default()], ..Default::default() };
    assert!(find(&topology.old, &reply).is_err(), "the provider may have copied the slots");
    reply.forks.push(Default::default());
    (reply.forks[0].parent, reply.forks[0].lsn) = (1, 77);
    assert_eq!(find(&topology.old, &reply).unwrap().fork, Some(77));
    let mut replica = topology.old.clone();
    replica.what.name = "replica".into();
    assert!(find(&replica, &reply).is_err());
}
