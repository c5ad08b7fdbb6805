//! Kills the leader, and measures how long it takes until another coordinator replies and until steps start
//! again.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::future::select_all;
use pgleap_proto::fleet::StatusRequest;
use serde::Serialize;

use super::group::Group;
use super::layout::PROBE;
use super::recorder::Recorder;

const POLL_INTERVAL: Duration = Duration::from_millis(2);
const RPC_TIMEOUT: Duration = Duration::from_millis(500);
/// Longest wait for another leader, and for its first step.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of killing one leader.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Failover {
    /// Number of the killed member.
    pub killed: usize,
    /// Milliseconds from the signal to the first reply to a linearizable `status`.
    pub answer_ms: f64,
    /// Milliseconds from the signal until a host begins the first step of the next term. By then, the new
    /// leader has committed the start of that step. `None` if no step was left.
    pub step_ms: Option<f64>,
}

/// Kills the leader, and measures.
pub async fn kill_leader(group: &mut Group<'_>, recorder: &Recorder) -> Result<Failover> {
    let leader = group.leader().await?;
    let mut newest = recorder.newest();
    let term = newest.borrow_and_update().0;
    let killed = Instant::now();
    group.kill(leader)?;
    let others = group.running().into_iter().map(|index| Box::pin(first_reply(group, index)));
    let replied = tokio::time::timeout(FAILOVER_TIMEOUT, select_all(others)).await;
    let replied = replied.context("waiting for another leader")?.0?;
    // Only a step of the next term counts. A step that the killed leader had already committed and requested
    // can still begin in the old term.
    let begun = tokio::time::timeout(FAILOVER_TIMEOUT, newest.wait_for(|newest| newest.0 > term)).await;
    let begun = begun.ok().and_then(|result| result.ok().and_then(|newest| newest.1));
    let since = |at: Instant| at.duration_since(killed).as_secs_f64() * 1000.0;
    Ok(Failover { killed: leader + 1, answer_ms: since(replied), step_ms: begun.map(since) })
}

/// Returns when this member first replies as the leader.
async fn first_reply(group: &Group<'_>, index: usize) -> Result<Instant> {
    let mut client = group.operator.at(index)?;
    loop {
        let request = client.status(StatusRequest { name: PROBE.into(), ..StatusRequest::default() });
        if let Ok(Ok(_)) = tokio::time::timeout(RPC_TIMEOUT, request).await {
            return Ok(Instant::now());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
