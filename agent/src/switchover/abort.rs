//! Abort: puts one primary into the state that the write owner requires, whatever a failed attempt, a crash
//! or an operator left behind. The request alone determines that state.

use std::time::Duration;

use pgleap_common::units::count;
use pgleap_host::fence::{self, Content, pause_window};
use pgleap_host::pg::ctl::{self, ServerState};
use pgleap_postgres::{sql, subscription_owner};
use pgleap_proto::traffic::{AbortReply, AbortRequest, Side};
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::lock_out::open_when_started;
use super::prepare::Source;
use super::sessions::Sessions;
use super::{Call, handover, open, own_subscriptions};
use crate::replication::view::{View, missing_field};

/// How long client sessions may take to exit on a node that has to be fenced.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(30);

/// `armed` is the source, if this attempt is still in memory.
pub(super) async fn run(call: &Call, armed: Option<Source>, request: AbortRequest) -> Result<AbortReply> {
    let writer = Side::try_from(request.writer).ok().filter(|writer| *writer != Side::Unspecified);
    let writer = writer.ok_or_else(|| missing_field("writer"))?;
    let view = View::of(&call.config, request.cluster, request.side)?;
    let _held = pgleap_host::fence::hold(view.node()).await;
    if request.unopened {
        check_unopened(&view).await?;
    }
    let fenced =
        armed.filter(|armed| armed.fenced.is_some() && armed.view.node() == view.node() && !request.unopened);
    let reopened = match fenced {
        Some(source) => reopen(&view, &source).await,
        None => None,
    };
    let notes = match reopened {
        Some(notes) => notes,
        None => start_anew(call, &view, writer).await?,
    };
    pause_window::extend(view.node());
    // The coordinators' log decides from here on, so the agent drops its own record of the fence.
    // If it serves both clusters, the record may be that of the other primary, which still has to be opened.
    let record = call.records.read(&call.token.operation).ok().flatten();
    if !record.is_some_and(|record| view.side != writer && view.other().node == Some(record.node)) {
        call.records.remove(&call.token.operation)?;
    }
    pgleap_common::failpoint::reach("side.aborted").await.with_context(|| "could not abort the attempt")?;
    Ok(AbortReply { notes })
}

/// Lifts the fence of this attempt through its open sessions. That takes a few round trips, whereas [`start_anew`] connects
/// to every database. The source's subscriptions have been disabled since it was prepared.
async fn reopen(view: &View, source: &Source) -> Option<Vec<String>> {
    let reopened = async {
        let session = source.sessions.any()?;
        let notes = source.fence.lift(session).await?;
        handover::activate(session).await.map(|()| notes)
    };
    let log = |error: &StepError| tracing::warn!(node = view.node().name, %error, "will lift the fence with a new session");
    reopened.await.inspect_err(log).ok()
}

/// Relies on nothing that an attempt has left.
async fn start_anew(call: &Call, view: &View, writer: Side) -> Result<Vec<String>> {
    let running = ctl::state(view.node()).await? != ServerState::Stopped;
    let mut notes =
        if view.side == writer { open(view, running).await? } else { close(call, view, running).await? };
    if !running {
        notes.push(format!("node {} is not running", view.node().name));
    }
    Ok(notes)
}

/// Refuses to abandon a cluster that was opened to clients. Only Lead lifts this cluster's fence, and
/// whatever sets a fence again uses a fencing token of its own. So a fence in the file proves that no client
/// has connected since the switchover started. The check reads the file because the server may be stopped.
async fn check_unopened(view: &View) -> Result<()> {
    let content = fence::content(view.node()).await?;
    match content {
        Content::Fenced { operation, .. } if operation == view.cluster.operation => Ok(()),
        _ => Err(StepError::new(
            Code::DecisionNotRevertible,
            format!("cannot abandon node {} because it was opened to clients", view.node().name),
        )
        .with_detail("What the clients wrote is on that node.")
        .with_hint("Start the node.")),
    }
}

/// This cluster is the write owner: its primary stops replicating and accepts clients. If the cluster failed
/// over during the attempt, this node is a standby. The agent opens it even then: a standby accepts no
/// writes, its readers reconnect, and waiting clients continue. The coordinator stops the operation after the
/// attempt is aborted, because this node is not the primary.
async fn open(view: &View, running: bool) -> Result<Vec<String>> {
    let (mut notes, mut primary) = (Vec::new(), None);
    if running && is_standby(view).await? {
        notes.push(format!("node {} has become a standby and was opened as a standby", view.node().name));
    } else if running {
        open::check_primary(view).await?;
        own_subscriptions::stop(view, primary.insert(Sessions::open(view).await?)).await?;
    }
    notes.extend(fence::lift(view.node(), &view.cluster.operation).await?);
    // Clients must not wait for a retry.
    if let Some(sessions) = primary
        && let Err(error) = handover::activate(sessions.any()?).await
    {
        notes.push(format!("{}; the agent keeps trying", error.message));
    }
    if !running {
        open_when_started(view.node().clone(), view.cluster.operation.clone());
    }
    Ok(notes)
}

/// The other cluster is the write owner: this primary is fenced and resumes replication where it stopped. A
/// standby replicates from its own primary.
async fn close(call: &Call, view: &View, running: bool) -> Result<Vec<String>> {
    if running {
        let session = sql::connect_any(view.node()).await?;
        subscription_owner::bring_over(view.node(), &session, view.subscription()).await?;
    }
    let fence = fence::prepare(&call.config, view.node(), &view.cluster.operation, &view.logins()).await?;
    let applied = fence.ensure(TERMINATE_TIMEOUT).await?;
    let mut notes = applied.notes;
    if applied.terminated > 0 {
        let sessions = count(applied.terminated, "session", "sessions");
        notes.push(format!("terminated {sessions} on node {}", view.node().name));
    }
    if running && is_standby(view).await? {
        notes.push(format!(
            "node {} has become a standby; its subscriptions are managed on its primary",
            view.node().name
        ));
    } else if running {
        let sessions = Sessions::open(view).await?;
        if let Some(scheduler) = fence::schedulers::running(sessions.any()?).await? {
            notes.push(format!("stop the scheduler on node {}: {scheduler}", view.node().name));
        }
        handover::release(view.node(), sessions.any()?).await?;
        let resumed = own_subscriptions::resume(view, &sessions).await?.len();
        if resumed > 0 {
            let subscriptions = count(resumed, "subscription", "subscriptions");
            notes.push(format!("resumed {subscriptions} on node {}", view.node().name));
        }
    }
    Ok(notes)
}

async fn is_standby(view: &View) -> Result<bool> {
    sql::in_recovery(&sql::connect_any(view.node()).await?).await
}
