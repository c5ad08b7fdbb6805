//! Many operations over mutual TLS: three small clusters on four hosts, with scripted agents.

use pgleap_common::tls::Role;
use pgleap_proto::Code as ErrorCode;
use pgleap_proto::agent::Verb;
use pgleap_proto::fleet::fleet_client::FleetClient;
use pgleap_proto::fleet::*;
use pgleap_proto::states::{OperationState, RolloutState, WaveState};
use tonic::Code;
use tonic::transport::Channel;

use super::tests::{diagnostic, events_until, named};
use crate::testing::fixture::{WAVES, fixture, held_up};
use pgleap_core::check::testing::of;

async fn status(client: &mut FleetClient<Channel>, name: &str) -> StatusReply {
    client.status(named(name)).await.unwrap().into_inner()
}

fn one<'s>(status: &'s StatusReply, cluster: &str) -> &'s OperationStatus {
    status.operations.iter().find(|operation| operation.cluster == cluster).unwrap()
}

fn all(request_id: &str) -> StartRolloutRequest {
    StartRolloutRequest {
        all: true,
        request_id: request_id.into(),
        accept_warnings: true,
        ..StartRolloutRequest::default()
    }
}

fn start(cluster: &str) -> StartRequest {
    StartRequest {
        cluster: cluster.into(),
        request_id: format!("s-{cluster}"),
        accept_warnings: true,
        ..StartRequest::default()
    }
}

fn proceed(name: &str) -> ProceedRequest {
    ProceedRequest { name: name.into(), request_id: format!("p-{name}") }
}

fn hold(name: &str, at: &str) -> HoldRequest {
    HoldRequest { name: name.into(), at: at.into(), request_id: String::new() }
}

fn cancel(name: &str) -> CancelRequest {
    CancelRequest { name: name.into(), request_id: format!("c-{name}"), accept: Vec::new() }
}

#[tokio::test]
async fn rollout_runs_in_waves_and_waits_for_hosts() {
    let fixture = fixture(WAVES).await;
    let go = held_up(&fixture, 2, "upgrade.upgrade");
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();
    let started = client.start_rollout(all("r-1")).await.unwrap().into_inner();
    let waves: Vec<(&str, u32)> =
        started.operations.iter().map(|operation| (operation.cluster.as_str(), operation.wave)).collect();
    assert_eq!(waves, [("canary", 1), ("shop", 2), ("ledger", 2)]);
    let again = client.start_rollout(all("r-1")).await.unwrap().into_inner();
    assert_eq!(again, started);
    let refused = client.start_rollout(all("r-2")).await.unwrap_err();
    assert!(diagnostic(&refused).is(ErrorCode::NothingToStart), "{refused}");

    let rollout = started.rollout.as_str();
    events_until(&mut client, "canary", "admitted").await;
    let reply = status(&mut client, rollout).await;
    let (canary, shop) = (one(&reply, "canary"), one(&reply, "shop"));
    assert_eq!((canary.state(), canary.wave, canary.idle), (Some(OperationState::Running), 1, false));
    assert_eq!((shop.state(), shop.wave, shop.idle), (Some(OperationState::Queued), 2, false));
    assert_eq!(shop.code, ErrorCode::QueuedForWave.to_string());
    assert!(shop.reason.contains("wave 1 of 2"), "{}", shop.reason);
    let summary = reply.summary.unwrap();
    let counts: Vec<_> = summary.states.iter().map(|one| (one.state().unwrap(), one.count)).collect();
    assert_eq!(counts, [(OperationState::Queued, 2), (OperationState::Running, 1)]);
    assert_eq!((summary.working, summary.limit), (1, 20));
    assert_eq!((summary.waiting[0].count, summary.waiting[0].clusters.len()), (2, 2));
    let states: Vec<_> = summary.rollouts[0].waves.iter().map(|wave| wave.state().unwrap()).collect();
    assert_eq!(states, [WaveState::Open, WaveState::Waiting]);

    go.send(true).unwrap();
    events_until(&mut client, "ledger", "waiting").await;
    let reply = status(&mut client, "").await;
    let shop = one(&reply, "shop");
    assert_eq!(shop.code, ErrorCode::QueuedForHost.to_string());
    assert!(shop.reason.contains("db1") && shop.reason.contains("canary-"), "{}", shop.reason);
    // A cancelled canary stops the later waves until the operator proceeds.
    client.cancel(cancel("canary")).await.unwrap();
    events_until(&mut client, "canary", "cancelled").await;
    let reply = status(&mut client, rollout).await;
    let stopped = &reply.summary.as_ref().unwrap().rollouts[0];
    assert_eq!(stopped.state(), Some(RolloutState::Stopped));
    assert!(stopped.next.starts_with("pgleap start canary"), "{}", stopped.next);
    assert!(one(&reply, "shop").idle && one(&reply, "shop").reason.contains("pgleap proceed"));
    client.proceed(proceed(rollout)).await.unwrap();
    client.cancel(cancel("ledger")).await.unwrap();
    events_until(&mut client, "shop", "waiting").await;
    let reply = status(&mut client, rollout).await;
    assert_eq!(reply.summary.unwrap().rollouts[0].state(), Some(RolloutState::Done));
    serving.stop().await;
}

#[tokio::test]
async fn start_on_a_busy_host_is_queued_and_starts_automatically() {
    let fixture = fixture("").await;
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();
    let canary = client.start(start("canary")).await.unwrap().into_inner();
    assert_eq!(canary.waits_for, "");
    let shop = client.start(start("shop")).await.unwrap().into_inner();
    assert!(shop.waits_for.contains("db1") && shop.waits_for.contains(&canary.operation), "{shop:?}");
    assert_eq!(client.start(start("shop")).await.unwrap().into_inner(), shop);
    events_until(&mut client, "canary", "waiting").await;
    assert!(one(&status(&mut client, "shop").await, "shop").is(OperationState::Queued));
    client.cancel(cancel("canary")).await.unwrap();
    let events = events_until(&mut client, "shop", "waiting").await;
    let kinds: Vec<&str> =
        events.iter().map(|event| event.kind.as_str()).filter(|kind| *kind != "log").collect();
    assert_eq!(kinds[..3], ["queued", "admitted", "started"]);
    let shop = &status(&mut client, "shop").await.operations[0];
    assert_eq!((shop.state(), shop.steps_done), (Some(OperationState::Waiting), shop.steps_total));
    serving.stop().await;
}

#[tokio::test]
async fn queued_operation_that_fails_its_check_stops_and_can_be_retried() {
    let fixture = fixture("").await;
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();
    client.start(start("canary")).await.unwrap();
    client.start(start("shop")).await.unwrap();
    // A setting changes meanwhile.
    let spec = pgleap_core::fleet::parse(&fixture.toml, "test").unwrap();
    let healthy = of(spec.cluster("shop").unwrap().clone()).facts.replies["db1"].clone();
    let mut broken = healthy.clone();
    broken.nodes[0].server.as_mut().unwrap().settings.insert("wal_level".into(), "replica".into());
    events_until(&mut client, "canary", "waiting").await;
    fixture.agents[0].inspected(broken);
    client.cancel(cancel("canary")).await.unwrap();
    events_until(&mut client, "shop", "not-ready").await;
    let shop = status(&mut client, "shop").await.operations.remove(0);
    assert_eq!((shop.state(), shop.steps_total), (Some(OperationState::Stopped), 0));
    assert!(shop.evidence.iter().any(|line| line.contains("wal_level")), "{:?}", shop.evidence);
    assert_eq!(shop.code, ErrorCode::QueuedCheckFailed.to_string());
    assert!(shop.reason.contains("pgleap retry shop"), "{}", shop.reason);
    fixture.agents[0].inspected(healthy);
    client.retry(RetryRequest { name: "shop".into(), ..RetryRequest::default() }).await.unwrap();
    events_until(&mut client, "shop", "waiting").await;
    serving.stop().await;
}

#[tokio::test]
async fn hold_and_proceed_at_a_step_and_before_a_phase() {
    let fixture = fixture("").await;
    let go = held_up(&fixture, 2, "seed.start_standby:canary-2");
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();
    client.start(start("canary")).await.unwrap();
    let refused = client.hold(hold("canary", "lunch")).await.unwrap_err();
    assert!(
        refused.code() == Code::InvalidArgument && refused.message().contains("seed, convert"),
        "{refused}"
    );
    client.hold(hold("canary", "upgrade")).await.unwrap();
    go.send(true).unwrap();
    let quiet = |status: &StatusReply| status.operations[0].idle;
    let held = until(&mut client, "canary", quiet).await.operations.remove(0);
    assert_eq!((held.state(), held.phase.as_str()), (Some(OperationState::Running), "upgrade"));
    assert_eq!(held.code, ErrorCode::OnHold.to_string());
    assert!(held.held.contains("upgrade") && held.reason.contains("operator alice"), "{}", held.reason);
    // The slots exist by now, and nothing consumes them.
    assert!(held.reason.contains("WAL"), "{}", held.reason);
    assert!(held.next.starts_with("pgleap proceed canary"), "{}", held.next);
    let started =
        |agent: usize| fixture.agents[agent].acts(Verb::Do).iter().any(|step| step.starts_with("upgrade."));
    assert!(!started(0) && !started(1));
    client.proceed(proceed("canary")).await.unwrap();
    events_until(&mut client, "canary", "waiting").await;
    let notes = client.hold(hold("canary", "")).await.unwrap().into_inner().notes;
    assert_eq!(notes, Vec::<String>::new());
    let finish = FinishRequest { name: "canary".into(), ..FinishRequest::default() };
    let refused = client.finish(finish).await.unwrap_err();
    assert!(refused.message().contains("pgleap proceed canary"), "{refused}");

    let mut viewer = fixture.client(&serving, Role::Viewer).await;
    for refused in [
        viewer.hold(hold("canary", "")).await.map(|_| ()).unwrap_err(),
        viewer.proceed(proceed("canary")).await.map(|_| ()).unwrap_err(),
        viewer.start_rollout(all("r")).await.map(|_| ()).unwrap_err(),
    ] {
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    }
    serving.stop().await;
}

/// Polls the status until it meets the condition.
async fn until(
    client: &mut FleetClient<Channel>,
    name: &str,
    condition: impl Fn(&StatusReply) -> bool,
) -> StatusReply {
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(20);
    loop {
        let reply = status(client, name).await;
        if condition(&reply) {
            return reply;
        }
        assert!(tokio::time::Instant::now() < deadline, "timed out; the status is {reply:#?}");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn unready_clusters_are_reported_and_can_be_skipped() {
    let fixture = fixture("").await;
    let spec = pgleap_core::fleet::parse(&fixture.toml, "test").unwrap();
    let mut broken = of(spec.cluster("ledger").unwrap().clone()).facts.replies["db3"].clone();
    broken.nodes[0].server.as_mut().unwrap().settings.insert("wal_level".into(), "replica".into());
    fixture.agents[2].inspected(broken);
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();
    let refused = client.start_rollout(all("r-1")).await.unwrap_err();
    let error = diagnostic(&refused);
    assert!(error.is(ErrorCode::ClustersNotReady) && error.message.starts_with("1 "), "{error:?}");
    assert!(error.detail.contains("ledger: "), "{error:?}");
    assert_eq!(status(&mut client, "").await.operations.len(), 0);
    let some = StartRolloutRequest { ready_only: true, ..all("r-2") };
    let started = client.start_rollout(some).await.unwrap().into_inner();
    let clusters: Vec<&str> = started.operations.iter().map(|one| one.cluster.as_str()).collect();
    assert_eq!((clusters, started.unready[0].cluster.as_str()), (vec!["canary", "shop"], "ledger"));
    serving.stop().await;
}

#[tokio::test]
async fn outside_its_window_an_operation_is_queued_with_the_time() {
    // Open for a minute once a week, on the day after tomorrow.
    let day = (jiff::Timestamp::now() + jiff::SignedDuration::from_hours(48))
        .to_zoned_datetime(jiff::tz::TimeZone::UTC);
    let day = day.strftime("%a").to_string().to_lowercase();
    let window =
        format!("[[window]]\ndays = [\"{day}\"]\nfrom = \"12:00\"\nto = \"12:01\"\nzone = \"UTC\"\n");
    let fixture = fixture(&window).await;
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();
    let started = client.start(start("canary")).await.unwrap().into_inner();
    assert_eq!(
        status(&mut client, "canary").await.operations[0].code,
        ErrorCode::QueuedForWindow.to_string()
    );
    assert!(started.waits_for.contains("12:00 UTC"), "{started:?}");
    // Without the window it starts automatically.
    let toml = fixture.toml.replace(&window, "");
    let apply = ApplyFleetRequest { toml, request_id: "a-2".into(), ..fixture.apply() };
    let changes = client.apply_fleet(apply).await.unwrap().into_inner().changes;
    assert_eq!(changes, ["fleet: windows: changed"]);
    events_until(&mut client, "canary", "waiting").await;
    serving.stop().await;
}
