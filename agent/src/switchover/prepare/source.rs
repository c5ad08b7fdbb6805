//! Prepares the primary that accepts writes.

use std::time::Duration;

use futures::future::try_join_all;
use pgleap_common::units::count;
use pgleap_host::fence::{self, Fence, schedulers};
use pgleap_host::state::fencing_tokens::FencingToken;
use pgleap_postgres::sql::ident;
use pgleap_postgres::{ddl, subscription_owner};
use pgleap_proto::traffic::{ArmSourceReply, ArmSourceRequest, FenceReply, HandoverOptions};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use tokio::time::Instant;
use tokio_postgres::Statement;

use super::{check_migrated, prepare_all};
use crate::replication::globals;
use crate::replication::view::{View, missing_field};
use crate::switchover::reaching_code::CodeQuery;
use crate::switchover::sessions::{Sessions, check_none_prepared, check_primary, flushed};
use crate::switchover::tables::Schema;
use crate::switchover::unlogged::Unlogged;
use crate::switchover::workers::{self, STOP_TIMEOUT, Workers};
use crate::switchover::{
    Call, handover, own_subscriptions, passwords, quorum, retriable, running_transactions, slots, standbys,
};

/// The primary that accepts writes, ready to be fenced.
pub(in crate::switchover) struct Source {
    pub token: FencingToken,
    pub view: View,
    pub sessions: Sessions,
    pub fence: Fence,
    pub marks: Vec<Statement>,
    pub schemas: Vec<Schema>,
    pub unlogged: Vec<Unlogged>,
    pub code: Vec<CodeQuery>,
    pub options: HandoverOptions,
    /// Set when the node is fenced: the time until which the fence holds unless it is sealed, and the reply
    /// to the Fence call.
    pub fenced: Option<(Instant, FenceReply)>,
}

pub(in crate::switchover) async fn source(
    call: &Call,
    request: ArmSourceRequest,
) -> Result<(Source, ArmSourceReply)> {
    let view = View::of(&call.config, request.cluster, request.side)?;
    let (node, tag) = (view.node(), view.cluster.tag.clone());
    let options = request.handover_options.ok_or_else(|| missing_field("handover_options"))?;
    let sessions = Sessions::open(&view).await?;
    let session = sessions.any()?;
    let place = check_primary(&view, session).await?;
    check_migrated(&view, &sessions).await?;
    standbys::wait(&view, &sessions, flushed(session).await?).await?;
    // Without the lock, which would stop the heartbeat while the participants wait.
    handover::recover(node, session).await?;
    let (handover, mut notes) = handover::prepare_source(&call.primary(&view, &sessions, &options)).await?;
    if node.is_remote() {
        notes.extend(Box::pin(passwords::test(&call.config.state_dir, &view, session)).await?);
    }
    let _held = pgleap_host::fence::hold(node).await;
    let state = fence::state_by(session).await?;
    if let Some(operation) = state.operation() {
        return Err(StepError::new(
            Code::SourceAlreadyFenced,
            format!("node {} should accept writes, but is fenced for operation {operation}", node.name),
        )
        .with_detail("An earlier switchover attempt has not been aborted yet.")
        .with_hint("Retry the switchover after that attempt has been aborted."));
    }
    if view.cluster.has_remote()
        || !schedulers::running(session).await?.is_some_and(|one| one.can_be_stopped())
    {
        check_no_jobs(&view, session).await?;
    }
    check_none_prepared(&view, session).await?;
    if let Some(at) =
        own_subscriptions::find_all(&view, &sessions).await?.iter().position(|found| found.enabled)
    {
        return Err(StepError::new(
            Code::SourceSubscriptionEnabled,
            format!(
                "node {} accepts writes, but its own subscription \"{}\" in database \"{}\" is enabled",
                node.name,
                view.subscription(),
                sessions.0.get(at).map_or("", |database| database.facts.database.as_str())
            ),
        )
        .with_detail("Changes would be replicated in a loop.")
        .with_hint("Disable the subscription."));
    }
    // A worker left from the last switchover would block reverse replication after the decision.
    workers::end(&view, session, Workers::All, Wait::of(STOP_TIMEOUT)).await?;
    slots::find_all(&view, &sessions).await?;
    for database in &sessions.0 {
        if let Some(tables) = ddl::maintain(&database.session, &tag, true).await? {
            return Err(retriable(
                StepError::unspecified(format!(
                    "could not publish all tables in database \"{}\" of node {}",
                    database.facts.database, node.name
                ))
                .with_detail(format!("These tables are in use: {tables}.")),
            ));
        }
    }
    // After the decision this cluster is the subscriber, and its databases are read-only by default.
    subscription_owner::bring_over(node, session, view.subscription()).await?;
    // One flush writes the marks of all databases to disk, and wakes each walsender only once.
    let sql = format!(
        "UPDATE {}.marker SET at = clock_timestamp(), mark = $1 \
         FROM set_config('synchronous_commit', 'off', true) WHERE side = $2",
        ident(&tag)
    );
    let marks = prepare_all(&view, &sessions, &sql).await?;
    check_rows(&view, &sessions, &tag).await?;
    let mut fence = fence::prepare(&call.config, node, &view.cluster.operation, &view.logins()).await?;
    let schemas = try_join_all(sessions.0.iter().map(|database| Schema::prepare(&view, database))).await?;
    let unlogged = try_join_all(sessions.0.iter().map(Unlogged::prepare)).await?;
    let code = try_join_all(sessions.0.iter().map(CodeQuery::prepare)).await?;
    let sequences =
        schemas.iter().flat_map(|schema| schema.reader.states(&schema.reader.positions)).collect();
    notes.extend(unfenced_clients(&view, session, &fence).await?);
    // Prepares the statements that run while clients wait, so that they run quickly then.
    fence.ready(session).await?;
    running_transactions::note_before(node, session).await?;
    // No statement may outlast the pause limit, which cannot cancel a statement. The checks of Seal read WAL,
    // and take longer the more WAL there is.
    sessions.limit(Duration::from_millis(request.hold_ms)).await?;
    let reply = ArmSourceReply {
        sequences,
        timeline: place.timeline,
        system_identifier: place.system_identifier,
        notes,
        handover: Some(handover),
        synchronous: quorum::is_configured(session).await?,
    };
    let token = call.token.clone();
    // When this node subscribes again, it starts from the other cluster's initial state.
    globals::forget_base(&call.config.state_dir, &view.cluster.operation, node)?;
    Ok((
        Source { token, view, sessions, fence, marks, schemas, unlogged, code, options, fenced: None },
        reply,
    ))
}

/// Checks that the marker table has both of its rows in every database.
async fn check_rows(view: &View, sessions: &Sessions, tag: &str) -> Result<()> {
    let sql = format!("SELECT count(*) FROM {}.marker WHERE side IN ('old', 'new')", ident(tag));
    for database in &sessions.0 {
        let row = database.session.query_one(&sql, &[]).await;
        let context = || format!("could not read the marker in database \"{}\"", database.facts.database);
        let rows: i64 = row.with_context(context)?.get(0);
        if rows != 2 {
            return Err(StepError::new(
                Code::MarkerInvalid,
                format!(
                    "table {tag}.marker in database \"{}\" of node {} has {} instead of one for each cluster",
                    database.facts.database,
                    view.node().name,
                    count(rows, "row", "rows")
                ),
            )
            .with_hint("Cancel the operation, then start it again."));
        }
    }
    Ok(())
}

/// Refuses if a scheduler inside the server can launch jobs, or if one of its jobs runs. Such a job could
/// write after the fence, and so could the scheduler when it records the end of a job that the fence has
/// terminated.
async fn check_no_jobs(view: &View, session: &pgleap_postgres::sql::Session) -> Result<()> {
    let node = view.node();
    if let Some(scheduler) = schedulers::running(session).await? {
        return Err(StepError::new(
            Code::SourceSchedulerEnabled,
            format!("node {} cannot become the subscriber because {scheduler}", node.name),
        )
        .with_hint(format!(
            "Stop the scheduler on that node, wait until no job is running, then retry the switchover. Jobs \
             may be launched on node {} as soon as it accepts writes.",
            view.other().node.as_ref().map_or("", |node| node.name.as_str())
        )));
    }
    let all = fence::activity(session).await?;
    match all.values().find(|row| schedulers::is_job(&row.kind, &row.application)) {
        None => Ok(()),
        Some(row) => Err(StepError::new(
            Code::SourceSchedulerEnabled,
            format!("a job is still running on node {}", node.name),
        )
        .with_detail(format!("The job runs as {}.", row.describe()))
        .with_hint("Wait until the job has finished, or terminate it. Then retry the switchover.")),
    }
}

/// Notes for the operator about clients that the fence does not block.
async fn unfenced_clients(
    view: &View,
    session: &pgleap_postgres::sql::Session,
    fence: &Fence,
) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    let all = fence::activity(session).await?;
    for row in all.values() {
        let server_side = !matches!(row.kind.as_str(), "client backend" | "walsender" | "parallel worker");
        if server_side && !row.database.is_empty() && !row.may_stay(fence.kept(), &all) {
            notes.push(format!(
                "{} on node {} runs inside the server, so a fence cannot block it; it is terminated once \
                 and must not write afterwards",
                row.describe(),
                view.node().name
            ));
        }
    }
    if !view.node().is_remote() && fence.kept().logins.contains(&view.node().superuser) {
        notes.push(format!(
            "the subscriptions of the other cluster connect as superuser {}, so the fence does not block \
             clients that use this role over the network; create a dedicated replication role",
            view.node().superuser
        ));
    }
    Ok(notes)
}
