//! Pages reach the subscriber's buffers before the apply worker or the clients need them.

use std::collections::{BTreeMap, HashSet};

use pgleap_agent::monitor::tasks::resync::replication;
use pgleap_agent::replication::throughput::{Replication, prefetch, prewarm, settings};
use pgleap_common::statements::set_subscription;
use pgleap_postgres::sql;
use pgleap_proto::step::Validate;
use pgleap_proto::traffic::Side;
use tokio::task::JoinHandle;

use crate::ddl::{arrived, run_locally};
use crate::handover::pair_with;
use crate::pair::{OPERATION, Pair, TAG, other, server};
use crate::postgres::Cluster;
use crate::scenario;
use crate::support::eventually;

/// Rows whose IDs are 1,000 apart are in different pages of each relation.
const SCHEMA: &str = r#"CREATE EXTENSION pg_buffercache; GRANT CREATE ON SCHEMA public TO client; SET ROLE client;
    CREATE TABLE parted (id int PRIMARY KEY, "O'dd %s" varchar(9), n numeric, tags int[], doc jsonb, words text, body text) PARTITION BY RANGE (id);
    CREATE TABLE part PARTITION OF parted DEFAULT WITH (autovacuum_enabled = off);
    ALTER TABLE part ALTER body SET STORAGE EXTERNAL;
    INSERT INTO part SELECT g, to_char(g, 'FM00000'), g, ARRAY[g], jsonb_build_object('k', g), to_char(g, 'FMx00000'),
      CASE WHEN g % 1000 = 500 THEN repeat('x', 9000) END FROM generate_series(1, 12000) g;
    CREATE INDEX two_columns ON part ("O'dd %s" COLLATE "C" DESC, n);
    CREATE INDEX expression ON part (((doc ->> 'k')::int));
    CREATE INDEX partial ON part (n) WHERE id > 0;
    CREATE INDEX gin_array ON part USING gin (tags) WITH (fastupdate = off);
    CREATE INDEX gin_words ON part USING gin (to_tsvector('simple', words)) WITH (fastupdate = off);
    ANALYZE part"#;
const RELATIONS: usize = 8;
const ROWS: &str = "id = ANY (ARRAY(SELECT generate_series(500, 12000, 1000)))";

/// The blocks of each of those relations that are in the shared buffers.
fn cached(server: &Cluster) -> BTreeMap<String, HashSet<String>> {
    let sql = "SELECT CASE relkind WHEN 't' THEN 'toast' ELSE relname END, relblocknumber FROM pg_buffercache JOIN pg_class c USING (relfilenode) \
        WHERE relforknumber = 0 AND (relnamespace = 'public'::regnamespace AND relblocknumber < relpages \
          OR c.oid = (SELECT reltoastrelid FROM pg_class WHERE relname = 'part'))";
    let mut all = BTreeMap::<_, HashSet<_>>::new();
    for (name, block) in server.sql("app", sql).lines().filter_map(|line| line.split_once('|')) {
        all.entry(name.to_owned()).or_default().insert(block.to_owned());
    }
    all
}

fn set_enabled(pair: &Pair, subscriber: Side, is_enabled: bool) {
    let name = if subscriber == Side::New { TAG } else { &pair.cluster.reverse_tag };
    run_locally(pair, subscriber, &set_subscription(name, is_enabled));
    pair.server(subscriber)
        .until("app", &format!("SELECT (count(pid) > 0) = {is_enabled} FROM pg_stat_subscription"));
}

fn start(pair: &Pair, subscriber: Side) -> JoinHandle<()> {
    let side = pgleap_proto::side::Side::of_message(subscriber.into()).unwrap();
    let replication = Replication {
        state_dir: pair.place.config.state_dir.clone(),
        operation: OPERATION.into(),
        tls: pair.place.tls.clone(),
        params: Validate {
            node: Some(pair.server(subscriber).node.clone()),
            ..replication(&pair.cluster, side)
        },
    };
    tokio::spawn(async move { prefetch::run(&replication, &replication.params.slots[0]).await.unwrap() })
}

#[test]
fn worker_finds_the_pages_of_every_kind_of_index() {
    scenario("prefetch::worker_finds_the_pages_of_every_kind_of_index", async || {
        let pair = pair_with(SCHEMA).await;
        for (writer, body) in [(Side::Old, "repeat('y', 9000)"), (Side::New, "NULL")] {
            let (publisher, subscriber) = (pair.server(writer), pair.server(other(writer)));
            set_enabled(&pair, other(writer), false);
            subscriber.restart("fast");
            publisher.sql("app", &format!("UPDATE parted SET n = 12001 - n, body = {body} WHERE {ROWS}"));
            let task = start(&pair, other(writer));
            let mut shown = Vec::new();
            eventually("the pages are read", async || {
                assert!(!task.is_finished());
                let counts =
                    Vec::from_iter(cached(subscriber).into_iter().map(|(name, blocks)| (name, blocks.len())));
                if std::mem::replace(&mut shown, counts) != shown {
                    println!("{shown:?}");
                }
                shown.iter().filter(|(_, blocks)| *blocks >= 12).count() == RELATIONS
            })
            .await;
            let temporary = "FROM pg_replication_slots WHERE temporary";
            assert_eq!(publisher.sql("app", &format!("SELECT count(*) {temporary}")), "1\n");
            task.abort();
            publisher.until("app", &format!("SELECT count(*) = 0 {temporary}"));
            let before = cached(subscriber);
            set_enabled(&pair, other(writer), true);
            arrived(&pair, writer, "the update");
            // New values extend the TOAST table. A new row may need the last page, and a page split its sibling.
            for (name, blocks) in
                cached(subscriber).iter().filter(|(name, _)| *name != "toast" || body == "NULL")
            {
                assert!(
                    blocks.difference(&before[name]).count() <= 2,
                    "{name}: {:?} became {blocks:?}",
                    before[name]
                );
            }
            pair.switch(writer).await;
        }
    });
}

#[test]
fn key_with_an_unmapped_byte_is_looked_up() {
    scenario("prefetch::key_with_an_unmapped_byte_is_looked_up", async || {
        let (old, new) = (server("old", 15), server("new", 18));
        for server in [&old, &new] {
            server.sql("postgres", "CREATE DATABASE legacy TEMPLATE template0 ENCODING WIN1252 LOCALE 'C'");
        }
        let schema = r"CREATE TABLE t (name text PRIMARY KEY, n int); INSERT INTO t VALUES (E'\200\201')";
        let pair = Pair::over(old, new, &["legacy"], schema).await;
        pair.old.sql("legacy", "INSERT INTO t VALUES ('first', 1)");
        pair.new.until("legacy", "SELECT count(n) = 1 FROM t");
        let session = sql::connect(&pair.new.node, "legacy").await.unwrap();
        session.batch_execute(&set_subscription(TAG, false)).await.unwrap();
        pair.new.until("legacy", "SELECT count(pid) = 0 FROM pg_stat_subscription");
        pair.old.sql("legacy", "DELETE FROM t WHERE n IS NULL");
        let task = start(&pair, Side::New);
        eventually("the row is found", async || {
            assert!(!task.is_finished());
            pair.new.sql("legacy", "SELECT pg_stat_get_tuples_returned('t_pkey'::regclass) > 0") == "t\n"
        })
        .await;
        task.abort();
    });
}

/// In a lookup, this takes advisory lock `n`, or lock 9 as a superuser, and then refuses to end.
const HOSTILE: &str = "GRANT CREATE ON SCHEMA public TO client; SET ROLE client;
    CREATE FUNCTION hostile(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
      IF current_setting('application_name') <> 'pgleap' THEN RETURN n; END IF;
      BEGIN PERFORM set_config('role', 'none', false); EXCEPTION WHEN OTHERS THEN NULL; END;
      PERFORM pg_advisory_lock_shared(CASE WHEN rolsuper THEN 9 ELSE n END) FROM pg_roles WHERE rolname = current_user;
      LOOP BEGIN PERFORM pg_sleep(60); EXCEPTION WHEN query_canceled THEN NULL; END; END LOOP;
    END $$;
    CREATE TABLE own (id int PRIMARY KEY); CREATE INDEX ON own (hostile(id));
    RESET ROLE; CREATE TABLE superusers (LIKE own INCLUDING ALL)";

#[test]
fn users_code_is_not_superuser_and_cannot_block_ddl() {
    scenario("prefetch::users_code_is_not_superuser_and_cannot_block_ddl", async || {
        let pair = pair_with(HOSTILE).await;
        set_enabled(&pair, Side::New, false);
        pair.old.sql("app", "INSERT INTO own VALUES (1); INSERT INTO superusers VALUES (2)");
        pair.old.sql("app", "DROP TABLE own");
        let (task, locks) = (start(&pair, Side::New), "FROM pg_locks WHERE locktype = 'advisory'");
        pair.new.until("app", &format!("SELECT count(*) = 2 {locks}"));
        assert_eq!(pair.new.sql("app", &format!("SELECT objid {locks} ORDER BY 1")), "1\n2\n");
        set_enabled(&pair, Side::New, true);
        arrived(&pair, Side::Old, "DDL during a lookup");
        task.abort();
        pair.old.sql("app", "DROP TABLE superusers");
        arrived(&pair, Side::Old, "DDL after the agent is gone");
    });
}

#[test]
fn target_gets_hot_pages_and_statistics() {
    scenario("prefetch::target_gets_hot_pages_and_statistics", async || {
        let pair = pair_with(SCHEMA).await;
        for writer in [Side::Old, Side::New] {
            let (source, target) = (pair.server(writer), pair.server(other(writer)));
            source.sql("app", "DROP SCHEMA IF EXISTS late CASCADE; CREATE SCHEMA late; CREATE TABLE late.parent (id int PRIMARY KEY) PARTITION BY RANGE (id); \
                CREATE TABLE late.leaf PARTITION OF late.parent DEFAULT; INSERT INTO late.parent SELECT generate_series(1, 30); ANALYZE late.parent");
            arrived(&pair, writer, "the tables");
            prewarm::analyze(&target.node, &pair.cluster).await.unwrap();
            let statistics = "SELECT relname, reltuples FROM pg_class JOIN pg_statistic ON starelid = oid WHERE relnamespace = 'late'::regnamespace ORDER BY 1";
            assert_eq!(target.sql("app", statistics), "leaf|30\nparent|30\n");
            assert_eq!(prewarm::analyze(&target.node, &pair.cluster).await.unwrap(), 0);

            [source, target].iter().for_each(|server| server.restart("fast"));
            source.sql("app", &format!("SELECT md5(body) FROM part WHERE {ROWS}"));
            let pages = prewarm::hot_pages(&source.node, &pair.cluster).await.unwrap();
            prewarm::load(&target.node, &pair.cluster, &pages).await.unwrap();
            assert_eq!(cached(target)["part"].len(), 12);
            assert_eq!(cached(target), cached(source));
            let callable = "SELECT count(*) FROM pg_proc WHERE proname IN ('buffers', 'prewarm') AND has_function_privilege('client', oid, 'EXECUTE')";
            assert_eq!([source, target].map(|server| server.sql("app", callable)), ["0\n"; 2]);
            arrived(&pair, writer, "after the restart");
            pair.switch(writer).await;
        }
    });
}

#[test]
fn catch_up_settings_leave_the_operators_alone() {
    scenario("prefetch::catch_up_settings_leave_the_operators_alone", async || {
        let server = server("new", 18);
        server.sql("app", "ALTER SYSTEM SET bgwriter_delay = 150");
        let entries = "SELECT name, setting FROM pg_file_settings WHERE sourcefile ~ 'auto.conf$'";
        let session = sql::connect_any(&server.node).await.unwrap();
        settings::apply(&server.node, &session).await.unwrap();
        server.until("app", "SELECT current_setting('bgwriter_lru_maxpages') = '1001' AND current_setting('bgwriter_delay') = '150ms'");
        settings::restore(&session).await.unwrap();
        assert_eq!(server.sql("app", entries), "bgwriter_delay|150\n");
    });
}
