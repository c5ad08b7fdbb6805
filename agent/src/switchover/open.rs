//! Lead: after the decision, the target lets clients in.

use std::collections::HashSet;
use std::time::Duration;

use futures::future::try_join;
use pgleap_proto::traffic::{LeadReply, LeadRequest};
use tokio::time::{sleep, timeout};

use super::prepare::Target;
use super::sessions::{Sessions, Watch};
use super::view::View;
use super::workers::{self, STOP, Workers};
use super::{Call, own_subscriptions};
use crate::error::{Result, WithContext};
use crate::fence;
use crate::pg::sql;
use crate::wait::Wait;

/// How long clients wait for settings that `ALTER SYSTEM` has changed on the source in the last moment. What is
/// left then follows within seconds. This applies only to operations that have the table `shared`.
const SETTINGS: Duration = Duration::from_millis(250);
/// Clients get so long to log in before the apply workers end and the heartbeat writes to every database.
const HEAD_START: Duration = Duration::from_millis(100);
/// The sessions of the try end so much later, because their end would take the processors from clients who log in.
const LINGER: Duration = Duration::from_millis(500);

/// `armed` saves new connections if this try is still in memory.
pub(super) async fn run(call: &Call, armed: Option<Target>, request: LeadRequest) -> Result<LeadReply> {
    let mut watch = Watch::start();
    let view = View::of(&call.config, request.cluster, request.side)?;
    let armed = armed.filter(|armed| armed.view.node() == view.node() && !armed.sessions.are_closed());
    let held = crate::fence::hold(view.node()).await;
    let notes = match &armed {
        Some(armed) => open_armed(armed).await?,
        None => {
            own_subscriptions::stop(&view, &Sessions::open(&view).await?).await?;
            watch.lap("following");
            fence::lift(view.node(), &view.cluster.operation).await?
        }
    };
    log_notes(&view, notes);
    watch.lap("open");
    tokio::spawn(async move {
        sleep(HEAD_START).await;
        drop(held);
        if let Some(armed) = &armed
            && let Err(error) = end_workers(armed).await
        {
            tracing::warn!(reason = error.message, "apply workers of disabled subscriptions are left");
        }
        sleep(LINGER).await;
        drop(armed);
    });
    pgleap_common::failpoint::reach("side.led").await.with_context(|| "leading")?;
    Ok(LeadReply { timings: watch.timings() })
}

async fn open_armed(armed: &Target) -> Result<Vec<String>> {
    let session = armed.sessions.any()?;
    // Settle has disabled the subscriptions, so this finds nothing to do. Its limit for statements no longer applies.
    let stopped = try_join(armed.sessions.limit_any(STOP), own_subscriptions::disable(&armed.view, session));
    let settings = async {
        let Some(rows) = &armed.legacy_settings else { return Ok(()) };
        rows.after_switchover(session, &mut HashSet::new()).await
    };
    // Nobody wants to meet the old settings, but the writes wait for no setting.
    let (stopped, settings) = tokio::join!(stopped, timeout(SETTINGS, settings));
    stopped?;
    match settings {
        Ok(Err(error)) => {
            tracing::warn!(reason = error.message, "changes by ALTER SYSTEM come a little later")
        }
        Err(_) => tracing::warn!("changes by ALTER SYSTEM come a little later"),
        Ok(Ok(())) => {}
    }
    tokio::join!(workers::hold_back(armed.sessions.other()?), armed.fence.lift(session)).1
}

async fn end_workers(armed: &Target) -> Result<()> {
    workers::let_go(armed.sessions.other()?).await;
    workers::end(&armed.view, armed.sessions.any()?, Workers::All, Wait::of(STOP)).await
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
