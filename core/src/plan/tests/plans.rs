//! Properties of every plan, whatever the number of nodes and databases.

use pgleap_proto::step::CollationVersion;
use proptest::prelude::*;

use super::*;
use crate::plan::table::{Each, rows};

/// Steps that leave nothing of their own behind. All others must describe how they are undone.
const STEPS_WITHOUT_UNDO: [&str; 16] = [
    "check.rehearse",
    "seed.check_upgrade",
    "convert.clean_promoted",
    "convert.drop_physical_slot",
    "upgrade.stop_leader",
    "upgrade.stop_replica",
    "upgrade.verify_relink",
    "upgrade.drop_physical_slot",
    "upgrade.update_extensions",
    "upgrade.refresh_collations",
    "upgrade.analyze",
    "replicate.catch_up",
    "replicate.analyze",
    "replicate.validate",
    "retire.stop_old",
    "retire.stop_new",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn every_plan_is_consistent(
        moves: bool, old in 1usize..4, new in 1usize..6, databases in 0usize..8, patroni in any::<bool>(),
        seeded in any::<bool>()
    ) {
        let case = case_of(moves, old, new, databases).with_patroni(patroni).with_patroni_seed(seeded);
        let plan = plan(&case);

        let ids: BTreeSet<&str> = plan.steps.iter().map(|step| step.id.as_str()).collect();
        prop_assert_eq!(ids.len(), plan.steps.len());
        let mut earlier = BTreeSet::new();
        for step in &plan.steps {
            // Also proves that there is no cycle.
            prop_assert!(step.after.iter().all(|id| earlier.contains(id)), "{}: {:?}", step.id, step.after);
            prop_assert!(step.after.iter().all(|id| plan.step(id).unwrap().phase <= step.phase), "{}", step.id);
            prop_assert_eq!(step.after.iter().collect::<BTreeSet<_>>().len(), step.after.len(), "{}", step.id);
            earlier.insert(step.id.clone());
        }
        prop_assert!(plan.steps.iter().map(|step| step.phase).is_sorted());

        let agents = case.cluster.agents();
        for step in &plan.steps {
            prop_assert!(!step.commands.is_empty() || step.id == "upgrade.update_extensions", "{}", step.id);
            prop_assert!(!step.title.contains('{'), "{}", step.title);
            prop_assert_eq!(agents.get(&step.host), Some(&step.agent));
            if let Some(node) = acts_on(step.action.kind.as_ref().unwrap()) {
                prop_assert_eq!(&node.host, &step.host, "{}", step.id);
            }
            let nothing = STEPS_WITHOUT_UNDO.contains(&kind_of(&step.id));
            prop_assert_eq!(step.undo.is_none(), nothing, "{}", step.id);
        }
        prop_assert_eq!(&plan, &build(&case.cluster, &case.facts, OPERATION, TAG).unwrap());
    }

    #[test]
    fn required_ordering_holds(moves: bool, old in 1usize..4, new in 1usize..6, patroni in any::<bool>(), seeded in any::<bool>()) {
        let case = case_of(moves, old, new, 2).with_patroni(patroni).with_patroni_seed(seeded);
        let plan = plan(&case);
        let rules = [
            ("seed.create_physical_slot", "seed.clone_node"),
            ("seed.seed_by_patroni", "seed.take_from_patroni"),
            ("seed.take_from_patroni", "seed.clone_node"),
            ("seed.check_upgrade", "convert.publish"),
            ("seed.start_standby", "convert.publish"),
            ("convert.publish", "convert.create_slots"),
            ("convert.halt_standby", "convert.create_slots"),
            ("convert.create_slots", "convert.recover_to"),
            ("convert.recover_to", "convert.start_standby"),
            ("convert.recover_to", "convert.drop_physical_slot"),
            ("convert.clean_promoted", "upgrade.stop_leader"),
            ("convert.start_standby", "upgrade.stop_leader"),
            ("upgrade.stop_leader", "upgrade.stop_replica"),
            ("upgrade.stop_replica", "upgrade.upgrade"),
            ("upgrade.upgrade", "upgrade.relink"),
            ("upgrade.verify_relink", "upgrade.start_leader"),
            ("upgrade.create_physical_slot", "upgrade.update_extensions"),
            ("seed.start_standby", "convert.halt_standby"),
            ("upgrade.stop_leader", "upgrade.fence_node"),
            ("upgrade.stop_replica", "upgrade.fence_node"),
            ("upgrade.stop_replica", "upgrade.start_leader"),
            ("upgrade.stop_replica", "upgrade.start_replica"),
            ("upgrade.start_leader", "upgrade.start_replica"),
            ("upgrade.update_extensions", "upgrade.refresh_collations"),
            ("upgrade.refresh_collations", "upgrade.analyze"),
            ("upgrade.refresh_collations", "replicate.subscribe"),
            ("upgrade.start_leader", "replicate.subscribe"),
            ("upgrade.update_extensions", "replicate.subscribe"),
            ("replicate.subscribe", "replicate.enable_subscriptions"),
            ("replicate.enable_subscriptions", "replicate.analyze"),
            ("replicate.analyze", "replicate.validate"),
            ("replicate.catch_up", "replicate.validate"),
            ("convert.publish", "convert.create_marker"),
            ("convert.create_marker", "convert.halt_standby"),
            ("convert.create_marker", "convert.create_slots"),
            ("upgrade.verify_relink", "upgrade.fence_node"),
            ("upgrade.fence_node", "upgrade.start_leader"),
            ("upgrade.create_marker", "replicate.subscribe"),
            ("seed.protect_from_patroni", "seed.create_physical_slot"),
            ("upgrade.start_leader", "upgrade.hand_over"),
            ("upgrade.hand_over", "upgrade.protect_from_patroni"),
            ("upgrade.protect_from_patroni", "upgrade.create_physical_slot"),
            ("upgrade.protect_from_patroni", "upgrade.create_marker"),
            ("upgrade.protect_from_patroni", "upgrade.update_extensions"),
            ("replicate.validate", "route.publish"),
            ("route.create_slots", "route.subscribe"),
            ("route.subscribe", "route.keep_traffic"),
            ("route.keep_traffic", "route.stage_pooler"),
            ("route.keep_traffic", "route.stage_balancer"),
        ];
        for (before, after) in rules {
            let node_of = |id: &str| id.split_once('/').map(|(_, node)| node.to_owned());
            for later in plan.steps.iter().filter(|step| kind_of(&step.id) == after) {
                let all = ancestors(&plan, &later.id);
                for earlier in plan.steps.iter().filter(|step| kind_of(&step.id) == before) {
                    // A node's own slot precedes its own clone.
                    let own = before == "seed.create_physical_slot";
                    if own && node_of(&earlier.id) != node_of(&later.id) {
                        continue;
                    }
                    prop_assert!(all.contains(earlier.id.as_str()), "{} before {}", earlier.id, later.id);
                }
            }
        }
        // Recloning a standby must not delay replication, while the old cluster retains WAL.
        let before_subscribe = ancestors(&plan, "replicate.subscribe");
        prop_assert!(!before_subscribe.iter().any(|id| id.starts_with("upgrade.clone_node")));
    }
}

#[test]
fn databases_are_all_but_empty_templates() {
    let mut case = case(1, 1, 5);
    case.database("postgres").allow_connections = true;
    let plan = plan(&case);
    let Some(Kind::Publish(publish)) = &plan.step("convert.publish").unwrap().action.kind else { panic!() };
    // The fifth is a template with tables.
    let names = ["app", "postgres", "we\"ird ☃0", "it's1", "a=b2", "$x `y`3", " 4"];
    assert_eq!(publish.databases, names);
    let Some(Kind::Rehearse(rehearse)) = &plan.step("check.rehearse").unwrap().action.kind else { panic!() };
    assert!(rehearse.databases.contains(&"template1".to_owned()));
    assert!(!rehearse.databases.contains(&"template0".to_owned()));
}

/// The step that compares collations gets those that the old primary reported.
#[test]
fn collations_are_compared_with_the_old_primary() {
    let mut case = case(2, 1, 0);
    let version = CollationVersion { name: "default".into(), actual: "2.36".into(), ..Default::default() };
    case.database("app").collations = vec![version.clone()];
    let plan = plan(&case);
    let kind = plan.step("upgrade.refresh_collations").unwrap().action.kind.clone();
    let Some(Kind::RefreshCollations(refresh)) = kind else { panic!() };
    let names: Vec<_> = refresh.old.iter().map(|old| old.database.as_str()).collect();
    assert_eq!(names, ["app", "postgres", "template1"]);
    assert_eq!(refresh.old[0].collations, [version]);
}

#[test]
fn server_without_collation_versions_has_that_of_its_host() {
    let mut case = case(2, 1, 0);
    case.cluster.old.version = 12;
    let kind = plan(&case).step("upgrade.refresh_collations").unwrap().action.kind.clone();
    let Some(Kind::RefreshCollations(refresh)) = kind else { panic!() };
    let libc = CollationVersion { provider: "c".into(), actual: "2.36".into(), ..Default::default() };
    assert_eq!(refresh.old[0].collations, [libc]);
}

#[test]
fn incomplete_facts_are_an_error() {
    let error = |case: &Case| {
        let error = build(&case.cluster, &case.facts, OPERATION, TAG).unwrap_err().diagnostic();
        assert!(
            error.is(pgleap_proto::Code::NoPlan) && error.hint.contains("pgleap check ledger"),
            "{error}"
        );
        error.message
    };
    let mut lost = case(2, 2, 0);
    lost.facts.replies.remove("n1");
    lost.facts.unreachable.insert("n1".into(), "timed out".into());
    assert!(error(&lost).contains("\"n1\"") && error(&lost).contains("timed out"));
    let mut no_primary = case(2, 2, 0);
    no_primary.server(0).in_recovery = true;
    assert!(error(&no_primary).contains("exactly one"));
    let mut inaccessible = case(2, 2, 0);
    inaccessible.database("app").connect_error = "permission denied".into();
    assert!(error(&inaccessible).contains("\"app\"") && error(&inaccessible).contains("permission denied"));
    let mut taken = case(2, 2, 0);
    taken.database("app").publications.push(TAG.into());
    assert!(error(&taken).contains("\"pgleap_0123ab\""));
}

#[test]
fn every_row_generates_steps_and_the_topology_is_complete() {
    let case = movable().seeded_by_patroni();
    let plan = plan(&case);
    for row in rows() {
        let steps =
            plan.steps.iter().filter(|step| kind_of(&step.id) == format!("{}.{}", row.phase, row.name));
        let expected: usize = rows()
            .filter(|other| (other.phase, other.name) == (row.phase, row.name))
            .filter(|other| other.methods.contains(&crate::fleet::Method::Upgrade))
            .map(|other| match other.each {
                Each::Leader | Each::Replica | Each::Balancer => 1,
                Each::UnderPatroni | Each::LeaderToPatroni | Each::ReplicaToPatroni => 1,
                Each::LeaderByPatroni | Each::ReplicaByPatroni => 1,
                Each::New | Each::Old | Each::Retired => 2,
                Each::LeaderOnRds
                | Each::BorrowedLeader
                | Each::BorrowedReplica
                | Each::Replacing
                | Each::BesideOld
                | Each::WithTakeover
                | Each::BorrowedWithTakeover
                | Each::WithChecksums => 0,
                Each::Pooler => 5,
            })
            .sum();
        assert_eq!(steps.count(), expected, "{}.{}", row.phase, row.name);
    }
    let topology = plan.traffic_topology().unwrap();
    assert_eq!((topology.old.host.as_str(), topology.new.host.as_str()), ("db1", "db3"));
    assert_eq!((topology.nodes.len(), topology.poolers.len(), topology.balancers.len()), (4, 5, 1));
    assert_eq!(topology.cluster.operation, OPERATION);
    assert_eq!(topology.cluster.databases[0].forward_slot, "pgleap_0123ab_16400");
    assert_eq!(topology.cluster.databases[0].reverse_slot, "pgleap_0123ab_r_16400");
    assert_eq!(topology.party(Side::New).unwrap().agent, "10.0.0.3:7432");
    let without =
        Plan { steps: plan.steps.into_iter().filter(|step| step.phase != Phase::Route).collect(), ..plan };
    assert_eq!(without.traffic_topology(), None);
}

/// Without Patroni a standby ends with a permanent slot that does not have the operation's object prefix. The
/// slot with the prefix is dropped.
#[test]
fn permanent_standby_slots_have_no_object_prefix() {
    for moves in [false, true] {
        let plan = plan(&case_of(moves, 2, 3, 1));
        let kinds = || plan.steps.iter().filter_map(|step| Some((step, step.action.kind.as_ref()?)));
        let kept = kinds().filter_map(|(_, kind)| match kind {
            Kind::StartReplica(start) => Some(start.slot.as_str()),
            _ => None,
        });
        let kept: BTreeSet<&str> = kept.collect();
        let created = kinds().filter_map(|(step, kind)| match kind {
            Kind::CreatePhysicalSlot(create) if step.phase == Phase::Upgrade => Some(create.slot.as_str()),
            _ => None,
        });
        assert_eq!((kept.len(), created.collect::<BTreeSet<_>>()), (2, kept.clone()));
        assert!(kept.iter().all(|slot| !slot.starts_with("pgleap")), "{kept:?}");
        let dropped = kinds().filter_map(|(_, kind)| match kind {
            Kind::DropPhysicalSlot(drop) => Some(drop.slot.as_str()),
            _ => None,
        });
        let dropped: BTreeSet<&str> = dropped.collect();
        assert!(dropped.len() == 3 && dropped.is_disjoint(&kept), "{dropped:?}");
    }
}

#[test]
fn plan_matches_the_golden_file() {
    crate::golden::check("core/src/plan/golden/ledger.txt", &shown(&plan(&movable())));
}
