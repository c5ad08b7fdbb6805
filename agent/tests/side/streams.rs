//! The tables of a database are split over several subscriptions, and folded into one again.

use pgleap_common::slot::SlotName;
use pgleap_common::statements::ddl::maintain;
use pgleap_common::stream::Stream;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::subscriptions;
use pgleap_proto::traffic::{ArmTargetRequest, Side};

use crate::ddl::{arrived, check_same, identities, run_locally};
use crate::handover::pair_with;
use crate::pair::{Pair, TAG, other};
use crate::resync::resync;
use crate::scenario;

/// Without a key, a repeated change shows as a second row.
const SCHEMA: &str = "CREATE TABLE parent (id serial PRIMARY KEY); CREATE TABLE child (id int REFERENCES parent); \
    CREATE TABLE log (id int); ALTER TABLE child REPLICA IDENTITY FULL; ALTER TABLE log REPLICA IDENTITY FULL";
const TABLES: [&str; 3] = ["parent", "child", "log"];
const WRITE: &str = "INSERT INTO parent DEFAULT VALUES; INSERT INTO child (id) VALUES (lastval()); INSERT INTO log (id) VALUES (lastval())";

async fn pair() -> Pair {
    let pair = pair_with(SCHEMA).await;
    identities(&pair);
    pair
}

/// Gives each table a stream of its own.
fn split(pair: &Pair, writer: Side) {
    let (publisher, database) = (pair.server(writer), &pair.cluster.databases[0]);
    let slot = if writer == Side::Old { &database.forward_slot } else { &database.reverse_slot };
    let copies = "FROM pg_replication_slots WHERE slot_name ~ 'of3$'";
    // As the monitor does. It sends the owners of new objects, which counts as DDL.
    publisher.sql("app", &maintain(TAG, true));
    arrived(pair, writer, "before the split");
    publisher.until("app", &format!("SELECT count(*) = 0 {copies} AND active"));
    publisher.sql("app", &format!("SELECT pg_drop_replication_slot(slot_name) {copies}"));
    for copy in Stream::all(3).map(|stream| SlotName::Stream(slot, stream).to_string()) {
        publisher.sql("app", &format!("SELECT pg_copy_logical_replication_slot('{slot}', '{copy}')"));
    }
    run_locally(
        pair,
        other(writer),
        &format!("SELECT {TAG}.split(3, '{{parent, child, log}}'::regclass[], '{{1, 2, 3}}')"),
    );
    publisher.until("app", &format!("SELECT count(*) = 3 {copies} AND active"));
    publisher.sql("app", WRITE);
    arrived(pair, writer, "after the split");
}

/// Holds one table's stream back until the session is dropped, and lets the others get ahead of it.
async fn hold_back(pair: &Pair, writer: Side, table: &str) -> Session {
    let (publisher, subscriber) = (pair.server(writer), pair.server(other(writer)));
    let session = sql::connect(&subscriber.node, "app").await.unwrap();
    session.batch_execute(&format!("BEGIN; SELECT FROM public.{table} FOR UPDATE")).await.unwrap();
    let marks = format!("SELECT sum(mark) FROM {TAG}.marker");
    let before = subscriber.sql("app", &marks);
    publisher.sql("app", &format!("UPDATE {table} SET id = id"));
    publisher.sql("app", WRITE);
    publisher.sql("app", &format!("UPDATE {TAG}.marker SET mark = mark + 1 WHERE side = 'old'"));
    let id = publisher.sql("app", &format!("{WRITE} RETURNING id"));
    for ahead in TABLES.iter().filter(|ahead| **ahead != table) {
        subscriber.until("app", &format!("SELECT max(id) = {id} FROM {ahead}"));
    }
    assert_eq!(subscriber.sql("app", &marks), before, "the marker is ahead of table {table}");
    session
}

async fn fold(pair: &Pair, subscriber: Side) {
    subscriptions::fold(&sql::connect(&pair.server(subscriber).node, "app").await.unwrap(), TAG)
        .await
        .unwrap();
}

#[test]
fn fold_applies_each_change_once() {
    scenario("streams::fold_applies_each_change_once", async || {
        let pair = pair().await;
        for writer in [Side::Old, Side::New] {
            let subscriber = pair.server(other(writer));
            let stops = || subscriber.log().matches("until the streams have been folded").count();
            for (slowest, statements) in TABLES.into_iter().rev().zip([
                "TRUNCATE parent CASCADE",
                "ALTER TABLE log ADD v float DEFAULT random(); UPDATE log SET v = 1; ALTER TABLE log DROP v",
                "ALTER TABLE child RENAME TO gone; CREATE TABLE child (id int REFERENCES parent); DROP TABLE gone",
            ]) {
                split(&pair, writer);
                let (held, before) = (hold_back(&pair, writer, slowest).await, stops());
                pair.server(writer).sql("app", &format!("{WRITE}; {statements}; {WRITE}"));
                crate::support::eventually("a stream stops", async || stops() > before).await;
                // An interrupted fold changes nothing.
                run_locally(&pair, other(writer), &format!("BEGIN; SELECT {TAG}.fold(); ROLLBACK"));
                if slowest == "log" {
                    subscriber.restart("immediate");
                }
                fold(&pair, other(writer)).await;
                if slowest == "child" {
                    subscriber.restart("immediate");
                }
                drop(held);
                check_same(&pair, writer, statements);
            }
            split(&pair, writer);
            pair.switch(writer).await;
        }
        pair.old.sql("app", WRITE);
        check_same(&pair, Side::Old, "after the rollback");

        split(&pair, Side::Old);
        let session = sql::connect(&pair.new.node, "app").await.unwrap();
        session
            .batch_execute(&format!("ALTER SUBSCRIPTION {TAG} REFRESH PUBLICATION WITH (copy_data = false)"))
            .await
            .unwrap();
        fold(&pair, Side::New).await;
        assert_eq!(pair.new.sql("app", &format!("SELECT {TAG}.gap() IS NOT NULL")), "t\n");
    });
}

#[test]
fn switchover_and_resync_wait_for_the_slowest_stream() {
    scenario("streams::switchover_and_resync_wait_for_the_slowest_stream", async || {
        let pair = pair().await;
        split(&pair, Side::Old);
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        let held = hold_back(&pair, Side::Old, "log").await;
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        let settle = async {
            pair.settle(&token, &fenced).await.unwrap();
            assert_eq!(pair.new.sql("app", "SELECT count(*) FROM log"), "3\n");
        };
        let release = async {
            let sql = "SELECT n[1] = n[3] + 2 AND n[2] = n[1] FROM pg_seclabel, CAST(label AS int[]) AS n WHERE objoid = 0";
            crate::support::eventually("two streams have the mark", async || {
                held.query_one(sql, &[]).await.unwrap().get(0)
            })
            .await;
            held.batch_execute("ROLLBACK").await.unwrap();
        };
        tokio::join!(settle, release);
        for side in [Side::New, Side::Old] {
            pair.abort(&token, side, Side::Old).await.unwrap();
        }
        pair.old.sql("app", WRITE);
        check_same(&pair, Side::Old, "after the abort");

        split(&pair, Side::Old);
        run_locally(&pair, Side::New, "ALTER TABLE log ADD here int; ALTER TABLE log DROP here");
        pair.old.sql("app", WRITE);
        check_same(&pair, Side::Old, "after local DDL");

        pair.old.sql("app", "ALTER TABLE child ADD v int");
        let armed = pair.arm_source(&pair.token(), Side::Old).await.unwrap();
        let request = ArmTargetRequest {
            cluster: Some(pair.cluster.clone()),
            side: Side::New.into(),
            sequences: armed.sequences,
            handover_options: Some(pair.handover_options.clone()),
            handover: armed.handover,
            max_lag_bytes: 1 << 24,
            wait_ms: 2_000,
            ..ArmTargetRequest::default()
        };
        println!(
            "{}",
            pair.sides
                .arm_target(pair.token(), request)
                .await
                .expect_err("clients would wait for stopped streams")
        );
        fold(&pair, Side::New).await;

        split(&pair, Side::Old);
        run_locally(&pair, Side::New, "DELETE FROM log");
        assert_eq!(resync(&pair, Side::New, &["log"]).await.unwrap().differing, []);
        pair.old.sql("app", WRITE);
        check_same(&pair, Side::Old, "after the resynchronization");

        pair.old.sql("app", "CREATE TRIGGER always BEFORE UPDATE ON log FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger(); \
            ALTER TABLE log ENABLE REPLICA TRIGGER always; CREATE FUNCTION known(int) RETURNS boolean LANGUAGE sql RETURN $1 IN (TABLE parent); \
            ALTER TABLE log ADD CONSTRAINT known CHECK (known(id))");
        arrived(&pair, Side::Old, "the constraint");
        assert_eq!(
            pair.new.sql("app", &format!("SELECT {TAG}.split_obstacle(3)")),
            "constraint known may read other tables\n"
        );
    });
}
