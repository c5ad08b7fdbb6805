//! Switchovers to a primary that has synchronous standbys.

use pgleap_proto::traffic::{ArmTargetRequest, SettleRequest, Side};
use pgleap_system::error::Code;

use crate::pair::Pair;
use crate::postgres::Cluster;
use crate::scenario;

fn set_standby_names(server: &Cluster, names: &str) {
    server.sql("postgres", &format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"));
    server.sql("postgres", "SELECT pg_reload_conf()");
    server.until("postgres", &format!("SELECT current_setting('synchronous_standby_names') = '{names}'"));
}

#[test]
fn missing_quorum_is_refused_before_the_pause_unless_accepted() {
    scenario("quorum::missing_quorum_is_refused_before_the_pause_unless_accepted", async || {
        let pair = Pair::new(15, 18).await;
        set_standby_names(&pair.new, "absent");
        let error = pair.arm(&pair.token(), Side::Old).await.unwrap_err();
        assert!(error.is(Code::SynchronizedStandbyWait) && error.hint.contains("no-quorum"), "{error}");

        let token = pair.token();
        let armed = pair.arm_source(&token, Side::Old).await.unwrap();
        let request = ArmTargetRequest {
            cluster: Some(pair.cluster.clone()),
            side: Side::New.into(),
            sequences: armed.sequences,
            handover_options: Some(pair.handover_options.clone()),
            handover: armed.handover,
            max_lag_bytes: 1 << 24,
            wait_ms: 30_000,
            ignore_quorum: true,
            ..ArmTargetRequest::default()
        };
        pair.sides.arm_target(token.clone(), request).await.unwrap();
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        pair.settle(&token, &fenced).await.unwrap();
    });
}

#[test]
fn decision_needs_the_flush_of_the_quorum() {
    scenario("quorum::decision_needs_the_flush_of_the_quorum", async || {
        let pair = Pair::new(15, 18).await;
        let (old_standby, _new_standby) = (pair.old.replica("old2"), pair.new.replica("new2"));
        for (server, names) in [(&pair.old, "walreceiver"), (&pair.new, "ANY 1 (walreceiver, absent)")] {
            set_standby_names(server, names);
            let sql = "SELECT count(*) = 1 FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')";
            server.until("postgres", sql);
        }
        pair.switch(Side::Old).await;

        // In the rollback, the standby is lost after the last check, and the setting is cleared as by Patroni.
        let token = pair.token();
        pair.arm(&token, Side::New).await.unwrap();
        drop(old_standby);
        set_standby_names(&pair.old, "");
        pair.new.sql("app", "INSERT INTO t (v) VALUES ('last')");
        let fenced = pair.fence(&token, 60_000).await.unwrap();
        let request = SettleRequest {
            mark: fenced.mark,
            lsn: fenced.lsn,
            sequence_positions: fenced.sequence_positions,
            handover: fenced.handover,
            timeout_ms: 5_000,
            ..SettleRequest::default()
        };
        let error = pair.sides.settle(token, request).await.unwrap_err();
        assert!(error.is(Code::SynchronizedStandbyWait), "{error}");
    });
}
