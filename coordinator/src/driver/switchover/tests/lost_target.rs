//! Hosts that are permanently lost during a switchover: what the status says, what the operator can do, and how
//! the switchover ends.

use super::*;

async fn abandon(coordinator: &Coordinator, host: &str) {
    coordinator.propose(Command::Abandon { operation: OP.into(), host: host.into() }).await;
}

fn waits_for(coordinator: &Coordinator, what: &str) -> bool {
    let waiting = coordinator.live.traffic_now(OP).waiting;
    waiting.values().any(|waiting| waiting.why.to_string().contains(what))
}

fn waits_with(coordinator: &Coordinator, code: Code, name: &str) -> bool {
    coordinator.live.traffic_now(OP).waiting.get(name).is_some_and(|waiting| waiting.why.is(code))
}

/// A switchover that is decided while the new primary's host is unreachable.
async fn decided(fixture: &Fixture, away: usize) -> Coordinator {
    fixture.second.answer("lead", vec![Answer::Away; away]);
    let coordinator = ready(fixture).await;
    switch(&coordinator, Side::New).await;
    poll("the status names the way out", || {
        waits_with(&coordinator, Code::TargetStillFenced, "the new primary")
            && waits_for(&coordinator, &format!("pgleap abandon {OP} h2"))
    })
    .await;
    assert_eq!(coordinator.operation().traffic.writer, Side::New);
    coordinator
}

#[tokio::test]
async fn decision_is_reverted_if_the_target_is_lost_before_it_opened() {
    let fixture = Fixture::new().await;
    fixture.second.answer("abort", vec![Answer::Away; 1000]);
    fixture.second.answer("resume", vec![Answer::Away; 1000]);
    let coordinator = decided(&fixture, 1000).await;
    let before = calls(&fixture).len();
    abandon(&coordinator, "h2").await;
    let last = ended(&coordinator).await;
    assert!(!last.decided && last.reason.is(Code::DecisionReverted), "{last:#?}");
    assert!(last.reason.text().contains("\"h2\"") && last.evidence[0].contains("unreachable"), "{last:#?}");
    let traffic = coordinator.operation().traffic.clone();
    assert_eq!((traffic.writer, traffic.reads), (Side::Old, 0));
    let calls = calls(&fixture).split_off(before);
    let opened = named(&calls, "abort").into_iter().find(|moved| moved.what == "old for old").unwrap();
    let client = named(&calls, "resume").into_iter().find(|moved| moved.what == "p1 to old").unwrap();
    assert!(opened.at < client.at, "{calls:#?}");
    // Checked under a newer token than any with which it was asked to open.
    let asked = named(&calls, "abort").into_iter().find(|moved| moved.what.ends_with("unopened")).unwrap();
    let led = fixture.second.moved().into_iter().rfind(|moved| moved.call == "lead").unwrap();
    assert!(led.token < asked.token && led.at < asked.at, "{led:?} {asked:?}");
    coordinator.propose(Command::Cancel { operation: OP.into() }).await;
    coordinator.until("cancelled without it", |op| op.status == Status::Cancelled).await;
}

#[tokio::test]
async fn decision_is_reverted_if_the_agent_confirms_that_the_target_never_opened() {
    let fixture = Fixture::new().await;
    let coordinator = decided(&fixture, 1000).await;
    abandon(&coordinator, "h2").await;
    let last = ended(&coordinator).await;
    assert!(!last.decided && last.evidence[0].contains("never opened to clients"), "{last:#?}");
    assert_eq!(coordinator.operation().traffic.writer, Side::Old);
}

#[tokio::test]
async fn decision_stands_if_the_target_was_opened_or_is_seen_open() {
    let fixture = Fixture::new().await;
    let opened = std::iter::once(Answer::Fail("node n was opened to clients"));
    fixture.second.answer("abort", opened.chain(vec![Answer::Away; 1000]));
    fixture.first.sees_writer(Side::New.message());
    let coordinator = decided(&fixture, 7).await;
    abandon(&coordinator, "h2").await;
    poll("it says why", || waits_for(&coordinator, "was opened to clients")).await;
    poll("it says who sees it", || waits_for(&coordinator, "host \"h1\" reaches it")).await;
    assert_eq!(coordinator.operation().traffic.writer, Side::New);
    let last = ended(&coordinator).await;
    assert!(last.decided, "{last:#?}");
    assert_eq!(coordinator.operation().traffic.writer, Side::New);
    assert!(!calls(&fixture).iter().any(|moved| moved.what == "old for old"), "the source was opened");
}

#[tokio::test]
async fn target_whose_agent_is_of_another_release_is_not_lost() {
    let fixture = Fixture::new().await;
    let coordinator = decided(&fixture, 1000).await;
    fixture.second.run_other_release();
    poll("it waits for the update", || waits_for(&coordinator, "9.9.9")).await;
    abandon(&coordinator, "h2").await;
    poll("it is refused", || waits_with(&coordinator, Code::DecisionNotRevertible, "the new primary")).await;
    assert_eq!(coordinator.operation().traffic.writer, Side::New);
}

#[tokio::test]
async fn opened_target_keeps_its_decision_and_is_not_waited_for() {
    let fixture = Fixture::new().await;
    fixture.second.answer("resume", vec![Answer::Away; 1000]);
    let coordinator = ready(&fixture).await;
    switch(&coordinator, Side::New).await;
    let led = |op: &Operation| op.traffic.switchover.as_ref().is_some_and(|switchover| switchover.led);
    coordinator.until("that it led is known", led).await;
    coordinator.die().await;
    fixture.second.answer("lead", vec![Answer::Away; 1000]);
    let coordinator = fixture.coordinator();
    coordinator.until("at work", |op| stage(op) == Some(Stage::Decided)).await;
    poll("it is waited for", || waits_with(&coordinator, Code::TargetStillFenced, "the new primary")).await;
    abandon(&coordinator, "h2").await;
    let last = ended(&coordinator).await;
    assert!(last.decided && coordinator.operation().traffic.writer == Side::New, "{last:#?}");
    assert!(named(&calls(&fixture), "abort").is_empty());
}

#[tokio::test]
async fn lost_pooler_host_blocks_neither_completion_nor_abort() {
    for decided in [true, false] {
        let fixture = Fixture::new().await;
        if !decided {
            fixture.first.answer("seal", [Answer::Fail("no")]);
        }
        fixture.second.answer("resume", vec![Answer::Away; 1000]);
        let coordinator = ready(&fixture).await;
        switch(&coordinator, Side::New).await;
        poll("the status names the way out", || {
            let code = if decided { Code::PoolerNotResumed } else { Code::AbortPoolerPaused };
            waits_with(&coordinator, code, "pooler p2")
                && waits_for(&coordinator, &format!("pgleap abandon {OP} h2"))
        })
        .await;
        abandon(&coordinator, "h2").await;
        assert_eq!(ended(&coordinator).await.decided, decided);
    }
}

#[tokio::test]
async fn no_client_is_paused_while_a_long_transaction_is_open() {
    let fixture = Fixture::new().await;
    // More polls than one attempt makes; a failed one does not mean that the transaction is gone.
    let mut polls = vec![Answer::Blocked(vec![77]); 11];
    polls[2] = Answer::Fail("the console does not answer");
    fixture.second.answer("in_use", polls);
    let coordinator = ready(&fixture).await;
    switch(&coordinator, Side::New).await;
    poll("the status names it", || waits_for(&coordinator, "pid 77 (app as u")).await;
    let failed = |op: &Operation| op.traffic.switchover.as_ref().is_some_and(|now| !now.reason.is_empty());
    coordinator.until("the first attempt is aborted", failed).await;
    let recorded = coordinator.operation().traffic.switchover.clone().unwrap();
    assert!(
        recorded.reason.is(Code::LongTransactions) && recorded.evidence[0].starts_with("pid 77"),
        "{recorded:#?}"
    );
    assert!(named(&calls(&fixture), "pause").is_empty());
    let last = ended(&coordinator).await;
    assert!(last.decided && last.tries > 1, "{last:#?}");
    let calls = calls(&fixture);
    assert_eq!(named(&calls, "blockers").iter().filter(|call| call.what == "[77]").count(), 10);
    before(&calls, "blockers", "pause");
}

#[tokio::test]
async fn notes_of_preparing_agents_are_recorded() {
    let fixture = Fixture::new().await;
    fixture.first.answer("arm_pooler", [Answer::Notes("\"x\" is left alone")]);
    fixture.first.answer("arm_source", [Answer::Notes("a worker runs inside")]);
    fixture.second.answer("arm_target", [Answer::Notes("a subscription continues")]);
    let coordinator = ready(&fixture).await;
    switch(&coordinator, Side::New).await;
    assert!(ended(&coordinator).await.decided);
    let operation = coordinator.operation();
    let recorded = operation.events.iter().filter(|event| event.kind == "note");
    let recorded: Vec<&str> = recorded.map(|event| event.message.as_str()).collect();
    assert_eq!(
        recorded,
        [
            "the old primary (host h1): a worker runs inside",
            "the new primary (host h2): a subscription continues",
            "pooler p1 (host h1): \"x\" is left alone"
        ]
    );
}
