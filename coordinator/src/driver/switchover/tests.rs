//! Switchovers with real log files and agents over mutual TLS that follow a script. Host h1 has the old
//! primary, a pooler and the balancer. Host h2 has the new primary and a pooler.

mod dry_run;
mod lost_target;
mod ready;

use std::sync::Arc;

use pgleap_proto::Code;
use pgleap_proto::node::Node;
use pgleap_proto::step::{Action, KeepTraffic, StageBalancer, StagePooler, action::Kind};
use pgleap_proto::traffic::{ApplyState, Balancer, Cluster, Leader, Pooler, SideDatabase};
use tokio::sync::watch;

use super::super::tests::{Coordinator, Fixture, OP};
use super::{Turn, delay_before_retry};
use crate::testing::{Answer, Moved, poll};
use pgleap_core::plan::PlannedStep;
use pgleap_core::state::traffic::LastSwitchover;
use pgleap_core::state::{Command, Operation, READS, Side, Stage, Status, samples};

fn movable(fixture: &Fixture) -> Vec<PlannedStep> {
    let database = SideDatabase { database: "app".into(), ..SideDatabase::default() };
    let cluster = Cluster {
        operation: OP.into(),
        databases: vec![database],
        old_leader: Some(Leader::default()),
        new_leader: Some(Leader::default()),
        ..Cluster::default()
    };
    let with = |host: usize, id: &str, kind: Kind| PlannedStep {
        action: Action { kind: Some(kind) },
        ..fixture.on(host, id, &[])
    };
    let keep = |name: &str, side: Side| {
        Kind::KeepTraffic(KeepTraffic {
            node: Some(Node { name: name.into(), ..Node::default() }),
            side: side.message(),
            leader: true,
            cluster: Some(cluster.clone()),
            ..KeepTraffic::default()
        })
    };
    let pooler = |name: &str| {
        let pooler = Some(Pooler { name: name.into(), kind: None });
        Kind::StagePooler(StagePooler { pooler, ..StagePooler::default() })
    };
    let balancer = Some(Balancer { name: "b".into(), ..Balancer::default() });
    let balancer = Kind::StageBalancer(StageBalancer {
        operation: OP.into(),
        balancer,
        weights_stay: false,
        on_new: false,
    });
    vec![
        with(1, "route.keep_traffic/o", keep("o", Side::Old)),
        with(2, "route.keep_traffic/n", keep("n", Side::New)),
        with(1, "route.stage_pooler/p1", pooler("p1")),
        with(2, "route.stage_pooler/p2", pooler("p2")),
        with(1, "route.stage_balancer/b", balancer),
    ]
}

/// A coordinator with an operation that is ready for switchover.
async fn ready(fixture: &Fixture) -> Coordinator {
    let coordinator = fixture.coordinator();
    coordinator.begin(movable(fixture)).await;
    coordinator.until_ready().await;
    coordinator
}

async fn switch(coordinator: &Coordinator, to: Side) {
    let command = Command::BeginSwitchover { operation: OP.into(), to, accepted: Vec::new() };
    coordinator.propose(command).await;
}

async fn ended(coordinator: &Coordinator) -> LastSwitchover {
    coordinator.until("the end of the switchover", |op| op.status == Status::Ready).await;
    coordinator.operation().traffic.last.clone().unwrap()
}

/// All calls but those about reads, in order.
fn calls(fixture: &Fixture) -> Vec<Moved> {
    let mut all = [fixture.first.moved(), fixture.second.moved()].concat();
    all.retain(|moved| moved.call != "route_reads");
    all.sort_by_key(|moved| moved.at);
    all
}

fn named<'c>(calls: &'c [Moved], call: &str) -> Vec<&'c Moved> {
    calls.iter().filter(|moved| moved.call == call).collect()
}

/// Checks that every call of the first kind came before every call of the second.
fn before(calls: &[Moved], first: &str, second: &str) {
    let last = named(calls, first).last().unwrap_or_else(|| panic!("no {first}: {calls:#?}")).at;
    let next = named(calls, second).first().unwrap_or_else(|| panic!("no {second}: {calls:#?}")).at;
    assert!(last < next, "{first} before {second}: {calls:#?}");
}

fn stage(op: &Operation) -> Option<Stage> {
    op.traffic.switchover.as_ref().map(|switchover| switchover.stage)
}

#[tokio::test]
async fn writes_move_in_the_order_of_the_barrier_and_back() {
    let fixture = Fixture::new().await;
    let coordinator = ready(&fixture).await;
    switch(&coordinator, Side::New).await;
    let last = ended(&coordinator).await;
    assert!(last.decided && last.tries == 1 && last.pause_us.is_some(), "{last:#?}");
    let names: Vec<&str> = last.timings.iter().map(|part| part.name.as_str()).collect();
    assert_eq!(names, ["pause", "fence", "fence.clients", "settle", "seal", "decide", "lead", "resume"]);
    assert_eq!(coordinator.operation().traffic.writer, Side::New);
    assert_eq!(coordinator.operation().traffic.reads, 100);
    let forward = calls(&fixture);
    let order = [
        "arm_source",
        "arm_target",
        "warm_up",
        "pause",
        "fence",
        "settle",
        "seal",
        "lead",
        "resume",
        "follow",
    ];
    for pair in order.windows(2) {
        before(&forward, pair[0], pair[1]);
    }
    before(&forward, "arm_pooler", "pause");
    assert_eq!((named(&forward, "pause").len(), named(&forward, "resume").len()), (2, 2));
    let where_and_what = |call: &str| {
        let found = named(&forward, call)[0];
        (found.host.clone(), found.what.clone())
    };
    assert_eq!(where_and_what("arm_target"), ("h2".into(), "new with 1".into()));
    assert_eq!(where_and_what("fence"), ("h1".into(), String::new()));
    assert_eq!(where_and_what("settle"), ("h2".into(), "42 at 500".into()));
    assert_eq!(where_and_what("seal"), ("h1".into(), "500".into()));
    assert_eq!(where_and_what("lead"), ("h2".into(), "new".into()));
    assert_eq!(where_and_what("resume").1, "p1 to new");
    assert_eq!(where_and_what("follow"), ("h1".into(), "old from 900".into()));
    assert!(forward.iter().all(|moved| moved.token == forward[0].token), "{forward:#?}");

    switch(&coordinator, Side::Old).await;
    let last = ended(&coordinator).await;
    assert!(last.decided && last.to == Side::Old, "{last:#?}");
    let traffic = coordinator.operation().traffic.clone();
    assert_eq!((traffic.writer, traffic.reads, traffic.count), (Side::Old, 0, 2));
    let back = &calls(&fixture)[forward.len()..];
    assert_eq!((named(back, "fence")[0].host.as_str(), named(back, "lead")[0].host.as_str()), ("h2", "h1"));
    assert_eq!(named(back, "follow")[0].what, "new from 900");
    assert!(back[0].token > forward[0].token);
}

#[tokio::test]
async fn idle_clients_are_terminated_early_only_with_consent_and_every_poolers_sessions() {
    let listed = Answer::Blocked(vec![2]);
    for (accepted, second, pooled) in [
        ("direct-clients", listed.clone(), vec!["[1, 2]"]),
        ("direct-clients", Answer::Fail("a hook"), vec![]),
        ("no-archive", listed, vec![]),
    ] {
        let fixture = Fixture::new().await;
        let coordinator = ready(&fixture).await;
        fixture.first.answer("in_use", [Answer::Blocked(vec![]), Answer::Blocked(vec![1])]);
        fixture.second.answer("in_use", [Answer::Blocked(vec![]), second]);
        let accepted = vec![accepted.into()];
        coordinator.propose(Command::BeginSwitchover { operation: OP.into(), to: Side::New, accepted }).await;
        assert!(ended(&coordinator).await.decided);
        let calls = calls(&fixture);
        assert_eq!(
            Vec::from_iter(named(&calls, "terminate_idle").iter().map(|call| call.what.as_str())),
            pooled
        );
        assert_eq!(named(&calls, "blockers").len(), 1 + pooled.len(), "transactions are checked again");
        before(&calls, "blockers", "pause");
    }
}

/// Begins a switchover. While it waits for its target, another cluster takes the turn on a host of its poolers.
async fn overtaken<'c>(fixture: &Fixture, coordinator: &'c Coordinator) -> Turn<'c> {
    let (go, wait) = watch::channel(false);
    fixture.second.answer("arm_target", [Answer::Hold(wait)]);
    switch(coordinator, Side::New).await;
    poll("it waits for the target", || !named(&calls(fixture), "arm_target").is_empty()).await;
    let mut other = coordinator.live.turns.of("other");
    other.begin(&["h2"], Side::Old).unwrap();
    go.send(true).unwrap();
    poll("it waits for its turn", || coordinator.live.traffic_now(OP).waiting.contains_key("turn")).await;
    other
}

#[tokio::test]
async fn attempt_that_waits_for_its_target_leaves_the_poolers_to_other_clusters() {
    let fixture = Fixture::new().await;
    let coordinator = ready(&fixture).await;
    let other = overtaken(&fixture, &coordinator).await;
    assert!(named(&calls(&fixture), "arm_pooler").is_empty());
    drop(other);
    let last = ended(&coordinator).await;
    assert!(last.decided && last.tries == 1, "{last:#?}");
}

#[tokio::test]
async fn no_client_is_paused_for_a_target_that_stopped_applying_before_the_turn() {
    let fixture = Fixture::new().await;
    let coordinator = ready(&fixture).await;
    let other = overtaken(&fixture, &coordinator).await;
    fixture.second.applies(ApplyState { disabled: true, ..ApplyState::default() });
    drop(other);
    let last = ended(&coordinator).await;
    assert!(!last.decided && last.reason.is(Code::ReplicationDisabled), "{last:#?}");
    assert!(named(&calls(&fixture), "pause").is_empty());
}

#[tokio::test]
async fn pause_timeout_resumes_all_poolers_and_is_retried() {
    let fixture = Fixture::new().await;
    fixture.second.answer("pause", [Answer::Blocked(vec![77])]);
    let coordinator = ready(&fixture).await;
    switch(&coordinator, Side::New).await;
    let last = ended(&coordinator).await;
    assert!(last.decided && last.tries == 2, "{last:#?}");
    // Both attempts made clients wait.
    assert!(last.longest_us.unwrap() < last.pause_us.unwrap(), "{last:#?}");
    let calls = calls(&fixture);
    let first = calls[0].token;
    let (failed, good): (Vec<_>, Vec<_>) = calls.into_iter().partition(|moved| moved.token == first);
    let resumed: Vec<&str> = named(&failed, "resume").iter().map(|moved| moved.what.as_str()).collect();
    assert!(resumed.contains(&"p1 to old") && resumed.contains(&"p2 to old"), "{resumed:?}");
    assert_eq!(named(&failed, "blockers").last().unwrap().what, "[77]");
    assert!(named(&failed, "fence").is_empty() && !named(&good, "fence").is_empty());
    assert!(last.evidence.iter().any(|line| line.starts_with("pid 77 (app as u")), "{:?}", last.evidence);
    assert!(last.reason.is(Code::PauseTimeout), "{last:#?}");
}

#[tokio::test]
async fn failure_before_the_decision_aborts_the_attempt() {
    let cases = [
        ("arm_pooler", 2),
        ("arm_source", 1),
        ("arm_target", 2),
        ("pause", 1),
        ("fence", 1),
        ("settle", 2),
        ("seal", 1),
        ("probe", 2),
    ];
    for (call, host) in cases {
        let fixture = Fixture::new().await;
        let agent = if host == 1 { &fixture.first } else { &fixture.second };
        agent.answer(call, [Answer::Fail("it broke\nFATAL: proof")]);
        let coordinator = ready(&fixture).await;
        switch(&coordinator, Side::New).await;
        let last = ended(&coordinator).await;
        assert!(
            !last.decided && last.reason.text().contains("it broke") && last.tries == 1,
            "{call}: {last:#?}"
        );
        assert_eq!(last.reason.is(Code::PoolerNotPrepared), matches!(call, "arm_pooler" | "pause"), "{call}");
        assert_eq!(last.evidence, ["FATAL: proof"], "{call}");
        assert_eq!(last.pause_us == Some(0), call.starts_with("arm"), "{call}: {last:#?}");
        let traffic = coordinator.operation().traffic.clone();
        assert_eq!((traffic.writer, traffic.reads, traffic.count), (Side::Old, 0, 0), "{call}");
        let calls = calls(&fixture);
        assert!(named(&calls, "lead").is_empty() && named(&calls, "follow").is_empty(), "{call}");
        let mut aborted: Vec<&str> = named(&calls, "abort").iter().map(|moved| moved.what.as_str()).collect();
        aborted.sort_unstable();
        assert_eq!(aborted, ["new for old", "old for old"], "{call}");
        let resumed = named(&calls, "resume");
        assert!(resumed.len() == 2 && resumed.iter().all(|moved| moved.what.ends_with("to old")), "{call}");
        let opened = named(&calls, "abort").into_iter().find(|moved| moved.what == "old for old").unwrap();
        assert!(
            resumed.iter().all(|moved| moved.at > opened.at),
            "{call}: opened before clients are resumed"
        );
    }
}

#[tokio::test]
async fn unmovable_reads_block_the_switchover_unless_accepted() {
    let fixture = Fixture::new().await;
    fixture.first.keep_reads();
    let coordinator = ready(&fixture).await;
    switch(&coordinator, Side::New).await;
    let asked = || {
        fixture
            .first
            .moved()
            .iter()
            .filter(|moved| moved.call == "route_reads" && moved.what == "100")
            .count()
    };
    poll("reads to be asked for again", || asked() > 2).await;
    assert_eq!(calls(&fixture), [], "nothing else is done before");

    let fixture = Fixture::new().await;
    fixture.first.keep_reads();
    let coordinator = ready(&fixture).await;
    let accepted = vec![READS.to_owned()];
    coordinator.propose(Command::BeginSwitchover { operation: OP.into(), to: Side::New, accepted }).await;
    let last = ended(&coordinator).await;
    let traffic = coordinator.operation().traffic.clone();
    assert!(last.decided && (traffic.writer, traffic.reads) == (Side::New, 100), "{last:#?}");
}

#[tokio::test]
async fn abort_is_repeated_until_every_agent_responds() {
    let fixture = Fixture::new().await;
    fixture.first.answer("seal", [Answer::Fail("no")]);
    fixture.second.answer("abort", [Answer::Away, Answer::Fail("still starting"), Answer::Away]);
    fixture.second.answer("resume", [Answer::Away]);
    let coordinator = ready(&fixture).await;
    switch(&coordinator, Side::New).await;
    assert!(!ended(&coordinator).await.decided);
    let calls = calls(&fixture);
    assert_eq!(named(&calls, "abort").iter().filter(|moved| moved.host == "h2").count(), 4);
    // The others did not wait for it.
    let slow = named(&calls, "abort").last().unwrap().at;
    let client = named(&calls, "resume").into_iter().find(|moved| moved.what == "p1 to old").unwrap();
    assert!(client.at < slow, "{calls:#?}");
}

#[tokio::test]
async fn a_decision_is_completed_by_the_next_coordinator() {
    let fixture = Fixture::new().await;
    let (_go, wait) = watch::channel(false);
    fixture.second.answer("lead", [Answer::Hold(wait)]);
    let coordinator = ready(&fixture).await;
    switch(&coordinator, Side::New).await;
    coordinator.until("decided", |op| stage(op) == Some(Stage::Decided)).await;
    poll("lead is asked", || !named(&calls(&fixture), "lead").is_empty()).await;
    coordinator.die().await;
    let coordinator = fixture.coordinator();
    let last = ended(&coordinator).await;
    assert!(last.decided && last.pause_us.is_none() && last.tries == 1, "{last:#?}");
    assert_eq!(coordinator.operation().traffic.writer, Side::New);
    let calls = calls(&fixture);
    assert!(named(&calls, "abort").is_empty());
    let led = named(&calls, "lead");
    assert!(led.len() == 2 && led[0].token < led[1].token, "{led:#?}");
    assert_eq!(named(&calls, "follow")[0].what, "old from 900");
    assert_eq!(named(&calls, "resume").len(), 2);
}

#[tokio::test]
async fn undecided_attempt_is_aborted_by_the_next_coordinator() {
    for held in ["pause", "fence", "seal"] {
        let fixture = Fixture::new().await;
        let (_go, wait) = watch::channel(false);
        fixture.first.answer(held, [Answer::Hold(wait)]);
        let coordinator = ready(&fixture).await;
        switch(&coordinator, Side::New).await;
        poll("it is asked", || !named(&calls(&fixture), held).is_empty()).await;
        coordinator.die().await;
        let coordinator = fixture.coordinator();
        let last = ended(&coordinator).await;
        assert!(!last.decided && last.reason.is(Code::AttemptLeaderChanged), "{last:#?}");
        let traffic = coordinator.operation().traffic.clone();
        assert_eq!((traffic.writer, traffic.count), (Side::Old, 0));
        let calls = calls(&fixture);
        assert!(named(&calls, "lead").is_empty());
        assert!(named(&calls, "abort").iter().all(|moved| moved.token > calls[0].token), "{calls:#?}");
        assert_eq!(named(&calls, "resume").len(), 2);
    }
}

#[tokio::test]
async fn unreachable_pooler_after_the_decision_delays_nothing_else() {
    let fixture = Fixture::new().await;
    fixture.second.answer("resume", vec![Answer::Away; 6]);
    let coordinator = ready(&fixture).await;
    switch(&coordinator, Side::New).await;
    assert!(ended(&coordinator).await.decided);
    let calls = calls(&fixture);
    let away = named(&calls, "resume").last().unwrap().at;
    assert!(named(&calls, "follow")[0].at < away, "{calls:#?}");
}

#[tokio::test]
async fn finish_works_although_reverse_replication_never_starts() {
    let fixture = Fixture::new().await;
    fixture.first.answer("follow", vec![Answer::Fail("node old is in recovery"); 1000]);
    let coordinator = ready(&fixture).await;
    switch(&coordinator, Side::New).await;
    let served = |op: &Operation| op.traffic.switchover.as_ref().is_some_and(|switchover| switchover.served);
    coordinator.until("clients are served", served).await;
    assert_eq!(named(&calls(&fixture), "resume").len(), 2);
    coordinator
        .propose(Command::Finish { operation: OP.into(), takeover: Default::default(), decommission: false })
        .await;
    coordinator.until("it is finished", |op| op.status == Status::Finished).await;
    let traffic = coordinator.operation().traffic.clone();
    assert!(traffic.last.unwrap().decided && traffic.writer == Side::New);
}

#[tokio::test]
async fn agent_with_newer_tokens_than_the_log_is_reported() {
    let fixture = Fixture::new().await;
    fixture.second.remember_traffic_token(OP, (99, 1));
    let coordinator = ready(&fixture).await;
    switch(&coordinator, Side::New).await;
    let reported = || {
        let waiting = coordinator.live.traffic_now(OP).waiting;
        waiting.values().any(|waiting| waiting.why.is(Code::AbortStaleFencingToken))
    };
    poll("the status reports it", reported).await;
    assert_eq!(coordinator.operation().traffic.writer, Side::Old);
}

#[test]
fn retry_delay_is_bounded() {
    assert!(delay_before_retry(1, 7) <= std::time::Duration::from_millis(750));
    assert!(delay_before_retry(50, 7) <= std::time::Duration::from_secs(45));
}

#[tokio::test]
async fn agent_that_restarts_between_the_calls_continues_after_a_handshake() {
    let fixture = Fixture::new().await;
    let (go, wait) = watch::channel(false);
    fixture.first.answer("seal", [Answer::Hold(wait)]);
    let coordinator = ready(&fixture).await;
    switch(&coordinator, Side::New).await;
    poll("the last call before the decision", || !named(&calls(&fixture), "seal").is_empty()).await;
    fixture.second.restart("again");
    go.send(true).unwrap();
    assert!(ended(&coordinator).await.decided);
    assert_eq!(coordinator.raft.latest().state.agents["h2"].incarnation, "again");
    assert_eq!(named(&calls(&fixture), "lead").len(), 1);
    let events: Vec<String> = coordinator.operation().events.iter().map(|event| event.kind.clone()).collect();
    assert!(!events.iter().any(|kind| kind == "agent-forked"), "{events:?}");
}

#[tokio::test]
async fn restored_agent_stops_the_operation_after_the_switchover_has_ended() {
    for decided in [false, true] {
        let fixture = Fixture::new().await;
        let (go, wait) = watch::channel(false);
        let held = if decided { "seal" } else { "fence" };
        fixture.first.answer(held, [Answer::Hold(wait)]);
        let coordinator = ready(&fixture).await;
        switch(&coordinator, Side::New).await;
        poll("it is asked", || !named(&calls(&fixture), held).is_empty()).await;
        // It lacks what it was known to have before the switchover started.
        fixture.second.restore(2, "restored");
        go.send(true).unwrap();
        coordinator.until("stopped", |op| matches!(op.status, Status::Stopped(_))).await;
        let operation = coordinator.operation();
        let Status::Stopped(stop) = &operation.status else { panic!() };
        assert!(
            stop.reason.is(Code::JournalRolledBack) && stop.reason.text().contains("\"h2\""),
            "{}",
            stop.reason
        );
        assert_eq!(operation.traffic.writer, if decided { Side::New } else { Side::Old });
        let last = operation.traffic.last.as_ref().unwrap();
        assert_eq!((last.decided, last.tries), (decided, 1));
        // Clients wait for nothing any more.
        assert_eq!(named(&calls(&fixture), "resume").len(), 2);
        assert_eq!(named(&calls(&fixture), "lead").is_empty(), !decided);
        coordinator.propose(Command::Retry { operation: OP.into() }).await;
        coordinator.until_ready().await;
    }
}

#[tokio::test]
async fn requested_switchover_prepares_nothing_while_an_agent_is_of_another_release() {
    let fixture = Fixture::new().await;
    let coordinator = ready(&fixture).await;
    fixture.second.run_other_release();
    let has_noticed = || {
        coordinator
            .live
            .traffic_now(OP)
            .nodes
            .values()
            .any(|reply| reply.as_ref().is_err_and(|why| why.contains("9.9.9")))
    };
    poll("the agent is replaced", has_noticed).await;
    switch(&coordinator, Side::New).await;
    coordinator.until("aborting", |op| stage(op) == Some(Stage::Undoing)).await;
    fixture.second.update();
    let last = ended(&coordinator).await;
    assert!(!last.decided && last.reason.is(Code::AgentTooOld), "{last:#?}");
    let calls = calls(&fixture);
    assert!(named(&calls, "arm_source").is_empty() && named(&calls, "pause").is_empty(), "{calls:#?}");
}

#[tokio::test]
async fn failed_warm_up_pauses_no_client() {
    let answer = Answer::Fail("its server does not run");
    let fixture = Fixture::new().await;
    for agent in [&fixture.first, &fixture.second] {
        agent.answer("close_idle", vec![answer.clone()]);
        agent.answer("warm_up", vec![answer.clone()]);
    }
    let coordinator = ready(&fixture).await;
    switch(&coordinator, Side::New).await;
    let last = ended(&coordinator).await;
    assert_eq!((last.decided, last.tries), (false, 1), "{last:#?}");
    let calls = calls(&fixture);
    before(&calls, "close_idle", "warm_up");
    assert!(named(&calls, "pause").is_empty());
}
