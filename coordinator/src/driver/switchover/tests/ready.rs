//! What the driver watches and maintains while an operation is ready for switchover.

use super::*;

#[tokio::test]
async fn removed_fence_is_restored_and_reported() {
    let fixture = Fixture::new().await;
    let coordinator = ready(&fixture).await;
    fixture.second.let_in();
    coordinator.until("stopped", |op| matches!(op.status, Status::Stopped(_))).await;
    let Status::Stopped(stop) = coordinator.operation().status.clone() else { panic!() };
    assert!(!stop.failover && stop.reason.is(Code::FenceRestored), "{stop:#?}");
    assert!(stop.evidence[0].contains("is fenced again"), "{stop:#?}");
    let calls = calls(&fixture);
    let aborted: Vec<&str> = named(&calls, "abort").iter().map(|moved| moved.what.as_str()).collect();
    assert_eq!(aborted, ["new for old"]);
}

#[tokio::test]
async fn fence_on_the_write_owner_is_lifted_and_reported() {
    let fixture = Fixture::new().await;
    let coordinator = ready(&fixture).await;
    fixture.first.keep_out();
    coordinator.until("stopped", |op| matches!(op.status, Status::Stopped(_))).await;
    let Status::Stopped(stop) = coordinator.operation().status.clone() else { panic!() };
    assert!(!stop.failover && stop.reason.is(Code::PrimaryWasFenced), "{stop:#?}");
    assert!(stop.evidence[0].contains("accepts connections again"), "{stop:#?}");
    let calls = calls(&fixture);
    let aborted: Vec<&str> = named(&calls, "abort").iter().map(|moved| moved.what.as_str()).collect();
    assert_eq!(aborted, ["old for old"]);
}

#[tokio::test]
async fn reads_are_kept_as_wanted_under_a_token_of_the_present_term() {
    let fixture = Fixture::new().await;
    let coordinator = ready(&fixture).await;
    let routed = |percent: &str, newer: (u64, u64)| {
        let moved = fixture.first.moved();
        let last = moved.iter().rfind(|moved| moved.call == "route_reads");
        last.is_some_and(|moved| moved.what == percent && moved.token > newer)
    };
    poll("nothing yet", || routed("0", (0, 0))).await;
    coordinator.propose(Command::SetReads { operation: OP.into(), percent: 25 }).await;
    poll("a quarter", || routed("25", (0, 0))).await;
    let effective = || {
        let answer = coordinator.live.traffic_now(OP).balancers.get("b").cloned();
        answer.is_some_and(|answer| answer.is_ok_and(|reply| reply.effective_percent == 25))
    };
    poll("it is shown", effective).await;
    let before = fixture.first.moved().last().unwrap().token;
    coordinator.die().await;
    let _coordinator = fixture.coordinator();
    poll("the next leader", || routed("25", before)).await;
}

#[tokio::test]
async fn demoted_primary_stops_an_operation_that_cannot_survive_a_failover() {
    let fixture = Fixture::new().await;
    let coordinator = fixture.coordinator();
    let mut plan = samples::plan("c", movable(&fixture));
    // PostgreSQL 9.6
    Arc::make_mut(&mut plan).old_major = 9;
    coordinator.propose(Command::StartOperation { id: OP.into(), plan, generation: 0 }).await;
    coordinator.until_ready().await;
    fixture.first.demote();
    coordinator.until("stopped", |op| matches!(op.status, Status::Stopped(_))).await;
    let operation: Arc<Operation> = coordinator.operation();
    let Status::Stopped(stop) = &operation.status else { panic!() };
    assert!(
        stop.reason.is(Code::FailoverNotAdopted) && stop.reason.text().starts_with("node \"o\""),
        "{}",
        stop.reason
    );
}

#[tokio::test]
async fn restart_is_noticed_when_ready_and_a_second_copy_stops_the_operation() {
    let fixture = Fixture::new().await;
    let coordinator = ready(&fixture).await;
    let known = || coordinator.raft.latest().state.agents["h2"].clone();
    poll("the handshake", || known() == fixture.second.identity()).await;
    fixture.second.restart("copy");
    poll("the restart is known", || known().incarnation == "copy").await;
    assert_eq!(coordinator.operation().status, Status::Ready);
    // The one that was copied answers again.
    fixture.second.restore(1, "original");
    coordinator.until("stopped", |op| matches!(op.status, Status::Stopped(_))).await;
    let operation = coordinator.operation();
    let Status::Stopped(stop) = &operation.status else { panic!() };
    assert!(stop.reason.is(Code::JournalRolledBack), "{}", stop.reason);
    assert!(stop.evidence[0].contains("start copy") && stop.evidence[1].contains("start original"));
}
