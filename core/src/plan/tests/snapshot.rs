//! Plans with `method = "snapshot"`.

use std::collections::BTreeMap;

use pgleap_proto::snapshot::Task;
use pgleap_proto::step::output::Kind as OutputKind;
use pgleap_proto::step::{DatabaseSlot, Output, RecoveredOutput, SlotsOutput};

use super::*;
use crate::fleet::samples::SNAPSHOT;

fn planned(text: &str) -> Plan {
    plan(&testing::of_file(text))
}

fn aurora() -> String {
    SNAPSHOT.replace("\"rds\"", "\"aurora\"\ninstance_class = \"db.r7g.large\"\nread_replicas = 2")
}

#[test]
fn steps_follow_each_other_and_replication_waits_for_no_cleanup() {
    for (plan, has_snapshot) in [(planned(SNAPSHOT), true), (planned(&aurora()), false)] {
        let mut earlier = BTreeSet::new();
        for step in &plan.steps {
            assert!(step.after.iter().all(|id| earlier.contains(id)), "{}", step.id);
            assert_eq!(step.node().as_ref(), acts_on(step.action.kind.as_ref().unwrap()));
            earlier.insert(&step.id);
        }
        let chain = [
            "seed.create_parameters",
            "convert.publish",
            "convert.create_marker",
            "convert.create_slots",
            "convert.take_snapshot",
            "convert.restore",
            "convert.find_position",
            "convert.clean_copy",
            "upgrade.upgrade_instance",
            "upgrade.resume_copy",
            "upgrade.fence_node",
            "upgrade.update_extensions",
            "upgrade.refresh_collations",
            "upgrade.analyze",
            "replicate.subscribe",
        ];
        let chain =
            Vec::from_iter(chain.into_iter().filter(|id| has_snapshot || *id != "convert.take_snapshot"));
        for pair in chain.windows(2) {
            assert!(ancestors(&plan, pair[1]).contains(pair[0]), "{pair:?}");
        }
        assert_eq!(plan.step_of(Task::TakeSnapshot).is_some(), has_snapshot);
        for late in ["upgrade.drop_temporary", "upgrade.create_replicas"] {
            assert!(!ancestors(&plan, "route.subscribe").contains(late));
            assert!(ancestors(&plan, "route.keep_traffic/shop-new").contains(late));
        }
        assert!(plan.has_remote() && !plan.is_copy() && !plan.is_on_same_hosts());
    }
}

#[test]
fn actions_have_the_pinned_source_and_nothing_of_a_clone_or_copy() {
    for step in planned(SNAPSHOT).steps {
        match step.action.kind.unwrap() {
            Kind::ProviderTask(task) => {
                let instances = task.instances.unwrap();
                assert_eq!(
                    (&*instances.source_id, instances.choices.unwrap().engine_version()),
                    ("db-SOURCE", "18.2")
                );
            }
            Kind::FindPosition(find) => assert_eq!(find.node.unwrap().major, 15),
            Kind::CreateMarker(create) => assert!(!create.is_cloned),
            Kind::CreateSlots(create) => assert!(!create.trailing_slots),
            Kind::Subscribe(subscribe) => assert!(!subscribe.resumes),
            _ => {}
        }
    }
}

#[test]
fn forward_replication_starts_at_the_snapshot_and_reverse_at_its_slots() {
    let mut plan = planned(SNAPSHOT);
    let mut outputs = BTreeMap::new();
    for (id, lsn) in [("convert.create_slots", 100), ("route.create_slots", 900)] {
        let Some(Kind::CreateSlots(create)) = plan.step(id).unwrap().action.kind.clone() else { panic!() };
        let slots = create.slots.into_iter().map(|slot| DatabaseSlot { lsn, ..slot }).collect();
        outputs.insert(
            id.to_owned(),
            Output { kind: Some(OutputKind::Slots(SlotsOutput { slots, timeline: 1 })) },
        );
    }
    plan.remove_database("postgres");
    let bound = |id: &str, outputs: &BTreeMap<String, Output>| {
        bind(&plan, plan.step(id).unwrap(), outputs).ok().map(|action| match action.kind.unwrap() {
            Kind::Subscribe(subscribe) => vec![subscribe.target_lsn],
            Kind::EnableSubscriptions(enable) => vec![enable.target_lsn],
            Kind::FindPosition(find) => find.slots.iter().map(|slot| slot.lsn).collect(),
            other => panic!("{other:?}"),
        })
    };
    assert_eq!(bound("convert.find_position", &outputs), Some(vec![100]));
    for (lsn, expected) in [(0, None), (500, Some(vec![500]))] {
        let found = OutputKind::Recovered(RecoveredOutput { lsn, ..RecoveredOutput::default() });
        outputs.insert("convert.find_position".to_owned(), Output { kind: Some(found) });
        assert_eq!(bound("replicate.subscribe", &outputs), expected);
        assert_eq!(bound("replicate.enable_subscriptions", &outputs), expected);
    }
    assert_eq!(bound("route.subscribe", &outputs), Some(vec![900]));
}

#[test]
fn the_steps_of_the_provider_match_the_golden_file() {
    let own = |mut plan: Plan| {
        plan.steps.retain(|step| step.provider_task().is_some() || step.id.ends_with("find_position"));
        plan.steps.iter_mut().for_each(|step| step.finish = Finish::Keep);
        shown(&plan)
    };
    let text = [SNAPSHOT, &aurora()].map(planned).map(own).join("\n");
    crate::golden::check("core/src/plan/golden/snapshot.txt", &text);
}
