//! One blocked database on real PostgreSQL: the agent still monitors the server and the other databases.

use std::sync::Arc;

use pgleap_agent::monitor::heartbeat::HeartbeatWriter;
use pgleap_common::tls::Role;
use pgleap_postgres::sql;
use pgleap_proto::side::Side;
use pgleap_proto::step::{KeepTraffic, action::Kind};
use pgleap_proto::traffic::{self as wire, ObserveRequest, SideDatabase};

use crate::fake::certificates::Authority;
use crate::peers::FakeLeader;
use crate::postgres::{Cluster, binaries};
use crate::{Agent, OPERATION, eventually};

const DATABASES: [&str; 2] = ["locked", "other"];

/// A subscriber, and the session that has locked the marker table of its first database.
async fn with_locked_marker() -> (Cluster, sql::Session) {
    let server = Cluster::start("n1", 15, &binaries(15), "");
    for database in DATABASES {
        server.sql("postgres", &format!("CREATE DATABASE {database}"));
        server.sql(
            database,
            "CREATE SCHEMA t; CREATE TABLE t.marker AS SELECT 'old'::text AS side, now() AS at, 0::bigint AS mark; \
             CREATE SUBSCRIPTION t CONNECTION 'dbname=unused' PUBLICATION t WITH (connect = false)",
        );
    }
    let lock = sql::connect(&server.node, "locked").await.unwrap();
    lock.batch_execute("BEGIN; LOCK t.marker").await.unwrap();
    (server, lock)
}

/// The process IDs of the sessions that use the marker table which is not locked.
fn sessions(server: &Cluster) -> String {
    server.sql(
        "postgres",
        "SELECT pid FROM pg_stat_activity WHERE datname = 'other' AND application_name = 'pgleap' ORDER BY 1",
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_locked_database_does_not_hide_the_others() {
    let (server, lock) = with_locked_marker().await;
    let authority = Arc::new(Authority::new());
    let agent = Agent::start(&authority).await;
    let identity = |host: &str| authority.issue(&agent.path().join(host), Role::Agent, host);
    let old = FakeLeader::start("old-host", &identity("old-host")).await;
    let new = FakeLeader::start("new-host", &identity("new-host")).await;
    old.update_reply(|reply| (reply.fenced, reply.lsn) = (false, 1));
    let cluster = wire::Cluster {
        operation: OPERATION.into(),
        tag: "t".into(),
        reverse_tag: "t_r".into(),
        databases: DATABASES.map(|name| SideDatabase { database: name.into(), ..Default::default() }).into(),
        old_leader: Some(old.leader.clone()),
        new_leader: Some(new.leader.clone()),
        ..Default::default()
    };
    let (node, side) = (Some(server.node.clone()), Side::New.message());
    let keep = KeepTraffic {
        node: node.clone(),
        side,
        leader: true,
        cluster: Some(cluster.clone()),
        ..Default::default()
    };
    agent.step(Kind::KeepTraffic(keep)).await.unwrap();

    let request = ObserveRequest { operation: OPERATION.into(), node, ..Default::default() };
    let mut traffic = agent.traffic.clone().unwrap();
    eventually("both subscriptions are reported, and the lag of one", async || {
        let reply = traffic.observe(request.clone()).await.unwrap().into_inner();
        let states: Vec<_> = reply.apply.iter().map(|one| (one.disabled, one.behind_ms.is_some())).collect();
        (states == [(true, false), (true, true)] && reply.reason.contains("\"locked\""), reply)
    })
    .await;
    let named = ObserveRequest { cluster: Some(cluster), side, ..request.clone() };
    let reply = traffic.observe(named).await.unwrap().into_inner();
    assert!(reply.running && reply.lag_ms == -1, "{reply:?}");

    drop(lock);
    eventually("the lag of both is known", async || {
        let reply = traffic.observe(request.clone()).await.unwrap().into_inner();
        (reply.apply.iter().filter(|one| one.behind_ms.is_some()).count() == 2, reply)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_locked_database_does_not_close_other_heartbeat_sessions() {
    let (server, _lock) = with_locked_marker().await;
    let (mut writer, databases) = (HeartbeatWriter::default(), DATABASES.map(str::to_owned));
    let mut pids = Vec::new();
    for _ in 0..2 {
        let results = writer.write_heartbeat(&server.node, "t", Side::Old, &databases).await;
        assert!(results[0].is_err() && results[1].is_ok(), "{results:?}");
        pids.push(sessions(&server));
    }
    assert!(!pids[0].trim().is_empty() && pids[0] == pids[1], "{pids:?}");
}
