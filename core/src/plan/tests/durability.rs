//! Which steps configure how the new cluster protects its data.

use super::*;

#[test]
fn patroni_manages_the_synchronous_standbys_of_its_cluster() {
    for (mut case, at_start) in [(testing::healthy(), 1), (testing::healthy().handed_to_patroni(), 0)] {
        (case.cluster.new.synchronous_standbys, case.cluster.new.archive) = (1, "own".into());
        for step in &plan(&case).steps {
            let (wanted, standbys) = match &step.action.kind {
                Some(Kind::StartLeader(start)) => (&start.durability, at_start),
                Some(Kind::StartReplica(start)) => (&start.durability, at_start),
                Some(Kind::HandOver(hand_over)) => (&hand_over.durability, 1),
                _ => continue,
            };
            let wanted = wanted.as_ref().unwrap();
            assert_eq!(
                (wanted.synchronous_standbys, wanted.archive.as_str()),
                (standbys, "own"),
                "{}",
                step.id
            );
        }
    }
}

#[test]
fn reverse_slots_are_synchronized_from_17_on() {
    for (version, expected) in [(16, false), (17, true)] {
        let mut case = testing::healthy();
        case.cluster.new.version = version;
        for step in &plan(&case).steps {
            let found = match &step.action.kind {
                Some(Kind::CreateSlots(create)) if step.id.starts_with("route.") => create.failover,
                Some(Kind::StartReplica(start)) => {
                    !start.durability.as_ref().unwrap().slot_sync_database.is_empty()
                }
                _ => continue,
            };
            assert_eq!(found, expected, "{} of {version}", step.id);
        }
    }
}
