//! Abort: brings one leader into the state that the write owner asks for, whatever a failed try, a crash or
//! an operator left. The request alone says what to do.

use std::time::Duration;

use pgleap_proto::traffic::{AbortReply, AbortRequest, Side};

use super::lock_out::open_when_started;
use super::sessions::Sessions;
use super::view::View;
use super::{Call, open, own_subscriptions};
use crate::error::{Result, StepError, WithContext};
use crate::fence::{self, Content};
use crate::pg::ctl::{self, ServerState};
use crate::pg::{sql, subscription_owner};

/// How long clients may take to leave a node that has to be fenced.
const EVICT: Duration = Duration::from_secs(30);

pub(super) async fn run(call: &Call, request: AbortRequest) -> Result<AbortReply> {
    let writer = Side::try_from(request.writer).ok().filter(|writer| *writer != Side::Unspecified);
    let writer =
        writer.ok_or_else(|| StepError::unspecified("the request does not say which side takes writes"))?;
    let view = View::of(&call.config, request.cluster, request.side)?;
    let _held = crate::fence::hold(view.node()).await;
    if request.unopened {
        check_unopened(&view).await?;
    }
    let running = ctl::state(view.node()).await? != ServerState::Stopped;
    let mut notes =
        if view.side == writer { open(&view, running).await? } else { close(call, &view, running).await? };
    if !running {
        notes.push(format!("node {} does not run", view.node().name));
    }
    // The coordinators' log decides from here on, so the agent drops its own record of the fence.
    call.records.remove(&call.token.operation)?;
    pgleap_common::failpoint::reach("side.aborted").await.with_context(|| "taking a switchover back")?;
    Ok(AbortReply { notes, unopened: request.unopened })
}

/// Refuses to give up a side that was opened to clients. Only Lead lifts this side's fence, and whatever sets
/// a fence again takes a turn of its own. So a fence in the file proves that no client came in since the
/// switchover began. The check reads the file because the server may be stopped.
async fn check_unopened(view: &View) -> Result<()> {
    let content = fence::hba_file(view.node()).await?.content()?;
    match content {
        Content::Fenced { operation, .. } if operation == view.cluster.operation => Ok(()),
        _ => Err(StepError::unspecified(format!(
            "node {} was opened to clients, and what they wrote is there: it is not given up; start it",
            view.node().name
        ))),
    }
}

/// This side is the write owner: its leader stops following and lets clients in. If its cluster failed over
/// during the try, this node is a standby now. The agent opens it even then: a standby accepts no writes, its
/// readers come back, and waiting clients go on. The coordinator stops the operation after the try is taken
/// back, because this node is not the leader.
async fn open(view: &View, running: bool) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    if running && is_standby(view).await? {
        notes.push(format!("node {} is a standby now, and was opened as one", view.node().name));
    } else if running {
        open::check_primary(view).await?;
        own_subscriptions::stop(view, &Sessions::open(view).await?).await?;
    }
    notes.extend(fence::lift(view.node(), &view.cluster.operation).await?);
    if !running {
        open_when_started(view.node().clone(), view.cluster.operation.clone());
    }
    Ok(notes)
}

/// The other side is the write owner: this leader keeps clients out and follows from where it stopped. A
/// standby follows its own leader.
async fn close(call: &Call, view: &View, running: bool) -> Result<Vec<String>> {
    if running {
        let session = sql::connect_any(view.node()).await?;
        subscription_owner::bring_over(view.node(), &session, view.subscription()).await?;
    }
    let fence = fence::prepare(&call.config, view.node(), &view.cluster.operation, &view.logins()).await?;
    let applied = fence.ensure(EVICT).await?;
    let mut notes = applied.notes;
    if applied.terminated > 0 {
        notes.push(format!("{} sessions of node {} were ended", applied.terminated, view.node().name));
    }
    if running && is_standby(view).await? {
        notes.push(format!(
            "node {} is a standby now: its subscriptions are its leader's business",
            view.node().name
        ));
    } else if running {
        let sessions = Sessions::open(view).await?;
        if let Some(scheduler) = fence::schedulers::running(sessions.any()?).await? {
            notes.push(format!("{scheduler}: stop that on node {}", view.node().name));
        }
        let resumed = own_subscriptions::resume(view, &sessions).await?.len();
        if resumed > 0 {
            notes.push(format!("{resumed} subscriptions of node {} go on", view.node().name));
        }
    }
    Ok(notes)
}

async fn is_standby(view: &View) -> Result<bool> {
    sql::in_recovery(&sql::connect_any(view.node()).await?).await
}
