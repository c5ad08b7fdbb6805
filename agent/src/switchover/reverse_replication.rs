//! Follow: after the decision, the side that gave up the writes follows the new write owner from the decided
//! positions on. It stays fenced.

use std::time::Duration;

use pgleap_proto::Lsn;
use pgleap_proto::traffic::{FollowReply, FollowRequest};

use super::sessions::{Sessions, Watch};
use super::view::View;
use super::{Call, own_subscriptions, slots};
use crate::error::{Result, StepError, WithContext};
use crate::wait::Wait;

/// How long one call waits for the apply workers. Workers that are not ready then go on starting, and the
/// caller asks again. Up to PostgreSQL 15 the launcher starts workers at most once in
/// wal_retrieve_retry_interval (5 s), so some databases may have to wait. No client waits for them.
const START_MS: u64 = 20_000;

pub(super) async fn run(call: &Call, request: FollowRequest) -> Result<FollowReply> {
    let mut watch = Watch::start();
    let view = View::of(&call.config, request.cluster, request.side)?;
    let sessions = Sessions::open(&view).await?;
    watch.lap("connected");
    let held = crate::fence::hold(view.node()).await;
    let state = view.close_databases(sessions.any()?).await?;
    if !state.is_fenced() {
        return Err(StepError::unspecified(format!(
            "node {} should follow the other side, but is {}; fence it (resume the operation) before it follows",
            view.node().name,
            state.describe()
        )));
    }
    let sealed = call.records.read(&call.token.operation)?.filter(|record| record.sealed);
    if let Some(record) = sealed.filter(|record| record.node == *view.node()) {
        slots::record_sealed(&view, &sessions, Lsn(record.lsn)).await?;
    }
    own_subscriptions::begin_at(&view, &sessions, &request.positions).await?;
    watch.lap("enabled");
    // From here on the coordinators' log says that this side is fenced, and the agent's own record can go.
    call.records.remove(&call.token.operation)?;
    drop(held);
    own_subscriptions::wait_running(&view, &sessions, Wait::quick(Duration::from_millis(START_MS))).await?;
    watch.lap("running");
    pgleap_common::failpoint::reach("side.followed").await.with_context(|| "following")?;
    Ok(FollowReply { timings: watch.timings() })
}
