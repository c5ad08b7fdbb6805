//! Which nodes are the primaries after a failover, and how a plan adopts them.

use pgleap_proto::step::Failover;
use pgleap_proto::traffic::{Fork, ObserveReply, SlotState};
use pgleap_proto::{Code, Diagnostic};

use super::*;

const FORWARD: &str = "replicate.subscribe";
const REVERSE: &str = "route.subscribe";

fn standby() -> ObserveReply {
    ObserveReply { running: true, in_recovery: true, ..ObserveReply::default() }
}

/// A primary whose history leaves each earlier timeline n at position n * 100.
fn on_timeline(timeline: u32) -> ObserveReply {
    let forks = (1..timeline).map(|parent| Fork { parent, lsn: u64::from(parent) * 100 }).collect();
    ObserveReply { running: true, timeline, forks, ..ObserveReply::default() }
}

fn node(name: &str, fork: Option<u64>) -> Primary {
    Primary { node: name.into(), timeline: 4, fork }
}

/// The old cluster's primary, if only these nodes respond. It was old-0, on timeline 2.
fn old_primary(replies: &[(&str, ObserveReply)]) -> Result<Primary, Diagnostic> {
    let topology = plan(&case(3, 3, 0)).traffic_topology().unwrap();
    let reports = replies.iter().map(|(name, reply)| {
        let (side, at) = topology.nodes.iter().find(|(_, at)| at.what.name == *name).unwrap();
        NodeReport { side: *side, at, reply }
    });
    primary(&topology, Side::Old, 2, &reports.collect::<Vec<_>>())
}

#[test]
fn promoted_node_forks_where_it_left_the_known_timeline() {
    let found = old_primary(&[("old-1", on_timeline(4)), ("old-2", standby()), ("new-0", on_timeline(1))]);
    assert_eq!(found.unwrap(), node("old-1", Some(200)));
}

#[test]
fn same_node_on_a_later_timeline_has_all_its_wal_only_with_its_own_slots() {
    let fork = |reply| old_primary(&[("old-0", reply)]).unwrap().fork;
    let with_slot =
        |synced| ObserveReply { slots: vec![SlotState { synced, ..SlotState::default() }], ..on_timeline(4) };
    assert_eq!(fork(on_timeline(2)), None);
    assert_eq!(fork(with_slot(false)), None);
    assert_eq!(fork(with_slot(true)), Some(200));
    assert_eq!(fork(on_timeline(4)), Some(200));
}

#[test]
fn failover_is_unverified_without_a_single_primary_of_known_history() {
    for (former, other, part) in [
        (ObserveReply::default(), standby(), "no reachable primary"),
        (on_timeline(2), on_timeline(3), "more than one primary"),
        (standby(), ObserveReply { forks: vec![], ..on_timeline(3) }, "cannot determine"),
    ] {
        let error = old_primary(&[("old-0", former), ("old-1", other)]).unwrap_err();
        assert!(error.is(Code::FailoverUnverified) && error.message.contains(part), "{error:?}");
    }
}

#[test]
fn connected_subscriber_delays_adoption_until_the_former_primary_is_a_standby() {
    let subscriber = ObserveReply { receiving: vec!["app".into()], ..on_timeline(1) };
    let replies = [("old-0", standby()), ("old-1", on_timeline(4)), ("new-0", subscriber)];
    assert!(old_primary(&replies[1..]).unwrap_err().is(Code::SubscriptionOnFormerPrimary));
    assert_eq!(old_primary(&replies).unwrap(), node("old-1", Some(200)));
}

/// A failover to the node `to`, while the old cluster accepts writes.
fn failover_to(before: &Plan, to: &str, fork: u64) -> Adoption {
    let topology = before.traffic_topology().unwrap();
    let [old, new] = [("old", &topology.old), ("new", &topology.new)].map(|(side, at)| {
        if to.starts_with(side) { node(to, Some(fork)) } else { node(&at.what.name, None) }
    });
    Adoption { old, new, writer: Side::Old, was_equal: true }
}

fn adopt(before: &Plan, change: Adoption, done: bool) -> Plan {
    change.plan(before, &before.traffic_topology().unwrap(), |_| done).unwrap()
}

/// What a subscribe step says about the failover, without the login.
fn request(plan: &Plan, id: &str) -> Failover {
    let Some(Kind::Subscribe(subscribe)) = &plan.step(id).unwrap().action.kind else { panic!("{id}") };
    Failover { login: String::new(), ..subscribe.failover.clone().unwrap() }
}

fn subscriber() -> Failover {
    Failover { subscribes: true, ..Failover::default() }
}

fn former_primaries(plan: &Plan) -> Vec<&str> {
    let Some(Kind::StagePooler(stage)) = &plan.step("route.stage_pooler/pool-0").unwrap().action.kind else {
        panic!()
    };
    stage.former_primaries.iter().map(|node| node.name.as_str()).collect()
}

#[test]
fn publisher_failover_gives_the_subscriber_the_fork_and_poolers_the_former_primary() {
    let before = plan(&case(3, 3, 0));
    for (writer, from, to, active, idle) in
        [(Side::Old, "old-0", "old-1", FORWARD, REVERSE), (Side::New, "new-0", "new-1", REVERSE, FORWARD)]
    {
        let after = adopt(&before, Adoption { writer, ..failover_to(&before, to, 200) }, true);
        assert_eq!(request(&after, active), Failover { fork_lsn: 200, ..subscriber() });
        assert_eq!(request(&after, idle), Failover { promoted: true, ..Failover::default() });
        assert_eq!(former_primaries(&after), [from]);
    }
}

#[test]
fn promoted_subscriber_compares_rows_unless_they_were_known_to_be_equal() {
    let before = plan(&case(3, 3, 0));
    for was_equal in [true, false] {
        let after = adopt(&before, Adoption { was_equal, ..failover_to(&before, "new-1", 200) }, true);
        assert_eq!(
            request(&after, FORWARD),
            Failover { promoted: true, compare: !was_equal, ..subscriber() }
        );
        assert!(former_primaries(&after).is_empty());
    }
}

#[test]
fn second_publisher_failover_keeps_the_work_that_is_not_done() {
    let before = plan(&case(3, 3, 0));
    let first = adopt(&before, failover_to(&before, "old-1", 200), true);
    for (to, done, fork_lsn, former) in [
        ("old-2", true, 300, vec!["old-1"]),
        ("old-2", false, 200, vec!["old-0", "old-1"]),
        ("old-0", false, 200, vec!["old-1"]),
    ] {
        let second = adopt(&first, failover_to(&first, to, 300), done);
        assert_eq!(request(&second, FORWARD), Failover { fork_lsn, ..subscriber() });
        assert_eq!(former_primaries(&second), former);
    }
}

#[test]
fn subscriber_counts_as_promoted_until_its_step_is_done() {
    let before = plan(&case(3, 3, 0));
    let first = adopt(&before, Adoption { was_equal: false, ..failover_to(&before, "new-1", 200) }, true);
    for done in [true, false] {
        let second = adopt(&first, failover_to(&first, "old-1", 300), done);
        assert_eq!(
            request(&second, FORWARD),
            Failover { promoted: !done, compare: !done, fork_lsn: 300, ..subscriber() }
        );
    }
}

#[test]
fn finish_and_comparisons_name_the_former_new_primary_only_for_state_on_its_host() {
    for (moves, patroni) in [(false, false), (false, true), (true, false), (true, true)] {
        let before = plan(&case_of(moves, 3, 3, 1).with_patroni(patroni));
        let after = adopt(&before, failover_to(&before, "new-1", 200), true);
        for step in &after.steps {
            let is_undone = matches!(step.finish, Finish::TakeBack | Finish::TakeBackWhenLeading);
            let compares = matches!(step.action.kind, Some(Kind::CatchUp(_) | Kind::Validate(_)));
            if is_undone || compares {
                let text = format!("{:?}", (&step.host, &step.agent, &step.action));
                let names_former = ["new-0", "\"n0\"", "10.2.0.0"].iter().any(|name| text.contains(name));
                let is_local =
                    ["upgrade.offer_files", "route.keep_traffic/new-0"].contains(&step.id.as_str());
                assert_eq!(names_former, is_local, "{}: {text}", step.id);
            }
        }
    }
}
