//! Large objects and unlogged tables reach the target.

use pgleap_agent::switchover::handover::Background;
use pgleap_proto::traffic::Side;
use pgleap_system::error::Code;

use crate::ddl::{arrived, run_locally};
use crate::ddl_privileges::SPY;
use crate::handover::{accept, pair_with};
use crate::pair::{Pair, other};
use crate::replay::run_strictly;
use crate::scenario;

const OBJECTS: &str = "SELECT oid, lomowner::regrole, obj_description(oid, 'pg_largeobject'), md5(lo_get(oid)), \
    ARRAY(SELECT unnest(lomacl)::text ORDER BY 1) FROM pg_largeobject_metadata ORDER BY 1";

/// Switches over, and runs `last` between the preparation and the pause.
async fn switch_after(pair: &Pair, source: Side, last: &str) {
    let token = pair.token();
    pair.arm(&token, source).await.unwrap();
    pair.server(source).sql("app", last);
    let fenced = pair.fence(&token, 60_000).await.unwrap();
    let settled = pair.settle_with(&token, &fenced, true).await.unwrap();
    pair.seal(&token, fenced.lsn).await.unwrap();
    pair.lead(&token, other(source)).await.unwrap();
    pair.follow(&token, source, &settled.positions).await.unwrap();
}

fn assert_same(pair: &Pair, query: &str, lines: usize) {
    let found = pair.new.sql("app", query);
    assert_eq!(found, pair.old.sql("app", query));
    assert_eq!(found.lines().count(), lines);
}

#[test]
fn large_objects_are_copied_in_both_directions() {
    scenario("handover_data::large_objects_are_copied_in_both_directions", async || {
        let pair = pair_with("SELECT").await;
        switch_after(&pair, Side::Old, "SELECT lo_from_bytea(g, 'first') FROM generate_series(1, 200) g")
            .await;
        assert_same(&pair, OBJECTS, 200);

        pair.new.sql(
            "app",
            "SELECT lo_unlink(1), lo_put(2, 3, convert_to(repeat('long', 800000), 'UTF8')), lo_create(0)",
        );
        let background =
            Background::connect(&pair.place.config, &pair.cluster, Side::Old, &pair.place.tls).await.unwrap();
        background.copy_large_objects(&pair.cluster.databases[0]).await.unwrap();
        assert_same(&pair, OBJECTS, 200);

        run_locally(&pair, Side::Old, "SELECT lo_put(100, 0, 'damage')");
        let last = "SELECT lo_truncate(lo_open(2, 131072), 4096), lo_put(3, 1000000, 'hole'), lo_put(4, 0, 'F'), lo_unlink(5); \
            CREATE ROLE \"it's new\"; ALTER LARGE OBJECT 6 OWNER TO \"it's new\"; COMMENT ON LARGE OBJECT 7 IS 'it''s \\ ☃'; \
            GRANT SELECT ON LARGE OBJECT 8 TO PUBLIC; GRANT UPDATE ON LARGE OBJECT 9 TO client WITH GRANT OPTION; \
            SELECT lo_create(300); GRANT SELECT ON LARGE OBJECT 300 TO client";
        switch_after(&pair, Side::New, last).await;
        assert_same(&pair, OBJECTS, 200);

        // This cluster accepts writes now.
        pair.old.sql("app", "SELECT lo_create(301)");
        assert!(background.copy_large_objects(&pair.cluster.databases[0]).await.is_err());
        assert_eq!(pair.old.sql("app", "SELECT count(lo_unlink(oid)) FROM pg_largeobject_metadata"), "201\n");
        pair.switch(Side::Old).await;
        assert_same(&pair, OBJECTS, 0);
    });
}

const UNLOGGED: &str = r#"
CREATE DOMAIN watched AS int CHECK (spy());
CREATE FUNCTION constant() RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN own.spy(); END';
CREATE UNLOGGED TABLE "Ca che" (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, t text, b bytea, w watched, twice int GENERATED ALWAYS AS (id * 2) STORED);
CREATE INDEX ON "Ca che" (t) WHERE constant();
CREATE UNLOGGED TABLE child (id int REFERENCES "Ca che");
CREATE UNLOGGED TABLE bare (v int);
INSERT INTO "Ca che" (t, b, w) VALUES (E'a"b\\c,\n(☃)', '\x005c', 1), ('', '', NULL), (NULL, NULL, 2);
INSERT INTO child SELECT nullif(g % 4, 0) FROM generate_series(1, 1000) g;
INSERT INTO bare DEFAULT VALUES;"#;

#[test]
fn unlogged_tables_are_copied_as_their_owner() {
    scenario("handover_data::unlogged_tables_are_copied_as_their_owner", async || {
        let pair = pair_with("CREATE SCHEMA own AUTHORIZATION client").await;
        let script = format!("\\set schema own\nSET SESSION AUTHORIZATION client; {SPY} {UNLOGGED}");
        run_strictly(&pair.old, "the tables", &script);
        arrived(&pair, Side::Old, "the tables");
        let rows = "SELECT md5(c::text) FROM own.\"Ca che\" c UNION ALL SELECT c::text FROM own.child c \
            UNION ALL SELECT 'bare' FROM own.bare ORDER BY 1";
        let large = "INSERT INTO own.\"Ca che\" (b) SELECT convert_to(repeat('x', 300000), 'UTF8') FROM generate_series(1, 5)";
        switch_after(&pair, Side::Old, large).await;
        assert_same(&pair, rows, 1009);
        switch_after(&pair, Side::New, &format!("DELETE FROM own.child; {large}")).await;
        assert_same(&pair, rows, 14);
        assert_same(&pair, "SELECT rolname FROM pg_roles WHERE rolname = 'escaped'", 0);

        // A row that the target refuses stops the switchover, and not replication.
        run_locally(&pair, Side::New, "ALTER TABLE own.child ALTER id SET NOT NULL");
        pair.old.sql("app", "INSERT INTO own.child VALUES (NULL)");
        let error = pair.arm(&pair.token(), Side::Old).await.unwrap_err();
        assert!(error.is(Code::HandoverFailed) && error.sqlstate == "23502", "{error}");
        arrived(&pair, Side::Old, "a later change");
    });
}

#[test]
fn data_that_was_left_behind_is_not_overwritten() {
    scenario("handover_data::data_that_was_left_behind_is_not_overwritten", async || {
        let mut pair = pair_with("CREATE TABLE cache AS SELECT 0 AS v").await;
        let both = ["large-objects", "unlogged-tables"];
        pair.old.sql("app", "SELECT lo_create(1)");
        pair.switch(Side::Old).await;
        pair.new.sql("app", "ALTER TABLE cache SET UNLOGGED; DELETE FROM cache");
        arrived(&pair, Side::New, "the change");
        pair.switch(Side::New).await;
        accept(&mut pair, &both, 30_000);
        switch_after(&pair, Side::Old, "SELECT lo_create(2); INSERT INTO cache VALUES (1)").await;
        let counts = "SELECT count(*), (SELECT count(*) FROM cache) FROM pg_largeobject_metadata";
        assert_eq!(pair.new.sql("app", counts), "1|0\n");

        let background =
            Background::connect(&pair.place.config, &pair.cluster, Side::Old, &pair.place.tls).await.unwrap();
        assert!(background.copy_large_objects(&pair.cluster.databases[0]).await.is_err());
        for (at, value) in both.iter().enumerate() {
            accept(&mut pair, &both[..at], 30_000);
            let error = pair.arm(&pair.token(), Side::New).await.unwrap_err();
            assert!(error.is(Code::HandoverFailed) && error.hint.contains(value), "{error}");
        }
        accept(&mut pair, &both, 30_000);
        pair.switch(Side::New).await;
        assert_eq!(pair.old.sql("app", counts), "2|1\n");
    });
}

#[test]
fn comparison_reports_what_the_background_has_not_copied() {
    scenario("handover_data::comparison_reports_what_the_background_has_not_copied", async || {
        let mut pair = pair_with("CREATE UNLOGGED TABLE cache (id oid)").await;
        let compare = async |pair: &Pair, side| {
            let mut output = Default::default();
            Background::connect(&pair.place.config, &pair.cluster, side, &pair.place.tls)
                .await
                .unwrap()
                .compare(&mut output)
                .await
                .unwrap();
            let differing = output.differing.iter().map(|one| format!("{} differ", one.table));
            Vec::from_iter(
                differing.chain(output.notes.iter().map(|note| note.split(';').next().unwrap().to_owned())),
            )
        };
        pair.old.sql("app", "INSERT INTO cache VALUES (lo_from_bytea(7, 'text'))");
        let pending = [
            "app: large objects: 1 of 1 differ, including 7",
            "app: unlogged tables: 1 of 1 differ, including public.cache",
        ];
        assert_eq!(compare(&pair, Side::New).await, pending);
        let (background, app) = (
            Background::connect(&pair.place.config, &pair.cluster, Side::New, &pair.place.tls).await.unwrap(),
            pair.cluster.databases[0].clone(),
        );
        background.copy_large_objects(&app).await.unwrap();
        background.copy_unlogged_tables(&app).await.unwrap();
        assert_eq!(
            compare(&pair, Side::New).await,
            ["app: large objects: 1 of 1 identical", "app: unlogged tables: 1 of 1 identical"]
        );

        run_locally(&pair, Side::New, "SELECT lo_put(7, 0, 'damage')");
        assert_eq!(compare(&pair, Side::New).await[0], "large objects differ");
        background.copy_large_objects(&app).await.unwrap();

        run_locally(&pair, Side::Old, "ALTER TABLE cache RENAME TO hidden");
        let error = background.compare(&mut Default::default()).await.unwrap_err();
        assert!(error.message.starts_with("could not compare the unlogged tables"), "{error}");
        run_locally(&pair, Side::Old, "ALTER TABLE hidden RENAME TO cache");

        accept(&mut pair, &["large-objects", "unlogged-tables"], 5_000);
        pair.switch(Side::Old).await;
        pair.new.sql("app", "SELECT lo_put(7, 0, 'T'); INSERT INTO cache VALUES (8)");
        assert!(background.copy_unlogged_tables(&app).await.is_err());
        assert_eq!(pair.new.sql("app", "TABLE cache"), "7\n8\n");
        assert_eq!(compare(&pair, Side::Old).await, ["large objects differ", "unlogged tables differ"]);
    });
}

#[test]
fn data_past_the_limits_needs_consent() {
    scenario("handover_data::data_past_the_limits_needs_consent", async || {
        let mut pair = pair_with("CREATE UNLOGGED TABLE cache (v text) WITH (fillfactor = 10)").await;
        pair.old.sql(
            "app",
            "INSERT INTO cache SELECT repeat('x', 900) FROM generate_series(1, 8200); \
            SELECT count(lo_create(g)) FROM generate_series(1, 100001) g",
        );
        let mut output = Default::default();
        Background::connect(&pair.place.config, &pair.cluster, Side::New, &pair.place.tls)
            .await
            .unwrap()
            .compare(&mut output)
            .await
            .unwrap();
        assert_eq!(output.notes.iter().filter(|note| note.contains("not compared")).count(), 2, "{output:?}");
        let error = pair.arm(&pair.token(), Side::Old).await.unwrap_err();
        assert!(error.hint.contains("--accept large-objects"), "{error}");

        accept(&mut pair, &["large-objects"], 30_000);
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        pair.settle(&token, &fenced).await.unwrap();
        let error = pair.seal_with(&token, fenced.lsn, true).await.unwrap_err();
        assert!(error.to_string().contains("cache"), "{error}");
    });
}
