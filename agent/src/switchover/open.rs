//! Open (the call Lead): after the decision, the target accepts clients.

use std::time::Duration;

use futures::future::try_join;
use pgleap_host::fence::{self, pause_window};
use pgleap_host::upgrade::one_server;
use pgleap_postgres::sql;
use pgleap_proto::traffic::{LeadReply, LeadRequest};
use pgleap_system::error::{Result, WithContext};
use pgleap_system::wait::Wait;
use tokio::time::sleep;

use super::prepare::Target;
use super::sessions::{Sessions, Watch};
use super::workers::{self, STOP_TIMEOUT, Workers};
use super::{Call, handover, own_subscriptions};
use crate::replication::view::View;

/// Clients get this long to log in before the apply workers exit and the heartbeat writes to every database.
const LOGIN_HEAD_START: Duration = Duration::from_millis(100);
/// The attempt's sessions exit this much later, because that would take CPU time from clients that log in.
const SESSION_CLOSE_DELAY: Duration = Duration::from_millis(500);

/// `armed` saves new connections if this attempt is still in memory.
pub(super) async fn run(call: &Call, armed: Option<Target>, request: LeadRequest) -> Result<LeadReply> {
    let mut watch = Watch::start();
    let view = View::of(&call.config, request.cluster, request.side)?;
    let mut armed = armed.filter(|armed| armed.view.node() == view.node() && !armed.sessions.are_closed());
    let held = pgleap_host::fence::hold(view.node()).await;
    if let Some(source) = view.other().node.as_ref().filter(|source| source.swaps_port) {
        armed = None;
        Box::pin(one_server::swap(&call.config, source, view.node(), view.side)).await?;
        watch.lap("restart");
    }
    let notes = match &armed {
        Some(armed) => open_armed(armed).await?,
        None => {
            own_subscriptions::stop(&view, &Sessions::open(&view).await?).await?;
            watch.lap("following");
            fence::lift(view.node(), &view.cluster.operation).await?
        }
    };
    log_notes(&view, notes);
    pause_window::extend(view.node());
    watch.lap("open");
    tokio::spawn(async move {
        sleep(LOGIN_HEAD_START).await;
        drop(held);
        if let Some(armed) = &armed
            && let Err(error) = terminate_workers(armed).await
        {
            tracing::warn!(reason = %error, "could not terminate the apply workers of disabled subscriptions");
        }
        // Clients do not wait for this. The monitor repeats it after a failure, and so does `finish`.
        if let Err(error) = complete_handover(&view, armed.as_ref()).await {
            tracing::warn!(reason = %error, "could not complete the handover; will retry");
        }
        sleep(SESSION_CLOSE_DELAY).await;
        drop(armed);
    });
    pgleap_common::failpoint::reach("side.led").await.with_context(|| "could not open the node")?;
    Ok(LeadReply { timings: watch.timings() })
}

async fn open_armed(armed: &Target) -> Result<Vec<String>> {
    let session = armed.sessions.any()?;
    // Settle has disabled the subscriptions, so this finds nothing to do. Its limit for statements no longer
    // applies.
    try_join(
        armed.sessions.limit_any(STOP_TIMEOUT),
        own_subscriptions::disable(&armed.view, &armed.sessions),
    )
    .await?;
    let muted = armed.sessions.0.iter().zip(&armed.has_muted_triggers).filter(|(_, muted)| **muted);
    let muted: Vec<_> = muted.map(|(database, _)| database).collect();
    own_subscriptions::mute_triggers(&armed.view, &muted, false).await?;
    tokio::join!(workers::defer_exit(armed.sessions.other()?), armed.fence.lift(session)).1
}

async fn complete_handover(view: &View, armed: Option<&Target>) -> Result<()> {
    match armed {
        Some(armed) => handover::recover(view.node(), armed.sessions.any()?).await,
        None => handover::recover(view.node(), &sql::connect_any(view.node()).await?).await,
    }
}

async fn terminate_workers(armed: &Target) -> Result<()> {
    workers::allow_exit(armed.sessions.other()?).await;
    workers::end(&armed.view, armed.sessions.any()?, Workers::All, Wait::of(STOP_TIMEOUT)).await
}

pub(super) fn log_notes(view: &View, notes: Vec<String>) {
    for note in notes {
        tracing::warn!(node = view.node().name, "{note}");
    }
}

/// Refuses to open a standby, which accepts no writes.
pub(super) async fn check_primary(view: &View) -> Result<()> {
    let session = sql::connect_any(view.node()).await?;
    super::sessions::check_primary(view, &session).await.map(drop)
}
