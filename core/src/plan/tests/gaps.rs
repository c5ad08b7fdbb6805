//! Whether a failover of the old cluster has left a gap. Each case changes one fact of a failover without one.

use pgleap_proto::traffic::{Fork, ObserveReply, SlotAt, SlotState};
use pgleap_proto::{Code, Diagnostic};

use super::move_plan_on_17;
use crate::plan::{NodeReport, Side, check_no_gap, primary};

const FORK: u64 = 0x5000;

/// Changes the replies of the old and of the new primary.
type Change = fn(&mut ObserveReply, &mut ObserveReply);

/// `promoted` runs on timeline 3, which forked from timeline 2 of old-0.
fn check(promoted: &str, change: Change) -> Result<Vec<String>, Diagnostic> {
    let topology = move_plan_on_17().traffic_topology().unwrap();
    let forks = vec![Fork { parent: 1, lsn: 0x100 }, Fork { parent: 2, lsn: FORK }];
    let mut old = ObserveReply { running: true, timeline: 3, forks, ..ObserveReply::default() };
    let mut new = ObserveReply { running: true, ..ObserveReply::default() };
    for database in &topology.cluster.databases {
        let slot = database.forward_slot.clone();
        old.slots.push(SlotState { slot, failover: true, synced: true, ..SlotState::default() });
        new.origins.push(SlotAt { database: database.database.clone(), lsn: FORK, ..SlotAt::default() });
    }
    change(&mut old, &mut new);
    let (_, at) = topology.nodes.iter().find(|(_, at)| at.what.name == promoted).unwrap();
    let observed = [
        NodeReport { side: Side::Old, at, reply: &old },
        NodeReport { side: Side::New, at: &topology.new, reply: &new },
    ];
    check_no_gap(&topology, &primary(&topology, Side::Old, 2, &observed)?, &observed)
}

#[test]
fn promoted_or_rewound_node_needs_every_slot_and_all_applied_wal() {
    let cases: [(Change, Code); 10] = [
        (|_, new| new.origins.last_mut().unwrap().lsn += 1, Code::SubscriberAhead),
        (|old, _| old.forks[1].lsn -= 1, Code::SubscriberAhead),
        (|old, _| drop(old.slots.pop()), Code::FailoverSlotMissing),
        (|old, _| old.slots[0].temporary = true, Code::FailoverSlotMissing),
        (|old, _| old.slots[0].lost = true, Code::FailoverSlotMissing),
        (|old, _| old.slots[0].failover = false, Code::FailoverSlotMissing),
        (|old, _| old.forks[1].parent = 3, Code::FailoverUnverified),
        (|_, new| new.running = false, Code::FailoverUnverified),
        (|_, new| drop(new.origins.pop()), Code::FailoverUnverified),
        (|_, new| new.receiving.push(new.origins[0].database.clone()), Code::SubscriptionOnFormerPrimary),
    ];
    for node in ["old-1", "old-0"] {
        assert_eq!(check(node, |_, _| {}).unwrap().len(), move_plan_on_17().databases().len());
        for (number, (change, code)) in cases.into_iter().enumerate() {
            assert_eq!(check(node, change).unwrap_err().code(), Some(code), "{node}, case {number}");
        }
    }
}

#[test]
fn primary_that_restarts_on_a_new_timeline_keeps_its_own_slots() {
    let restarted: Change = |old, new| {
        old.slots.iter_mut().for_each(|slot| slot.synced = false);
        new.receiving.push(new.origins[0].database.clone());
        new.origins[0].lsn = FORK + 100;
    };
    check("old-0", restarted).unwrap();
    assert!(check("old-0", |old, _| old.slots[0].synced = false).unwrap_err().is(Code::FailoverSlotMissing));
}
