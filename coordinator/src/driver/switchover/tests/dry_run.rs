//! A dry run pauses no client, moves nothing, and ends whatever its agents do.

use std::time::Duration;

use super::*;
use crate::driver::switchover::{DryRun, dry_run};

async fn tried(coordinator: &Coordinator, limit: Duration) -> DryRun {
    // The driver takes one for its own calls. A dry run that races with that starts again.
    coordinator.until("a fencing token", |op| op.traffic.token.term > 0).await;
    let parts = (coordinator.raft.clone(), coordinator.agents.clone(), coordinator.live.clone());
    let found = coordinator.operation();
    let ended = dry_run(parts, &found, Side::New, &[], limit);
    tokio::time::timeout(Duration::from_secs(30), ended).await.expect("it does not end").unwrap()
}

fn changes_nothing(fixture: &Fixture, coordinator: &Coordinator) {
    let calls = calls(fixture);
    for call in ["pause", "fence", "settle", "seal", "lead", "follow"] {
        assert_eq!(named(&calls, call).len(), 0, "{call}: {calls:#?}");
    }
    let operation = coordinator.operation();
    assert_eq!((&operation.status, operation.traffic.writer), (&Status::Ready, Side::Old));
    assert_eq!((operation.traffic.count, &operation.traffic.last), (0, &None));
}

#[tokio::test]
async fn everything_is_prepared_and_undone() {
    let fixture = Fixture::new().await;
    let coordinator = ready(&fixture).await;
    let found = tried(&coordinator, Duration::from_secs(20)).await;
    assert_eq!((&found.reason, found.in_the_way.len()), (&None, 0), "{found:?}");
    let calls = calls(&fixture);
    before(&calls, "arm_source", "arm_target");
    before(&calls, "arm_target", "abort");
    assert_eq!((named(&calls, "abort").len(), named(&calls, "resume").len()), (2, 2));
    changes_nothing(&fixture, &coordinator);
}

#[tokio::test]
async fn unreachable_host_is_reported_and_not_waited_for() {
    let fixture = Fixture::new().await;
    let (_never, wait) = watch::channel(false);
    fixture.second.answer("arm_target", [Answer::Fail("no room")]);
    fixture.second.answer("abort", [Answer::Hold(wait)]);
    let coordinator = ready(&fixture).await;
    let found = tried(&coordinator, Duration::from_millis(500)).await;
    assert!(found.reason.as_ref().is_some_and(|reason| reason.message.contains("no room")), "{found:?}");
    assert!(found.notes.iter().any(|note| note.contains("not every host")), "{found:?}");
    changes_nothing(&fixture, &coordinator);
}
