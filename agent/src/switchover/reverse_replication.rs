//! Reverse (the call Follow): after the decision, the former write owner replicates from the new one,
//! starting at the decided positions. It stays fenced.

use std::time::Duration;

use pgleap_host::fence::Content;
use pgleap_proto::Lsn;
use pgleap_proto::traffic::{FollowReply, FollowRequest};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::sessions::{Sessions, Watch};
use super::{Call, handover, own_subscriptions, slots};
use crate::replication::continuity::skips;
use crate::replication::view::View;

/// How long one call waits for the apply workers. Workers that are not ready by then keep starting, and the
/// caller repeats the call. Up to PostgreSQL 15 the launcher starts workers at most once in
/// wal_retrieve_retry_interval (5 s), so some databases may have to wait. No client waits for them.
const WORKER_START_TIMEOUT_MS: u64 = 20_000;

pub(super) async fn run(call: &Call, request: FollowRequest) -> Result<FollowReply> {
    let mut watch = Watch::start();
    let view = View::of(&call.config, request.cluster, request.side)?;
    if view.node().swaps_port {
        Box::pin(pgleap_host::upgrade::one_server::start(&call.config, view.node())).await?;
    }
    let sessions = Sessions::open(&view).await?;
    watch.lap("connected");
    let held = pgleap_host::fence::hold(view.node()).await;
    pgleap_host::fence::pause_window::extend(view.node());
    let state = view.close_databases(sessions.any()?).await?;
    if !state.is_fenced() {
        let code = match state.content {
            Content::Fenced { intact: true, .. } => Code::ReverseReplicationNotStarted,
            _ => Code::SourceNoLongerFenced,
        };
        let message = format!(
            "node {} cannot become the subscriber because it is {}",
            view.node().name,
            state.describe()
        );
        return Err(StepError::new(code, message)
            .with_hint("Run \"pgleap status\", which says how the node is fenced again."));
    }
    let sealed = call.records.read(&call.token.operation)?.filter(|record| record.sealed);
    if let Some(record) = sealed.filter(|record| record.node == *view.node()) {
        slots::record_sealed(&view, &sessions, Lsn(record.lsn)).await?;
    }
    // First, or a consumer that is still connected would get the changes from both clusters.
    handover::release(view.node(), sessions.any()?).await?;
    skips::forget(&call.config.state_dir, &call.token.operation, view.node())?;
    own_subscriptions::start_at(&view, &sessions, &request.positions).await?;
    watch.lap("enabled");
    // From here on the coordinators' log records that this cluster is fenced, so the agent's record is
    // removed.
    call.records.remove(&call.token.operation)?;
    drop(held);
    own_subscriptions::wait_running(
        &view,
        &sessions,
        Wait::quick(Duration::from_millis(WORKER_START_TIMEOUT_MS)),
    )
    .await?;
    watch.lap("running");
    pgleap_common::failpoint::reach("side.followed")
        .await
        .with_context(|| "could not start reverse replication")?;
    Ok(FollowReply { timings: watch.timings() })
}
