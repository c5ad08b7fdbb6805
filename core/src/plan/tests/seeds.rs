//! How the new nodes are created and who manages them: clones, adopted standbys, and Patroni.

use super::*;

#[test]
fn seed_is_cloned_from_a_standby_if_there_is_one() {
    let upstream = |case: &Case| match plan(case).step("seed.clone_node/new-0").unwrap().action.kind.clone() {
        Some(Kind::CloneNode(clone)) => clone.upstream.unwrap().host,
        other => panic!("{other:?}"),
    };
    assert_eq!(upstream(&case(1, 1, 0)), "10.1.0.0");
    assert_eq!(upstream(&case(3, 1, 0)), "10.1.0.1");
    // A standby that is down or not streaming is skipped.
    let mut not_streaming = case(3, 1, 0);
    not_streaming.server(1).upstream_host.clear();
    assert_eq!(upstream(&not_streaming), "10.1.0.2");
    // An adopted node keeps its upstream.
    let mut adopted = case(3, 1, 0);
    adopted.adopt(0, 2);
    assert_eq!(upstream(&adopted), "10.1.0.2");
}

#[test]
fn patroni_seed_gets_a_unique_scope_unless_it_is_adopted() {
    let seeds = |plan: &Plan| -> Vec<(String, bool, bool)> {
        let all = plan.steps.iter().filter_map(|step| match step.action.kind.as_ref().unwrap() {
            Kind::SeedByPatroni(a) => Some((a.patroni.clone().unwrap(), a.adopted)),
            Kind::TakeFromPatroni(a) => {
                let patroni = a.patroni.clone().unwrap();
                assert_eq!(a.leader_rest.is_empty(), patroni.leader);
                Some((patroni, a.adopted))
            }
            _ => None,
        });
        all.map(|(patroni, adopted)| (patroni.scope, patroni.leader, adopted)).collect()
    };
    let created = plan(&movable().seeded_by_patroni());
    let expected = |scope: &str, adopted: bool| {
        [true, false, false, true].map(|leader| (scope.to_owned(), leader, adopted)).to_vec()
    };
    assert_eq!(seeds(&created), expected("ledger-seed-0123ab", false));
    assert_eq!(
        seeds(&plan(&movable().seeded_by_patroni().adopted_from_patroni())),
        expected("ledger-seed", true)
    );
    assert_eq!(seeds(&plan(&movable())), []);
    // Each standby streams from the standby leader, which streams from the old cluster through pgleap's slot.
    for step in created.steps.iter().filter(|step| kind_of(&step.id) == "seed.seed_by_patroni") {
        let Some(Kind::SeedByPatroni(a)) = &step.action.kind else { panic!("{}", step.id) };
        let (remote, upstream) = (a.remote.as_ref().unwrap(), a.upstream.as_ref().unwrap());
        assert_eq!((remote.host.as_str(), a.slot.as_str()), ("10.0.0.2", "pgleap_0123ab_ledger_new_1"));
        let is_leader = a.patroni.as_ref().unwrap().leader;
        assert_eq!(upstream.host, if is_leader { "10.0.0.2" } else { "10.0.0.3" });
        assert_eq!(a.settings["max_wal_senders"], "20");
    }
    let mut seed = created;
    seed.steps.retain(|step| step.phase == Phase::Seed);
    crate::golden::check("core/src/plan/golden/seed.txt", &shown(&seed));
}

#[test]
fn actions_name_patroni_only_from_the_handover_on() {
    let case = case(2, 3, 1).with_patroni(true);
    let plan = plan(&case);
    for step in &plan.steps {
        let Some(node) = acts_on(step.action.kind.as_ref().unwrap()) else { continue };
        if !node.name.starts_with("new-") {
            assert!(node.patroni.is_some(), "{}", step.id);
            continue;
        }
        let replica = format!("upgrade.hand_over_replica/{}", node.name);
        let before = ancestors(&plan, &step.id);
        let is_hand_over = [replica.as_str(), "upgrade.hand_over"].contains(&step.id.as_str());
        // Retire steps have no dependencies, because an operation may end anywhere.
        let handed_over = is_hand_over
            || step.phase == Phase::Retire
            || before.contains(if node.name == "new-0" { "upgrade.hand_over" } else { replica.as_str() });
        assert_eq!(node.patroni.is_some(), handed_over, "{}", step.id);
    }
    let leader = plan.traffic_topology().unwrap().cluster.new_leader.unwrap().node.unwrap();
    assert_eq!(leader.patroni.unwrap().scope, "ledger18");
}

#[test]
fn standbys_take_turns_at_the_seed_with_a_limited_rate() {
    let mut case = case(2, 9, 0);
    case.cluster.options.clone_rate = Some(100 << 20);
    // A clone of this standby would lack its configuration.
    case.cluster.new.nodes[1].seed_config_file = "/etc/seed.conf".into();
    let plan = plan(&case);
    for n in 1..9 {
        let before = ancestors(&plan, &format!("seed.create_physical_slot/new-{n}"));
        let clones = before.iter().filter(|id| id.starts_with("seed.clone_node/"));
        assert_eq!(clones.count(), 1 + (n - 1) / 2, "{n}");
    }
    for (index, step) in plan.steps.iter().enumerate() {
        assert!(plan.steps[index..].iter().all(|later| !step.after.contains(&later.id)), "{}", step.id);
        if let Some(Kind::CloneNode(clone)) = &step.action.kind {
            assert_eq!(clone.max_rate, Some(100 << 20));
            assert!(step.commands.concat().contains(" -r 102400k"), "{}", step.id);
        }
    }
}

#[test]
fn standbys_serve_further_clones_once_they_have_passed_their_slots() {
    let case = case(2, 9, 0);
    let plan = plan(&case);
    for (n, source) in (1..).zip([0, 0, 1, 1, 2, 2, 3, 3]) {
        let step = plan.step(&format!("seed.clone_node/new-{n}")).unwrap();
        let Some(Kind::CloneNode(clone)) = step.action.kind.clone() else { panic!("{n}") };
        let server = clone.source.map_or(clone.upstream, |source| source.server).unwrap();
        assert_eq!(server.host, case.cluster.new.nodes[source].address);
        let started = format!("seed.start_standby/new-{source}");
        assert!(ancestors(&plan, &step.id).contains(started.as_str()), "{n}");
        let slot = format!("seed.create_physical_slot/new-{n}");
        assert_eq!(ancestors(&plan, &started).contains(slot.as_str()), source > 0);
    }
}

#[test]
fn seed_gets_checksums_only_if_that_is_safe_and_all_standbys_inherit_them() {
    for (hints, adopts, expected) in [("on", false, 1), ("off", false, 0), ("on", true, 0)] {
        let mut case = case(3, 2, 0);
        case.cluster.new.enable_checksums = true;
        case.server(0).settings.insert("data_checksums".into(), "off".into());
        case.server(0).settings.insert("wal_log_hints".into(), hints.into());
        if adopts {
            case.adopt(1, 0);
        }
        let kinds = plan(&case).steps.into_iter().filter_map(|step| step.action.kind);
        let early = kinds.filter(|kind| matches!(kind, Kind::StartStandby(start) if start.enable_checksums));
        assert_eq!(early.count(), expected, "{hints} {adopts}");
    }
}
