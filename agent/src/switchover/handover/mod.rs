//! Moves what belongs to the primary and is not replicated. `docs/design/handover.md` explains the design.
//!
//! Before a primary changes anything that it would have to undo, it records the handover in its catalog. It completes the
//! handover from that record alone, so this also works after a crash or on a promoted standby.

mod background;
mod consumers;
mod drain;
pub(super) mod large_objects;
pub(super) mod overwrite;
mod primary;
mod schedulers;
mod subscriptions;
mod types;
mod unlogged;

use std::collections::BTreeSet;

use async_trait::async_trait;
use futures::future::try_join_all;
use pgleap_proto::handover::{CONSUMERS, NEW_DATABASES};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::Handover;

pub use background::Background;
pub(super) use primary::Primary;

use super::sessions::Sessions;
use crate::replication::link::Link;
use crate::replication::view::View;
use pgleap_host::fence;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::{labels, neighbors};
use pgleap_system::error::{Code, Result, StepError};

/// The key of the record.
const PENDING: &str = "handover";

/// Sentences for the operator.
type Notes = Vec<String>;

/// One kind of thing that is handed over. Each method returns immediately if the handover has nothing of its kind.
#[async_trait]
#[allow(unused_variables, reason = "the default methods do nothing")]
trait Participant: Sync {
    /// What is handed over, and the value of `--accept` that leaves it behind, if there is one.
    fn name(&self) -> (&'static str, Option<&'static str>);

    /// Lists what the source has, and checks that it can be drained in time.
    async fn prepare_source(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<Notes>;

    /// Checks that the target can take it, and does what need not wait for the pause.
    async fn prepare_target(
        &self,
        target: &Primary<'_>,
        link: &Link,
        handover: &mut Handover,
    ) -> Result<Notes>;

    /// In the pause, before the source is fenced: stops what writes there.
    async fn stop(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<()> {
        Ok(())
    }

    /// On the fenced source. It may write only if the handover is not [empty](is_empty), and then runs before the marker.
    async fn drain(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<()> {
        Ok(())
    }

    /// On the target, when it has applied the marker.
    async fn receive(&self, target: &Primary<'_>, link: &Link, handover: &Handover) -> Result<()> {
        Ok(())
    }

    /// On the primary that accepts writes afterwards: the target's commit, or the source's rollback. Idempotent.
    async fn activate(&self, session: &Session, handover: &Handover) -> Result<()> {
        Ok(())
    }

    /// On the other primary: the source's commit, or the target's rollback. Idempotent.
    async fn release(&self, node: &Node, session: &Session, handover: &Handover) -> Result<()> {
        Ok(())
    }
}

/// The consumers come last, so that their new slots contain nothing of the others.
const PARTICIPANTS: [&dyn Participant; 6] = [
    &schedulers::Schedulers,
    &subscriptions::Subscriptions,
    &types::Types,
    &large_objects::LargeObjects,
    &unlogged::UnloggedTables,
    &consumers::Consumers,
];

/// Whether no participant has anything to do in the pause, except to check that this is still so.
pub(super) fn is_empty(handover: &Handover) -> bool {
    let Handover { consumers, subscriptions, schedulers, large_objects, unlogged_tables, .. } = handover;
    consumers.len() + subscriptions.len() + schedulers.len() + large_objects.len() + unlogged_tables.len()
        == 0
}

/// Runs the statements that every [`drain`] needs.
pub(super) async fn warm_up(sessions: &Sessions) -> Result<()> {
    try_join_all(sessions.0.iter().map(|one| pgleap_postgres::large_objects::exist(&one.session))).await?;
    neighbors::names(sessions.any()?).await.map(drop)
}

/// What keeps slots and subscriptions from moving, if anything does. A slot needs `pg_switch_wal()` on the target and
/// temporary slots, and a subscription catalog writes on both nodes.
fn obstacle(view: &View) -> Option<&'static str> {
    if view.cluster.has_remote() {
        return Some("a remote node");
    }
    view.node().pglogical.then_some("PostgreSQL 9.6")
}

fn cannot_move(what: &str, obstacle: &str) -> StepError {
    StepError::new(Code::HandoverFailed, format!("{what} cannot move to or from {obstacle}"))
}

/// Names the participant in its error, and the way around it.
fn failed(participant: &dyn Participant, error: StepError) -> StepError {
    let (name, accept) = participant.name();
    let error = error.context(format!("could not hand over the {name}"));
    match accept {
        Some(accept) => error
            .with_code(Code::HandoverFailed)
            .with_hint(format!("Use \"--accept {accept}\" to switch over without them."))
            .with_accept(accept),
        None => error,
    }
}

pub(super) async fn prepare_source(source: &Primary<'_>) -> Result<(Handover, Notes)> {
    let (mut handover, mut notes) = (Handover::default(), Notes::new());
    slots_and_subscriptions(source).await?;
    for one in PARTICIPANTS {
        notes.extend(one.prepare_source(source, &mut handover).await.map_err(|error| failed(one, error))?);
    }
    Ok((handover, notes))
}

pub(super) async fn prepare_target(
    target: &Primary<'_>,
    link: &Link,
    handover: &mut Handover,
) -> Result<Notes> {
    let mut notes = Notes::new();
    for one in PARTICIPANTS {
        notes.extend(one.prepare_target(target, link, handover).await.map_err(|error| failed(one, error))?);
    }
    Ok(notes)
}

pub(super) async fn stop(source: &Primary<'_>, handover: &mut Handover) -> Result<()> {
    record(source, handover).await?;
    for one in PARTICIPANTS {
        source.in_time(one.stop(source, handover)).await.map_err(|error| failed(one, error))?;
    }
    Ok(())
}

pub(super) async fn drain(source: &Primary<'_>, handover: &mut Handover) -> Result<()> {
    // The consumers come first here, because their sessions can write until they are drained.
    for one in PARTICIPANTS.into_iter().rev() {
        source.in_time(one.drain(source, handover)).await.map_err(|error| failed(one, error))?;
    }
    check_complete(source, handover).await
}

/// Fails if a database is not replicated. It may have been created after the coordinator's checks.
async fn slots_and_subscriptions(source: &Primary<'_>) -> Result<Vec<(String, String, String)>> {
    let all = neighbors::names(source.session()?).await?;
    let (databases, others): (Vec<_>, _) = all.into_iter().partition(|(kind, ..)| kind == NEW_DATABASES);
    match databases.iter().find(|(kind, name, _)| !source.replicates(name) && !source.accepts(kind)) {
        Some((_, name, _)) => {
            Err(StepError::new(Code::HandoverFailed, format!("database \"{name}\" is not replicated"))
                .with_hint(format!("Wait until it has been copied, or use \"--accept {NEW_DATABASES}\"."))
                .with_accept(NEW_DATABASES))
        }
        None => Ok(others),
    }
}

/// Fails if a slot or a subscription was created or dropped since the preparation. The next attempt knows about it.
async fn check_complete(source: &Primary<'_>, handover: &Handover) -> Result<()> {
    let now = slots_and_subscriptions(source).await?;
    // The subscriptions that move have no slot name any more, so they are not listed.
    let moved =
        BTreeSet::from_iter(handover.consumers.iter().map(|one| (CONSUMERS, &one.database, &one.slot)));
    let now = now.iter().map(|(kind, database, name)| (kind.as_str(), database, name));
    let now =
        now.filter(|one| moved.contains(one) || !source.accepts(one.0) && source.replicates(one.1)).collect();
    match moved.symmetric_difference(&now).next() {
        Some((kind, _, name)) => Err(StepError::timeout(
            Code::HandoverFailed,
            format!("the {kind} have changed during the switchover: \"{name}\""),
        )),
        None => Ok(()),
    }
}

pub(super) async fn receive(target: &Primary<'_>, link: &Link, handover: &Handover) -> Result<()> {
    record(target, handover).await?;
    for one in PARTICIPANTS {
        target.in_time(one.receive(target, link, handover)).await.map_err(|error| failed(one, error))?;
    }
    Ok(())
}

async fn record(primary: &Primary<'_>, handover: &Handover) -> Result<()> {
    let Handover { mut consumers, subscriptions, schedulers, .. } = handover.clone();
    consumers.iter_mut().for_each(|consumer| consumer.command.clear());
    let pending = Handover { consumers, subscriptions, schedulers, ..Handover::default() };
    if pending == Handover::default() {
        return Ok(());
    }
    labels::put(primary.session()?, PENDING, &pending).await
}

/// Completes a pending handover on the primary that accepts writes. The caller holds the node's lock.
pub(super) async fn activate(session: &Session) -> Result<()> {
    let Some(handover) = labels::get(session, PENDING).await? else { return Ok(()) };
    let mut result = Ok(());
    for one in PARTICIPANTS {
        result = result.and(one.activate(session, &handover).await);
    }
    result?;
    labels::remove(session, PENDING).await
}

/// Completes a pending handover on the subscriber's primary.
pub(crate) async fn release(node: &Node, session: &Session) -> Result<()> {
    let Some(handover) = labels::get(session, PENDING).await? else { return Ok(()) };
    for one in PARTICIPANTS {
        one.release(node, session, &handover).await?;
    }
    labels::remove(session, PENDING).await
}

/// Does on any node what no call of a coordinator does: after a crash, a failover, or a fence that has expired.
pub async fn recover(node: &Node, session: &Session) -> Result<()> {
    if sql::in_recovery(session).await? {
        return schedulers::follow_primary(session).await;
    }
    if labels::get::<Handover>(session, PENDING).await?.is_none() {
        return Ok(());
    }
    let (session, _held) = (sql::connect_any(node).await?, fence::hold(node).await);
    if fence::state_by(&session).await?.keeps_writes_out() { Ok(()) } else { activate(&session).await }
}
