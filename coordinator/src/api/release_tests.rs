//! What commands and operations do while an agent is of another release.

use pgleap_common::tls::Role;
use pgleap_proto::Code;
use pgleap_proto::agent::Verb;
use pgleap_proto::fleet::fleet_client::FleetClient;
use pgleap_proto::fleet::*;
use pgleap_proto::states::OperationState;
use pgleap_proto::traffic::Side;
use tonic::transport::Channel;

use super::acceptable;
use super::tests::{diagnostic, events_until, start};
use super::traffic_tests::{ready, switch, to};
use super::unknown_status::tests::until;
use crate::testing::fixture::{Fixture, held_up};

/// The hosts that the status reports as being of another release.
fn mismatching(status: &OperationStatus) -> Vec<&str> {
    let problems = status.problems.iter().filter(|problem| problem.code.parse() == Ok(Code::AgentTooOld));
    problems.map(|problem| problem.subject.as_str()).collect()
}

async fn check(client: &mut FleetClient<Channel>) -> Vec<Finding> {
    let request = CheckRequest { cluster: "ledger".into(), quick: true };
    let mut events = client.check(request).await.unwrap().into_inner();
    let mut found = Vec::new();
    while let Some(event) = events.message().await.unwrap() {
        if let Some(check_event::Kind::Finding(finding)) = event.kind {
            found.push(finding);
        }
    }
    found
}

/// The check, subject and code of each error about a host or its nodes.
fn errors_about(host: &str, findings: Vec<Finding>) -> Vec<[String; 3]> {
    let errors = findings.into_iter().filter(|one| one.severity() == finding::Severity::Error);
    let own = errors.filter(|one| one.subject.ends_with(host));
    own.map(|one| [one.check, one.subject, one.code]).collect()
}

fn mismatch_of(host: &str) -> [String; 3] {
    ["agents".to_owned(), format!("host {host}"), Code::AgentTooOld.to_string()]
}

#[tokio::test]
async fn no_command_takes_an_agent_of_another_release_for_a_lost_server() {
    let fixture = Fixture::movable().await;
    let (serving, mut client) = ready(&fixture).await;
    fixture.agents[0].run_other_release();
    until(&mut client, |status| mismatching(status) == ["db1"]).await;

    let name = || "ledger".to_owned();
    let accept = vec!["loss:uninspected:ledger-old-1".to_owned()];
    let cancel = CancelRequest { name: name(), request_id: "c-1".into(), accept };
    let finish = FinishRequest { name: name(), request_id: "f-1".into(), stay_on: 15, ..Default::default() };
    let dry_run =
        ListDeletionsRequest { command: Some(list_deletions_request::Command::Cancel(cancel.clone())) };
    let resync = ResyncRequest { name: name(), tables: vec!["t".into()], ..Default::default() };
    for (command, refused) in [
        ("cancel --dry-run", client.list_deletions(dry_run).await.err()),
        ("cancel", client.cancel(cancel).await.err()),
        ("finish", client.finish(finish).await.err()),
        ("validate", client.validate(ValidateRequest { name: name(), ..Default::default() }).await.err()),
        ("resync", client.resync(resync).await.err()),
    ] {
        let error = refused.as_ref().map(diagnostic);
        assert!(error.as_ref().is_some_and(|error| error.is(Code::AgentTooOld)), "{command}: {error:?}");
    }
    let findings = check(&mut client).await;
    let own = findings.iter().find(|one| one.check == "operation").expect("the other findings");
    assert!(!own.message.contains("switchover") && !own.cure.contains("switchover"), "{own:#?}");
    assert_eq!(errors_about("db1", findings), [mismatch_of("db1")]);
    serving.stop().await;
}

#[tokio::test]
async fn agent_of_another_release_that_is_slow_to_respond_is_not_lost() {
    let fixture = Fixture::movable().await;
    let (serving, mut client) = ready(&fixture).await;
    fixture.agents[0].run_other_release();
    until(&mut client, |status| mismatching(status) == ["db1"]).await;
    fixture.agents[0].stall();

    assert_eq!(errors_about("db1", check(&mut client).await), [mismatch_of("db1")]);
    let cancel = CancelRequest { name: "ledger".into(), ..Default::default() };
    let dry_run = ListDeletionsRequest { command: Some(list_deletions_request::Command::Cancel(cancel)) };
    let error = diagnostic(&client.list_deletions(dry_run).await.unwrap_err());
    assert!(error.is(Code::AgentTooOld), "{error:?}");
    serving.stop().await;
}

#[tokio::test]
async fn comparison_that_an_update_has_prevented_leaves_no_blocker() {
    let fixture = Fixture::movable().await;
    let (serving, mut client) = ready(&fixture).await;
    fixture.agents[0].run_other_release();
    until(&mut client, |status| mismatching(status) == ["db1"]).await;
    let refused = client.diff(DiffRequest { name: "ledger".into() }).await.unwrap_err();
    assert!(diagnostic(&refused).is(Code::AgentTooOld), "{refused:?}");

    fixture.agents[0].update();
    let status = until(&mut client, |status| mismatching(status).is_empty()).await.operations.remove(0);
    assert_eq!(status.schema_comparison_age_seconds, None, "{:#?}", status.blockers);
    serving.stop().await;
}

#[tokio::test]
async fn agent_of_a_standby_prevents_a_switchover_and_a_rollback_until_it_is_updated() {
    let fixture = Fixture::movable().await;
    let (serving, mut client) = ready(&fixture).await;
    let everything = acceptable();
    for (side, name) in [(Side::New, "new"), (Side::Old, "old")] {
        let pauses = || fixture.agents[0].moved().iter().filter(|moved| moved.call == "pause").count();
        let pauses_before = pauses();
        fixture.agents[3].run_other_release();
        let status = until(&mut client, |status| mismatching(status) == ["db4"]).await.operations.remove(0);
        assert_eq!(status.code, Code::AgentTooOld.to_string(), "{status:#?}");
        assert!(status.needs_attention && status.problems.len() == 1, "{status:#?}");
        assert!(
            status.next.starts_with("pgleap status") && !status.next.contains("switchover"),
            "{}",
            status.next
        );
        assert!(["db4", "9.9.9", env!("CARGO_PKG_VERSION")].iter().all(|part| status.reason.contains(part)));
        assert_eq!(super::blockers::tests::summary(&status.blockers), [(Code::AgentTooOld, String::new())]);

        let request = to(side, &format!("{name}-0"), &everything);
        let dry_run = TrySwitchoverRequest {
            name: "ledger".into(),
            to: side.into(),
            accept: request.accept.clone(),
            list_blockers: false,
        };
        for refused in
            [client.switchover(request).await.unwrap_err(), client.try_switchover(dry_run).await.unwrap_err()]
        {
            let error = diagnostic(&refused);
            assert!(error.is(Code::AgentTooOld) && error.message.contains("db4"), "{error:?}");
        }
        assert_eq!(pauses(), pauses_before);

        fixture.agents[3].update();
        until(&mut client, |status| {
            !status.needs_attention && status.blockers.iter().all(|one| !one.accept.is_empty())
        })
        .await;
        let switched = switch(&mut client, to(side, &format!("{name}-1"), &everything)).await;
        assert_eq!(switched.traffic.unwrap().writer, name);
    }
    serving.stop().await;
}

#[tokio::test]
async fn no_step_starts_until_every_agent_is_updated() {
    let fixture = Fixture::movable().await;
    let go = held_up(&fixture, 2, "upgrade.upgrade");
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();
    client.start(start("s-1")).await.unwrap();
    let upgrader = &fixture.agents[2];
    until(&mut client, |_| upgrader.acts(Verb::Do).iter().any(|step| step == "upgrade.upgrade")).await;

    fixture.agents[1].run_other_release();
    until(&mut client, |status| mismatching(status) == ["db2"]).await;
    let steps_before = upgrader.acts(Verb::Do);
    go.send(true).unwrap();
    let waits = |status: &OperationStatus| status.code.parse() == Ok(Code::AgentTooOld);
    let status = until(&mut client, waits).await.operations.remove(0);
    assert!(status.is(OperationState::Running) && status.reason.contains("db2"), "{status:#?}");
    assert_eq!(upgrader.acts(Verb::Do), steps_before);

    fixture.agents[1].update();
    events_until(&mut client, "ledger", "waiting").await;
    serving.stop().await;
}

#[tokio::test]
async fn check_and_start_report_an_agent_of_another_release() {
    let fixture = Fixture::new().await;
    fixture.agents[3].run_other_release();
    let serving = fixture.serve().await;
    let mut client = fixture.client(&serving, Role::Operator).await;
    client.apply_fleet(fixture.apply()).await.unwrap();

    assert_eq!(errors_about("db4", check(&mut client).await), [mismatch_of("db4")]);
    let error = diagnostic(&client.start(start("s-1")).await.unwrap_err());
    assert!(error.is(Code::AgentTooOld) && error.message.contains("db4"), "{error:?}");
    serving.stop().await;
}
