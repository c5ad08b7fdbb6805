//! Histories in which databases join and leave.

use jiff::Timestamp;
use pgleap_proto::agent::ListedDatabase;
use pgleap_proto::handover::NEW_DATABASES;
use pgleap_proto::states::DatabaseState::{self, *};

use super::failovers::{assert_rejected, failover, next_steps, ready};
use super::*;
use crate::state::databases::{Change, Request, candidates, observed_change, requested_change};

const EARLY: Timestamp = Timestamp::UNIX_EPOCH;
const LATE: Timestamp = Timestamp::MAX;

/// An operation, and the write owner's databases: `app` is the first, and the new `tenant` the last.
fn with_tenant() -> (Gate, Vec<ListedDatabase>) {
    let gate = ready(Side::Old);
    let listed = gate
        .operation()
        .plan
        .databases()
        .iter()
        .map(|one| (one.database.clone(), vec![one.forward_slot.clone()]));
    let all = listed.chain([("tenant".to_owned(), Vec::new())]).zip(70_000..);
    let found =
        all.map(|((name, slots), oid)| ListedDatabase { name, oid, is_ordinary: true, slots }).collect();
    (gate, found)
}

fn command(gate: &Gate, change: Change) -> Command {
    Command::change_database(gate.operation(), change)
}

fn ask(gate: &mut Gate, found: &[ListedDatabase], name: &str, request: Request) {
    let change = requested_change(gate.operation(), found, name, request).unwrap().unwrap();
    gate.apply(5, command(gate, change)).unwrap();
}

fn advance(gate: &mut Gate, state: DatabaseState) {
    gate.apply(5, command(gate, gate.operation().traffic.databases.pending[0].to(state, None))).unwrap();
}

fn observe(gate: &mut Gate, found: &[ListedDatabase], now: Timestamp) {
    while let Some(change) = observed_change(gate.operation(), found, now) {
        gate.apply(5, command(gate, change)).unwrap();
    }
}

fn pending(gate: &Gate) -> Vec<(&str, DatabaseState)> {
    gate.operation().traffic.databases.pending.iter().map(|one| (one.name(), one.state)).collect()
}

fn switchover(accepted: &[&str]) -> Command {
    let accepted = accepted.iter().map(|&value| value.into()).collect();
    Command::BeginSwitchover { operation: "c-1".into(), to: Side::New, accepted }
}

#[test]
fn new_database_is_in_every_step_that_names_the_others() {
    let (mut gate, found) = with_tenant();
    let (before, stale) = (gate.operation().plan.clone(), failover(&gate, "new-1", 2));
    ask(&mut gate, &found, "tenant", Request::Replicate);
    assert_eq!(gate.operation().plan, before);
    advance(&mut gate, Replicated);
    // That step lists the databases itself.
    for step in gate.operation().plan.steps.iter().filter(|step| step.id != "upgrade.refresh_collations") {
        let action = serde_json::to_string(&step.action).unwrap();
        assert_eq!(action.contains("\"tenant\""), action.contains("\"app\""), "{}", step.id);
    }
    assert_eq!(gate.operation().status, Status::Ready);
    assert!(next_steps(&gate).contains(&"route.keep_traffic/new-1".to_owned()));
    assert_rejected(&mut gate, stale);
    ask(&mut gate, &found, "tenant", Request::Exclude);
    assert_eq!(gate.operation().plan, before);
}

#[test]
fn only_ordinary_databases_that_are_not_excluded_are_copied() {
    let (mut gate, mut found) = with_tenant();
    for (oid, name, is_ordinary) in [(1, "test_1", true), (2, "template", false), (3, "second", true)] {
        found.push(ListedDatabase { name: name.into(), oid, is_ordinary, slots: Vec::new() });
    }
    gate.apply(
        5,
        Command::ExcludeDatabases { operation: "c-1".into(), pattern: "test_*".into(), is_excluded: true },
    )
    .unwrap();
    let all = candidates(gate.operation(), &found);
    assert_eq!(Vec::from_iter(all.iter().map(|change| change.after.name())), ["tenant", "second"]);
    let start = command(&gate, all[0].clone());
    gate.apply(5, start.clone()).unwrap();
    assert_eq!(candidates(gate.operation(), &found), []);
    assert_rejected(&mut gate, start);
}

#[test]
fn suspended_database_is_followed_by_its_oid() {
    let (mut gate, mut found) = with_tenant();
    ask(&mut gate, &found, "app", Request::Suspend(LATE));
    advance(&mut gate, Suspended);
    assert_rejected(&mut gate, switchover(&[NEW_DATABASES]));
    (found[0].name, found.last_mut().unwrap().name) = ("former".into(), "app".into());
    observe(&mut gate, &found, EARLY);
    assert_eq!(pending(&gate), [("former", Suspended)]);
    observe(&mut gate, &found, LATE);
    assert_eq!(pending(&gate), [("former", Resuming)]);
    let databases = &gate.operation().traffic.databases;
    assert_eq!(
        [0, 1].map(|count| databases.former_name(&databases.pending[0].database, count)),
        ["app", "former"]
    );
    found[0].oid = 9;
    observe(&mut gate, &found, LATE);
    assert_eq!(pending(&gate), [("former", Removing)]);
}

#[test]
fn database_renamed_without_a_suspension_keeps_its_copy() {
    let (mut gate, mut found) = with_tenant();
    found[0].name = "renamed".into();
    observe(&mut gate, &found, EARLY);
    assert_eq!(pending(&gate), [("renamed", Suspending)]);
}

#[test]
fn switchover_cancels_a_copy_only_with_consent() {
    let (mut gate, found) = with_tenant();
    ask(&mut gate, &found, "tenant", Request::Replicate);
    let late = command(&gate, gate.operation().traffic.databases.pending[0].to(Replicated, None));
    assert_rejected(&mut gate, switchover(&[]));
    gate.apply(5, switchover(&[NEW_DATABASES])).unwrap();
    assert_eq!(pending(&gate), [("tenant", Removing)]);
    assert_rejected(&mut gate, late);
}

#[test]
fn a_snapshot_keeps_a_change_of_databases() {
    let (mut gate, found) = with_tenant();
    ask(&mut gate, &found, "app", Request::Suspend(LATE));
    assert_eq!(State::restore(&gate.0.snapshot().unwrap()).unwrap(), gate.0);
}
