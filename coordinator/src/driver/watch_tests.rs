//! What the watch reports about the states that it sees.

use super::*;

fn seen(in_recovery: bool, timeline: u32) -> ObserveReply {
    ObserveReply { running: true, in_recovery, timeline, system_identifier: 7, ..ObserveReply::default() }
}

#[test]
fn failover_is_reported_with_what_must_be_redone() {
    let mut first = BTreeMap::new();
    let mut poll = |sides, node: &str, leader, reply: ObserveReply| {
        disturbance(sides, node, (leader, 0), &reply, &mut first)
    };
    let (old, new) = ((Side::Old, Side::Old), (Side::New, Side::Old));
    assert_eq!(poll(old, "o1", true, seen(false, 1)), None);
    assert_eq!(poll(old, "o2", false, seen(true, 1)), None);
    assert_eq!(poll(old, "o1", true, ObserveReply::default()), None);
    let open = ObserveReply { open: true, ..seen(false, 1) };
    assert_eq!(poll(old, "o1", true, open.clone()), None);
    assert_eq!(poll(new, "n1", true, seen(false, 1)), None);
    let opened = poll(new, "n1", true, open);
    assert!(matches!(&opened, Some(Disturbance::Open(error)) if error.is(Code::FenceRestored)), "{opened:?}");
    let jobs = ObserveReply { scheduler: "pg_cron launches jobs in it".into(), ..seen(false, 1) };
    assert_eq!(
        poll(old, "o1", true, jobs.clone()),
        None,
        "the cluster that accepts writes launches its jobs"
    );
    let launched = poll(new, "n1", true, jobs);
    let Some(Disturbance::Jobs(error)) = launched else { panic!("{launched:?}") };
    assert!(error.is(Code::SubscriberSchedulerEnabled) && error.message.contains("pg_cron"), "{error}");
    let fenced = ObserveReply { fenced: true, ..seen(false, 1) };
    assert_eq!(poll(new, "n1", true, fenced.clone()), None);
    assert_eq!(poll(old, "o2", false, ObserveReply { in_recovery: true, ..fenced.clone() }), None);
    let closed = poll(old, "o1", true, fenced);
    assert!(
        matches!(&closed, Some(Disturbance::Closed(error)) if error.is(Code::PrimaryWasFenced)),
        "{closed:?}"
    );
    let mut poll = |sides, node: &str, leader, reply: ObserveReply| match poll(sides, node, leader, reply) {
        Some(Disturbance::FailedOver(error)) if error.is(Code::FailoverNotAdopted) => error,
        other => panic!("{other:?}"),
    };
    let lost = poll(old, "o1", true, seen(true, 2));
    assert!(lost.message.contains("\"o1\"") && lost.message.contains("is a standby"), "{lost}");
    assert!(lost.detail.contains("logical slots") && lost.hint.starts_with("Cancel"), "{lost}");
    let second = poll(new, "n2", false, seen(false, 2));
    assert!(second.message.contains("promoted") && second.detail.starts_with("The old cluster"), "{second}");
    let moved = poll(old, "o1", true, seen(false, 2));
    assert!(moved.message.contains("timeline 2 of system 7 and was on timeline 1"), "{moved}");
    let after = poll((Side::New, Side::New), "n2", false, seen(false, 2));
    assert!(after.detail.contains("rollback") && after.hint.starts_with("Finish"), "{after}");
}

#[test]
fn timeline_change_before_the_first_poll_is_noticed() {
    let poll = |known| {
        disturbance((Side::Old, Side::Old), "o1", (true, known), &seen(false, 2), &mut BTreeMap::new())
    };
    assert_eq!(poll(2), None);
    assert!(
        matches!(poll(1), Some(Disturbance::FailedOver(error)) if error.message.contains("was on timeline 1"))
    );
}

#[test]
fn changing_text_does_not_restart_the_count() {
    let unclear = |why: &str| Disturbance::Unclear(Diagnostic::unspecified(why));
    assert!(unclear("a").is_same(&unclear("b")) && unclear("a").confirmations() > CONFIRMATIONS);
    let (to, other) = (Disturbance::Survived("o2".into()), Disturbance::Survived("o3".into()));
    assert!(to.is_same(&to.clone()) && !to.is_same(&other) && !to.is_same(&unclear("a")));
}
