//! Tables are recreated on the subscriber while replication continues.

use pgleap_agent::monitor::tasks::resync::replication;
use pgleap_agent::replication::resync::Resync;
use pgleap_agent::replication::validate::request::Compare;
use pgleap_common::statements::{create_subscription_owner, let_subscription_owner_write, own_subscription};
use pgleap_proto::step::{Validate, ValidatedOutput};
use pgleap_proto::traffic::Side;
use pgleap_system::error::{Code, Result};
use pgleap_system::report::Reporter;

use crate::ddl::{arrived, check_same, commit, identities, run_locally, transaction, wait_for_pending_ddl};
use crate::pair::{OPERATION, Pair, TAG, other};
use crate::replay::run_strictly;
use crate::scenario;
use crate::support::eventually;

/// Workers that start while the new cluster is fenced need the owner that the step `subscribe` gives a
/// subscription.
pub async fn pair() -> Pair {
    with_subscription_owner(Pair::new(15, 18).await)
}

/// Lets a restarted apply worker write behind the fence, as the step `subscribe` does.
pub fn with_subscription_owner(pair: Pair) -> Pair {
    run_locally(
        &pair,
        Side::New,
        &[create_subscription_owner(TAG), let_subscription_owner_write(TAG), own_subscription(TAG)]
            .join("; "),
    );
    pair
}

pub async fn with<T>(
    pair: &Pair,
    subscriber: Side,
    tables: &[&str],
    work: impl AsyncFnOnce(Resync) -> T,
) -> T {
    let side = pgleap_proto::side::Side::of_message(subscriber.into()).unwrap();
    let params = Validate {
        node: Some(pair.server(subscriber).node.clone()),
        tables: tables.iter().map(|&table| table.to_owned()).collect(),
        ..replication(&pair.cluster, side)
    };
    let (config, tls, report) = (&pair.place.config, &pair.place.tls, &Reporter::default());
    work(Resync { compare: Compare { config, tls, operation: OPERATION, report }, params: &params }).await
}

/// As `pgleap resync`.
pub async fn resync(pair: &Pair, subscriber: Side, tables: &[&str]) -> Result<ValidatedOutput> {
    with(pair, subscriber, tables, async |resync| resync.run(&[]).await).await
}

/// As `pgleap resync`, interrupted when its progress has this text.
pub async fn resync_until(pair: &Pair, subscriber: Side, table: &str, text: &str) {
    with(pair, subscriber, &[table], async |resync| {
        let is_shown = async || format!("{:?}", resync.compare.report.watch().0).contains(text);
        tokio::select! {
            outcome = resync.run(&[]) => panic!("{outcome:?}"),
            () = eventually(text, is_shown) => {}
        }
    })
    .await;
}

/// As the monitor.
pub async fn finish(pair: &Pair, subscriber: Side) {
    with(pair, subscriber, &[], async |resync| {
        resync.copy_all().await.unwrap();
        resync.compare_due().await.unwrap();
    })
    .await;
}

/// Starts a resynchronization, and leaves it to others.
async fn begin(pair: &Pair, table: &str) {
    with(pair, Side::New, &[table], async |resync| resync.begin(&[]).await).await.unwrap();
}

pub fn resync_automatically(pair: &Pair) {
    let function = format!("{TAG}.resyncs_automatically() RETURNS boolean LANGUAGE sql AS 'SELECT true'");
    for side in [Side::Old, Side::New] {
        run_locally(
            pair,
            side,
            &format!("SET pgleap.local = internal; CREATE OR REPLACE FUNCTION {function}"),
        );
    }
}

/// Nothing of a resynchronization is left on the publisher.
pub fn check_clean(pair: &Pair, publisher: Side) {
    let left = "SELECT slot_name FROM pg_replication_slots WHERE slot_name ~ '_sync_' \
        UNION ALL SELECT relname FROM pg_class WHERE relacl::text ~ 'follower' \
        UNION ALL SELECT proname FROM pg_proc WHERE proname ~ '^read_as_' \
        UNION ALL SELECT nspname FROM pg_namespace WHERE nspacl::text ~ 'follower'";
    assert_eq!(pair.server(publisher).sql("app", left), "");
}

async fn damaged_tables_are_recreated() {
    let pair = pair().await;
    identities(&pair);
    pair.old.sql("app", "ALTER ROLE follower BYPASSRLS");
    run_locally(&pair, Side::New, "ALTER ROLE follower BYPASSRLS");
    let (schema, damage) = include_str!("resync_cases.sql").split_once("-- damage\n").unwrap();
    run_strictly(&pair.old, "the tables", schema);
    for writer in [Side::Old, Side::New] {
        arrived(&pair, writer, "the tables");
        run_locally(&pair, other(writer), damage);
        // Replication stops at this row.
        pair.server(writer).sql("app", "INSERT INTO shop.orders (customer, total) VALUES (1, 5)");
        let found = resync(&pair, other(writer), &["shop.*"]).await.unwrap();
        assert_eq!((found.tables, found.differing), (9, vec![]));
        check_same(&pair, writer, "after the resynchronization");
        check_clean(&pair, writer);
        // The rows that the damage wrote no longer count as lost writes.
        pair.switch(writer).await;
    }
}

#[test]
fn damaged_tables_are_recreated_in_both_directions() {
    let name = "resync::damaged_tables_are_recreated_in_both_directions";
    scenario(name, damaged_tables_are_recreated);
}

#[test]
fn failed_replay_resynchronizes_its_table_and_holds_up_no_other() {
    scenario("resync::failed_replay_resynchronizes_its_table_and_holds_up_no_other", async || {
        let pair = pair().await;
        pair.old.sql("app", "CREATE TABLE m (id int PRIMARY KEY); INSERT INTO m VALUES (1)");
        arrived(&pair, Side::Old, "the table");
        run_locally(&pair, Side::New, "SET pgleap.local = internal; ALTER TABLE m ADD a date");
        pair.old.sql("app", "ALTER TABLE m ADD a int, ADD b int; INSERT INTO m VALUES (2, 2, 2)");
        wait_for_pending_ddl(&pair.new, "could not replay ALTER TABLE on the subscriber").await;

        resync_automatically(&pair);
        pair.old
            .sql("app", "ALTER TABLE m DROP b, ADD c float DEFAULT random(); INSERT INTO m VALUES (3, 3)");
        pair.old
            .sql("app", "ALTER TABLE m RENAME TO n; UPDATE n SET a = 4; INSERT INTO t (v) VALUES ('other')");
        arrived(&pair, Side::Old, "the other table's row");
        let refusal = pair.arm(&pair.token(), Side::Old).await.unwrap_err();
        assert!(refusal.is(Code::TableSetsDiffer), "{refusal}");
        assert!(refusal.to_string().contains("public.n: published but not subscribed"), "{refusal}");
        finish(&pair, Side::New).await;
        check_same(&pair, Side::Old, "after the resynchronization");
    });
}

/// The copy's snapshot is later than the rewrite, which the subscriber replays afterwards.
#[test]
fn rewrite_during_the_copy_changes_the_rows_once() {
    scenario("resync::rewrite_during_the_copy_changes_the_rows_once", async || {
        let pair = pair().await;
        pair.old.sql("app", "CREATE TABLE m (id int PRIMARY KEY, v int); INSERT INTO m VALUES (1, 1)");
        arrived(&pair, Side::Old, "the table");
        // The slot of the copy waits for this transaction, and the apply worker for the lock.
        let open = transaction(&pair.old, "app", "SELECT pg_current_xact_id(); SELECT 'open'");
        pair.old.until("app", "SELECT count(*) = 1 FROM pg_stat_activity WHERE state = 'idle in transaction' AND backend_xid IS NOT NULL");
        let copying = "SELECT EXISTS (SELECT FROM pg_stat_subscription WHERE relid IS NOT NULL)";
        let interrupted = async {
            let session = pgleap_postgres::sql::connect(&pair.new.node, "app").await.unwrap();
            while !session.query_one(copying, &[]).await.unwrap().get::<_, bool>(0) {}
        };
        tokio::select! {
            outcome = resync(&pair, Side::New, &["m"]) => panic!("{outcome:?}"),
            () = interrupted => {}
        }
        let lock = transaction(&pair.new, "app", "LOCK TABLE t");
        pair.new.until("app", "SELECT count(*) = 1 FROM pg_locks WHERE relation = 't'::regclass AND mode = 'AccessExclusiveLock'");
        pair.old.sql("app", "INSERT INTO t (v) VALUES ('waits')");
        pair.old.sql("app", "ALTER TABLE m ALTER v TYPE bigint USING v * 2");
        commit(open);
        pair.new.until("app", "SELECT count(*) = 1 FROM m WHERE v = 2");
        commit(lock);
        let found = resync(&pair, Side::New, &["m"]).await.unwrap();
        assert_eq!((found.tables, found.differing), (1, vec![]));
        check_same(&pair, Side::Old, "after the rewrite");
        check_clean(&pair, Side::Old);
    });
}

#[test]
fn validation_awaits_a_resynchronization_and_still_finds_other_differences() {
    scenario("resync::validation_awaits_a_resynchronization_and_still_finds_other_differences", async || {
        let pair = pair().await;
        for table in ["m", "n"] {
            pair.old.sql(
                "app",
                &format!("CREATE TABLE {table} (id int PRIMARY KEY); INSERT INTO {table} VALUES (1)"),
            );
        }
        arrived(&pair, Side::Old, "the tables");
        run_locally(&pair, Side::New, "DELETE FROM m; DELETE FROM n");
        let output = with(&pair, Side::New, &["m"], async |resync| {
            resync.begin(&[]).await?;
            let tables = vec!["m".into(), "n".into()];
            resync.validate(resync.compare.progress(&Validate { tables, ..Validate::default() })?).await
        });
        assert_eq!(
            Vec::from_iter(output.await.unwrap().differing.iter().map(|one| &one.table)),
            ["public.n"]
        );
    });
}

#[test]
fn validation_forgets_a_table_that_is_dropped_during_its_resynchronization() {
    scenario("resync::validation_forgets_a_table_that_is_dropped_during_its_resynchronization", async || {
        let pair = pair().await;
        pair.old.sql("app", r#"CREATE TABLE "M m" (id int PRIMARY KEY); INSERT INTO "M m" VALUES (1)"#);
        arrived(&pair, Side::Old, "the table");
        run_locally(&pair, Side::New, r#"DELETE FROM "M m""#);
        let output = with(&pair, Side::New, &["M m"], async |resync| {
            resync.begin(&[]).await?;
            let dropped = async {
                let is_awaited =
                    async || format!("{:?}", resync.compare.report.watch().0).contains("M m: waiting");
                eventually("the validation to await the copy", is_awaited).await;
                pair.old.sql("app", r#"DROP TABLE "M m""#);
            };
            tokio::join!(resync.validate(resync.compare.progress(resync.params)?), dropped).0
        });
        assert_eq!(output.await.unwrap().differing, []);
    });
}

#[test]
fn validation_keeps_the_difference_of_a_table_whose_name_is_reused() {
    scenario("resync::validation_keeps_the_difference_of_a_table_whose_name_is_reused", async || {
        let pair = pair().await;
        pair.old.sql("app", "CREATE TABLE m (id int PRIMARY KEY); INSERT INTO m VALUES (1)");
        pair.old.sql("app", "CREATE TABLE slow (id int PRIMARY KEY); INSERT INTO slow VALUES (1)");
        arrived(&pair, Side::Old, "the tables");
        run_locally(&pair, Side::New, "DELETE FROM m; DELETE FROM slow");
        begin(&pair, "slow").await;
        let output = with(&pair, Side::New, &["m", "slow"], async |resync| {
            let replaced = async {
                let is_awaited =
                    async || format!("{:?}", resync.compare.report.watch().0).contains("slow: waiting");
                eventually("the validation to await the copy", is_awaited).await;
                pair.old.sql("app", "ALTER TABLE m RENAME TO archive; CREATE TABLE m (id int PRIMARY KEY)");
                arrived(&pair, Side::Old, "the replacement");
                begin(&pair, "m").await;
            };
            tokio::join!(resync.validate(resync.compare.progress(resync.params)?), replaced).0
        });
        let differing = output.await.unwrap().differing;
        assert_eq!(Vec::from_iter(differing.iter().map(|one| one.table.as_str())), ["public.archive"]);
    });
}

#[test]
fn wait_that_new_tables_prolong_says_so() {
    scenario("resync::wait_that_new_tables_prolong_says_so", async || {
        let pair = pair().await;
        let mut number = 0;
        let mut replace = async || {
            number += 1;
            pair.old.sql("app", &format!("CREATE TABLE m{number} (id int PRIMARY KEY)"));
            arrived(&pair, Side::Old, "the next table");
            begin(&pair, &format!("m{number}")).await;
            pair.old.sql("app", &format!("DROP TABLE IF EXISTS m{}", number - 1));
        };
        replace().await;
        with(&pair, Side::New, &[], async |resync| {
            let advises = async || {
                replace().await;
                format!("{:?}", resync.compare.report.watch().0).contains("suspend the application")
            };
            tokio::select! {
                outcome = resync.copy_all() => panic!("{outcome:?}"),
                () = eventually("the advice", advises) => {}
            }
        })
        .await;
        finish(&pair, Side::New).await;
        check_clean(&pair, Side::Old);
    });
}

#[test]
fn rewritten_table_is_compared_and_repaired() {
    scenario("resync::rewritten_table_is_compared_and_repaired", async || {
        let pair = pair().await;
        resync_automatically(&pair);
        pair.old.sql("app", "CREATE TABLE m (id int PRIMARY KEY); INSERT INTO m VALUES (1), (2)");
        arrived(&pair, Side::Old, "the table");
        run_locally(&pair, Side::New, "DELETE FROM m WHERE id = 1");
        pair.old.sql("app", "ALTER TABLE m ALTER id TYPE bigint");
        arrived(&pair, Side::Old, "the rewrite");
        finish(&pair, Side::New).await;
        finish(&pair, Side::New).await;
        check_same(&pair, Side::Old, "after the comparison");
    });
}

#[test]
fn refusals_name_their_cause_and_lose_nothing() {
    scenario("resync::refusals_name_their_cause_and_lose_nothing", async || {
        let pair = pair().await;
        pair.old.sql("app", "CREATE TABLE m (id int PRIMARY KEY); INSERT INTO m VALUES (1)");
        arrived(&pair, Side::Old, "the table");
        for pattern in ["nothing", "_", "marker", "pg_class", "m'; --"] {
            let error = resync(&pair, Side::New, &["m", pattern]).await.unwrap_err();
            assert!(error.is(Code::ResyncFailed) && error.message.contains("no replicated table"), "{error}");
        }
        check_same(&pair, Side::Old, "after bad patterns");

        let refused = async |reason: &str| {
            let error = resync(&pair, Side::New, &["m"]).await.unwrap_err();
            assert!(error.is(Code::ResyncFailed) && format!("{error:?}").contains(reason), "{error:?}");
            assert_eq!(pair.new.sql("app", "SELECT id FROM m").trim(), "1");
        };
        pair.old.sql("app", "ALTER TABLE m ENABLE ROW LEVEL SECURITY");
        refused("ALTER ROLE follower BYPASSRLS").await;
        let tasks = format!("SELECT count(*) FROM {TAG}.ddl WHERE tag = 'RESYNC'");
        assert_eq!(pair.new.sql("app", &tasks).trim(), "0", "the table is no longer replicated");
        pair.old.sql("app", "ALTER TABLE m DISABLE ROW LEVEL SECURITY");
        run_locally(&pair, Side::New, "ALTER TABLE m ADD a int; CREATE MATERIALIZED VIEW own AS TABLE m");
        refused("materialized view public.own depends on table public.m").await;
        run_locally(&pair, Side::New, "DROP MATERIALIZED VIEW own");
        resync(&pair, Side::New, &["m"]).await.unwrap();
        check_same(&pair, Side::Old, "without the causes");
        check_clean(&pair, Side::Old);
    });
}

#[test]
fn partition_of_another_owner_is_attached_unless_that_runs_untrusted_code() {
    scenario("resync::partition_of_another_owner_is_attached_unless_that_runs_untrusted_code", async || {
        let pair = pair().await;
        pair.old.sql(
            "app",
            "CREATE FUNCTION same(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1'; ALTER FUNCTION same OWNER TO client; \
             CREATE TABLE m (id int PRIMARY KEY CHECK (same(id) > 0)) PARTITION BY RANGE (id); ALTER TABLE m OWNER TO client; \
             CREATE TABLE m1 PARTITION OF m DEFAULT; INSERT INTO m VALUES (1)",
        );
        arrived(&pair, Side::Old, "the tables");
        run_locally(&pair, Side::New, "DROP TABLE m1");
        let error = resync(&pair, Side::New, &["m"]).await.unwrap_err();
        assert!(
            error.evidence.concat().contains("would run function public.same(integer) as superuser"),
            "{error:?}"
        );
        // The privilege for the copy follows the table.
        pair.old.sql("app", "ALTER FUNCTION same OWNER TO CURRENT_USER; ALTER TABLE m1 RENAME TO m2");
        arrived(&pair, Side::Old, "the owner");
        resync(&pair, Side::New, &["m"]).await.unwrap();
        check_same(&pair, Side::Old, "with a trusted function");
        check_clean(&pair, Side::Old);
    });
}

#[test]
fn table_that_becomes_stale_in_the_last_moment_stops_any_switchover() {
    scenario("resync::table_that_becomes_stale_in_the_last_moment_stops_any_switchover", async || {
        let pair = pair().await;
        resync_automatically(&pair);
        run_locally(&pair, Side::New, "ALTER TABLE t ADD CONSTRAINT taken CHECK (true)");
        let token = pair.token();
        pair.arm(&token, Side::Old).await.unwrap();
        pair.old.sql(
            "app",
            "ALTER TABLE t ADD CONSTRAINT taken UNIQUE (v); INSERT INTO t (v) VALUES ('skipped')",
        );
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        let error = pair.settle_with(&token, &fenced, false).await.unwrap_err();
        assert!(error.is(Code::DdlNotReplicated) && error.message.contains("resynchronized"), "{error}");
    });
}

#[test]
fn recreated_table_keeps_its_publications_options_and_labels() {
    scenario("resync::recreated_table_keeps_its_publications_options_and_labels", async || {
        let pair = pair().await;
        resync_automatically(&pair);
        let schema = r#"CREATE TABLE feed (id int PRIMARY KEY, "No te" text COMPRESSION pglz, secret text) WITH (toast.autovacuum_enabled = off);
            ALTER TABLE feed ALTER secret SET (n_distinct = 5), CLUSTER ON feed_pkey; CREATE TABLE member (id int PRIMARY KEY);
            CREATE PUBLICATION "it's all" FOR TABLE feed; CREATE PUBLICATION part FOR TABLE feed (id, "No te") WHERE (id % 2 = 0);"#;
        run_strictly(&pair.old, "the tables", schema);
        arrived(&pair, Side::Old, "the tables");
        run_locally(
            &pair,
            Side::New,
            "CREATE PUBLICATION own FOR TABLE feed WHERE (id > 1); DROP TABLE member",
        );
        let catalogs = "INSERT INTO pg_seclabel SELECT 'feed'::regclass, 'pg_class'::regclass, n, 'anon', 'it''s masked' FROM unnest('{0,3}'::int[]) n; \
            ALTER EXTENSION plpgsql ADD TABLE member; UPDATE pg_extension SET extconfig = ARRAY['member'::regclass], extcondition = '{WHERE true}'";
        run_locally(&pair, Side::Old, catalogs);

        // That is a keyword from version 16 on, so the replay fails.
        pair.old.sql("app", "ALTER TABLE feed ADD system_user varchar(30)");
        arrived(&pair, Side::Old, "the column");
        finish(&pair, Side::New).await;
        resync(&pair, Side::New, &["member"]).await.unwrap();
        let published = "SELECT pubname, cardinality(attnames), rowfilter FROM pg_publication_tables WHERE pubname !~ '^pgleap' ORDER BY 1";
        assert_eq!(pair.new.sql("app", published), "it's all|4|\nown|4|(id > 1)\npart|2|((id % 2) = 0)\n");
        let extension = "SELECT extconfig::regclass[], extcondition FROM pg_extension e JOIN pg_depend ON refobjid = e.oid AND objid = 'member'::regclass";
        assert_eq!(pair.new.sql("app", extension), pair.old.sql("app", extension));
        run_locally(&pair, Side::New, "DROP PUBLICATION own");
        check_same(&pair, Side::Old, "after the recreation");
    });
}

#[test]
fn truncate_of_a_referenced_table_does_not_stop_replication() {
    scenario("resync::truncate_of_a_referenced_table_does_not_stop_replication", async || {
        let rows = "INSERT INTO head VALUES (1); INSERT INTO line VALUES (1);";
        let pair = crate::gaps::pair_with(&format!(
            "CREATE TABLE head (id int PRIMARY KEY); CREATE TABLE line (id int PRIMARY KEY REFERENCES head); {rows} \
             COMMENT ON CONSTRAINT line_id_fkey ON line IS 'kept';"
        ))
        .await;
        with(&pair, Side::New, &["line"], async |resync| resync.begin(&[]).await.unwrap()).await;
        // The apply worker skips the table once the publisher has described it again.
        pair.old.sql("app", &format!("ANALYZE line; TRUNCATE head, line; {rows}"));
        resync(&pair, Side::New, &["line"]).await.unwrap();
        check_same(&pair, Side::Old, "after the resynchronization");
    });
}

#[test]
fn recreated_table_with_forced_row_security_is_replicated_after_a_rollback() {
    scenario("resync::recreated_table_with_forced_row_security_is_replicated_after_a_rollback", async || {
        let pair = pair().await;
        pair.old.sql(
            "app",
            "CREATE TABLE forced (id int PRIMARY KEY); ALTER TABLE forced OWNER TO client; \
             ALTER TABLE forced ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY; ALTER ROLE follower BYPASSRLS",
        );
        run_locally(&pair, Side::New, "ALTER ROLE follower BYPASSRLS");
        pair.switch(Side::Old).await;
        run_locally(&pair, Side::Old, "DROP TABLE forced");
        resync(&pair, Side::Old, &["public.forced"]).await.unwrap();
        pair.switch(Side::New).await;
        pair.old.sql("app", "INSERT INTO forced VALUES (1)");
        check_same(&pair, Side::Old, "after the rollback");
    });
}

#[test]
fn owner_without_usage_is_named_before_the_table_is_emptied() {
    scenario("resync::owner_without_usage_is_named_before_the_table_is_emptied", async || {
        let pair = pair().await;
        let create = "CREATE SCHEMA s; CREATE TABLE s.m (id int PRIMARY KEY); INSERT INTO s.m VALUES (1); \
            ALTER TABLE s.m OWNER TO client; GRANT USAGE ON SCHEMA s TO follower";
        pair.old.sql("app", create);
        arrived(&pair, Side::Old, "the table");
        let fix = "GRANT USAGE ON SCHEMA s TO client";
        let error = resync(&pair, Side::New, &["s.m"]).await.unwrap_err();
        assert!(error.evidence.concat().contains(fix), "{error:?}");
        assert_eq!(pair.new.sql("app", "TABLE s.m"), "1\n");
        pair.old.sql("app", fix);
        assert_eq!(resync(&pair, Side::New, &["s.m"]).await.unwrap().rows, 1);
    });
}

#[test]
fn only_a_stale_table_may_be_missing_from_the_subscription() {
    scenario("resync::only_a_stale_table_may_be_missing_from_the_subscription", async || {
        let pair = pair().await;
        pair.old.sql("app", "CREATE TABLE m (id int PRIMARY KEY); CREATE TABLE lost (id int PRIMARY KEY)");
        arrived(&pair, Side::Old, "the tables");
        begin(&pair, "m").await;
        run_locally(&pair, Side::New, "DELETE FROM pg_subscription_rel WHERE srrelid = 'lost'::regclass");
        let session = pgleap_postgres::sql::connect(&pair.new.node, "app").await.unwrap();
        let found = pgleap_postgres::relations::own_differences(&session, TAG).await.unwrap();
        assert_eq!(Vec::from_iter(found.iter().filter_map(|one| one.split(':').next())), ["public.lost"]);
        // As for a table that is dropped just after it was looked up.
        run_locally(&pair, Side::New, &format!(r#"SELECT {TAG}.add_columns(4000000000, '["id"]')"#));
    });
}

#[test]
fn forced_row_security_is_named_and_each_attempt_has_two_events() {
    scenario("resync::forced_row_security_is_named_and_each_attempt_has_two_events", async || {
        let pair = pair().await;
        pair.old.sql(
            "app",
            "CREATE TABLE m (id int PRIMARY KEY); ALTER ROLE follower BYPASSRLS; \
             ALTER TABLE m OWNER TO client, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
        );
        arrived(&pair, Side::Old, "the table");
        run_locally(&pair, Side::New, "ALTER TABLE m ADD extra int");
        let fix = "ALTER TABLE public.m NO FORCE ROW LEVEL SECURITY";
        let error = resync(&pair, Side::New, &["m"]).await.unwrap_err();
        assert!(error.evidence.concat().contains(fix), "{error:?}");
        pair.old.sql("app", fix);
        resync(&pair, Side::New, &["m"]).await.unwrap();

        let events =
            pgleap_host::state::events::collect(&pair.place.config.state_dir, OPERATION, &[]).unwrap();
        let events = events.iter().filter(|event| event.message.contains("resynchronize"));
        let verbs = Vec::from_iter(events.filter_map(|event| event.message.split(' ').nth(2)));
        assert_eq!(verbs, ["began", "could", "began", "resynchronized"]);
    });
}

#[test]
fn recreated_tables_keep_the_names_of_not_null_constraints() {
    scenario("resync::recreated_tables_keep_the_names_of_not_null_constraints", async || {
        let pair = pair().await;
        pair.old.sql(
            "app",
            "CREATE TABLE p (id int CONSTRAINT own NOT NULL PRIMARY KEY) PARTITION BY LIST (id); \
             CREATE TABLE p1 PARTITION OF p FOR VALUES IN (1); CREATE TABLE p2 PARTITION OF p DEFAULT",
        );
        arrived(&pair, Side::Old, "the tables");
        run_locally(&pair, Side::New, "DROP TABLE p2; ALTER TABLE p ADD extra int");
        resync(&pair, Side::New, &["p"]).await.unwrap();
        assert_eq!(pair.new.sql("app", "SELECT count(*) FROM pg_constraint WHERE conname = 'own'"), "3\n");
    });
}

#[test]
fn progress_names_the_apply_error_that_it_waits_for() {
    scenario("resync::progress_names_the_apply_error_that_it_waits_for", async || {
        let pair = pair().await;
        pair.old.sql("app", "CREATE TABLE damaged (id int PRIMARY KEY)");
        arrived(&pair, Side::Old, "the table");
        run_locally(&pair, Side::New, "ALTER TABLE damaged ADD CONSTRAINT never CHECK (false)");
        pair.old.sql("app", "INSERT INTO damaged VALUES (1)");
        resync_until(&pair, Side::New, "t", "violates check constraint").await;
    });
}
