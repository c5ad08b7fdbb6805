//! Validation while DDL is on its way to the subscriber.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use pgleap_agent::replication::validate::applied::Applied;
use pgleap_agent::replication::validate::run::Comparison;
use pgleap_agent::replication::validate::side::{Local, Replies, Side, Source};
use pgleap_proto::Lsn;
use pgleap_proto::agent::{
    HashRowsReply, HashRowsRequest, SlotPositionsReply, SlotPositionsRequest, TablesReply, TablesRequest,
};
use pgleap_system::error::Result;
use pgleap_system::report::Reporter;

use crate::postgres::Cluster;
use crate::{Replication, binaries, differing};

/// Runs a migration on the publisher just before each listing of its tables or, with `-- after`, just after it.
/// The subscriber replays it only when the comparison waits for replication or, with `-- both`, at once.
#[derive(Clone)]
struct Deployment {
    clusters: Arc<Replication>,
    planned: Arc<Mutex<VecDeque<String>>>,
    in_flight: Arc<Mutex<Vec<String>>>,
}

#[async_trait]
impl Source for Deployment {
    async fn tables(&self, request: TablesRequest) -> Result<TablesReply> {
        let before = Local.tables(request.clone()).await;
        let Some(migration) = self.planned.lock().unwrap().pop_front() else { return before };
        self.clusters.old.sql("app", &migration);
        if migration.ends_with("-- both") {
            self.clusters.new.sql("app", &migration);
        } else {
            self.in_flight.lock().unwrap().push(migration.clone());
        }
        if migration.ends_with("-- after") { before } else { Local.tables(request).await }
    }
    async fn hash_rows(&self, request: HashRowsRequest) -> Result<HashRowsReply> {
        Local.hash_rows(request).await
    }
    async fn written_rows(&self, request: HashRowsRequest) -> Result<Replies> {
        Local.written_rows(request).await
    }
    async fn slot_positions(&self, request: SlotPositionsRequest) -> Result<SlotPositionsReply> {
        Local.slot_positions(request).await
    }
}

#[async_trait]
impl Applied for Deployment {
    async fn reached(&self, database: &str, _: Lsn) -> Result<()> {
        let (Deployment { clusters, in_flight, .. }, database) = (self.clone(), database.to_owned());
        // A migration may wait for the lock of a read that runs in this task.
        let replay = move || {
            for migration in in_flight.lock().unwrap().drain(..) {
                clusters.new.sql(&database, &migration);
            }
        };
        tokio::task::spawn_blocking(replay).await.unwrap();
        Ok(())
    }
}

/// The tables that differ, each with the number of its differing rows.
async fn compare_during(clusters: &Arc<Replication>, migrations: impl IntoIterator<Item = String>) -> String {
    let planned = Arc::new(Mutex::new(migrations.into_iter().collect()));
    let deployment = Deployment { clusters: clusters.clone(), planned, in_flight: Arc::default() };
    let comparison = Comparison {
        publisher: Arc::new(Side::new(clusters.old.node.clone(), Box::new(deployment.clone()), 0)),
        applied: Arc::new(deployment.clone()),
        subscription: Some("fwd".into()),
        databases: vec!["app".into()],
        ..crate::comparison(&clusters.old, &clusters.new, || Box::new(Local))
    };
    let output = comparison.run(Reporter::default()).await.unwrap();
    deployment.reached("app", Lsn::INVALID).await.unwrap();
    differing(&output).iter().map(|(table, (rows, _))| format!("{table} {rows};")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn renaming_hides_no_difference() {
    let old = Cluster::start("o1", 15, &binaries(15), "wal_level = logical");
    old.sql("postgres", "CREATE DATABASE app");
    old.sql("app", "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (LIKE a INCLUDING ALL)");
    let clusters = Arc::new(Replication::of(old, &binaries(18)));
    let rename = |from: &str, to: &str| format!("ALTER TABLE {from} RENAME TO {to};");
    let swap = || [rename("a", "x"), rename("b", "a"), rename("x", "b")].concat();
    let endless = (0..50).map(|_| swap());
    let both = "public.a 0;public.b 0;";
    assert_eq!(compare_during(&clusters, endless.map(|swap| swap + "-- both")).await, both);

    // The names are swapped while the difference is being confirmed.
    clusters.new.sql("app", "INSERT INTO a VALUES (7)");
    assert_eq!(compare_during(&clusters, [swap()]).await, "public.b 1;");
    // The name of an equal table is free for a while, and then passes to the one that differs.
    let both = |from, to| rename(from, to) + "-- both";
    let steps = [both("a", "c"), both("c", "d"), both("d", "e"), both("b", "c")];
    let found = compare_during(&clusters, steps).await;
    assert!(found.starts_with("public.c "), "{found}");
    let names = Vec::from_iter(["c".to_owned()].into_iter().chain((1..50).map(|n| format!("w{n}"))));
    let found = compare_during(&clusters, names.windows(2).map(|pair| rename(&pair[0], &pair[1]))).await;
    assert!(found.starts_with("public.w"), "{found}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_in_flight_is_no_difference_and_hides_none() {
    let old = Cluster::start("o1", 15, &binaries(15), "wal_level = logical");
    old.sql("postgres", "CREATE DATABASE app");
    old.sql("app", "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1), (2, 2)");
    let clusters = Arc::new(Replication::of(old, &binaries(18)));
    let endless = |prefix: &'static str| (0..50).map(move |n| format!("ALTER TABLE t ADD {prefix}{n} int"));
    let mut found = vec![compare_during(&clusters, endless("a")).await];

    clusters.new.sql("app", "UPDATE t SET v = 0 WHERE id = 1");
    found.push(compare_during(&clusters, endless("b")).await);
    for migrations in [
        ["ALTER TABLE t ADD early int", "SELECT"],
        ["SELECT", "ALTER TABLE t ADD late int"],
        ["ALTER TABLE t RENAME TO u", "SELECT"],
        ["SELECT", "ALTER TABLE u RENAME TO t"],
    ] {
        found.push(compare_during(&clusters, migrations.map(String::from)).await);
    }
    assert_eq!(found, ["", "public.t 1;", "public.t 1;", "public.t 1;", "public.u 1;", "public.t 1;"]);
    let key_is_renamed = "ALTER TABLE t RENAME id TO key -- after".to_owned();
    assert_eq!(compare_during(&clusters, [key_is_renamed]).await, "public.t 1;");

    clusters.new.sql("app", "ALTER TABLE t ADD own int");
    assert_eq!(compare_during(&clusters, endless("c")).await, "public.t 0;");
}
