//! Indexes answer as on the publisher after their tables, or those that they read, were filled again.

use pgleap_agent::monitor::Monitor;
use pgleap_proto::step::KeepTraffic;
use pgleap_proto::step::action::Kind;
use pgleap_proto::traffic::Side;

use crate::ddl::{arrived, check_same, run_locally};
use crate::gaps::pair_with;
use crate::pair::{Pair, TAG};
use crate::replay::run_strictly;
use crate::resync::{resync, with, with_subscription_owner};
use crate::scenario;

const RATES: &str = "CREATE SCHEMA s AUTHORIZATION client; SET ROLE client;
    CREATE TABLE s.price (id int PRIMARY KEY);
    CREATE TABLE s.rate (id int PRIMARY KEY, factor int); INSERT INTO s.rate VALUES (1, 7);
    CREATE VIEW s.current AS TABLE s.rate;
    CREATE FUNCTION s.factor() RETURNS int STABLE LANGUAGE sql AS 'SELECT factor FROM s.current';
    CREATE FUNCTION s.cents(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
      IF current_query() ~ '^REINDEX' AND current_user <> 'client' THEN RAISE 'runs as %', current_user; END IF;
      RETURN $1 * s.factor();
    END $$;
    INSERT INTO s.price SELECT generate_series(1, 100); CREATE INDEX by_cents ON s.price (s.cents(id));";

const INDEXED: &str =
    "SET enable_seqscan = off; SELECT count(*) FROM s.price WHERE s.cents(id) BETWEEN 7 AND 700";

fn pending(pair: &Pair) -> String {
    pair.new
        .sql("app", &format!("SELECT statement FROM {TAG}.ddl WHERE outcome <> 'done' AND tag = 'REINDEX'"))
}

async fn monitor_until(pair: &Pair, condition: &str) {
    let (node, cluster) = (Some(pair.new.node.clone()), Some(pair.cluster.clone()));
    let keep = KeepTraffic { node, cluster, side: Side::New.into(), leader: true, ..KeepTraffic::default() };
    pair.place.step(Kind::KeepTraffic(keep)).await.unwrap();
    let _monitor = Monitor::new(pair.place.config.clone(), pair.place.tls.clone()).unwrap();
    pair.new.until("app", &format!("SELECT {condition} FROM {TAG}.ddl"));
}

#[test]
fn table_is_copied_after_those_that_its_functions_read() {
    scenario("reindex::table_is_copied_after_those_that_its_functions_read", async || {
        let pair = pair_with(&format!(
            "{RATES} CREATE TABLE s.checked (id int PRIMARY KEY CHECK (s.cents(id) IS NOT NULL));
             CREATE FUNCTION s.dynamic(int, OUT r int) IMMUTABLE LANGUAGE plpgsql
               AS $$ BEGIN EXECUTE 'SELECT count(*) FROM s.pri' || 'ce' INTO r; END $$;
             CREATE TABLE s.stored (id int PRIMARY KEY, n int GENERATED ALWAYS AS (s.dynamic(id)) STORED);
             INSERT INTO s.checked VALUES (1); INSERT INTO s.stored VALUES (1);"
        ))
        .await;
        run_locally(&pair, Side::New, "DELETE FROM s.rate");
        resync(&pair, Side::New, &["stored", "price", "checked", "rate"]).await.unwrap();
        assert_eq!(pair.new.sql("app", INDEXED), "100\n");
        check_same(&pair, Side::Old, "after the resynchronization");
    });
}

#[test]
fn index_that_reads_a_resynchronized_table_is_rebuilt_before_any_switchover() {
    scenario(
        "reindex::index_that_reads_a_resynchronized_table_is_rebuilt_before_any_switchover",
        async || {
            let pair = pair_with(RATES).await;
            resync(&pair, Side::New, &["t"]).await.unwrap();
            assert_eq!(pending(&pair), "");
            run_locally(&pair, Side::New, "DELETE FROM s.rate; REINDEX TABLE s.price");
            resync(&pair, Side::New, &["rate"]).await.unwrap();
            assert_eq!(pending(&pair), "REINDEX INDEX s.by_cents\n");
            // As after an interrupted rebuild.
            let leftover = "CREATE INDEX by_cents_ccnew ON s.price (id); \
            UPDATE pg_index SET indisvalid = false WHERE indexrelid = 's.by_cents_ccnew'::regclass";
            run_locally(&pair, Side::New, leftover);

            let token = pair.token();
            let accepting_ddl = async {
                pair.arm(&token, Side::Old).await?;
                pair.settle_with(&token, &pair.fence(&token, 60_000).await?, false).await
            };
            let error = accepting_ddl.await.unwrap_err();
            assert!(error.message.contains("has yet to be rebuilt"), "{error}");
            for side in [Side::Old, Side::New] {
                pair.abort(&token, side, Side::Old).await.unwrap();
            }
            monitor_until(&pair, "bool_and(outcome = 'done')").await;
            assert_eq!(pair.new.sql("app", INDEXED), "100\n");
            assert_eq!(pair.new.sql("app", "SELECT FROM pg_index WHERE NOT indisvalid"), "");
        },
    );
}

#[test]
fn tables_that_read_each_other_do_not_wait_and_a_refresh_does() {
    scenario("reindex::tables_that_read_each_other_do_not_wait_and_a_refresh_does", async || {
        let pair = pair_with(&format!(
            "{RATES} CREATE MATERIALIZED VIEW s.total AS SELECT sum(factor) FROM s.rate;
             CREATE FUNCTION s.prices(int) RETURNS bigint IMMUTABLE LANGUAGE sql AS 'SELECT count(*) FROM s.price';
             CREATE INDEX ON s.rate (s.prices(id));"
        ))
        .await;
        let refresh = format!(
            "DELETE FROM s.rate; INSERT INTO {TAG}.ddl (tag, settings, facts, outcome) VALUES \
             ('REFRESH MATERIALIZED VIEW', '{{}}', jsonb_build_object('later', 'REFRESH MATERIALIZED VIEW s.total'), 'later')"
        );
        run_locally(&pair, Side::New, &refresh);
        with(&pair, Side::New, &["price", "rate"], async |resync| resync.begin(&[]).await.unwrap()).await;
        monitor_until(&pair, "bool_and(outcome = 'done')").await;
        assert_eq!(pair.new.sql("app", INDEXED), "100\n");
        assert_eq!(pair.new.sql("app", "TABLE s.total"), "7\n");
    });
}

/// The build of PostgreSQL 16 comes with pgvector.
#[test]
fn ivfflat_and_brin_are_built_on_all_rows() {
    scenario("reindex::ivfflat_and_brin_are_built_on_all_rows", async || {
        let pair = with_subscription_owner(Pair::new(16, 16).await);
        let mut script = "CREATE EXTENSION vector; SELECT setseed(0.5);
            CREATE TABLE rewritten (id int PRIMARY KEY, v vector(24));
            INSERT INTO rewritten SELECT id, array_agg(hashint4(id % 40 * 24 + axis) / 2e9 + random() - 0.5 ORDER BY axis)
            FROM generate_series(1, 2000) AS id, generate_series(1, 24) AS axis GROUP BY id;
            CREATE TABLE copied (LIKE rewritten INCLUDING ALL); INSERT INTO copied TABLE rewritten;
            CREATE MATERIALIZED VIEW refreshed AS TABLE rewritten;"
            .to_owned();
        let tables = ["rewritten", "copied", "refreshed"];
        for table in tables {
            script += &format!(
                "CREATE INDEX ON {table} USING ivfflat (v vector_cosine_ops) WITH (lists = 25);
                 CREATE INDEX {table}_brin ON {table} USING brin (id) WITH (pages_per_range = 16);
                 ALTER TABLE {table} SET (autovacuum_enabled = off);"
            );
        }
        script += "ALTER TABLE rewritten ADD key uuid DEFAULT gen_random_uuid(); REFRESH MATERIALIZED VIEW refreshed;";
        run_strictly(&pair.old, "the vectors", &script);
        arrived(&pair, Side::Old, "the vectors");
        resync(&pair, Side::New, &["copied"]).await.unwrap();
        let found = tables.map(|table| {
            let sql = format!(
                "SET transaction_read_only = off; SET enable_seqscan = off; SET jit = off;
                 SELECT count(*) / 1000.0 > 0.9, brin_summarize_new_values('{table}_brin') FROM {table} q, LATERAL (
                   (SELECT id FROM {table} ORDER BY v <=> q.v LIMIT 10)
                   INTERSECT (SELECT id FROM {table} ORDER BY 1 * (v <=> q.v) LIMIT 10)) AS hit
                 WHERE q.id <= 100"
            );
            pair.new.sql("app", &sql)
        });
        assert_eq!(found, ["t|0\n"; 3]);
    });
}
