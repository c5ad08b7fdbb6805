//! Tells agents of other hosts whether a leader on this host takes writes. They ask for poolers that have
//! lost their coordinator. This module only reads.

use std::time::{SystemTime, UNIX_EPOCH};

use pgleap_proto::agent::{LeadershipReply, LeadershipRequest};
use pgleap_proto::node::Node;

use crate::error::{Result, StepError, WithContext};
use crate::fence::{self, Content};
use crate::pg::ctl::{self, ServerState};
use crate::pg::{control, sql};
use crate::validate::sessions;

/// Asks the node for its state. A node that does not run, or accepts no connection, is reported as not
/// running.
///
/// # Errors
/// When the node's state cannot be determined.
pub(crate) async fn leadership(request: LeadershipRequest) -> Result<LeadershipReply> {
    let node = request.node.ok_or_else(|| StepError::unspecified("the request names no node"))?;
    let now_us = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros());
    let mut reply =
        LeadershipReply { now_us: i64::try_from(now_us).unwrap_or(i64::MAX), ..LeadershipReply::default() };
    let session = match ctl::state(&node).await? {
        ServerState::Stopped => None,
        ServerState::Running { .. } => {
            // Every host asks once a second, and a new connection costs the leader more than the answer.
            if let Ok(kept) = sessions::lease(&node, "postgres").await
                && let Ok(reply) = ask(&node, &kept, reply).await
            {
                kept.back();
                return Ok(reply);
            }
            sql::connect_any(&node).await.ok()
        }
    };
    let Some(session) = session else {
        let content = fence::hba_file(&node).await?.content()?;
        reply.fenced = matches!(content, Content::Fenced { .. });
        let control = control::read(&node, std::path::Path::new(&node.data_dir)).await?;
        reply.timeline = control.timeline;
        return Ok(reply);
    };
    ask(&node, &session, reply).await
}

async fn ask(node: &Node, session: &sql::Session, mut reply: LeadershipReply) -> Result<LeadershipReply> {
    let sql = "SELECT pg_is_in_recovery(), \
               (CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END)::text AS lsn, \
               CASE WHEN pg_is_in_recovery() THEN (SELECT timeline_id FROM pg_control_checkpoint()) \
                    ELSE ('x' || substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8))::bit(32)::int END";
    let doing = || format!("asking node {} whether it takes writes", node.name);
    let row = session.fetch_one(sql, &[]).await.with_context(doing)?;
    reply.running = true;
    reply.in_recovery = row.get(0);
    reply.lsn = sql::lsn(&row, "lsn")?.0;
    reply.timeline = u32::try_from(row.get::<_, i32>(2)).unwrap_or_default();
    // The node counts as open only if its client authentication file is open and its databases are, too. A
    // fence that somebody edited, or that the server has not loaded yet, still counts as a fence.
    reply.fenced = fence::state_by(session).await?.keeps_writes_out();
    Ok(reply)
}
