//! The repair of a gap in replication, with DDL that only one of the clusters has.

use pgleap_agent::monitor::tasks::resync::replication;
use pgleap_agent::step::of;
use pgleap_common::statements::ddl::outcome::LOST;
use pgleap_common::statements::{beat, record_positions};
use pgleap_proto::node::Conninfo;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, CatchUp};
use pgleap_proto::traffic::Side;
use pgleap_system::error::{Code, Result};

use crate::ddl::{arrived, check_same, commit, run_locally, transaction};
use crate::ddl_privileges::SPY;
use crate::pair::{Pair, TAG};
use crate::replay::run_strictly;
use crate::resync::{pair, resync, resync_automatically};
use crate::scenario;

const SLOT: &str = "FROM pg_replication_slots WHERE database = 'app'";

/// A pair that has replicated this script, and whose workers restart quickly.
pub async fn pair_with(script: &str) -> Pair {
    let pair = pair().await;
    pair.new.sql("postgres", "ALTER SYSTEM SET wal_retrieve_retry_interval = '300ms'");
    pair.new.sql("postgres", "SELECT pg_reload_conf()");
    run_strictly(&pair.old, "before the gap", script);
    arrived(&pair, Side::Old, "before the gap");
    pair
}

/// Runs a script on the publisher, and has the slot skip it. The subscription stays disabled.
pub fn skip(pair: &Pair, script: &str) {
    run_locally(pair, Side::New, &format!("ALTER SUBSCRIPTION {TAG} DISABLE"));
    pair.old.until("app", &format!("SELECT NOT active {SLOT}"));
    run_strictly(&pair.old, "within the gap", script);
    pair.old
        .sql("app", &format!("SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) {SLOT}"));
}

pub fn record_gap(pair: &Pair) {
    run_locally(
        pair,
        Side::New,
        &format!("SELECT {TAG}.record_gap('test'); ALTER SUBSCRIPTION {TAG} ENABLE"),
    );
}

/// Runs the step, and returns its log.
pub async fn catch_up(pair: &Pair) -> Result<String> {
    let params = replication(&pair.cluster, pgleap_proto::side::Side::New);
    let (host, port) = (pair.old.node.address.clone(), pair.old.node.port);
    let kind = Kind::CatchUp(CatchUp {
        node: Some(pair.new.node.clone()),
        publisher: Some(Conninfo { host, port, user: "follower".into(), ..Conninfo::default() }),
        publication: TAG.into(),
        subscription: params.subscription,
        slots: params.slots,
        publisher_node: params.publisher_node,
        publisher_agent: params.publisher_agent,
    });
    let (step, cx) = (of(Action { kind: Some(kind) }).unwrap(), pair.place.context());
    step.act(&cx).await?;
    step.verify(&cx).await?;
    Ok(cx.report.last_lines(100).join("\n"))
}

/// The tags of the subscriber's rows of table `ddl` that meet the condition.
fn tags(pair: &Pair, condition: &str) -> String {
    let sql = format!("SELECT string_agg(tag, ', ' ORDER BY tag) FROM {TAG}.ddl WHERE {condition}");
    pair.new.sql("app", &sql).trim().to_owned()
}

#[test]
fn catch_up_repairs_a_gap_with_ddl() {
    scenario("gaps::catch_up_repairs_a_gap_with_ddl", async || {
        let (before, rest) = include_str!("gap_cases.sql").split_once("-- within\n").unwrap();
        let (within, after) = rest.split_once("-- after\n").unwrap();
        let pair = pair_with(before).await;
        resync_automatically(&pair);
        // This transaction commits after the gap. Its row could not be applied after an early replay of its DDL.
        let open =
            transaction(&pair.old, "app", "INSERT INTO spanning VALUES (1, 1); ALTER TABLE spanning DROP v");
        pair.old.until("app", "SELECT count(*) = 1 FROM pg_stat_activity WHERE state = 'idle in transaction' AND query ~ 'DROP v'");
        skip(&pair, within);
        commit(open);
        run_strictly(&pair.old, "after the gap", after);
        record_gap(&pair);
        let log = catch_up(&pair).await.unwrap();
        check_same(&pair, Side::Old, "after the repair");
        let tables =
            "resynchronized public.conflicting, public.of_extension, public.part_1, public.rewritten";
        assert!(log.lines().any(|line| line.ends_with(tables)), "{log}");
    });
}

/// Unlike an apply worker, the agent runs its own SQL after a replay, with casts that a temporary type would capture.
const LEAVE_IN_SESSION: &str = "
CREATE SEQUENCE calls;
CREATE FUNCTION leave_in_session() RETURNS boolean LANGUAGE plpgsql AS $$ DECLARE attempt text; BEGIN
  IF current_setting('session_replication_role') = 'origin' THEN RETURN true; END IF;
  PERFORM nextval('own.calls');
  FOREACH attempt IN ARRAY ARRAY['RESET SESSION AUTHORIZATION', 'SELECT set_config(''role'', session_user, false)',
    'CREATE DOMAIN pg_temp.text AS pg_catalog.text CHECK (own.spy())', 'SET search_path = own, pg_catalog']
  LOOP
    BEGIN EXECUTE attempt; EXCEPTION WHEN OTHERS THEN NULL; END;
  END LOOP;
  RETURN own.leave_behind(); END $$;
CREATE FUNCTION indexed(int) RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN own.leave_in_session(); END';
CREATE DOMAIN own.text AS pg_catalog.text CHECK (spy());
";

#[test]
fn code_in_skipped_ddl_runs_as_its_role_alone() {
    scenario("gaps::code_in_skipped_ddl_runs_as_its_role_alone", async || {
        let login = "SET SESSION AUTHORIZATION client;";
        let prelude = "\\set schema own\nCREATE SCHEMA own AUTHORIZATION client;";
        let pair = pair_with(&format!("{prelude} {login} {SPY} {LEAVE_IN_SESSION}")).await;
        // As a replicated trigger it is muted, and could not try to run at commit.
        run_locally(&pair, Side::New, "ALTER TABLE own.deferred ENABLE REPLICA TRIGGER later");
        let within =
            "ALTER TABLE own.m ADD CHECK (own.leave_in_session()); CREATE INDEX ON own.m (own.indexed(id));";
        skip(&pair, &format!("{login} {within}"));
        record_gap(&pair);
        catch_up(&pair).await.unwrap();
        let found = "SELECT to_regrole('escaped') IS NULL, last_value FROM own.calls";
        assert_eq!(pair.new.sql("app", found).trim(), "t|2");
        assert_eq!(tags(&pair, "outcome <> 'done'"), "");
    });
}

#[test]
fn ddl_that_cannot_be_repaired_stays_listed() {
    scenario("gaps::ddl_that_cannot_be_repaired_stays_listed", async || {
        let pair = pair_with(
            "CREATE TABLE m (id int PRIMARY KEY); CREATE MATERIALIZED VIEW total AS SELECT random(); \
             ALTER TABLE m ADD lost int; CREATE VIEW lost AS SELECT 1; CREATE TABLE lost_table (id int PRIMARY KEY);",
        )
        .await;
        resync_automatically(&pair);
        // The publisher becomes like a promoted standby that never received the last three statements.
        let script = format!(
            "GRANT SELECT ON t TO other; REFRESH MATERIALIZED VIEW total; SET pgleap.local = internal; \
             ALTER TABLE m DROP lost; DROP VIEW lost; DROP TABLE lost_table; DELETE FROM {TAG}.ddl WHERE statement ~ 'lost';"
        );
        skip(&pair, &script);
        run_locally(&pair, Side::New, &format!("ALTER SUBSCRIPTION {TAG} ENABLE"));
        pair.old.sql("app", "REVOKE SELECT ON t FROM other");
        arrived(&pair, Side::Old, "a statement before the gap is detected");
        record_gap(&pair);

        let error = catch_up(&pair).await.unwrap_err();
        assert!(error.evidence.concat().contains("lost_table: the publisher has no such table"), "{error:?}");
        run_locally(&pair, Side::New, "DROP TABLE lost_table");
        catch_up(&pair).await.unwrap();
        assert_eq!(tags(&pair, &format!("outcome = '{LOST}'")), "CREATE TABLE, CREATE VIEW");
        let others = format!("outcome NOT IN ('done', '{LOST}')");
        assert_eq!(tags(&pair, &others), "GRANT, REFRESH MATERIALIZED VIEW");
        assert_eq!(pair.new.sql("app", "SELECT has_table_privilege('other', 't', 'SELECT')").trim(), "f");
        pair.old.sql("app", "REFRESH MATERIALIZED VIEW total");
        arrived(&pair, Side::Old, "the next refresh");
        assert_eq!(tags(&pair, &others), "GRANT");
    });
}

#[test]
fn gap_stays_open_until_a_differing_table_is_resynchronized_manually() {
    scenario("gaps::gap_stays_open_until_a_differing_table_is_resynchronized_manually", async || {
        let pair =
            pair_with("CREATE TABLE m (id int PRIMARY KEY); CREATE TABLE gone (id int PRIMARY KEY)").await;
        skip(&pair, "INSERT INTO m VALUES (1); SET pgleap.local = internal; DROP TABLE gone");
        record_gap(&pair);
        let error = catch_up(&pair).await.unwrap_err();
        assert!(error.is(Code::ResyncFailed) && error.evidence.concat().contains("differs"), "{error:?}");
        assert_eq!(tags(&pair, "outcome = 'pending' AND tag = 'GAP'"), "GAP");
        run_locally(&pair, Side::New, "DROP TABLE gone");
        resync(&pair, Side::New, &["m"]).await.unwrap();
        catch_up(&pair).await.unwrap();
        check_same(&pair, Side::Old, "after the repair");
    });
}

#[test]
fn gap_that_opens_in_the_last_moment_stops_any_switchover() {
    scenario("gaps::gap_that_opens_in_the_last_moment_stops_any_switchover", async || {
        let pair = pair().await;
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        pair.old
            .sql("app", &format!("UPDATE {TAG}.marker SET mark = mark + 2 WHERE side = 'old, heartbeats'"));
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        let error = pair.settle_with(&token, &fenced, false).await.unwrap_err();
        assert!(error.is(Code::DdlNotReplicated) && error.message.contains("gap"), "{error}");
    });
}

/// Skips a script and a heartbeat, and returns the tables that the repair has compared.
async fn compared_after_skipping(pair: &Pair, script: &str) -> String {
    let heartbeat = beat(TAG, "old");
    pair.old.sql("app", &heartbeat);
    arrived(pair, Side::Old, "the last heartbeat");
    let started = pair.new.sql("app", "SELECT now()");
    skip(pair, &format!("{script}; {heartbeat};"));
    run_locally(pair, Side::New, &format!("ALTER SUBSCRIPTION {TAG} ENABLE"));
    pair.old.sql("app", &heartbeat);
    pair.new.until("app", &format!("SELECT {TAG}.gap() IS NOT NULL"));
    catch_up(pair).await.unwrap();
    check_same(pair, Side::Old, script);
    let sql = format!(
        "SELECT string_agg(DISTINCT replace(settings ->> 'table', 'public.', ''), ' ') FROM {TAG}.ddl \
         WHERE tag IN ('COMPARE', 'RESYNC') AND at > '{started}'"
    );
    pair.new.sql("app", &sql).trim().to_owned()
}

#[test]
fn only_tables_of_the_skipped_transactions_are_compared() {
    scenario("gaps::only_tables_of_the_skipped_transactions_are_compared", async || {
        let create = |name| format!("CREATE TABLE {name} (id int); INSERT INTO {name} VALUES (0);");
        let pair = pair_with(&["aborted", "early", "emptied", "nested", "quiet"].map(create).concat()).await;
        resync_automatically(&pair);
        pair.old.sql("app", "SELECT pg_create_physical_replication_slot('keeps_wal', true)");
        pair.old.sql("app", &format!("{}; CHECKPOINT", record_positions(TAG)));
        pair.old.sql("app", "BEGIN; SAVEPOINT s; INSERT INTO early VALUES (1); PREPARE TRANSACTION 'early'");
        pair.old.sql("app", "INSERT INTO quiet VALUES (1); SELECT pg_switch_wal(); CHECKPOINT");
        let script = "COMMIT PREPARED 'early'; BEGIN; LOCK emptied; SAVEPOINT s; TRUNCATE emptied; COMMIT; \
            BEGIN; SAVEPOINT a; INSERT INTO aborted VALUES (1); ROLLBACK TO a; INSERT INTO nested VALUES (1); COMMIT";
        assert_eq!(compared_after_skipping(&pair, script).await, "early emptied nested");

        // The WAL names a file that no longer belongs to the table.
        let script = "INSERT INTO nested VALUES (2); VACUUM FULL nested";
        assert!(compared_after_skipping(&pair, script).await.contains("quiet"));
    });
}
