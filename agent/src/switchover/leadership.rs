//! Reports to the agents of other hosts whether a primary on this host accepts writes. They need that for
//! poolers that have lost their coordinator. This module only reads.

use std::time::{SystemTime, UNIX_EPOCH};

use pgleap_host::fence::{self, Content};
use pgleap_host::pg::control;
use pgleap_host::pg::ctl::{self, ServerState};
use pgleap_postgres::Server;
use pgleap_postgres::lease;
use pgleap_postgres::sql;
use pgleap_proto::agent::{LeadershipReply, LeadershipRequest};
use pgleap_proto::node::Node;
use pgleap_system::error::Result;

use crate::replication::view::missing_field;

/// Reads the state of the node. A local node that is stopped, or accepts no connection, is reported as not
/// running. Nothing is known about such a remote node, so that is an error.
pub(crate) async fn leadership(request: LeadershipRequest) -> Result<LeadershipReply> {
    let node = request.node.ok_or_else(|| missing_field("node"))?;
    let now_us = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros());
    let mut reply =
        LeadershipReply { now_us: i64::try_from(now_us).unwrap_or(i64::MAX), ..LeadershipReply::default() };
    let session = match ctl::state(&node).await? {
        ServerState::Stopped => None,
        ServerState::Running { .. } | ServerState::Remote => {
            // Every host polls once a second, and a new connection costs the primary more than the query.
            if let Ok(lease) = lease::lease(&node, "postgres").await
                && let Ok(reply) = query_state(&node, &lease, reply).await
            {
                lease.release();
                return Ok(reply);
            }
            let session = sql::connect_any(&node).await;
            if node.is_remote() { Some(session?) } else { session.ok() }
        }
    };
    let Some(session) = session else {
        let content = fence::hba_file(&node).await?.content()?;
        reply.fenced = matches!(content, Content::Fenced { .. });
        let control = control::read(&node, node.local_host()?.data_dir()).await?;
        reply.timeline = control.timeline;
        return Ok(reply);
    };
    query_state(&node, &session, reply).await
}

async fn query_state(
    node: &Node,
    session: &sql::Session,
    mut reply: LeadershipReply,
) -> Result<LeadershipReply> {
    let sql = "SELECT pg_is_in_recovery() AS in_recovery, \
               (extract(epoch FROM clock_timestamp()) * 1000000)::bigint AS now_us, \
               (CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
                 ELSE pg_current_wal_lsn() END)::text AS lsn, \
               CASE WHEN pg_is_in_recovery() THEN (SELECT timeline_id FROM pg_control_checkpoint()) \
                    ELSE ('x' || substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, \
                      8))::bit(32)::int END AS timeline";
    let (state, row) = fence::state_with(session, sql).await.map_err(|error| {
        error.context(format!("could not check whether node {} accepts writes", node.name))
    })?;
    if node.is_remote() {
        // The markers have the times of this clock.
        reply.now_us = row.get("now_us");
    }
    reply.running = true;
    reply.in_recovery = row.get("in_recovery");
    reply.lsn = sql::lsn(&row, "lsn")?.0;
    reply.timeline = u32::try_from(row.get::<_, i32>("timeline")).unwrap_or_default();
    // The node counts as open only if its client authentication file is open and its databases are, too. A
    // fence that was edited, or that the server has not loaded yet, still counts as a fence.
    reply.fenced = state.keeps_writes_out();
    Ok(reply)
}
