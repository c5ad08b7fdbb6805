//! Which problems of a subscriber are reported, and which the operator can accept.

use pgleap_common::statements::ddl::{COMPARE, GAP, RESYNC};
use pgleap_proto::traffic::condition::Severity;
use pgleap_proto::traffic::{ApplyConflict, Condition};

use super::*;

const MAX_AGE: Duration = Duration::from_secs(12);

fn evaluate(side: Side, state: ApplyState) -> Vec<Problem> {
    let node = Node { name: "n1".into(), major: 15, ..Node::default() };
    let state = ApplyState { database: "shop".into(), subscription: "pgleap_a".into(), ..state };
    let observation = ObserveReply { apply: vec![state], ..ObserveReply::default() };
    problems(Follower { cluster: "shop", side, node: &node }, &observation, MAX_AGE)
}

fn failing(error: &[&str]) -> ApplyState {
    ApplyState {
        failing_ms: 5_500,
        failures: 2,
        error: error.iter().map(|line| (*line).to_owned()).collect(),
        table: "public.coupon".into(),
        ..ApplyState::default()
    }
}

#[test]
fn unknown_state_is_no_problem() {
    let node = Node::default();
    let silent = problems(
        Follower { cluster: "shop", side: Side::New, node: &node },
        &ObserveReply::default(),
        MAX_AGE,
    );
    assert_eq!(silent, []);
    assert_eq!(evaluate(Side::New, ApplyState { running: true, ..ApplyState::default() }), []);
}

#[test]
fn missing_idle_slot_needs_attention_and_blocks_a_switchover() {
    let node = Node::default();
    for (failure, certain) in [("", false), ("all replication slots are in use", true)] {
        let observation = ObserveReply {
            without_idle_slot: vec!["shop".into()],
            idle_slot_failure: failure.into(),
            ..ObserveReply::default()
        };
        let found =
            problems(Follower { cluster: "shop", side: Side::New, node: &node }, &observation, MAX_AGE);
        let [problem] = found.as_slice() else { panic!("{found:?}") };
        assert_eq!((problem.code, problem.certain), (Code::IdleSlotMissing, certain));
        assert_eq!(problem.evidence.concat(), failure);
        assert!(problem.needs_attention() && !problem.is_accepted(&[CONFLICTS, DDL, LAG].map(String::from)));
    }
}

#[test]
fn failing_worker_is_reported_with_the_server_error() {
    let missing =
        "ERROR: logical replication target relation \"public.coupon\" is missing replicated column: \"note\"";
    let found = evaluate(Side::New, failing(&[missing, "CONTEXT: processing"]));
    let [problem] = found.as_slice() else { panic!("{found:?}") };
    assert!(problem.certain && problem.needs_attention());
    assert_eq!(problem.code, Code::ApplyColumnMissing);
    assert!(problem.message.contains("n1") && problem.message.ends_with(missing), "{problem:?}");
    assert_eq!(problem.evidence, ["CONTEXT: processing", "failing for 5 s, 2 times"]);
    assert!(
        problem.hint.contains("pgleap resync shop --database shop --tables public.coupon"),
        "{problem:?}"
    );
    assert!(problem.hint.contains("add the column"), "{problem:?}");
    assert!(!problem.is_accepted(&[CONFLICTS.into(), LAG.into()]), "it could not succeed");

    let unlogged = evaluate(Side::New, ApplyState { log: "/log/a".into(), ..failing(&[]) });
    assert!(unlogged[0].code == Code::ApplyFailed && unlogged[0].message.ends_with("/log/a"), "{unlogged:?}");
}

#[test]
fn lost_publisher_is_not_blamed_on_the_subscriber() {
    let found =
        evaluate(Side::Old, failing(&["ERROR: could not connect to the publisher: Connection refused"]));
    let [problem] = found.as_slice() else { panic!("{found:?}") };
    assert!(
        problem.code == Code::NoApplyWorker && problem.hint.starts_with("On the new primary,"),
        "{problem:?}"
    );
}

#[test]
fn single_failure_may_be_transient() {
    let once = ApplyState { failures: 1, failing_ms: 900, ..failing(&["ERROR: x"]) };
    assert!(!evaluate(Side::New, once.clone())[0].certain);
    assert!(evaluate(Side::New, ApplyState { failing_ms: CERTAIN_MS, ..once })[0].certain);
    // The publisher restarts: the worker fails again immediately, and then recovers.
    assert!(
        !evaluate(Side::New, ApplyState { table: String::new(), ..failing(&["ERROR: no connection"]) })[0]
            .certain
    );
}

#[test]
fn only_reverse_replication_may_skip_a_transaction() {
    let english = [
        "ERROR: invalid input syntax for type interval: \"infinity\"",
        "CONTEXT: processing remote data for replication origin \"pg_5\" in transaction 7, finished at 0/1AB2",
    ];
    let german = [
        "FEHLER: ungültige Eingabesyntax für Typ interval: »1/2«",
        "ZUSAMMENHANG: Verarbeiten empfangener Daten für Replication-Origin »pg_5«, beendet bei 0/1AB2",
    ];
    for error in [english, german] {
        let found = evaluate(Side::Old, failing(&error));
        assert_eq!(found[0].code, Code::ReverseApplyFailed);
        assert!(found[0].hint.ends_with("\"pgleap_a\" SKIP (lsn = '0/1AB2');"), "{found:?}");
        // The new cluster would lack the transaction permanently.
        assert!(!evaluate(Side::New, failing(&error))[0].hint.contains("SKIP"));
    }
}

#[test]
fn sqlstate_selects_the_hint_in_any_language() {
    let hint = |sqlstate: &str, error: &str| {
        evaluate(Side::New, ApplyState { sqlstate: sqlstate.into(), ..failing(&[error]) }).remove(0).hint
    };
    assert!(hint("42501", "FEHLER: keine Berechtigung für Tabelle coupon").contains("privileges"));
    // The fragment is part of a rejected value here.
    assert!(!hint("22P02", "ERROR: invalid input: \"permission denied for table\"").contains("privileges"));
}

#[test]
fn lag_and_conflicts_can_be_accepted() {
    let behind = |seconds: u64| ApplyState { behind_ms: Some(seconds * 1000), ..ApplyState::default() };
    assert_eq!(evaluate(Side::New, behind(12)), []);
    let slow = evaluate(Side::New, behind(13));
    assert!(!slow[0].needs_attention() && slow[0].is_accepted(&[LAG.into()]), "{slow:?}");

    let conflict =
        ApplyConflict { kind: "update_missing".into(), count: 2, tables: vec!["public.coupon".into()] };
    let found = evaluate(Side::New, ApplyState { conflicts: vec![conflict], ..ApplyState::default() });
    assert_eq!((found[0].kind, found[0].table.as_str()), (Kind::Conflicts, "public.coupon"));
    assert!(found[0].is_accepted(&[CONFLICTS.into()]) && found[0].needs_attention());
    assert!(refusal(&found).contains("--accept conflicts"), "{}", refusal(&found));
}

#[test]
fn the_time_to_apply_is_what_the_pause_leaves() {
    let traffic = TrafficSpec::default();
    assert_eq!(time_to_apply(&traffic), Duration::from_secs(13));
    assert_eq!(time_to_apply(&TrafficSpec { hold_ms: 2_000, ..traffic }), MIN_APPLY_TIME + OBSERVATION_DELAY);
}

#[test]
fn failures_caused_by_ddl_get_a_fix_for_their_cause() {
    let context = "CONTEXT: processing remote data for replication target relation \"pgleap_1.ddl\"";
    for (error, fix) in [
        (
            "pgleap: this CREATE TABLE of the other side cannot run here: tablespace \"a\" does not exist",
            "follow the hint",
        ),
        ("user \"a\" cannot replicate into relation with row-level security enabled: \"t\"", "NO FORCE"),
        ("could not identify an equality operator for type json", "primary key"),
    ] {
        let found = evaluate(Side::New, failing(&[&format!("ERROR: {error}"), context]));
        assert!(found[0].hint.contains(fix), "{found:?}");
    }
}

#[test]
fn resync_command_is_quoted_for_a_shell() {
    let duplicate =
        ApplyState { table: "public.my table".into(), ..failing(&["ERROR: duplicate key value"]) };
    let replay =
        failing(&["ERROR: pgleap: this ALTER TABLE …", "HINT: … Or run: pgleap resync CLUSTER --tables a.b"]);
    for (state, table) in [(duplicate, "'public.my table'"), (replay, "a.b")] {
        let hint = evaluate(Side::New, state).remove(0).hint;
        assert!(hint.contains(&format!("\"pgleap resync shop --database shop --tables {table}\"")), "{hint}");
    }
}

fn of_conditions(side: Side, conditions: Vec<Condition>) -> Vec<Problem> {
    let observation = ObserveReply { conditions, ..ObserveReply::default() };
    problems(Follower { cluster: "shop", side, node: &Node::default() }, &observation, MAX_AGE)
}

fn in_progress(database: &str, command: &str) -> Condition {
    Condition::of_command(database, command, String::new(), String::new(), true)
}

#[test]
fn gap_cannot_be_accepted_and_hides_the_comparisons_of_its_database() {
    let slot = Condition::notice(Code::IdleSlotRecreated, "blog", String::new());
    let conditions =
        vec![in_progress("shop", COMPARE), in_progress("shop", GAP), in_progress("blog", COMPARE), slot];
    let found = of_conditions(Side::New, conditions);
    let [gap, comparison, slot] = found.as_slice() else { panic!("{found:?}") };
    assert_eq!((gap.kind, gap.code), (Kind::Gap, Code::ReplicationGap));
    assert!(gap.certain && gap.needs_attention() && gap.blocker().accept.is_empty());
    assert!(!gap.is_accepted(&[CONFLICTS, DDL, LAG, "gap"].map(String::from)));
    assert_eq!((comparison.kind, comparison.database.as_str()), (Kind::Comparing, "blog"));
    assert!(slot.code == Code::IdleSlotRecreated && slot.is_accepted(&[]));
}

#[test]
fn pending_migration_cannot_be_accepted_and_needs_attention_if_it_fails() {
    for severity in [Severity::Waiting, Severity::Error] {
        let notice = Condition::notice(Code::MigrationDelayed, "shop", String::new());
        let found =
            of_conditions(Side::New, vec![Condition { severity: severity.into(), ..notice }]).remove(0);
        assert!(
            found.blocker().accept.is_empty() && !found.is_accepted(&[DDL.into(), LAG.into()]),
            "{found:?}"
        );
        assert_eq!(found.needs_attention(), severity == Severity::Error);
    }
}

#[test]
fn wait_for_copies_says_how_to_end_it() {
    for tag in [GAP, RESYNC] {
        let found = of_conditions(Side::Old, vec![in_progress("shop", tag)]);
        assert!(found[0].hint.contains("suspend the application's DDL"), "{tag}");
    }
}

#[test]
fn lost_ddl_blocks_a_switchover_and_a_repaired_gap_does_not() {
    let notice = |code| Condition::notice(code, "shop", String::new());
    let lost = Condition { severity: Severity::Error.into(), ..notice(Code::DdlLostInFailover) };
    let repaired = Condition { cause: "resynchronized public.t".into(), ..notice(Code::GapRepaired) };
    let found = of_conditions(Side::New, vec![lost, repaired]);
    let [lost, repaired] = found.as_slice() else { panic!("{found:?}") };
    assert_eq!((lost.code, repaired.code), (Code::DdlLostInFailover, Code::GapRepaired));
    assert!(lost.certain && lost.needs_attention() && !lost.is_accepted(&[]));
    assert!(repaired.certain && !repaired.needs_attention() && repaired.is_accepted(&[]));
    assert!(repaired.message.ends_with("public.t"), "{}", repaired.message);
}

#[test]
fn failed_resynchronization_needs_attention() {
    let failed = Condition::of_command("shop", RESYNC, "public.t".into(), "disk full".into(), true);
    let found = of_conditions(Side::New, vec![failed]).remove(0);
    assert!(found.blocker().accept.is_empty() && found.message.ends_with(": disk full"), "{found:?}");
    assert!(found.code == Code::TableResyncFailed && found.certain && found.needs_attention(), "{found:?}");
}

#[test]
fn worker_that_waits_for_the_agent_needs_attention_only_if_that_lasts() {
    for error in [
        "ERROR: pgleap: any wording  [PGL-3108]",
        "ERROR: could not connect to the publisher: fe_sendauth: no password supplied",
        "ERROR: pgleap: ALTER TABLE is waiting for an index build  [PGL-3108]: index \"i\" does not exist",
    ] {
        for (failing_ms, kind) in [(7_000, Kind::Slow), (OWN_WAIT_MS, Kind::Failing)] {
            assert_eq!(evaluate(Side::New, ApplyState { failing_ms, ..failing(&[error]) })[0].kind, kind);
        }
    }
}

#[test]
fn unresolved_name_needs_a_search_path_instead_of_a_resync() {
    for error in ["function clean(text) does not exist", "relation \"t\" does not exist at character 9"] {
        let hint = &evaluate(Side::Old, failing(&[error]))[0].hint;
        assert!(hint.contains("SET search_path") && !hint.contains("resync"), "{hint}");
    }
}
