//! What is special about PostgreSQL 10. It neither sends nor accepts `TRUNCATE`, so triggers replicate that.

use pgleap_host::fence::rewind;
use pgleap_proto::node::{Node, Patroni};
use pgleap_proto::traffic::Side;

use crate::client::connect_as;
use crate::ddl::{arrived, check_same, identities, run_locally};
use crate::failover::is_read_write;
use crate::pair::{OPERATION, Pair, Scratch, TAG, create_marker, fence_node, other, server_with};
use crate::replay::run_strictly;
use crate::resync::{resync, with_subscription_owner};
use crate::scenario;

const SCHEMA: &str = "
CREATE TABLE parent (id int PRIMARY KEY);
CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent);
CREATE TABLE parted (id int NOT NULL) PARTITION BY RANGE (id);
CREATE TABLE parted_low PARTITION OF parted FOR VALUES FROM (0) TO (10);
CREATE TABLE parted_high PARTITION OF parted FOR VALUES FROM (10) TO (20);
CREATE TABLE base (id int PRIMARY KEY);
CREATE TABLE derived () INHERITS (base);
CREATE TABLE seeded (id int PRIMARY KEY);
CREATE TABLE journal (id serial PRIMARY KEY);
CREATE FUNCTION seed() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN INSERT INTO public.seeded VALUES (1); INSERT INTO public.journal DEFAULT VALUES; RETURN NULL; END $$;
CREATE TRIGGER seed AFTER TRUNCATE ON seeded EXECUTE PROCEDURE seed();";

const TRIGGERS: &str = "SELECT count(*) FROM pg_trigger WHERE tgname ~ 'pgleap_truncate'";

async fn pair() -> Pair {
    let pair = with_subscription_owner(Pair::new(10, 18).await);
    identities(&pair);
    pair
}

#[test]
fn truncate_is_replicated_both_ways() {
    scenario("version_10::truncate_is_replicated_both_ways", async || {
        let pair = pair().await;
        run_strictly(&pair.old, "the tables", SCHEMA);
        for writer in [Side::Old, Side::New] {
            for case in include_str!("truncate_cases.sql").split("-- ").skip(1) {
                let (what, script) = case.split_once('\n').unwrap();
                run_strictly(pair.server(writer), what, script);
                check_same(&pair, writer, what);
            }
            pair.switch(writer).await;
        }
    });
}

#[test]
fn truncate_follows_a_resynchronization() {
    scenario("version_10::truncate_follows_a_resynchronization", async || {
        let pair = pair().await;
        for writer in [Side::Old, Side::New] {
            pair.server(writer).sql("app", "INSERT INTO t (v) VALUES ('before')");
            arrived(&pair, writer, "a row");
            run_locally(&pair, other(writer), "SET pgleap.local = internal; DROP TABLE t");
            assert_eq!(resync(&pair, other(writer), &["public.t"]).await.unwrap().differing, vec![]);
            pair.switch(writer).await;
            pair.server(other(writer)).sql("app", "TRUNCATE t; INSERT INTO t (v) VALUES ('after')");
            check_same(&pair, other(writer), "the truncated table");
        }
    });
}

#[test]
fn truncate_on_the_subscriber_prevents_a_switchover() {
    scenario("version_10::truncate_on_the_subscriber_prevents_a_switchover", async || {
        let pair = pair().await;
        pair.old.sql("app", "INSERT INTO t (v) VALUES ('only on the publisher')");
        arrived(&pair, Side::Old, "a row");
        run_locally(&pair, Side::New, "TRUNCATE t");
        let token = pair.token();
        let attempt = async {
            pair.arm(&token, Side::Old).await?;
            pair.settle_with(&token, &pair.fence(&token, 30_000).await?, true).await
        };
        let error = attempt.await.unwrap_err();
        assert!(error.message.contains("are being compared"), "{error}");
    });
}

#[test]
fn target_without_a_trigger_is_refused() {
    scenario("version_10::target_without_a_trigger_is_refused", async || {
        let pair = pair().await;
        run_locally(&pair, Side::New, &format!("SELECT {TAG}.unwatch_tables(ARRAY['t'::regclass::oid])"));
        let token = pair.token();
        let error = pair.arm(&token, Side::Old).await.unwrap_err();
        assert!(error.message.starts_with("table public.t in database \"app\""), "{error}");
        for side in [Side::Old, Side::New] {
            pair.abort(&token, side, Side::Old).await.unwrap();
        }
        run_locally(&pair, Side::New, &pgleap_common::statements::ddl::maintain(TAG, false));
        pair.switch(Side::Old).await;
        pair.new.sql("app", "INSERT INTO t (v) VALUES ('gone'); TRUNCATE t");
        check_same(&pair, Side::New, "the truncated table");
    });
}

#[test]
fn table_that_lacked_its_trigger_is_compared() {
    scenario("version_10::table_that_lacked_its_trigger_is_compared", async || {
        let pair = pair().await;
        pair.old.sql("app", "INSERT INTO t (v) VALUES ('stays on the subscriber')");
        run_locally(&pair, Side::Old, &format!("SELECT {TAG}.unwatch_tables(ARRAY['t'::regclass::oid])"));
        pair.old.sql("app", "TRUNCATE t");
        run_locally(&pair, Side::Old, &pgleap_common::statements::ddl::maintain(TAG, true));
        arrived(&pair, Side::Old, "the upkeep");
        let tasks = format!("SELECT tag, relation::regclass FROM {TAG}.tasks()");
        assert_eq!(pair.new.sql("app", &tasks), "COMPARE|t\n");
    });
}

/// The context of a statement names an SQL function without its arguments.
const OVERLOADS: &str = "
CREATE TABLE emptied (id int PRIMARY KEY); CREATE TABLE checked (id int PRIMARY KEY);
INSERT INTO emptied VALUES (1); INSERT INTO checked VALUES (1);
CREATE FUNCTION empty() RETURNS boolean LANGUAGE sql AS 'TRUNCATE public.emptied; SELECT true';
CREATE FUNCTION change(int) RETURNS void LANGUAGE sql AS 'ALTER TABLE public.emptied DISABLE TRIGGER ALL';
CREATE FUNCTION change(text) RETURNS void LANGUAGE sql AS 'ALTER TABLE public.checked ADD CHECK (public.empty())';";

#[test]
fn truncate_within_another_alter_table_is_noticed() {
    scenario("version_10::truncate_within_another_alter_table_is_noticed", async || {
        let pair = pair().await;
        run_strictly(&pair.old, "the functions", OVERLOADS);
        let sent = format!("SELECT facts #>> '{{unwatched,0,1}}' FROM {TAG}.ddl WHERE facts ? 'unwatched'");
        pair.old.sql("app", "ALTER TABLE emptied ENABLE TRIGGER ALL; ALTER TABLE checked ENABLE TRIGGER ALL");
        assert_eq!(pair.old.sql("app", &sent), "");
        pair.old.sql("app", "SELECT change('text')");
        assert_eq!(pair.old.sql("app", &sent), "emptied\n");
    });
}

#[test]
fn triggers_come_and_go_beside_writers_and_within_the_lock_table() {
    scenario("version_10::triggers_come_and_go_beside_writers_and_within_the_lock_table", async || {
        let limits = "max_connections = 25\nmax_locks_per_transaction = 10\nmax_prepared_transactions = 0";
        let (place, server) = (Scratch::new(), server_with("old", 10, limits));
        let tables = (0..3000).map(|number| format!("CREATE TABLE t{number} (id int);\n"));
        run_strictly(&server, "the tables", &String::from_iter(tables));
        // It has no transaction ID, for which the step would wait.
        let writer = connect_as(&server.node, "postgres", "app").await.unwrap();
        writer.batch_execute("BEGIN; DELETE FROM t7").await.unwrap();
        place.step(create_marker(&server.node, false)).await.unwrap();
        assert_eq!(server.sql("app", TRIGGERS).trim(), "3000");
        place.undo(create_marker(&server.node, false)).await;
        assert_eq!(server.sql("app", TRIGGERS).trim(), "0");
    });
}

#[test]
fn every_function_compiles() {
    scenario("version_10::every_function_compiles", async || {
        let server = server_with("old", 10, "");
        Scratch::new().step(create_marker(&server.node, false)).await.unwrap();
        let compile = format!(
            "SELECT count(CASE lanname WHEN 'sql' THEN fmgr_sql_validator(p.oid) ELSE plpgsql_validator(p.oid) END) \
             FROM pg_proc p JOIN pg_language l ON l.oid = prolang WHERE pronamespace = '{TAG}'::regnamespace"
        );
        assert!(server.sql("app", &compile).trim().parse::<u32>().unwrap() > 200);
    });
}

#[test]
fn fence_spares_the_launcher() {
    scenario("version_10::fence_spares_the_launcher", async || {
        let pair = pair().await;
        let workers =
            "SELECT count(*), sum(pid) FROM pg_stat_activity WHERE backend_type = 'background worker'";
        let launcher = pair.old.sql("app", workers);
        pair.decide(&pair.token(), Side::Old).await.unwrap();
        assert!(launcher.starts_with("1|") && pair.old.sql("app", workers) == launcher, "{launcher}");
    });
}

#[test]
fn fence_admits_no_ordinary_role_for_a_rewind() {
    scenario("version_10::fence_admits_no_ordinary_role_for_a_rewind", async || {
        let (place, server) = (Scratch::new(), server_with("one", 10, ""));
        let node = Node { patroni: Some(Patroni::default()), ..server.node.clone() };
        place.step(fence_node(&node, "")).await.unwrap();
        rewind::admit(&place.config, OPERATION, &node, vec![[127, 0, 0, 1].into()]).await.unwrap();
        assert!(
            is_read_write(&server, "postgres", "postgres") && !is_read_write(&server, "client", "postgres")
        );
    });
}
