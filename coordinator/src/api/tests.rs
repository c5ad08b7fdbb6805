//! The whole coordinator over mutual TLS, with scripted agents, on a healthy cluster of four hosts.

use pgleap_common::tls::Role;
use pgleap_proto::agent::Verb;
use pgleap_proto::fleet::fleet_client::FleetClient;
use pgleap_proto::fleet::*;
use pgleap_proto::states::OperationState;
use pgleap_proto::{Code as ErrorCode, Diagnostic};
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::testing::fixture::Fixture;
use crate::testing::{Behaviour, poll};
use pgleap_core::check::testing::of;

pub(super) fn diagnostic(status: &Status) -> Diagnostic {
    Diagnostic::from_status(status).unwrap_or_else(|| panic!("no diagnostic in {status}"))
}

pub(super) fn start(request_id: &str) -> StartRequest {
    StartRequest {
        cluster: "ledger".into(),
        request_id: request_id.into(),
        accept_warnings: true,
        ..StartRequest::default()
    }
}

pub(super) fn named(name: &str) -> StatusRequest {
    StatusRequest { name: name.into(), brief: false }
}

/// The events of an operation, up to its end or to the first one of this kind.
pub(super) async fn events_until(
    client: &mut FleetClient<Channel>,
    name: &str,
    kind: &str,
) -> Vec<OperationEvent> {
    let request = EventsRequest { name: name.into(), follow: true, logs: true };
    let mut stream = client.events(request).await.unwrap().into_inner();
    let mut events = Vec::new();
    let reading = async {
        while let Some(event) = stream.message().await.unwrap() {
            let last = event.kind == kind;
            events.push(event);
            if last {
                break;
            }
        }
    };
    let done = tokio::time::timeout(std::time::Duration::from_secs(20), reading).await;
    assert!(done.is_ok(), "no {kind}: {events:#?}");
    events
}

#[tokio::test]
async fn rehearsal_is_labelled_and_offers_no_switchover() {
    let fixture = Fixture::new().await;
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();
    let started = client.start(StartRequest { rehearsal: true, ..start("s-1") }).await.unwrap().into_inner();
    let events = events_until(&mut client, "ledger", "waiting").await;
    assert!(events.iter().any(|event| event.message.starts_with("ledger (rehearsal)")), "{events:#?}");
    let status = client.status(named("ledger")).await.unwrap().into_inner();
    let shown = &status.operations[0];
    assert!(shown.rehearsal && !shown.next.contains("switchover"), "{shown:#?}");
    let metrics = super::metrics::page(&status, jiff::Timestamp::UNIX_EPOCH).print();
    assert!(metrics.contains("pgleap_operation_is_rehearsal{cluster=\"ledger\"} 1.0"), "{metrics}");
    let to = pgleap_proto::traffic::Side::New.into();
    let request = SwitchoverRequest { name: "ledger".into(), to, ..SwitchoverRequest::default() };
    let refused = client.switchover(request).await.unwrap_err();
    assert!(diagnostic(&refused).is(ErrorCode::OnlyRehearsal), "{refused}");

    client.start(StartRequest { from_rehearsal: true, ..start("s-2") }).await.unwrap();
    let shown = client.status(named("ledger")).await.unwrap().into_inner().operations.remove(0);
    assert_eq!((shown.operation, shown.rehearsal), (started.operation, false));
}

#[tokio::test]
async fn upgrade_from_fleet_file_until_ready_and_cancel() {
    let fixture = Fixture::new().await;
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;

    let refused = client.start(start("s-0")).await.unwrap_err();
    let error = diagnostic(&refused);
    assert!(error.is(ErrorCode::ClusterNotInFleet) && error.hint.contains("pgleap fleet apply"), "{error:?}");
    let applied = client.apply_fleet(fixture.apply()).await.unwrap().into_inner();
    assert_eq!((applied.generation, applied.changes.is_empty()), (1, false));
    let again = client.apply_fleet(fixture.apply()).await.unwrap().into_inner();
    assert_eq!((again.generation, again.changes.is_empty()), (1, true));
    let shown = client.show_fleet(ShowFleetRequest {}).await.unwrap().into_inner();
    assert_eq!((shown.applied_by.as_str(), shown.toml), ("operator alice", fixture.toml.clone()));
    assert!(
        shown.agents.len() == 4 && shown.agents.iter().all(|agent| agent.reachable),
        "{:?}",
        shown.agents
    );

    let check = CheckRequest { cluster: "ledger".into(), quick: false };
    let mut stream = client.check(check).await.unwrap().into_inner();
    let (mut log, mut summary) = (Vec::new(), None);
    while let Some(event) = stream.message().await.unwrap() {
        match event.kind.unwrap() {
            check_event::Kind::Log(line) => log.push(line.line),
            check_event::Kind::Summary(found) => summary = Some(found),
            check_event::Kind::Finding(finding) => assert_ne!(finding.severity(), finding::Severity::Error),
        }
    }
    assert_eq!(log, ["rehearsing"]);
    assert!(summary.unwrap().ok > 1);

    let plan = client.plan(PlanRequest { cluster: "ledger".into() }).await.unwrap().into_inner();
    let operation = client.start(start("s-1")).await.unwrap().into_inner().operation;
    let repeated = client.start(start("s-1")).await.unwrap().into_inner().operation;
    assert_eq!(operation, repeated);
    let busy = client.start(start("s-2")).await.unwrap_err();
    assert!(busy.code() == Code::FailedPrecondition && busy.message().contains(&operation), "{busy}");

    let events = events_until(&mut client, "ledger", "waiting").await;
    let done = events.iter().filter(|event| event.kind == "done").count();
    assert_eq!(done, plan.steps.len());
    assert!(events.iter().any(|event| event.kind == "log" && event.message == "fake: one"));
    let status = client.status(named("ledger")).await.unwrap().into_inner();
    let [upgrade] = &status.operations[..] else { panic!("{status:#?}") };
    assert_eq!((upgrade.state(), upgrade.steps_done), (Some(OperationState::Waiting), upgrade.steps_total));
    assert!(!upgrade.lag.is_empty() && upgrade.lag.iter().all(|lag| lag.bytes == 100 && lag.active));
    assert!(upgrade.phases.iter().all(|phase| phase.complete));

    let other = fixture.toml.replace("parallel = 4", "parallel = 5");
    let change = ApplyFleetRequest { toml: other, request_id: "a-2".into(), ..fixture.apply() };
    let refused = client.apply_fleet(change).await.unwrap_err();
    assert!(diagnostic(&refused).is(ErrorCode::ClusterDefinitionInUse), "{refused}");

    let cancel = CancelRequest { name: "ledger".into(), request_id: "c-1".into(), accept: Vec::new() };
    client.cancel(cancel.clone()).await.unwrap();
    client.cancel(cancel).await.unwrap();
    events_until(&mut client, &operation, "cancelled").await;
    let undone: usize = fixture.agents.iter().map(|agent| agent.acts(Verb::Undo).len()).sum();
    assert_eq!(undone, plan.steps.len());
    serving.stop().await;
}

#[tokio::test]
async fn restarted_coordinator_resumes_a_running_step() {
    let fixture = Fixture::new().await;
    let (go, wait) = watch::channel(false);
    fixture.agents[2].script("upgrade.upgrade", [Behaviour::Hold(wait)]);
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();
    client.start(start("s-1")).await.unwrap();
    let started = |event: &&OperationEvent| event.kind == "started" && event.step == "upgrade.upgrade";
    let mut stream = client
        .events(EventsRequest { name: "ledger".into(), follow: true, logs: false })
        .await
        .unwrap()
        .into_inner();
    while let Some(event) = stream.message().await.unwrap() {
        if started(&&event) {
            break;
        }
    }
    let called = || fixture.agents[2].acts(Verb::Do).iter().any(|step| step == "upgrade.upgrade");
    poll("the agent acts", called).await;
    // An open event stream does not delay the shutdown.
    serving.stop().await;
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Viewer).await;
    let joined =
        || fixture.agents[2].calls().iter().any(|call| call.step == "upgrade.upgrade" && call.joined);
    poll("the run is joined", joined).await;
    go.send(true).unwrap();
    events_until(&mut client, "ledger", "waiting").await;
    let acts = fixture.agents[2].acts(Verb::Do);
    assert_eq!(acts.iter().filter(|step| *step == "upgrade.upgrade").count(), 1, "{acts:?}");
    serving.stop().await;
}

#[tokio::test]
async fn roles_are_enforced() {
    let fixture = Fixture::new().await;
    let serving = fixture.serve().await;
    let mut viewer = fixture.client(&serving, Role::Viewer).await;
    for refused in [
        viewer.apply_fleet(fixture.apply()).await.unwrap_err(),
        viewer.start(start("s")).await.unwrap_err(),
        viewer.cancel(CancelRequest::default()).await.unwrap_err(),
        viewer.retry(RetryRequest::default()).await.unwrap_err(),
        viewer.check(CheckRequest::default()).await.map(|_| ()).unwrap_err(),
    ] {
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    }
    viewer.status(StatusRequest::default()).await.unwrap();
    for role in [Role::Agent, Role::Coordinator] {
        let mut client = fixture.client(&serving, role).await;
        let refused = client.status(StatusRequest::default()).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    }
    serving.stop().await;
}

#[tokio::test]
async fn an_unready_cluster_is_refused_with_every_error() {
    let fixture = Fixture::new().await;
    let mut facts = of(pgleap_core::fleet::parse(&fixture.toml, "").unwrap().clusters[0].clone()).facts;
    let reply = facts.replies.get_mut("db1").unwrap();
    reply.nodes[0].server.as_mut().unwrap().settings.insert("wal_level".into(), "replica".into());
    fixture.agents[0].inspected(reply.clone());
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();
    let refused = client.start(start("s-1")).await.unwrap_err();
    let error = diagnostic(&refused);
    assert!(error.is(ErrorCode::ClusterNotReady) && error.detail.contains("wal_level"), "{error:?}");
    let unknown = client.status(named("unknown")).await.unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);
    assert!(diagnostic(&unknown).is(ErrorCode::NoSuchOperation), "{unknown}");
    serving.stop().await;
}
