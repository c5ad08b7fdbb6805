//! Lead: after the decision, the target lets clients in.

use std::time::Duration;

use futures::future::try_join3;
use pgleap_proto::traffic::{LeadReply, LeadRequest};
use tokio::time::{sleep, timeout};

use super::prepare::{Target, take_over_settings};
use super::sessions::{Sessions, Watch};
use super::view::View;
use super::{Call, own_subscriptions};
use crate::error::{Result, WithContext};
use crate::fence;
use crate::pg::sql;
use crate::wait::Wait;

/// How long the apply workers may take to end, if the target still follows.
const STOP: Duration = Duration::from_secs(10);
/// How long clients wait for settings that `ALTER SYSTEM` has changed on the source in the last moment. What is
/// left then follows within seconds.
const SETTINGS: Duration = Duration::from_millis(250);
/// The node stays locked so much longer, so that clients log in before the heartbeat writes to every database.
const HEAD_START: Duration = Duration::from_millis(100);
/// The sessions of the try end so much later, because their end would take the processors from clients who log in.
const LINGER: Duration = Duration::from_millis(500);

/// `armed` saves new connections if this try is still in memory.
pub(super) async fn run(call: &Call, armed: Option<Target>, request: LeadRequest) -> Result<LeadReply> {
    let mut watch = Watch::start();
    let view = View::of(&call.config, request.cluster, request.side)?;
    let armed = armed.filter(|armed| armed.view.node() == view.node() && !armed.sessions.are_closed());
    let held = crate::fence::hold(view.node()).await;
    match &armed {
        Some(armed) => {
            // Settle has already stopped the subscriptions. This checks it again, and at the same time the
            // fence is lifted, so no client waits for the check. The source is sealed. The statement limit of
            // Settle no longer applies.
            let most = armed.sessions.limit_any(STOP);
            // Nobody wants to meet the old settings, but the writes wait for no setting.
            match timeout(SETTINGS, take_over_settings(armed, false)).await {
                Ok(Err(error)) => {
                    tracing::warn!(reason = error.message, "changes by ALTER SYSTEM come a little later")
                }
                Err(_) => tracing::warn!("changes by ALTER SYSTEM come a little later"),
                Ok(Ok(())) => {}
            }
            let lift = armed.fence.lift(armed.sessions.any()?);
            let stop = own_subscriptions::stop(&view, &armed.sessions, stopping());
            let ((), (), notes) = try_join3(most, stop, lift).await?;
            log_notes(&view, notes);
        }
        None => {
            let sessions = Sessions::open(&view).await?;
            own_subscriptions::stop(&view, &sessions, stopping()).await?;
            watch.lap("following");
            log_notes(&view, fence::lift(view.node(), &view.cluster.operation).await?);
        }
    }
    watch.lap("open");
    tokio::spawn(async move {
        sleep(HEAD_START).await;
        drop(held);
        sleep(LINGER).await;
        drop(armed);
    });
    pgleap_common::failpoint::reach("side.led").await.with_context(|| "leading")?;
    Ok(LeadReply { timings: watch.timings() })
}

/// For a side that is about to take the writes, and must not follow.
pub(super) fn stopping() -> Wait {
    Wait::quick(STOP)
}

pub(super) fn log_notes(view: &View, notes: Vec<String>) {
    for note in notes {
        tracing::warn!(node = view.node().name, "{note}");
    }
}

/// Refuses to open a standby, which takes no writes.
pub(super) async fn check_primary(view: &View) -> Result<()> {
    let session = sql::connect_any(view.node()).await?;
    super::sessions::check_primary(view, &session).await.map(drop)
}
