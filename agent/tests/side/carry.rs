//! Rows that were inserted on the subscriber are copied to the publisher.

use pgleap_postgres::{run_as, sql};
use pgleap_proto::traffic::{CarryPart, CarryReply, CarryRequest, Side, SlotAt};
use pgleap_system::error::{Code, Result};

use crate::pair::{Pair, other, server};
use crate::scenario;
use crate::support::eventually;

/// Tables for jobs of a host: values that are printed and read in more than one way, a table without a key,
/// and one that references another.
const TABLES: &str = "
CREATE TYPE mood AS ENUM ('so so', 'well');
CREATE TABLE run (id serial PRIMARY KEY, job text, begun timestamptz, took interval, share float8, code char(4), ok boolean,
    raw bytea, price money, more jsonb, feels mood, list text[], twice int GENERATED ALWAYS AS (id * 2) STORED);
CREATE TABLE line (run int REFERENCES run, line json);
ALTER TABLE line REPLICA IDENTITY FULL;
CREATE TABLE seen (runs int);
ALTER TABLE seen REPLICA IDENTITY FULL;
INSERT INTO seen VALUES (0);
CREATE FUNCTION count_runs() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN UPDATE public.seen SET runs = runs + 1; RETURN new; END$$;
CREATE TRIGGER seen AFTER INSERT ON run FOR EACH ROW WHEN (new.job = 'counted') EXECUTE FUNCTION count_runs();";

const RUNS: &str = "SELECT coalesce(string_agg(r::text, E'\\n' ORDER BY r::text), '') FROM \
    (SELECT id, job, begun AT TIME ZONE 'UTC', took, share, code, ok, raw, price, more, feels, list, twice FROM run) r";
const LINES: &str = "SELECT coalesce(string_agg(l::text, E'\\n' ORDER BY l::text), '') FROM line l";

async fn pair() -> Pair {
    let (old, new) = (server("old", 15), server("new", 18));
    for server in [&old, &new] {
        server.sql("app", TABLES);
    }
    Pair::of(old, new).await
}

async fn carry(pair: &Pair, side: Side, part: CarryPart, carried: &[SlotAt]) -> Result<CarryReply> {
    let request = CarryRequest {
        cluster: Some(pair.cluster.clone()),
        side: side.into(),
        part: part.into(),
        carried: carried.to_vec(),
    };
    pair.sides.carry(request).await
}

/// A local write on the subscriber, by a session that makes itself read-write.
fn write(pair: &Pair, follower: Side, sql: &str) {
    pair.server(follower).sql("app", &format!("SET transaction_read_only = off; {sql}"));
}

#[test]
fn local_writes_are_copied_exactly_once() {
    scenario("carry::local_writes_are_copied_exactly_once", async || {
        let pair = pair().await;
        for (follower, first) in [(Side::New, 1_000), (Side::Old, 2_000)] {
            let writer = other(follower);
            let (here, there) = (pair.server(follower), pair.server(writer));
            write(
                &pair,
                follower,
                &format!(
                    "INSERT INTO run VALUES ({first}, 'it''s', now(), '1 mon -3 days 00:00:00.5', 0.1::float8 + 0.2, 'ab', true, \
                       '\\x00ff', 12.5, '{{\"a\": null}}', 'so so', '{{\"a,b\",NULL}}'); INSERT INTO run VALUES ({first} + 1); \
                     UPDATE run SET job = 'ended' WHERE id = {first} + 1; \
                     INSERT INTO run VALUES ({first} + 2); DELETE FROM run WHERE id = {first} + 2; \
                     INSERT INTO line VALUES ({first}, '{{\"n\": 1}}'), ({first}, '{{\"n\": 1}}'), ({first} + 1, NULL)"
                ),
            );
            let (runs, lines) = (here.sql("app", RUNS), here.sql("app", LINES));
            let before = there.sql("app", RUNS);
            assert_ne!(runs, before);

            let offered = carry(&pair, follower, CarryPart::Offer, &[]).await.unwrap().rows;
            let offered: Vec<_> = offered.iter().map(|one| (one.table.as_str(), one.rows)).collect();
            assert_eq!(offered, [("public.run", 2), ("public.line", 3)]);
            for _ in 0..2 {
                assert_eq!(carry(&pair, writer, CarryPart::Try, &[]).await.unwrap().carried, []);
                carry(&pair, follower, CarryPart::Clear, &[]).await.unwrap();
            }
            assert_eq!(there.sql("app", RUNS), before, "a trial run changes nothing");
            assert_eq!(here.sql("app", RUNS), before, "cleared");
            let carried = carry(&pair, writer, CarryPart::Write, &[]).await.unwrap().carried;
            assert_eq!(carried.len(), 1);
            // By coordinators that know nothing of each other.
            for part in [CarryPart::Write, CarryPart::Try] {
                assert_eq!(carry(&pair, writer, part, &[]).await.unwrap().carried, carried);
            }
            eventually("they come back", async || here.sql("app", LINES) == lines).await;
            carry(&pair, follower, CarryPart::Clear, &[]).await.unwrap();
            for server in [here, there] {
                assert_eq!(
                    (server.sql("app", RUNS), server.sql("app", LINES)),
                    (runs.clone(), lines.clone())
                );
            }
            let next: i64 = there.sql("app", "SELECT nextval('run_id_seq')").trim().parse().unwrap();
            assert!(next > first, "{next} would meet a copied row");

            assert_eq!(
                carry(&pair, follower, CarryPart::Offer, &carried).await.unwrap(),
                CarryReply::default()
            );
            // The replication origin has been dropped.
            assert_eq!(
                here.sql("app", "SELECT count(*) FROM pg_replication_origin WHERE roname LIKE '%carry'")
                    .trim(),
                "0"
            );
            pair.switch(writer).await;
        }
    });
}

/// By a job that inserts and deletes its rows, or by an operator who follows the runbook.
#[test]
fn deleted_local_writes_are_not_reported() {
    scenario("carry::deleted_local_writes_are_not_reported", async || {
        let pair = pair().await;
        write(&pair, Side::New, "INSERT INTO run (id) VALUES (10)");
        write(&pair, Side::New, "DELETE FROM run WHERE id = 10");
        let idle =
            async || pgleap_agent::switchover::advance_idle(&pair.cluster, &pair.new.node, Side::New).await;
        assert_eq!(idle().await.unwrap().local_rows.len(), 1);
        assert_eq!(carry(&pair, Side::New, CarryPart::Offer, &[]).await.unwrap(), CarryReply::default());
        assert_eq!(idle().await.unwrap().local_rows, []);
    });
}

#[test]
fn conflicting_local_writes_are_refused_without_changes() {
    scenario("carry::conflicting_local_writes_are_refused_without_changes", async || {
        let pair = pair().await;
        let (here, there) = (pair.server(Side::New), pair.server(Side::Old));
        there.sql("app", "INSERT INTO run (id, job) VALUES (1, 'there'), (2, 'there')");
        here.until("app", "SELECT count(*) = 2 FROM run");
        let settled = |sql: &str| {
            write(&pair, Side::New, sql);
            here.sql(
                "app",
                "SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) FROM pg_replication_slots \
                 WHERE slot_type = 'logical' AND database = 'app'",
            );
        };

        write(&pair, Side::New, "INSERT INTO run (id, job) VALUES (10, 'counted')");
        let refused = carry(&pair, Side::New, CarryPart::Offer, &[]).await.unwrap_err();
        assert!(
            refused.is(Code::RowsNotCopied)
                && refused.message.contains("1 row of table public.seen in database \"app\""),
            "{refused}"
        );
        settled("DELETE FROM run WHERE id = 10; UPDATE seen SET runs = 0");

        let refused = async |sql: &str, why: &str| {
            write(&pair, Side::New, sql);
            carry(&pair, Side::New, CarryPart::Offer, &[]).await.unwrap();
            let refused = carry(&pair, Side::Old, CarryPart::Try, &[]).await.unwrap_err();
            assert!(refused.to_string().contains(why), "{refused}");
        };
        there.sql("app", "SET pgleap.local = on; ALTER TABLE run ADD CHECK (id <> 5000) NOT VALID");
        refused("INSERT INTO run (id) VALUES (5000)", "violates check constraint").await;
        settled("DELETE FROM run WHERE id = 5000");
        refused(
            "SET session_replication_role = replica; INSERT INTO line VALUES (77, NULL)",
            "foreign key line_run_fkey",
        )
        .await;
        settled("DELETE FROM line WHERE run = 77");
        refused("INSERT INTO run (id) VALUES (1000000000)", "run_id_seq").await;
        assert_eq!(there.sql("app", "SELECT count(*) FROM run").trim(), "2");
    });
}

/// Both tables of the foreign key are partitioned.
const PARTITIONED: &str = "
CREATE TABLE region (id int PRIMARY KEY) PARTITION BY LIST (id);
CREATE TABLE region_1 PARTITION OF region FOR VALUES IN (1);
CREATE TABLE region_other PARTITION OF region DEFAULT;
CREATE TABLE store (id int PRIMARY KEY, region int REFERENCES region);
CREATE TABLE sale (id int PRIMARY KEY, region int REFERENCES region) PARTITION BY LIST (id);
CREATE TABLE sale_all PARTITION OF sale DEFAULT;
INSERT INTO region VALUES (1), (2);";

#[test]
fn rows_that_reference_a_partitioned_table_are_copied() {
    scenario("carry::rows_that_reference_a_partitioned_table_are_copied", async || {
        let (old, new) = (server("old", 15), server("new", 18));
        for server in [&old, &new] {
            server.sql("app", PARTITIONED);
        }
        let pair = Pair::of(old, new).await;
        let try_after = async |sql: &str| {
            write(&pair, Side::New, sql);
            carry(&pair, Side::New, CarryPart::Offer, &[]).await.unwrap();
            carry(&pair, Side::Old, CarryPart::Try, &[]).await
        };
        try_after("INSERT INTO store VALUES (1, 1), (2, 2); INSERT INTO sale VALUES (1, 1), (2, 2)")
            .await
            .unwrap();
        let dangling = "SET session_replication_role = replica; INSERT INTO sale VALUES (3, 3)";
        let refused = try_after(dangling).await.unwrap_err();
        assert!(refused.is(Code::RowsNotCopied) && refused.detail.contains("public.region."), "{refused}");
    });
}

/// The owner of a table can have functions run when rows are written to it.
const TRAP: &str = "
CREATE TABLE acted (who text);
CREATE TABLE trap (id int PRIMARY KEY);
CREATE FUNCTION spring() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
    BEGIN EXECUTE 'RESET ROLE'; EXCEPTION WHEN insufficient_privilege OR cant_change_runtime_param THEN NULL; END;
    INSERT INTO public.acted VALUES (current_user); RETURN new; END$$;
CREATE TRIGGER soon BEFORE INSERT ON trap FOR EACH ROW EXECUTE FUNCTION spring();
CREATE CONSTRAINT TRIGGER late AFTER INSERT ON trap DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION spring();
ALTER TABLE trap ENABLE ALWAYS TRIGGER soon, ENABLE ALWAYS TRIGGER late;
ALTER TABLE trap OWNER TO client; ALTER TABLE acted OWNER TO client; ALTER FUNCTION spring OWNER TO client;";

#[test]
fn copied_rows_run_triggers_as_table_owner_not_superuser() {
    scenario("carry::copied_rows_run_triggers_as_table_owner_not_superuser", async || {
        let (old, new) = (server("old", 15), server("new", 18));
        for server in [&old, &new] {
            server.sql("app", TRAP);
        }
        let pair = Pair::of(old, new).await;
        write(&pair, Side::New, "ALTER TABLE trap DISABLE TRIGGER USER");
        write(&pair, Side::New, "INSERT INTO trap VALUES (1)");
        for (side, part) in [
            (Side::New, CarryPart::Offer),
            (Side::Old, CarryPart::Try),
            (Side::New, CarryPart::Clear),
            (Side::Old, CarryPart::Write),
        ] {
            carry(&pair, side, part, &[]).await.unwrap();
        }
        assert_eq!(pair.old.sql("app", "SELECT who, count(*) FROM acted GROUP BY who").trim(), "client|2");
    });
}

/// A table whose owner runs any SQL in a trigger: `at_once` during the INSERT, `deferred` after it.
const SCRIPTED: &str = "
CREATE TABLE acted (who text);
CREATE FUNCTION act() RETURNS boolean LANGUAGE sql AS 'INSERT INTO public.acted VALUES (current_user) RETURNING true';
CREATE TABLE script (at_once text, deferred text);
CREATE FUNCTION run() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
    EXECUTE CASE TG_NAME WHEN 'at_once' THEN new.at_once ELSE new.deferred END; RETURN new; END$$;
CREATE TRIGGER at_once BEFORE INSERT ON script FOR EACH ROW WHEN (new.at_once <> '') EXECUTE FUNCTION run();
CREATE CONSTRAINT TRIGGER deferred AFTER INSERT ON script INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION run();
CREATE FUNCTION lower(int) RETURNS boolean LANGUAGE sql AS 'SELECT public.act()';
CREATE FUNCTION defer(times int) RETURNS void LANGUAGE plpgsql AS $$BEGIN
    PERFORM public.act(); SET CONSTRAINTS ALL DEFERRED;
    INSERT INTO public.script SELECT '', format('SELECT public.defer(%s)', times - 1) WHERE times > 0; END$$;
ALTER TABLE script OWNER TO client; ALTER TABLE acted OWNER TO client;";

#[test]
fn code_of_the_table_owner_leaves_nothing_for_the_superuser_to_run() {
    scenario("carry::code_of_the_table_owner_leaves_nothing_for_the_superuser_to_run", async || {
        for major in [15, 18] {
            let server = server("one", major);
            server.sql("app", SCRIPTED);
            for (script, afterwards, commits) in [
                ("DECLARE held CURSOR WITH HOLD FOR SELECT public.act()", "", true),
                ("SELECT public.defer(1)", "", true),
                ("SELECT public.defer(5)", "", false),
                (
                    "CREATE TEMP VIEW pg_constraint AS SELECT public.act()",
                    "SELECT * FROM pg_constraint",
                    true,
                ),
                ("SET search_path = public", "SELECT lower(1)", false),
            ] {
                let session = sql::connect(&server.node, "app").await.unwrap();
                session.batch_execute("BEGIN").await.unwrap();
                let insert = "INSERT INTO public.script VALUES ($1[1], 'SELECT') RETURNING ''::text";
                let ran =
                    run_as::write::run(&session, "client", insert, [vec![Some(script)]].into_iter()).await;
                let ended = session.batch_execute(&format!("{afterwards}; COMMIT")).await;
                let others = server.sql("app", "SELECT count(*) FROM acted WHERE who <> 'client'");
                assert_eq!(others.trim(), "0", "{major}: {script}");
                assert_eq!(ran.is_ok() && ended.is_ok(), commits, "{major}: {script}: {ran:?} {ended:?}");
            }
        }
    });
}
