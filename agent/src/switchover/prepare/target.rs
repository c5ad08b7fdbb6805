//! Prepares the primary of the subscriber, and proves that it could take over.

use std::time::Duration;

use futures::future::{try_join, try_join_all};
use pgleap_common::units::count;
use pgleap_host::fence::{self, Fence, schedulers};
use pgleap_host::state::fencing_tokens::FencingToken;
use pgleap_postgres::sql::ident;
use pgleap_postgres::{ddl, relations, subscription_owner, subscriptions, truncates};
use pgleap_proto::Lsn;
use pgleap_proto::agent::peer_client::PeerClient;
use pgleap_proto::agent::{Counters, SlotPositionsRequest, TablesRequest};
use pgleap_proto::side::Side;
use pgleap_proto::traffic::{ArmTargetReply, ArmTargetRequest, HandoverOptions, SequenceState};
use pgleap_system::error::retry::despite_ddl;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::peer_client;
use pgleap_system::wait::Wait;
use tokio::time::{Instant, timeout};
use tokio_postgres::Statement;
use tonic::transport::Channel;

use super::{check_migrated, prepare_all};
use crate::replication::continuity::{own_slots, skips};
use crate::replication::definitions;
use crate::replication::globals::{Pass, Subscriber};
use crate::replication::link::Link;
use crate::replication::view::{View, missing_field};
use crate::switchover::lag_limit::LagLimit;
use crate::switchover::left_ddl::LeftDdl;
use crate::switchover::sequences::Writer;
use crate::switchover::sessions::{Database, Sessions, check_none_prepared, check_primary, flushed};
use crate::switchover::{
    Call, counters, handover, own_subscriptions, quorum, refresh_sequences, retriable, slots, standbys,
};

/// How long remaining client sessions may take to exit on a target that is already fenced.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the schema snapshot may delay a switchover. It continues in the background after that.
const SCHEMA_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// The primary of the subscriber, ready to take over.
pub(in crate::switchover) struct Target {
    pub token: FencingToken,
    pub view: View,
    pub sessions: Sessions,
    pub fence: Fence,
    pub writers: Vec<Writer>,
    pub left_ddl: Vec<LeftDdl>,
    /// The counters at the end of the preparation.
    pub counters: Counters,
    /// Whether each database has muted triggers.
    pub has_muted_triggers: Vec<bool>,
    /// The apply workers at the last check for skipped transactions.
    pub checked_workers: Vec<Option<i32>>,
    /// The sequences as the source has listed them.
    pub sequences: Vec<SequenceState>,
    pub marks: Vec<Statement>,
    pub globals: Subscriber,
    /// Connection to the agent of the source.
    pub peer: PeerClient<Channel>,
    /// Whether the decision has to wait for synchronous standbys.
    pub needs_quorum: bool,
    /// For the handover.
    pub link: Link,
    pub options: HandoverOptions,
}

pub(in crate::switchover) async fn target(
    call: &Call,
    request: ArmTargetRequest,
) -> Result<(Target, ArmTargetReply)> {
    let view = View::of(&call.config, request.cluster, request.side)?;
    let side = Side::of_message(request.side).ok_or_else(|| missing_field("side"))?;
    let (node, tag) = (view.node(), view.cluster.tag.clone());
    let options = request.handover_options.ok_or_else(|| missing_field("handover_options"))?;
    let mut handover = request.handover.ok_or_else(|| missing_field("handover"))?;
    let other = view.other().clone();
    if let Some(source) = other.node.as_ref().filter(|source| source.swaps_port) {
        Box::pin(pgleap_host::upgrade::one_server::prepare(&call.config, source, node)).await?;
    }
    let host = other.node.as_ref().map(|node| node.host.clone()).unwrap_or_default();
    let (sessions, peer) =
        try_join(Sessions::open(&view), peer_client::connect(&other.agent, &host, &call.tls)).await?;
    let sessions = sessions.with_one_more(&view).await?;
    let session = sessions.any()?;
    let place = check_primary(&view, session).await?;
    check_migrated(&view, &sessions).await?;
    standbys::wait(&view, &sessions, flushed(session).await?).await?;
    let needs_quorum = if quorum::is_configured(session).await? {
        !request.ignore_quorum
    } else {
        request.require_synchronous
    };
    if needs_quorum {
        quorum::probe(&view, session).await?;
    }
    Box::pin(slots::pass_backlog(&view, &sessions, side.into())).await?;
    let held = pgleap_host::fence::hold(node).await;
    let state = fence::state_by(session).await?;
    // The fence need not be loaded yet: it is loaded below.
    if !matches!(state.content, fence::Content::Fenced { intact: true, .. }) {
        return Err(StepError::new(
            Code::TargetNotFenced,
            format!("node {} must not accept writes, but is {}", node.name, state.describe()),
        )
        .with_detail("What clients wrote there would be lost or would conflict with replicated changes.")
        .with_hint(
            "pgleap restores the fence. Check what the clients wrote, then follow \"pgleap status\".",
        ));
    }
    // From this point on, only the application changes the schema here.
    let kept = definitions::keep_takeover(&call.config.state_dir, &view.cluster.operation, node);
    let fence = fence::prepare(&call.config, node, &view.cluster.operation, &view.logins()).await?;
    subscription_owner::bring_over(node, session, view.subscription()).await?;
    // The fence is active already. Applying it again proves that no older session is left and that no other
    // rules are loaded.
    let mut notes = fence.apply(session, TERMINATE_TIMEOUT).await?.notes;
    schedulers::refuse(node, session).await?;
    check_none_prepared(&view, session).await?;
    check_truncates(&view, &sessions).await?;
    if node.pglogical
        && own_slots::may_hide_writes(&call.config.state_dir, &view.cluster.operation, session).await?
    {
        let message =
            format!("node {} has lost an idle replication slot, so its local writes are unknown", node.name);
        return Err(StepError::new(Code::AttemptLocalWrites, message)
            .with_hint("Run \"pgleap validate\", then retry the switchover."));
    }
    handover::release(node, session).await?;
    notes.extend(resume_stopped_subscriptions(&view, &sessions).await?);
    own_subscriptions::wait_running(&view, &sessions, Wait::quick(Duration::from_millis(request.wait_ms)))
        .await?;
    try_join_all(sessions.0.iter().map(|database| refresh_sequences::run(&view, database))).await?;
    let mut target = Target {
        token: call.token.clone(),
        marks: prepare_all(
            &view,
            &sessions,
            &format!("SELECT mark FROM {}.marker WHERE side = $1", ident(&tag)),
        )
        .await?,
        writers: Vec::new(),
        left_ddl: try_join_all(sessions.0.iter().map(|database| LeftDdl::prepare(&view, database))).await?,
        sequences: request.sequences,
        globals: Subscriber::connect(&call.config, &view.cluster, side, &call.tls).await?,
        link: Link::connect(&view, &call.tls).await?,
        options,
        counters: Counters::default(),
        has_muted_triggers: Vec::new(),
        checked_workers: Vec::new(),
        view,
        sessions,
        fence,
        peer,
        needs_quorum,
    };
    check_tables(&mut target, Duration::from_millis(request.wait_ms)).await?;
    let Target { view, sequences, .. } = &target;
    let writers = target
        .sessions
        .0
        .iter()
        .map(|database| despite_ddl(move || Writer::prepare(view, database, sequences)));
    target.writers = try_join_all(writers).await?;
    // Reading the schema loads the server, so clients should not wait meanwhile.
    let _ = timeout(SCHEMA_SNAPSHOT_TIMEOUT, kept).await;
    let mut lag_limit = LagLimit::new(request.max_lag_bytes, request.max_lag_ms);
    let mut is_behind = false;
    // Twice, because the source continues while a large deficit is made up.
    for _ in 0..2 {
        let source = wait_for_lag(&mut target, &mut lag_limit, request.wait_ms).await?.counters;
        let limit = Wait::of(Duration::from_millis(request.wait_ms));
        target.counters = counters::put_ahead(&target, source, limit).await?;
        is_behind = pgleap_postgres::counters::is_behind(target.counters, source);
    }
    notes.extend(is_behind.then(|| {
        let node = &target.view.node().name;
        format!(
            "transaction IDs or OIDs go backwards, because those of remote node {node} are too far behind"
        )
    }));
    crate::replication::throughput::settings::restore(target.sessions.any()?).await?;
    let muted = target.sessions.0.iter().map(|database| ddl::has_triggers_to_mute(&database.session));
    target.has_muted_triggers = try_join_all(muted).await?;
    target.checked_workers = check_for_skips(call, &target.view).await?;
    target.globals.merge(target.sessions.any()?, Pass::Always).await?;
    let primary = call.primary(&target.view, &target.sessions, &target.options);
    notes.extend(handover::prepare_target(&primary, &target.link, &mut handover).await?);
    Box::pin(slots::catch_up(&target.view, &target.sessions, &held)).await?;
    slots::advance(&target.view, &target.sessions, &held).await?;
    let reply = ArmTargetReply {
        timeline: place.timeline,
        system_identifier: place.system_identifier,
        notes,
        handover: Some(handover),
    };
    Ok((target, reply))
}

/// Waits briefly for workers that are about to start, because they would otherwise be checked during the pause.
async fn check_for_skips(call: &Call, view: &View) -> Result<Vec<Option<i32>>> {
    /// Above the default `wal_retrieve_retry_interval`.
    const WORKER_START_TIMEOUT: Duration = Duration::from_secs(6);
    /// The background task then continues the check.
    const CHECK_TIMEOUT: Duration = Duration::from_secs(25);
    let wait = Wait::of(WORKER_START_TIMEOUT);
    loop {
        let check = skips::check(&call.config.state_dir, &call.token.operation, view.node());
        let workers = timeout(CHECK_TIMEOUT, check).await.map_err(|_| {
            let message = format!("node {} is still checking for skipped transactions", view.node().name);
            retriable(StepError::new(Code::TargetLagging, message))
        })??;
        if workers.iter().all(Option::is_some) || !wait.again().await {
            return Ok(workers);
        }
    }
}

/// Resumes the subscriptions that an earlier attempt has stopped; they have no slot name. A subscription that
/// was disabled by an error keeps its slot name, and only the operator may enable it again.
async fn resume_stopped_subscriptions(view: &View, sessions: &Sessions) -> Result<Vec<String>> {
    for (database, found) in sessions.0.iter().zip(own_subscriptions::find_all(view, sessions).await?) {
        if !found.enabled && !found.slot.is_empty() {
            return Err(StepError::new(
                Code::AttemptSubscriptionDisabled,
                format!(
                    "subscription \"{}\" in database \"{}\" of node {} was disabled outside of pgleap",
                    view.subscription(),
                    database.facts.database,
                    view.node().name
                ),
            )
            .with_hint("Check the server log, fix the cause, and enable the subscription."));
        }
    }
    let resumed = own_subscriptions::resume(view, sessions).await?;
    let note = |database: &&Database| {
        format!(
            "resumed the subscription in database \"{}\", which an earlier attempt had stopped",
            database.facts.database
        )
    };
    Ok(resumed.iter().map(note).collect())
}

/// Checks that the target subscribes to exactly the published tables, and that all of them are ready.
async fn check_tables(target: &mut Target, limit: Duration) -> Result<()> {
    let other = target.view.other().clone();
    let subscription = target.view.subscription().to_owned();
    for database in &target.sessions.0 {
        let mut lasting = relations::Lasting::over(limit);
        loop {
            let request = TablesRequest {
                row_text: 0,
                node: other.node.clone(),
                database: database.facts.database.clone(),
                publication: subscription.clone(),
            };
            let tables = target.peer.tables(request).await;
            let host = other.node.as_ref().map_or("", |node| node.host.as_str());
            let tables = tables.map_err(|status| {
                peer_client::refused(host, "could not list the published tables", &status)
            })?;
            let published: Vec<(String, String)> =
                tables.into_inner().tables.into_iter().map(|table| (table.schema, table.table)).collect();
            let subscribed = relations::subscribed(&database.session, &subscription).await?;
            if !lasting.again(relations::differences(&published, &subscribed)).await {
                break;
            }
        }
        lasting.check(&database.facts.database)?;
    }
    Ok(())
}

/// Returns the positions of the source's slots: up to there this cluster has applied the changes and has them
/// on its disk.
pub(in crate::switchover) async fn confirmed(target: &Target, nudge: bool) -> Result<Confirmed> {
    let other = target.view.other();
    let slots: Vec<String> = target
        .view
        .cluster
        .databases
        .iter()
        .map(|database| target.view.upstream_slot(database).to_owned())
        .collect();
    let request = SlotPositionsRequest { node: other.node.clone(), slots: slots.clone(), nudge };
    let host = other.node.as_ref().map_or("", |node| node.host.as_str());
    let reply = target.peer.clone().slot_positions(request).await;
    let reply = reply
        .map_err(|status| peer_client::refused(host, "could not read the slot positions", &status))?
        .into_inner();
    let mut lowest: Option<(Lsn, String)> = None;
    for slot in slots {
        let found = reply.slots.iter().find(|found| found.slot == slot).ok_or_else(|| {
            StepError::new(
                Code::AttemptSlotLost,
                format!("replication slot \"{slot}\" does not exist on host {host}"),
            )
        })?;
        let at = (Lsn(found.confirmed_lsn), slot);
        lowest = Some(lowest.map_or(at.clone(), |low| low.min(at)));
    }
    let (lowest, slot) = lowest.ok_or_else(|| StepError::unspecified("the cluster has no database"))?;
    let counters = reply.counters.ok_or_else(|| {
        StepError::new(Code::NodeIsStandby, format!("the publisher on host {host} has become a standby"))
    })?;
    Ok(Confirmed { current: Lsn(reply.current_lsn), lowest, slot, counters })
}

/// How far behind the slowest database is.
pub(in crate::switchover) struct Confirmed {
    pub current: Lsn,
    pub lowest: Lsn,
    pub slot: String,
    /// The source's counters.
    pub counters: Counters,
}

async fn wait_for_lag(target: &mut Target, limit: &mut LagLimit, wait_ms: u64) -> Result<Confirmed> {
    let wait = Wait::of(Duration::from_millis(wait_ms));
    let (has_streams, mut first) = (subscriptions::has_streams(target.sessions.any()?).await?, None);
    loop {
        let requested = Instant::now();
        // Without a nudge, an idle source sends nothing that could be confirmed.
        let at = confirmed(target, true).await?;
        let max_lag = limit.update(requested, Instant::now(), at.current);
        let lag = at.current.since(at.lowest);
        // Streams stop at DDL until they are folded, which must not happen while clients wait.
        let may_be_stopped = has_streams && at.lowest < *first.get_or_insert(at.current);
        if lag <= max_lag && !may_be_stopped {
            return Ok(at);
        }
        if !wait.again().await {
            return Err(StepError::new(
                Code::TargetLagging,
                format!(
                    "the replication lag of node {} is too large for a switchover",
                    target.view.node().name
                ),
            )
            .with_detail(format!(
                "Replication slot \"{}\" is {} of WAL behind, and the limit is {}.{}",
                at.slot,
                count(lag, "byte", "bytes"),
                count(max_lag, "byte", "bytes"),
                if may_be_stopped { " Its streams may be waiting to be folded." } else { "" }
            ))
            .with_hint("Retry the switchover when the node has caught up, or raise max_lag_bytes."));
        }
    }
}

/// Refuses if the target could not replicate a `TRUNCATE` back. Its agent keeps trying to add the trigger.
async fn check_truncates(view: &View, sessions: &Sessions) -> Result<()> {
    for database in &sessions.0 {
        if let Some(table) = truncates::missing(&database.session, &view.cluster.tag).await? {
            let message = format!(
                "table {table} in database \"{}\" of node {} has no trigger to replicate TRUNCATE yet",
                database.facts.database,
                view.node().name
            );
            let error = StepError::unspecified(message)
                .with_detail("The agent adds it once nothing locks the table.");
            return Err(retriable(error));
        }
    }
    Ok(())
}
