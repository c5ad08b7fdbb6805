//! Which problems of a side that follows are reported, and which the operator can accept.

use pgleap_proto::traffic::ApplyConflict;

use super::*;

const LATE: Duration = Duration::from_secs(12);

fn judge(side: Side, state: ApplyState) -> Vec<Problem> {
    let node = Node { name: "n1".into(), major: 15, ..Node::default() };
    let state = ApplyState { database: "shop".into(), subscription: "pgleap_a".into(), ..state };
    let seen = ObserveReply { apply: vec![state], ..ObserveReply::default() };
    problems(Follower { cluster: "shop", side, node: &node }, &seen, LATE)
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
fn what_is_not_known_is_no_problem() {
    let node = Node::default();
    let silent =
        problems(Follower { cluster: "shop", side: Side::New, node: &node }, &ObserveReply::default(), LATE);
    assert_eq!(silent, []);
    assert_eq!(judge(Side::New, ApplyState { running: true, ..ApplyState::default() }), []);
}

#[test]
fn a_worker_that_fails_is_told_in_the_servers_words() {
    let missing =
        "ERROR: logical replication target relation \"public.coupon\" is missing replicated column: \"note\"";
    let found = judge(Side::New, failing(&[missing, "CONTEXT: processing"]));
    let [problem] = found.as_slice() else { panic!("{found:?}") };
    assert!(problem.certain && problem.needs_attention());
    assert_eq!(
        problem.message,
        format!("database \"shop\": n1 cannot apply what the old cluster writes: {missing}")
    );
    assert_eq!(problem.evidence, ["CONTEXT: processing", "failing for 5 s, 2 times"]);
    assert!(problem.cure.starts_with(
        "pgleap resync shop --database shop --tables public.coupon; or add the column to table public.coupon on n1, in database \"shop\""
    ));
    assert!(!problem.is_accepted(&[CONFLICTS.into(), LAG.into()]), "it could not succeed");

    let unsaid = judge(Side::New, ApplyState { log: "/log/a".into(), ..failing(&[]) });
    assert!(unsaid[0].message.ends_with("its server's log says why: /log/a"), "{unsaid:?}");
}

#[test]
fn one_failure_alone_may_pass() {
    let once = ApplyState { failures: 1, failing_ms: 900, ..failing(&["ERROR: x"]) };
    assert!(!judge(Side::New, once.clone())[0].certain);
    assert!(judge(Side::New, ApplyState { failing_ms: CERTAIN_MS, ..once })[0].certain);
    // The other side restarts: the worker fails at once again, and comes back.
    assert!(
        !judge(Side::New, ApplyState { table: String::new(), ..failing(&["ERROR: no connection"]) })[0]
            .certain
    );
}

#[test]
fn the_way_back_has_a_cure_even_for_a_value_that_the_old_major_lacks() {
    let error = [
        "ERROR: invalid input syntax for type interval: \"infinity\"",
        "CONTEXT: processing remote data for replication origin \"pg_5\" in transaction 7, finished at 0/1AB2",
    ];
    let found = judge(Side::Old, failing(&error));
    assert!(found[0].message.starts_with("the way back is closed: database \"shop\""), "{found:?}");
    assert!(found[0].cure.ends_with("ALTER SUBSCRIPTION \"pgleap_a\" SKIP (lsn = '0/1AB2');"), "{found:?}");
    // Forward nothing may be left out: everybody would miss it.
    assert!(!judge(Side::New, failing(&error))[0].cure.contains("SKIP"));
}

#[test]
fn much_to_apply_and_conflicts_can_be_accepted() {
    let behind = |seconds: u64| ApplyState { behind_ms: Some(seconds * 1000), ..ApplyState::default() };
    assert_eq!(judge(Side::New, behind(12)), []);
    let slow = judge(Side::New, behind(13));
    assert!(!slow[0].needs_attention() && slow[0].is_accepted(&[LAG.into()]), "{slow:?}");

    let conflict =
        ApplyConflict { kind: "update_missing".into(), count: 2, tables: vec!["public.coupon".into()] };
    let found = judge(Side::New, ApplyState { conflicts: vec![conflict], ..ApplyState::default() });
    assert_eq!((found[0].kind, found[0].table.as_str()), (Kind::Conflicts, "public.coupon"));
    assert!(found[0].is_accepted(&[CONFLICTS.into()]) && found[0].needs_attention());
    assert!(refusal(&found).contains("--accept conflicts"), "{}", refusal(&found));
}

#[test]
fn the_time_to_apply_is_what_the_pause_leaves() {
    let traffic = TrafficSpec::default();
    assert_eq!(time_to_apply(&traffic), Duration::from_secs(13));
    assert_eq!(time_to_apply(&TrafficSpec { hold_ms: 2_000, ..traffic }), LEAST + SEEN_WITHIN);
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
        let found = judge(Side::New, failing(&[&format!("ERROR: {error}"), context]));
        assert!(found[0].cure.contains(fix), "{found:?}");
    }
}

#[test]
fn a_stopped_table_gets_a_resync_command_that_a_shell_accepts() {
    let duplicate =
        ApplyState { table: "public.my table".into(), ..failing(&["ERROR: duplicate key value"]) };
    let replay =
        failing(&["ERROR: pgleap: this ALTER TABLE …", "HINT: … Or resynchronize table a.b: pgleap resync."]);
    for (state, table) in [(duplicate, "'public.my table'"), (replay, "a.b")] {
        let cure = judge(Side::New, state).remove(0).cure;
        assert!(
            cure.starts_with(&format!("pgleap resync shop --database shop --tables {table}; or ")),
            "{cure}"
        );
    }
}
