//! Logical consumers that have several sessions, poll with SQL functions, or are down.

use pgleap_postgres::{neighbors, sql, unread};
use pgleap_proto::traffic::Side;
use pgleap_system::error::Code;
use tokio_postgres::Client;

use crate::client::connect_as;
use crate::handover::pair_with;
use crate::pair::{Pair, TAG, other, server};
use crate::postgres::Cluster;
use crate::scenario;
use crate::support::eventually;

const SCHEMA: &str = "CREATE TABLE feed (n int PRIMARY KEY); CREATE TABLE unpublished (n int PRIMARY KEY); \
    GRANT ALL ON feed TO PUBLIC; CREATE PUBLICATION \"fe,ed ☃\" FOR TABLE feed";
const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots WHERE slot_name !~ '^pgleap'";
const POLL: &str =
    "SELECT FROM pg_logical_slot_get_changes('cdc', NULL, NULL) WHERE data ^@ 'table public.feed'";

fn create_slot(server: &Cluster, name: &str, plugin: &str) {
    server.sql("app", &format!("SELECT pg_create_logical_replication_slot('{name}', '{plugin}')"));
}

async fn session(server: &Cluster, role: &str, application: &str) -> Client {
    let client = connect_as(&server.node, role, "app").await.unwrap();
    client.batch_execute(&format!("SET application_name = '{application}'")).await.unwrap();
    client
}

/// Returns when the fence has terminated the session.
async fn terminated(client: &Client) {
    client.batch_execute("SELECT pg_sleep(200)").await.unwrap_err();
}

/// Switches over from the old cluster, and runs `work` while it is being fenced.
async fn switch_during(pair: &Pair, before: impl AsyncFnOnce(), work: impl Future<Output = ()>) {
    let token = pair.token();
    pair.arm(&token, Side::Old).await.unwrap();
    before().await;
    let (fenced, ()) = tokio::join!(async { pair.fence(&token, 60_000).await.unwrap() }, work);
    let settled = pair.settle(&token, &fenced).await.unwrap();
    pair.seal(&token, fenced.lsn).await.unwrap();
    pair.lead(&token, Side::New).await.unwrap();
    pair.follow(&token, Side::Old, &settled.positions).await.unwrap();
}

#[test]
fn slot_with_nothing_unread_moves() {
    scenario("consumers::slot_with_nothing_unread_moves", async || {
        let pair = pair_with(&format!("{SCHEMA}; CREATE PUBLICATION everything FOR ALL TABLES")).await;
        create_slot(&pair.old, "cdc", "test_decoding");
        create_slot(&pair.old, "down", "pgoutput");
        // As a permanent slot of Patroni.
        create_slot(&pair.new, "down", "pgoutput");
        for source in [Side::Old, Side::New, Side::Old] {
            let heartbeat = format!(
                "UPDATE {TAG}.marker SET at = now() WHERE side = lower('{source:?}'); \
                 SELECT pg_logical_emit_message(true, 'pgleap', '')"
            );
            sql::connect(&pair.server(source).node, "app")
                .await
                .unwrap()
                .batch_execute(&heartbeat)
                .await
                .unwrap();
            pair.switch(source).await;
            assert_eq!(
                [source, other(source)].map(|side| pair.server(side).sql("app", SLOTS)),
                ["0\n", "2\n"]
            );
        }
        pair.new.sql("app", "INSERT INTO feed VALUES (1)");
        assert_eq!(session(&pair.new, "other", "").await.execute(POLL, &[]).await.unwrap(), 1);
    });
}

#[test]
fn unread_change_keeps_its_slot() {
    scenario("consumers::unread_change_keeps_its_slot", async || {
        let pair = pair_with(SCHEMA).await;
        let (old, agent) = (&pair.old, sql::connect_any(&pair.old.node).await.unwrap());
        let inspect = async || {
            let mut consumers = neighbors::consumers(&agent).await.unwrap();
            unread::inspect(&old.node, &agent, &mut consumers).await;
            consumers.remove(0)
        };
        for plugin in ["pgoutput", "test_decoding"] {
            let is_decoded = plugin == "test_decoding";
            for (change, is_unread) in [
                ("INSERT INTO feed VALUES (1)", true),
                ("TRUNCATE feed", true),
                ("SELECT pg_logical_emit_message(false, 'pgleap2', '')", is_decoded || old.node.major >= 14),
                ("INSERT INTO unpublished SELECT count(*) FROM unpublished", is_decoded),
            ] {
                create_slot(old, "cdc", plugin);
                let (token, before) = (pair.token(), inspect().await);
                assert!(before.may_drain);
                pair.arm(&token, Side::Old).await.unwrap();
                old.sql("app", change);
                let in_pause = pair.fence(&token, 60_000).await.err();
                pair.abort(&pair.token(), Side::Old, Side::Old).await.unwrap();
                for error in [in_pause, pair.arm(&pair.token(), Side::Old).await.err()] {
                    let is_refused =
                        error.as_ref().map(|error| error.is(Code::HandoverFailed) && error.timed_out);
                    assert_eq!(is_refused, is_unread.then_some(true), "{plugin}, {change}: {error:?}");
                }
                let after = inspect().await;
                assert_eq!(
                    (after.confirmed_lsn, after.may_drain),
                    (before.confirmed_lsn, !is_unread || old.node.major < 12)
                );
                old.sql("app", "SELECT pg_drop_replication_slot('cdc')");
            }
        }

        // The consumer may belong to the subscriber's slot.
        create_slot(&pair.new, "cdc", "pgoutput");
        old.sql("app", "INSERT INTO feed VALUES (1)");
        pair.new.until("app", "SELECT count(*) = 1 FROM feed");
        create_slot(old, "cdc", "pgoutput");
        assert!(pair.arm(&pair.token(), Side::Old).await.unwrap_err().is(Code::HandoverFailed));
    });
}

#[test]
fn change_in_a_former_publication_keeps_its_slot() {
    scenario("consumers::change_in_a_former_publication_keeps_its_slot", async || {
        let pair = pair_with(&format!("{SCHEMA}; CREATE TABLE log (line text)")).await;
        // As before the operation, nothing records these statements.
        let run = |sql: &str| pair.old.sql("app", &format!("SET pgleap.local = internal; {sql}"));
        create_slot(&pair.old, "cdc", "pgoutput");
        let mut moved = Vec::new();
        for change in [
            "DROP PUBLICATION former",
            "DROP PUBLICATION former; CREATE PUBLICATION former",
            "ALTER PUBLICATION former RENAME TO renamed",
            "ALTER PUBLICATION former DROP TABLE unpublished",
            "ALTER PUBLICATION former SET (publish = 'delete')",
        ] {
            run(
                "DROP PUBLICATION IF EXISTS former, renamed; CREATE PUBLICATION former FOR TABLE unpublished",
            );
            // Once no slot is older than a dropped publication, unpublished changes do not count.
            eventually("the slot can move", async || {
                run("SELECT pg_drop_replication_slot('cdc'), pg_logical_emit_message(true, 'pgleap', '')");
                create_slot(&pair.old, "cdc", "pgoutput");
                run("INSERT INTO log VALUES ('in no publication')");
                pair.arm(&pair.token(), Side::Old).await.is_ok()
            })
            .await;
            let token = pair.token();
            pair.arm(&token, Side::Old).await.unwrap();
            run("INSERT INTO unpublished SELECT count(*) FROM unpublished");
            run(change);
            pair.old.sql("app", "VACUUM pg_publication");
            let in_pause = pair.fence(&token, 60_000).await.err();
            pair.abort(&pair.token(), Side::Old, Side::Old).await.unwrap();
            let before = pair.arm(&pair.token(), Side::Old).await.err();
            for (when, error) in [("in the pause", in_pause), ("before it", before)] {
                if !error.is_some_and(|error| error.is(Code::HandoverFailed)) {
                    moved.push((change, when));
                }
            }
        }
        assert_eq!(moved, []);
    });
}

#[test]
fn pause_does_not_read_the_backlog_again() {
    scenario("consumers::pause_does_not_read_the_backlog_again", async || {
        let pair = pair_with(SCHEMA).await;
        create_slot(&pair.old, "cdc", "pgoutput");
        let mut position = String::new();
        for _ in 0..4 {
            position = pair.old.sql(
                "app",
                "INSERT INTO unpublished SELECT count(*) FROM unpublished RETURNING pg_current_wal_lsn()",
            );
            pair.old.sql("app", "CHECKPOINT");
        }
        pair.arm(&pair.token(), Side::Old).await.unwrap();
        let position = position.lines().next().unwrap();
        let copies = format!(
            "SELECT count(*) FROM pg_replication_slots WHERE temporary AND restart_lsn > '{position}'"
        );
        assert_eq!(pair.old.sql("app", &copies), if pair.old.node.major < 12 { "0\n" } else { "1\n" });
        pair.abort(&pair.token(), Side::Old, Side::Old).await.unwrap();
        pair.old.until("app", "SELECT NOT bool_or(temporary) FROM pg_replication_slots");
    });
}

#[test]
fn polling_consumer_drains_during_the_pause() {
    scenario("consumers::polling_consumer_drains_during_the_pause", async || {
        let pair = pair_with(SCHEMA).await;
        create_slot(&pair.old, "cdc", "test_decoding");
        let (poller, application) =
            (session(&pair.old, "other", "").await, session(&pair.old, "other", "").await);
        poller.execute(POLL, &[]).await.unwrap();
        let write = async || application.batch_execute("INSERT INTO feed VALUES (1)").await.unwrap();
        switch_during(&pair, write, async {
            terminated(&application).await;
            // It takes its time with a change that is confirmed already, and causes another one.
            poller.batch_execute("BEGIN; SELECT pg_sleep(0.5)").await.unwrap();
            assert_eq!(poller.execute(POLL, &[]).await.unwrap(), 1);
            poller
                .batch_execute(
                    "SELECT pg_sleep(0.5); INSERT INTO feed VALUES (2); COMMIT; SELECT pg_sleep(0.5)",
                )
                .await
                .unwrap();
            assert_eq!(poller.execute(POLL, &[]).await.unwrap(), 1);
        })
        .await;
        assert_eq!(pair.new.sql("app", "TABLE feed"), "1\n2\n");
        assert_eq!(session(&pair.new, "other", "").await.execute(POLL, &[]).await.unwrap(), 0);
    });
}

#[test]
fn other_session_of_a_consumer_stays_until_its_writes_are_read() {
    scenario("consumers::other_session_of_a_consumer_stays_until_its_writes_are_read", async || {
        let (pair, third) = (pair_with(SCHEMA).await, server("third", 15));
        third.sql("app", SCHEMA);
        let conninfo = format!(
            "host=127.0.0.1 port={} user=other dbname=app application_name=''Debezium Streaming''",
            pair.old.node.port
        );
        third.sql("app", &format!("CREATE SUBSCRIPTION cdc CONNECTION '{conninfo}' PUBLICATION \"fe,ed ☃\" WITH (copy_data = false)"));
        pair.old.until("app", "SELECT active FROM pg_replication_slots WHERE slot_name = 'cdc'");
        let own = session(&pair.old, "other", "Debezium General").await;
        let mut strangers = Vec::new();
        for (role, application) in
            [("other", "shop"), ("other", ""), ("client", "Debezium General"), ("follower", "cdc")]
        {
            strangers.push(session(&pair.old, role, application).await);
        }
        let delay = sql::connect(&third.node, "app").await.unwrap();
        let before = async || {
            delay.batch_execute("BEGIN; LOCK public.feed").await.unwrap();
            pair.old.sql("app", "INSERT INTO feed VALUES (1)");
        };
        switch_during(&pair, before, async {
            futures::future::join_all(strangers.iter().map(terminated)).await;
            own.batch_execute("INSERT INTO feed VALUES (2); SELECT lo_create(4711)").await.unwrap();
            own.batch_execute("BEGIN; INSERT INTO feed VALUES (3)").await.unwrap();
            delay.batch_execute("COMMIT").await.unwrap();
        })
        .await;
        own.batch_execute("COMMIT").await.unwrap_err();
        assert_eq!(
            [&pair.old, &pair.new, &third].map(|server| server.sql("app", "TABLE feed")),
            ["1\n2\n"; 3]
        );
        assert_eq!(pair.new.sql("app", "SELECT oid FROM pg_largeobject_metadata"), "4711\n");
    });
}

#[test]
fn consumer_that_keeps_writing_aborts_the_switchover() {
    scenario("consumers::consumer_that_keeps_writing_aborts_the_switchover", async || {
        let pair = pair_with(SCHEMA).await;
        create_slot(&pair.old, "cdc", "test_decoding");
        let (token, poller) = (pair.token(), session(&pair.old, "other", "cdc").await);
        pair.arm(&token, Side::Old).await.unwrap();
        pair.old.sql("app", "INSERT INTO feed VALUES (0)");
        let poll = format!("SELECT pg_sleep(0.2); {POLL}; INSERT INTO feed SELECT count(*) FROM feed");
        let keep_writing = async {
            while !poller.is_closed() {
                // On PostgreSQL 11, the slot may be in use.
                poller.batch_execute(&poll).await.ok();
            }
        };
        let error = tokio::select! {
            fenced = pair.fence(&token, 60_000) => fenced.unwrap_err(),
            () = keep_writing => panic!("the consumer was terminated"),
        };
        assert!(error.is(Code::HandoverFailed) && !error.timed_out, "{error}");
    });
}
