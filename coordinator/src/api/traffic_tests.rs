//! The commands that switch traffic, over mutual TLS, with scripted agents.

use pgleap_common::tls::Role;
use pgleap_proto::agent::{Definition, NodeFacts, ObjectName, Verb, definitions_request};
use pgleap_proto::fleet::fleet_client::FleetClient;
use pgleap_proto::fleet::*;
use pgleap_proto::states::OperationState;
use pgleap_proto::traffic::{ApplyState, Comparison, KeptWal, Side};
use pgleap_proto::{Code as ErrorCode, Diagnostic};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::tests::{diagnostic, events_until, named, start};
use super::unknown_status::tests::until;
use crate::testing::fixture::{Fixture, Serving};

async fn status(client: &mut FleetClient<Channel>) -> OperationStatus {
    client.status(named("ledger")).await.unwrap().into_inner().operations.remove(0)
}

pub(super) fn to(side: Side, request_id: &str, accept: &[&str]) -> SwitchoverRequest {
    SwitchoverRequest {
        name: "ledger".into(),
        to: side.into(),
        accept: accept.iter().map(|name| (*name).to_owned()).collect(),
        request_id: request_id.into(),
        prewarm_seconds: 0,
    }
}

/// Starts a switchover and waits for its end.
pub(super) async fn switch(client: &mut FleetClient<Channel>, request: SwitchoverRequest) -> OperationStatus {
    client.switchover(request).await.unwrap();
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(20);
    loop {
        let status = status(client).await;
        if !status.is(OperationState::Switching) {
            return status;
        }
        assert!(tokio::time::Instant::now() < deadline, "{status:#?}");
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
}

/// Starts an operation and waits until it is ready for a switchover.
pub(super) async fn ready(fixture: &Fixture) -> (Serving, FleetClient<Channel>) {
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();
    client.start(start("s-1")).await.unwrap();
    events_until(&mut client, "ledger", "waiting").await;
    // The new primary is running now.
    fixture.agents[2].inspected(fixture.facts("db1"));
    (serving, client)
}

#[tokio::test]
async fn status_dry_run_and_refusal_report_the_same_blockers() {
    let fixture = Fixture::new().await;
    let (serving, mut client) = ready(&fixture).await;
    let mut facts = fixture.facts("db1");
    let server = facts.nodes[0].server.as_mut().unwrap();
    let app = server.databases.iter_mut().find(|database| database.name == "app").unwrap();
    (app.large_objects, app.unlogged_tables) = (3, vec!["public.cache".into()]);
    app.unlogged_tables_are_empty = false;
    fixture.agents[0].inspected(facts);
    let unresolved_tables = vec!["app: public.orders".into()];
    fixture.agents[2].validated(Comparison {
        unresolved: Some(1),
        unresolved_tables,
        ..Comparison::default()
    });
    fixture.agents[2].fails_definitions(Some(Status::failed_precondition("lock timeout")));

    let dry_run = |list_blockers| TrySwitchoverRequest {
        name: "ledger".into(),
        to: Side::New.into(),
        accept: Vec::new(),
        list_blockers,
    };
    let reply = client.try_switchover(dry_run(true)).await.unwrap().into_inner();
    let expected = [
        (ErrorCode::DataNotReplicated, "large-objects"),
        (ErrorCode::DataNotReplicated, "unlogged-tables"),
        (ErrorCode::DirectClients, "direct-clients"),
        (ErrorCode::SchemasNotCompared, ""),
        (ErrorCode::ValidationFoundDifferences, "differing-rows"),
    ];
    let summary = super::blockers::tests::summary(&reply.blockers);
    assert_eq!(summary, expected.map(|(code, value)| (code, value.to_owned())));

    let refusal = diagnostic(&client.switchover(to(Side::New, "w-0", &[])).await.unwrap_err());
    assert_eq!(refusal, reply.diagnostic());
    assert_eq!(refusal, diagnostic(&client.try_switchover(dry_run(false)).await.unwrap_err()));
    assert!(refusal.is(ErrorCode::DataNotReplicated), "{refusal:?}");
    assert!(expected.iter().all(|(code, _)| refusal.detail.contains(&code.to_string())), "{refusal:?}");
    let values =
        Vec::from_iter(expected.into_iter().map(|(_, value)| value).filter(|value| !value.is_empty()));
    let command = format!("pgleap switchover ledger --accept {}", values.join(","));
    assert!(refusal.hint.contains(&command), "{refusal:?}");

    // A failed comparison does not linger in the status, which has the rest after the monitor's next poll.
    let lasting = Vec::from_iter(reply.blockers.into_iter().filter(|blocker| !blocker.accept.is_empty()));
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(20);
    loop {
        let status = status(&mut client).await;
        assert!(status.deferred_checks.iter().any(|check| check.contains("schema")), "{status:#?}");
        if status.blockers == lasting {
            assert!(status.next.starts_with("pgleap status ledger   (resolve"), "{}", status.next);
            assert!(
                status.schema_comparison_age_seconds.is_none() && status.inspection_age_seconds.is_some()
            );
            break;
        }
        assert!(tokio::time::Instant::now() < deadline, "{:#?}", status.blockers);
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }

    fixture.agents[2].fails_definitions(None);
    client.try_switchover(dry_run(true)).await.unwrap();
    assert!(status(&mut client).await.schema_comparison_age_seconds.is_some());

    assert_eq!(switch(&mut client, to(Side::New, "w-1", &values)).await.traffic.unwrap().writer, "new");
    serving.stop().await;
}

#[tokio::test]
async fn ddl_behind_stalled_replication_is_not_a_lasting_difference() {
    let fixture = Fixture::movable().await;
    let (serving, mut client) = ready(&fixture).await;
    let object = Some(ObjectName { database: "app".into(), kind: "table".into(), name: "public.t".into() });
    fixture.agents[0].defines(
        definitions_request::State::Now,
        vec![Definition { object, parts: vec![Default::default()], ..Definition::default() }],
    );
    fixture.agents[2].applies(ApplyState { database: "app".into(), disabled: true, ..ApplyState::default() });
    let error = diagnostic(&client.switchover(to(Side::New, "w-0", &[])).await.unwrap_err());
    assert!(
        error.detail.contains("public.t") && error.detail.contains("may not have been applied yet"),
        "{error:?}"
    );
    let blockers = status(&mut client).await.blockers;
    assert!(blockers.iter().all(|blocker| blocker.accept != ["ddl:public.t"]), "{blockers:?}");
    serving.stop().await;
}

#[tokio::test]
async fn failed_validation_and_failing_replication_are_recorded_for_the_report() {
    let fixture = Fixture::movable().await;
    let (serving, mut client) = ready(&fixture).await;
    fixture.agents[2].fails_comparisons(Status::failed_precondition("lock timeout"));
    let request = ValidateRequest { name: "ledger".into(), ..ValidateRequest::default() };
    let mut events = client.validate(request).await.unwrap().into_inner();
    while let Ok(Some(_)) = events.message().await {}
    fixture.agents[2].applies(ApplyState {
        database: "app".into(),
        failing_ms: 60_000,
        failures: 12,
        error: vec!["duplicate key".into()],
        ..ApplyState::default()
    });
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(30);
    for (verb, start, end) in
        [("validated", "failed: ", "lock timeout"), ("problem", "PGL-3103: ", "duplicate key")]
    {
        loop {
            let entries = client.audit(AuditRequest::default()).await.unwrap().into_inner().entries;
            if let Some(entry) = entries.iter().find(|entry| entry.verb == verb) {
                assert!(entry.detail.starts_with(start) && entry.detail.contains(end), "{entry:?}");
                break;
            }
            assert!(tokio::time::Instant::now() < deadline, "{verb}: {entries:#?}");
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    }
    serving.stop().await;
}

#[tokio::test]
async fn a_failed_schema_comparison_blocks_and_offers_no_consent() {
    let fixture = Fixture::movable().await;
    let (serving, mut client) = ready(&fixture).await;
    fixture.agents[2].fails_definitions(Some(Status::failed_precondition("lock timeout")));
    let refused = client.switchover(to(Side::New, "w-0", &[])).await.unwrap_err();
    let error = diagnostic(&refused);
    assert!(error.is(ErrorCode::SchemasNotCompared) && error.message.contains("lock timeout"), "{error:?}");
    assert!(!error.hint.contains("--accept"), "{error:?}");
    let switched = switch(&mut client, to(Side::New, "w-1", &["ddl"])).await;
    assert_eq!(switched.traffic.unwrap().writer, "new");
    fixture.agents[2].fails_definitions(None);
    assert_eq!(switch(&mut client, to(Side::Old, "w-2", &[])).await.traffic.unwrap().writer, "old");
    serving.stop().await;
}

#[tokio::test]
async fn differing_rows_need_consent_in_both_directions() {
    let fixture = Fixture::movable().await;
    let (serving, mut client) = ready(&fixture).await;
    let unresolved_tables = vec!["app: public.orders".into()];
    fixture.agents[2].validated(Comparison {
        unresolved: Some(1),
        unresolved_tables,
        ..Comparison::default()
    });
    for (side, name) in [(Side::New, "new"), (Side::Old, "old")] {
        let refused = client.switchover(to(side, &format!("{name}-0"), &["ddl"])).await.unwrap_err();
        let error = diagnostic(&refused);
        assert!(error.is(ErrorCode::ValidationFoundDifferences), "{error:?}");
        assert!(
            error.detail.contains("app: public.orders") && error.hint.contains("differing-rows"),
            "{error:?}"
        );
        let switched = switch(&mut client, to(side, &format!("{name}-1"), &["differing-rows"])).await;
        assert_eq!(switched.traffic.unwrap().writer, name);
    }
    serving.stop().await;
}

#[tokio::test]
async fn without_a_pooler_consent_is_needed_even_if_no_client_is_connected() {
    let fixture = Fixture::new().await;
    let (serving, mut client) = ready(&fixture).await;
    assert_eq!(fixture.facts("db1").nodes[0].server.as_ref().unwrap().sessions, []);
    let refused = client.switchover(to(Side::New, "w-0", &[])).await.unwrap_err();
    assert!(diagnostic(&refused).is(ErrorCode::DirectClients), "{refused}");
    assert!(refused.message().contains("--accept direct-clients"), "{refused}");
    let switched = switch(&mut client, to(Side::New, "w-1", &["direct-clients"])).await;
    let address = switched.traffic.unwrap().last.unwrap().connect_to;
    assert!(address.starts_with("host=127.0.0.3 port=") && refused.message().contains(&address), "{address}");
    serving.stop().await;
}

#[tokio::test]
async fn switchover_rollback_switchover_and_finish() {
    let fixture = Fixture::movable().await;
    let (serving, mut client) = ready(&fixture).await;

    let reads = SwitchReadsRequest {
        name: "ledger".into(),
        percent: 30,
        request_id: "r-1".into(),
        ..Default::default()
    };
    client.switch_reads(reads.clone()).await.unwrap();
    client.switch_reads(reads).await.unwrap();
    let waiting = status(&mut client).await;
    assert!(waiting.next.starts_with("pgleap switchover ledger"), "{}", waiting.next);
    let traffic = waiting.traffic.unwrap();
    assert_eq!((traffic.writer.as_str(), traffic.reads, traffic.nodes.len()), ("old", 30, 4));
    let too_many = SwitchReadsRequest {
        name: "ledger".into(),
        percent: 300,
        request_id: "r-2".into(),
        ..Default::default()
    };
    assert_eq!(client.switch_reads(too_many).await.unwrap_err().code(), Code::FailedPrecondition);

    // Data that is not replicated blocks the switchover until it is accepted.
    let mut facts = fixture.facts("db1");
    let server = facts.nodes[0].server.as_mut().unwrap();
    server.databases.iter_mut().find(|database| database.name == "app").unwrap().large_objects = 3;
    fixture.agents[0].inspected(facts.clone());
    let refused = client.switchover(to(Side::New, "w-0", &[])).await.unwrap_err();
    assert!(refused.message().contains("--accept large-objects"), "{refused}");
    let switched = switch(&mut client, to(Side::New, "w-1", &["large-objects"])).await;
    let traffic = switched.traffic.clone().unwrap();
    let last = traffic.last.unwrap();
    assert!(last.decided && last.pause_ms >= 0.0 && last.by == "operator alice", "{last:#?}");
    assert_eq!((traffic.writer.as_str(), traffic.reads, traffic.switchovers), ("new", 100, 1));
    assert!(
        switched.next.contains("pgleap finish ledger") && switched.next.contains("pgleap reverse ledger")
    );
    // The same request again is the same switchover.
    client.switchover(to(Side::New, "w-1", &["large-objects"])).await.unwrap();
    let refused = client.switchover(to(Side::New, "w-2", &[])).await.unwrap_err();
    assert!(diagnostic(&refused).is(ErrorCode::AlreadySwitched), "{refused}");
    let cancel = CancelRequest { name: "ledger".into(), request_id: "c-1".into(), accept: Vec::new() };
    let refused = client.cancel(cancel).await.unwrap_err();
    assert!(
        ["pgleap reverse", "pgleap finish"].iter().all(|next| refused.message().contains(next)),
        "{refused}"
    );

    // The new primary is running by now.
    facts.nodes[0].server.as_mut().unwrap().databases.iter_mut().for_each(|db| db.large_objects = 0);
    fixture.agents[2].inspected(facts.clone());
    fixture.agents[0].inspected(facts);
    let back = switch(&mut client, to(Side::Old, "w-3", &[])).await;
    assert_eq!(back.traffic.as_ref().unwrap().writer, "old");
    switch(&mut client, to(Side::New, "w-4", &[])).await;

    let finish = FinishRequest {
        name: "ledger".into(),
        decommission: true,
        take_port: false,
        remove_old: false,
        request_id: "f-1".into(),
        ..FinishRequest::default()
    };
    let outdated = FinishRequest { switchovers: Some(2), ..finish.clone() };
    assert!(diagnostic(&client.finish(outdated).await.unwrap_err()).is(ErrorCode::StayOnMismatch));
    let finish = FinishRequest { switchovers: Some(3), ..finish };
    client.finish(finish.clone()).await.unwrap();
    client.finish(finish).await.unwrap();
    let events = events_until(&mut client, "ledger", "finished").await;
    let decisions = events.iter().filter(|event| event.kind == "decided").count();
    assert_eq!(decisions, 3);
    let over = status(&mut client).await;
    assert_eq!((over.state(), over.phase.as_str()), (Some(OperationState::Finished), "retire"));
    assert!(over.phases.iter().all(|phase| phase.complete), "{:?}", over.phases);
    let undone = fixture.agents[0].acts(Verb::Undo);
    assert_eq!(undone.last().map(String::as_str), Some("convert.publish"), "{undone:?}");
    assert!(undone.iter().any(|step| step == "convert.create_slots"), "{undone:?}");
    assert!(fixture.agents[2].acts(Verb::Undo).iter().any(|step| step == "upgrade.fence_node"));
    assert!(fixture.agents[0].acts(Verb::Do).iter().any(|step| step == "retire.stop_old:ledger-old-1"));
    assert!(!fixture.agents[2].acts(Verb::Do).iter().any(|step| step.starts_with("retire.")));
    serving.stop().await;
}

#[tokio::test]
async fn viewers_cannot_switch_traffic() {
    let fixture = Fixture::new().await;
    let serving = fixture.serve().await;
    let mut viewer = fixture.client(&serving, Role::Viewer).await;
    for refused in [
        viewer.switch_reads(SwitchReadsRequest::default()).await.map(|_| ()).unwrap_err(),
        viewer.switchover(SwitchoverRequest::default()).await.map(|_| ()).unwrap_err(),
        viewer.finish(FinishRequest::default()).await.map(|_| ()).unwrap_err(),
    ] {
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    }
    serving.stop().await;
}

#[tokio::test]
async fn no_consent_moves_writes_onto_a_full_disk() {
    let fixture = Fixture::movable().await;
    let (serving, mut client) = ready(&fixture).await;
    let target = |level: &str, free_bytes| {
        let node = "ledger-new-1".into();
        fixture.agents[2].keeps(KeptWal { node, level: level.into(), free_bytes, ..KeptWal::default() });
    };
    let request = to(Side::New, "w-1", &super::acceptable());
    for (level, free_bytes) in [("release", 20 << 20), ("release", 500 << 30), ("hold", 900 << 20)] {
        target(level, free_bytes);
        let error = diagnostic(&client.switchover(request.clone()).await.unwrap_err());
        assert!(error.message.contains("WAL disk of ledger-new-1") && error.accept.is_empty(), "{error:?}");
    }
    target("hold", 900 << 30);
    assert_eq!(switch(&mut client, request).await.traffic.unwrap().writer, "new");
    serving.stop().await;
}

#[tokio::test]
async fn primary_without_free_connections_is_not_called_stopped() {
    let fixture = Fixture::movable().await;
    let (serving, mut client) = ready(&fixture).await;
    let mut facts = fixture.facts("db1");
    let refusal =
        Diagnostic { sqlstate: "53300".into(), ..Diagnostic::unspecified("too many clients already") };
    facts.nodes[0] = NodeFacts { connect_diagnostic: Some(refusal), ..NodeFacts::default() };
    fixture.agents[0].inspected(facts);

    let error = diagnostic(&client.switchover(to(Side::New, "w-1", &[])).await.unwrap_err());
    assert!(
        error.is(ErrorCode::PrimaryUnreachable) && error.message.ends_with("clients already"),
        "{error:?}"
    );
    let status = until(&mut client, |status| status.needs_attention).await.operations.remove(0);
    assert!(status.reason.starts_with("new clients cannot connect"), "{status:#?}");
    serving.stop().await;
}
