//! The status while facts are missing or old.

use jiff::Timestamp;
use pgleap_common::tls::Role;
use pgleap_core::check::testing::movable;
use pgleap_core::plan::build;
use pgleap_core::state::samples::envelope;
use pgleap_core::state::{Command, Position, State};
use pgleap_proto::fleet::StatusReply;
use pgleap_proto::fleet::fleet_client::FleetClient;
use pgleap_proto::traffic::{ObserveReply, RouteReadsReply};
use tonic::transport::Channel;

use super::*;
use crate::api::tests::{named, start};
use crate::driver::TrafficNow;
use crate::testing::fixture::{Fixture, held_up};

const HOUR: Duration = Duration::from_secs(3600);

fn healthy() -> ObserveReply {
    ObserveReply { running: true, ..ObserveReply::default() }
}

/// An operation that has been ready for switchover for an hour.
struct Monitored {
    operation: Operation,
    traffic: TrafficNow,
    now: Instant,
}

impl Monitored {
    fn new() -> Monitored {
        let case = movable();
        let plan = build(&case.cluster, &case.facts, "ledger-1", "pgleap_aaaaaa").unwrap();
        let begin = Command::StartOperation { id: "ledger-1".into(), plan: plan.into(), generation: 0 };
        let mut state = State::default();
        state.apply(Position { index: 1, term: 1 }, &envelope(1, begin)).unwrap();
        let mut operation = (*state.operations["ledger-1"]).clone();
        operation.status = Lifecycle::Ready;
        Monitored { operation, traffic: TrafficNow::default(), now: Instant::now() }
    }

    /// Polls once a second. Everything but the subscriber's primary is healthy.
    fn poll(&mut self, rounds: u64, subscriber: &Result<ObserveReply, String>) {
        let topology = self.operation.plan.traffic_topology().unwrap();
        for _ in 0..rounds {
            self.now += Duration::from_secs(1);
            for (_, at) in &topology.nodes {
                let reply = if *at == topology.new { subscriber.clone() } else { Ok(healthy()) };
                self.traffic.record_node(&at.what.name, reply, self.now);
            }
            for at in &topology.balancers {
                self.traffic.record_balancer(&at.what.name, Ok(RouteReadsReply::default()), self.now);
            }
        }
    }

    fn status(&self, monitored: Duration) -> OperationStatus {
        let mut status = OperationStatus { next: "pgleap switchover".into(), ..OperationStatus::default() };
        let times = Times { now: self.now, monitored, in_state: HOUR };
        status.idle = !add(&mut status, &self.operation, &self.traffic, times);
        status
    }
}

fn is_healthy(status: &OperationStatus) -> bool {
    status.idle && !status.needs_attention && status.next.contains("switchover")
}

fn is_pending(status: &OperationStatus) -> bool {
    !status.idle && !status.needs_attention && status.problems.is_empty()
}

fn is_alarm(status: &OperationStatus) -> bool {
    status.idle && status.needs_attention && !status.next.contains("switchover")
}

#[test]
fn each_missing_fact_needs_attention_after_the_grace_period() {
    for (reply, words) in [
        (Err("no response".to_owned()), "no response"),
        (Ok(ObserveReply::default()), "is stopped"),
        (Ok(ObserveReply { lag_bytes: -1, ..healthy() }), "the lag"),
        (Ok(ObserveReply { following: vec!["app".into()], ..healthy() }), "database \"app\""),
    ] {
        let mut case = Monitored::new();
        case.poll(1, &Ok(healthy()));
        case.poll(MAX_FACT_AGE.as_secs() - 1, &reply);
        assert!(is_pending(&case.status(HOUR)), "{words}");
        case.poll(1, &reply);
        let status = case.status(HOUR);
        assert!(is_alarm(&status) && status.reason.contains(words), "{status:#?}");
        assert_eq!((status.problems.len(), status.evidence[0].as_str()), (1, "last known 15.0 s ago"));
        assert!(is_alarm(&case.status(Duration::ZERO)), "an aborted switchover clears nothing: {words}");
        case.poll(1, &Ok(healthy()));
        assert!(is_healthy(&case.status(HOUR)), "{words}");
    }
}

#[test]
fn lag_that_resynchronizations_hide_has_their_hint() {
    let hints = [true, false].map(|lag_awaits_resync| {
        let mut case = Monitored::new();
        let reply = ObserveReply { lag_bytes: -1, lag_awaits_resync, ..healthy() };
        case.poll(MAX_FACT_AGE.as_secs() + 1, &Ok(reply));
        case.status(HOUR).problems[0].cure == WAIT_FOR_TABLES
    });
    assert_eq!(hints, [true, false]);
}

#[test]
fn new_leader_neither_alarms_nor_suggests_a_switchover() {
    let case = Monitored::new();
    let status = case.status(Duration::ZERO);
    assert!(is_pending(&status) && !status.next.contains("switchover"), "{status:#?}");
    let status = case.status(MAX_FACT_AGE);
    assert!(is_alarm(&status) && status.problems.iter().any(|one| one.message.contains("balancer")));
}

#[test]
fn old_observations_are_not_shown_as_current() {
    let mut case = Monitored::new();
    case.poll(1, &Ok(ObserveReply { sample_age_ms: 60_000, ..healthy() }));
    assert!(is_alarm(&case.status(HOUR)));
    assert_eq!(case.traffic.clone().without_stale(case.now).nodes.values().flatten().count(), 3);

    // Nothing is polled during a switchover, and the lag is unknown for a moment after it.
    case.now += HOUR;
    let shown = case.traffic.clone().without_stale(case.now);
    assert!(shown.nodes.values().all(Result::is_err) && shown.balancers.values().all(Result::is_err));
    case.poll(1, &Ok(ObserveReply { lag_bytes: -1, ..healthy() }));
    assert!(is_pending(&case.status(Duration::from_secs(1))));
}

#[test]
fn stopped_operation_reports_unknown_nodes_and_keeps_its_next_command() {
    let mut case = Monitored::new();
    case.operation.steps.values_mut().for_each(|record| record.state = pgleap_core::state::StepState::Done);
    let mut state = State::default();
    state.operations.insert("ledger-1".into(), case.operation.clone().into());
    let reason = Diagnostic::unspecified("local writes").into();
    let stop =
        Command::Disturbed { operation: "ledger-1".into(), reason, evidence: Vec::new(), failover: false };
    state.apply(Position { index: 1, term: 1 }, &envelope(1, stop)).unwrap();
    case.operation = (*state.operations["ledger-1"]).clone();
    case.poll(1, &Ok(healthy()));
    let before = case.status(HOUR);
    case.poll(MAX_FACT_AGE.as_secs(), &Err("no response".to_owned()));
    let after = case.status(HOUR);
    assert_eq!((before.problems.len(), after.problems.len()), (0, 1));
    assert_eq!((before.reason, before.next), (after.reason, after.next));
}

#[test]
fn unknown_nodes_are_reported_while_steps_are_repeated_after_a_failover() {
    let mut case = Monitored::new();
    case.operation.status = Lifecycle::Running;
    case.poll(1, &Ok(healthy()));
    case.poll(MAX_FACT_AGE.as_secs(), &Err("no response".to_owned()));
    assert!(!case.status(HOUR).needs_attention, "the new nodes need not run during the upgrade");
    case.operation.traffic.adopted = Some(pgleap_core::state::Readiness::Reached);
    let status = case.status(HOUR);
    assert!(status.needs_attention && status.problems.len() == 1, "{status:#?}");
}

pub(in crate::api) async fn until(
    client: &mut FleetClient<Channel>,
    condition: impl Fn(&OperationStatus) -> bool,
) -> StatusReply {
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        let reply = client.status(named("ledger")).await.unwrap().into_inner();
        if condition(&reply.operations[0]) {
            return reply;
        }
        assert!(Instant::now() < deadline, "{reply:#?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn unreachable_agent_shows_in_status_and_metrics_until_it_returns() {
    let fixture = Fixture::movable().await;
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();
    client.start(start("s-1")).await.unwrap();
    let first = until(&mut client, |status| status.idle).await;
    assert!(is_healthy(&first.operations[0]), "{first:#?}");

    fixture.agents[0].fails_observations(Some(tonic::Status::unavailable("connection refused")));
    until(&mut client, is_pending).await;
    tokio::time::pause();
    tokio::time::advance(MAX_FACT_AGE).await;
    tokio::time::resume();
    let reply = until(&mut client, |status| is_alarm(status) && status.problems.len() == 1).await;
    let status = &reply.operations[0];
    assert_eq!(status.code, Code::StateUnknown.to_string());
    let wal = status.wal.as_ref().unwrap();
    let kept = wal.kept.as_ref().unwrap();
    assert!(!kept.unknown.is_empty() && wal.age_seconds >= Some(15.0), "{wal:?}");

    let page = crate::api::metrics::page(&reply, Timestamp::now()).print();
    let has = |metric: &str| page.contains(&format!("{metric}{{cluster=\"ledger\",node=\"{}\"", kept.node));
    assert!(page.contains("pgleap_operation_needs_attention{cluster=\"ledger\"} 1.0"), "{page}");
    assert!(has("pgleap_node_observation_age_seconds"), "{page}");
    for absent in ["pgleap_node_closed", "pgleap_node_has_strays", "pgleap_wal_kept_bytes"] {
        assert!(!has(absent), "{absent} in {page}");
    }

    fixture.agents[0].fails_observations(None);
    until(&mut client, is_healthy).await;
    serving.stop().await;
}

#[tokio::test]
async fn early_failover_that_cannot_be_adopted_shows_its_reason() {
    let fixture = Fixture::movable().await;
    let _go = held_up(&fixture, 3, "replicate.validate");
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();
    client.start(start("s-1")).await.unwrap();
    until(&mut client, |status| status.phase == "replicate").await;

    fixture.agents[0].demote();
    let reply = until(&mut client, |status| status.needs_attention).await;
    let status = &reply.operations[0];
    assert!(!status.idle && status.reason.contains("old cluster has no reachable primary"), "{status:#?}");
    assert_eq!(status.problems[0].code, Code::FailoverUnverified.to_string());

    fixture.agents[1].promote();
    fixture.agents[0].promote();
    until(&mut client, |status| status.reason.contains("both ran as primaries")).await;
    fixture.agents[1].demote();
    until(&mut client, |status| !status.needs_attention && status.problems.is_empty()).await;
    serving.stop().await;
}
