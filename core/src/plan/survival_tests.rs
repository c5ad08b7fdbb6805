//! The outcomes of one failover. Each test changes one of its facts.

use pgleap_proto::traffic::{Fork, SlotAt};

use super::*;
use crate::plan::tests::move_plan_on_17;

const FORK: u64 = 0x5000;

/// The state of every node after old-1 was promoted on timeline 3, which branched off timeline 2 of old-0.
struct World {
    plan: Plan,
    topology: TrafficTopology,
    replies: Vec<ObserveReply>,
}

impl World {
    fn new() -> World {
        let plan = move_plan_on_17();
        let topology = plan.traffic_topology().unwrap();
        let replies =
            topology.nodes.iter().map(|(side, at)| reply(*side, &at.what.name, &topology)).collect();
        let mut world = World { plan, topology, replies };
        *world.of("old-0") = ObserveReply::default();
        let promoted = world.of("old-1");
        promoted.in_recovery = false;
        promoted.timeline = 3;
        promoted.forks = vec![Fork { parent: 1, lsn: 0x100 }, Fork { parent: 2, lsn: FORK }];
        world
    }

    fn of(&mut self, name: &str) -> &mut ObserveReply {
        let index = self.topology.nodes.iter().position(|(_, at)| at.what.name == name).unwrap();
        &mut self.replies[index]
    }

    fn evaluate(&self, timeline: u32) -> Survival {
        let nodes = self.topology.nodes.iter().zip(&self.replies);
        let observed: Vec<NodeReport<'_>> =
            nodes.map(|((side, at), reply)| NodeReport { side: *side, at, reply }).collect();
        survival(&self.plan, timeline, &observed)
    }

    fn assert_lost(&self, code: Code, part: &str) {
        let Survival::Lost(error) = self.evaluate(2) else { panic!("{:?}", self.evaluate(2)) };
        assert!(error.is(code) && error.to_string().contains(part), "{error:?}");
    }

    fn assert_unclear(&self, code: Code, part: &str) {
        let Survival::Unclear(error) = self.evaluate(2) else { panic!("{:?}", self.evaluate(2)) };
        assert!(error.is(code) && error.to_string().contains(part), "{error:?}");
    }

    fn survives(&self, to: &str) {
        assert!(
            matches!(self.evaluate(2), Survival::Survives { to: leader, .. } if leader == to),
            "{:?}",
            self.evaluate(2)
        );
    }
}

fn reply(side: Side, name: &str, topology: &TrafficTopology) -> ObserveReply {
    let databases = &topology.cluster.databases;
    let copy = name != "old-0";
    let slot = |database: &pgleap_proto::traffic::SideDatabase| SlotState {
        database: database.database.clone(),
        slot: database.forward_slot.clone(),
        failover: true,
        synced: copy,
        temporary: false,
        lost: false,
    };
    let origin = |database: &pgleap_proto::traffic::SideDatabase| SlotAt {
        database: database.database.clone(),
        slot: String::new(),
        lsn: FORK,
    };
    ObserveReply {
        running: true,
        in_recovery: name != topology.old.what.name && name != topology.new.what.name,
        timeline: 2,
        slots: if side == Side::Old { databases.iter().map(slot).collect() } else { Vec::new() },
        origins: databases.iter().map(origin).collect(),
        ..ObserveReply::default()
    }
}

#[test]
fn survives_if_the_promoted_node_has_every_slot_and_all_applied_wal() {
    let world = World::new();
    let Survival::Survives { to, timeline, evidence } = world.evaluate(2) else {
        panic!("{:?}", world.evaluate(2))
    };
    assert_eq!((to.as_str(), timeline), ("old-1", 3));
    assert_eq!(evidence.len(), 1 + world.topology.cluster.databases.len());
}

#[test]
fn lost_if_the_new_cluster_is_ahead() {
    let mut world = World::new();
    world.of("new-0").origins.last_mut().unwrap().lsn = FORK + 1;
    world.assert_lost(Code::SubscriberAhead, "0/5001");
}

#[test]
fn first_of_two_failovers_counts() {
    let mut world = World::new();
    let promoted = world.of("old-1");
    promoted.timeline = 4;
    promoted.forks = vec![
        Fork { parent: 1, lsn: 0x100 },
        Fork { parent: 2, lsn: FORK - 1 },
        Fork { parent: 3, lsn: FORK + 100 },
    ];
    world.assert_lost(Code::SubscriberAhead, "0/4FFF");
}

#[test]
fn unclear_if_the_primary_was_never_on_the_former_timeline() {
    let mut world = World::new();
    let promoted = world.of("old-1");
    promoted.timeline = 4;
    // The fork from a later timeline is no evidence about the former primary's WAL.
    promoted.forks = vec![Fork { parent: 1, lsn: 0x100 }, Fork { parent: 3, lsn: FORK + 100 }];
    world.assert_unclear(Code::FailoverUnverified, "timeline 2");
}

#[test]
fn lost_if_a_slot_is_unusable() {
    type Change = fn(&mut Vec<SlotState>);
    let cases: [(Change, &str); 4] = [
        (|slots| drop(slots.pop()), "sync_replication_slots"),
        (|slots| slots[0].temporary = true, "synchronized"),
        (|slots| slots[0].lost = true, "invalidated"),
        (|slots| slots[0].failover = false, "failover option"),
    ];
    for (change, why) in cases {
        let mut world = World::new();
        change(&mut world.of("old-1").slots);
        world.assert_lost(Code::FailoverSlotMissing, why);
    }
}

#[test]
fn unclear_while_facts_are_unknown() {
    let mut world = World::new();
    world.of("old-1").forks.clear();
    world.assert_unclear(Code::FailoverUnverified, "timeline 2");
    let mut world = World::new();
    world.of("new-0").running = false;
    world.assert_unclear(Code::FailoverUnverified, "could not query");
    let mut world = World::new();
    world.of("new-0").origins.pop();
    world
        .assert_unclear(Code::FailoverUnverified, &world.topology.cluster.databases.last().unwrap().database);
    let mut world = World::new();
    let database = world.topology.cluster.databases[0].database.clone();
    world.of("new-0").receiving.push(database);
    world.assert_unclear(Code::SubscriptionOnFormerPrimary, &world.topology.cluster.databases[0].database);
    let mut world = World::new();
    world.of("old-1").in_recovery = true;
    world.assert_unclear(Code::FailoverUnverified, "no reachable primary");
    let mut world = World::new();
    let former = reply(Side::Old, "old-0", &world.topology.clone());
    *world.of("old-0") = former;
    world.assert_unclear(Code::FailoverUnverified, "more than one");
}

#[test]
fn lost_without_the_timeline_of_the_former_primary() {
    let world = World::new();
    assert!(matches!(world.evaluate(0), Survival::Lost(error) if error.is(Code::PlanWithoutFailover)));
}

#[test]
fn primary_that_restarts_on_a_new_timeline_keeps_its_slots() {
    let mut world = World::new();
    *world.of("old-1") = ObserveReply::default();
    let mut former = reply(Side::Old, "old-0", &world.topology.clone());
    former.timeline = 3;
    *world.of("old-0") = former.clone();
    // The new cluster has continued to replicate from it, and is connected to it.
    let database = world.topology.cluster.databases[0].database.clone();
    world.of("new-0").receiving.push(database);
    world.of("new-0").origins[0].lsn = FORK + 100;
    world.survives("old-0");
    // A recloned or rewound node has at most synchronized copies of the slots.
    for slot in &mut world.of("old-0").slots {
        slot.synced = true;
    }
    world.of("old-0").forks = vec![Fork { parent: 2, lsn: FORK }];
    world.assert_lost(Code::SubscriberAhead, "old-0");
}

#[test]
fn slots_do_not_survive_before_17() {
    let mut world = World::new();
    for step in &mut world.plan.steps {
        if let Some(Kind::CreateSlots(create)) = &mut step.action.kind {
            create.failover = false;
        }
    }
    assert!(matches!(world.evaluate(2), Survival::Lost(error) if error.is_unspecified()));
}
