//! What a repair or a background copy replaces is saved first.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use pgleap_agent::monitor::tasks::resync::replication;
use pgleap_agent::replication::continuity;
use pgleap_agent::switchover::handover::Background;
use pgleap_host::pg::data_dir::entries;
use pgleap_postgres::{labels, sql};
use pgleap_proto::node::Conninfo;
use pgleap_proto::step::{Failover, Subscribe};
use pgleap_proto::traffic::Side;
use pgleap_system::error::{Code, Result};

use crate::ddl::{arrived, check_same, run_locally};
use crate::gaps::{catch_up, pair_with, record_gap, skip};
use crate::pair::{OPERATION, Pair, TAG};
use crate::resync::{resync, resync_automatically, with};
use crate::scenario;

const TABLE: &str = "CREATE TABLE m (id int PRIMARY KEY); INSERT INTO m VALUES (1), (2);";

/// The contents of the saved files, sorted.
fn saved(pair: &Pair) -> Vec<String> {
    let files = entries(&pair.place.config.state_dir.join("saved").join(OPERATION)).unwrap();
    assert!(files.iter().all(|file| file.metadata().unwrap().permissions().mode() & 0o777 == 0o600));
    let mut all = Vec::from_iter(files.iter().map(|file| std::fs::read_to_string(file).unwrap()));
    all.sort();
    all
}

#[test]
fn rows_that_the_publisher_lost_are_saved() {
    scenario("saved::rows_that_the_publisher_lost_are_saved", async || {
        let odd = r#""../it's ""☃""#;
        let pair = pair_with(&format!(
            "{TABLE} CREATE TABLE {odd} (k text PRIMARY KEY); INSERT INTO {odd} VALUES ('a,☃'); \
             CREATE TABLE reused (id int PRIMARY KEY, v text); INSERT INTO reused VALUES (1, 'lost');"
        ))
        .await;
        resync_automatically(&pair);
        skip(&pair, &format!("DELETE FROM m WHERE id = 2; DELETE FROM {odd}; DELETE FROM reused;"));
        pair.old.sql("app", "INSERT INTO reused VALUES (1, 'later')");
        // Skipped transactions before and after do not make the gap harmless.
        run_locally(&pair, Side::New, &format!("SELECT {TAG}.record_skip('before')"));
        record_gap(&pair);
        run_locally(&pair, Side::New, &format!("SELECT {TAG}.record_skip('after')"));
        catch_up(&pair).await.unwrap();
        check_same(&pair, Side::Old, "after the repair");
        assert_eq!(saved(&pair), ["id\n1\n2\n", "id,v\n1,lost\n", "k\n\"a,☃\"\n"]);
    });
}

#[test]
fn large_table_is_replaced_only_with_evidence_or_consent() {
    scenario("saved::large_table_is_replaced_only_with_evidence_or_consent", async || {
        let mut pair = pair_with(TABLE).await;
        Arc::make_mut(&mut pair.place.config).max_saved_size = Some(1);
        resync_automatically(&pair);
        skip(&pair, "INSERT INTO m VALUES (3);");
        run_locally(
            &pair,
            Side::New,
            &format!("SELECT {TAG}.record_skip('test'); ALTER SUBSCRIPTION {TAG} ENABLE"),
        );
        catch_up(&pair).await.unwrap();

        let consent = "loss:table:app.public.m";
        let error = resync(&pair, Side::New, &["m"]).await.unwrap_err();
        assert!(error.is(Code::OnlyCopy) && error.detail.contains(consent), "{error:?}");
        assert_eq!(pair.new.sql("app", &format!("SELECT * FROM {TAG}.tasks()")), "");

        skip(&pair, "DELETE FROM m WHERE id = 2;");
        record_gap(&pair);
        let error = catch_up(&pair).await.unwrap_err();
        assert!(error.evidence.concat().contains(consent), "{error:?}");
        assert!(resync(&pair, Side::New, &["m"]).await.unwrap_err().is(Code::OnlyCopy));
        assert_eq!(pair.new.sql("app", "TABLE m ORDER BY 1"), "1\n2\n3\n");
        with(&pair, Side::New, &["m"], async |resync| resync.run(&[consent.to_owned()]).await).await.unwrap();
        catch_up(&pair).await.unwrap();
        check_same(&pair, Side::Old, "after the repair");
        assert!(saved(&pair).is_empty());
    });
}

#[test]
fn table_that_only_the_publisher_knows_as_a_child_is_saved() {
    scenario("saved::table_that_only_the_publisher_knows_as_a_child_is_saved", async || {
        let pair = pair_with(&format!("{TABLE} CREATE TABLE parent (id int PRIMARY KEY);")).await;
        resync_automatically(&pair);
        skip(&pair, "DELETE FROM m; SET pgleap.local = internal; ALTER TABLE m INHERIT parent;");
        record_gap(&pair);
        let stale = format!(
            "UPDATE {TAG}.ddl SET facts = facts || jsonb_build_object('checked', now()) WHERE tag = 'GAP'; \
             SELECT {TAG}.make_stale('parent'::regclass)"
        );
        run_locally(&pair, Side::New, &stale);
        catch_up(&pair).await.unwrap();
        assert_eq!(pair.new.sql("app", "TABLE m"), "");
        assert_eq!(saved(&pair), ["id\n1\n2\n"]);
    });
}

#[test]
fn large_objects_and_unlogged_rows_are_saved_after_a_failover() {
    scenario("saved::large_objects_and_unlogged_rows_are_saved_after_a_failover", async || {
        let pair = crate::handover::pair_with("CREATE UNLOGGED TABLE cache (v int)").await;
        let copy_after = async |statements: &str| {
            pair.old.sql("app", statements);
            let background =
                Background::connect(&pair.place.config, &pair.cluster, Side::New, &pair.place.tls);
            let (background, database) = (background.await.unwrap(), &pair.cluster.databases[0]);
            background.copy_large_objects(database).await.unwrap();
            background.copy_unlogged_tables(database).await.unwrap();
        };
        copy_after("INSERT INTO cache VALUES (1); SELECT lo_from_bytea(g, 'a') FROM generate_series(1, 3) g")
            .await;
        copy_after("UPDATE cache SET v = 2; SELECT lo_unlink(1)").await;
        assert!(saved(&pair).is_empty());
        labels::distrust_sources(&sql::connect_any(&pair.new.node).await.unwrap()).await.unwrap();
        copy_after("UPDATE cache SET v = 3; SELECT lo_unlink(2)").await;
        copy_after("TRUNCATE cache; SELECT lo_unlink(3)").await;
        assert_eq!(saved(&pair), ["loid,pageno,data\n2,0,\\x61\n", "v\n2\n"]);
    });
}

#[test]
fn failover_before_the_first_copy_is_not_forgotten() {
    scenario("saved::failover_before_the_first_copy_is_not_forgotten", async || {
        let pair = crate::handover::pair_with("SELECT").await;
        run_locally(&pair, Side::New, "SELECT lo_from_bytea(2, 'a')");
        labels::distrust_sources(&sql::connect_any(&pair.new.node).await.unwrap()).await.unwrap();
        let background = Background::connect(&pair.place.config, &pair.cluster, Side::New, &pair.place.tls);
        background.await.unwrap().copy_large_objects(&pair.cluster.databases[0]).await.unwrap();
        assert_eq!(saved(&pair), ["loid,pageno,data\n2,0,\\x61\n"]);
    });
}

/// Replicates the statements, and returns the position before them.
fn lose(pair: &Pair, statements: &str) -> u64 {
    let fork = pair.old.sql("app", "SELECT pg_current_wal_lsn() - '0/0'").trim().parse().unwrap();
    pair.old.sql("app", statements);
    arrived(pair, Side::Old, "the lost commits");
    pair.new.sql("app", "SELECT pg_switch_wal()");
    fork
}

/// Has the subscriber take its publisher for one that was promoted at this position.
async fn fail_over(pair: &Pair, fork_lsn: u64) -> Result<()> {
    let params = replication(&pair.cluster, pgleap_proto::side::Side::New);
    let (host, port) = (pair.old.node.address.clone(), pair.old.node.port);
    let request = Subscribe {
        node: Some(pair.new.node.clone()),
        publisher: Some(Conninfo { host, port, user: "follower".into(), ..Conninfo::default() }),
        publication: TAG.into(),
        subscription: params.subscription,
        slots: params.slots.into_iter().filter(|slot| slot.database == "app").collect(),
        ..Subscribe::default()
    };
    let failover = Failover { subscribes: true, fork_lsn, ..Failover::default() };
    Box::pin(continuity::after_failover(&pair.place.context(), &request, &failover)).await
}

#[test]
fn lost_rows_of_a_large_table_are_saved_before_replication_resumes() {
    scenario("saved::lost_rows_of_a_large_table_are_saved_before_replication_resumes", async || {
        let mut pair = pair_with(
            r#"CREATE TABLE m (id int PRIMARY KEY, "a,b" text, g int GENERATED ALWAYS AS (id) STORED);
               INSERT INTO m SELECT generate_series(1, 10000);"#,
        )
        .await;
        Arc::make_mut(&mut pair.place.config).max_saved_size = Some(50_000);
        let fork = lose(
            &pair,
            r#"UPDATE m SET "a,b" = '\ "☃"' WHERE id = 2; INSERT INTO m VALUES (0, ''), (-1, NULL)"#,
        );
        fail_over(&pair, fork).await.unwrap();
        assert_eq!(saved(&pair), ["id,\"a,b\"\n2,\"\\ \"\"☃\"\"\"\n0,\"\"\n-1,\n"]);
    });
}

#[test]
fn replication_waits_for_consent_if_lost_rows_cannot_be_saved() {
    scenario("saved::replication_waits_for_consent_if_lost_rows_cannot_be_saved", async || {
        let mut pair = pair_with(TABLE).await;
        Arc::make_mut(&mut pair.place.config).max_saved_size = Some(50_000);
        // The WAL has no commit before this fork, so the whole database would have to be saved.
        let error = fail_over(&pair, 1).await.unwrap_err();
        assert!(error.is(Code::OnlyCopy), "{error:?}");
        let is_enabled = "SELECT subenabled FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE datname = 'app'";
        assert_eq!(pair.new.sql("app", is_enabled), "f\n");
        pair.new.sql("app", error.detail.split_once(": ").unwrap().1);
        fail_over(&pair, 1).await.unwrap();
    });
}
