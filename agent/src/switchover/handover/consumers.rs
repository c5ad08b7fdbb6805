//! Logical consumers: each is drained on the source, and finds its slot on the target.

use async_trait::async_trait;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_host::patroni::{self, dynamic};
use pgleap_postgres::sql::{Session, literal};
use pgleap_postgres::{neighbors, slots};
use pgleap_proto::Lsn;
use pgleap_proto::handover::CONSUMERS;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Consumer, Handover};
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use serde_json::Value;

use super::super::sessions::make_durable;
use super::drain::{self, Round};
use super::primary::Primary;
use super::{Notes, Participant, overwrite};
use crate::replication::link::Link;

/// A consumer that the fence admits sees the source's WAL until its slot is dropped.
const WAL_MARGIN: u64 = 1 << 20;
/// How far the target's WAL is ahead before the pause.
pub(super) const WAL_LEAD: u64 = 8 << 20;

pub(super) struct Consumers;

#[async_trait]
impl Participant for Consumers {
    fn name(&self) -> (&'static str, Option<&'static str>) {
        ("logical consumers", Some(CONSUMERS))
    }

    async fn prepare_source(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<Notes> {
        let mut consumers = neighbors::consumers(source.session()?).await?;
        consumers.retain(|consumer| source.replicates(&consumer.database));
        let mut notes = Notes::new();
        if let Some(obstacle) = super::obstacle(source.view) {
            for Consumer { slot, .. } in consumers.drain(..) {
                let error = super::cannot_move(&format!("slot \"{slot}\""), obstacle);
                notes.push(leave_behind(source, &slot, error)?);
            }
        }
        if !consumers.is_empty() {
            for (slot, error) in Round::run(source, &consumers, &source.limit()).await?.behind {
                notes.push(leave_behind(source, &slot, error)?);
                consumers.retain(|consumer| consumer.slot != slot);
            }
        }
        handover.consumer_lsn = neighbors::wal_position(source.session()?).await?.0;
        handover.consumers = consumers;
        Ok(notes)
    }

    async fn prepare_target(&self, target: &Primary<'_>, _: &Link, handover: &mut Handover) -> Result<Notes> {
        let (node, mut notes, mut created) = (target.view.node(), Notes::new(), 0);
        for consumer in std::mem::take(&mut handover.consumers) {
            match check(target, &consumer, handover.consumer_lsn, &mut created).await {
                Ok(()) => {
                    notes.push(format!(
                        "replication slot \"{}\" moves to node {}; its consumer has to connect to {} port {}",
                        consumer.slot,
                        node.name,
                        node.address,
                        target.view.port_for_writes()
                    ));
                    handover.consumers.push(consumer);
                }
                Err(error) => notes.push(leave_behind(target, &consumer.slot, error)?),
            }
        }
        Ok(notes)
    }

    /// Finds the processes that the fence has to spare.
    async fn stop(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<()> {
        if handover.consumers.is_empty() {
            return Ok(());
        }
        let now = neighbors::consumers(source.session()?).await?;
        for consumer in &mut handover.consumers {
            let now = now.iter().find(|now| now.slot == consumer.slot).cloned().unwrap_or_default();
            (consumer.pid, consumer.sessions) = (now.pid, now.sessions);
        }
        Ok(())
    }

    async fn drain(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<()> {
        if handover.consumers.is_empty() {
            return Ok(());
        }
        let drained = drain::completely(source, &handover.consumers).await;
        source.sessions.probes().await.clear();
        drained?;
        handover.consumer_lsn = neighbors::wal_position(source.session()?).await?.0;
        Ok(())
    }

    async fn receive(&self, target: &Primary<'_>, _: &Link, handover: &Handover) -> Result<()> {
        if handover.consumers.is_empty() {
            return Ok(());
        }
        pass_wal_position(target.session()?, Lsn(handover.consumer_lsn + WAL_MARGIN), target.limit()).await?;
        for consumer in &handover.consumers {
            let session = target.connect(&consumer.database).await?;
            // An advanced slot would move back in a crash.
            slots::drop(&session, &consumer.slot, Evidence::Replicated).await?;
            create(&session, target.view.node(), consumer, false).await?;
        }
        Ok(())
    }

    async fn release(&self, _: &Node, session: &Session, handover: &Handover) -> Result<()> {
        for consumer in &handover.consumers {
            slots::drop(session, &consumer.slot, Evidence::Replicated).await?;
        }
        Ok(())
    }
}

/// Fails unless the operator has accepted that. Returns the note.
fn leave_behind(primary: &Primary<'_>, slot: &str, error: StepError) -> Result<String> {
    if !primary.accepts(CONSUMERS) {
        return Err(error);
    }
    Ok(format!("replication slot \"{slot}\" is not handed over: {}", error.message))
}

/// Whether a slot of the subscriber only stands in for this consumer's, as a permanent slot of Patroni does.
pub(super) fn is_placeholder(own: &Consumer, consumer: &Consumer) -> bool {
    is_idle_twin(own, consumer) && consumer.pid != 0
}

fn is_idle_twin(own: &Consumer, consumer: &Consumer) -> bool {
    (&own.slot, &own.database, &own.plugin) == (&consumer.slot, &consumer.database, &consumer.plugin)
        && own.pid == 0
        && own.sessions.is_empty()
}

/// Whether the target's slot of this name may be dropped. A consumer that is down may belong to either slot.
async fn is_replaceable(target: &Primary<'_>, session: &Session, consumer: &Consumer) -> Result<bool> {
    let all = neighbors::consumers(session).await?;
    let Some(own) = all.iter().find(|own| is_idle_twin(own, consumer)) else { return Ok(false) };
    if consumer.pid != 0 || !consumer.sessions.is_empty() {
        return Ok(true);
    }
    let end = make_durable(session, "position").await?;
    Ok(!target.probe(own).await?.has_unread(end).await?)
}

/// Checks that the target can create the slot, and keeps it. `created` counts the slots that it needs.
async fn check(target: &Primary<'_>, consumer: &Consumer, lsn: u64, created: &mut usize) -> Result<()> {
    let (node, slot) = (target.view.node(), &consumer.slot);
    if let Some(member) = &node.patroni {
        let config = patroni::rest(target.config, member)?.get("/config").await;
        let config: Value = config.with_context(|| "could not read Patroni's dynamic configuration")?;
        let is_failover = consumer.failover && PgVersion(node.major).has(Feature::FailoverSlots);
        if is_failover && !config["slots"][slot].is_null() {
            let message =
                format!("Patroni's copies of failover slot \"{slot}\" would stop slot synchronization");
            let hint = format!(
                "Move it from \"slots\" to \"ignore_slots\" with \"patronictl edit-config {}\".",
                member.scope
            );
            return Err(StepError::new(Code::HandoverFailed, message).with_hint(hint));
        }
        if !dynamic::keeps_logical_slot(&config, consumer) {
            let message = format!("Patroni would drop replication slot \"{slot}\" on node {}", node.name);
            let keys = if is_failover { "\"ignore_slots\"" } else { "\"slots\" or \"ignore_slots\"" };
            let hint = format!("Add it to {keys} with \"patronictl edit-config {}\".", member.scope);
            return Err(StepError::new(Code::HandoverFailed, message).with_hint(hint));
        }
    }
    let session = target.connect(&consumer.database).await?;
    if slots::find(&session, slot).await?.is_none() {
        slots::check_free(&session, *created + 1).await?;
        let trial = Consumer { slot: format!("{}_trial", target.view.cluster.tag), ..consumer.clone() };
        create(&session, node, &trial, true).await?;
        let sql = format!("SELECT {}($1)", Statement::DropSlot.sql(Evidence::Scratch));
        let dropped = session.execute(&sql, &[&trial.slot]).await;
        dropped.with_context(|| "could not drop a temporary replication slot")?;
        *created += 1;
    } else if overwrite::unread_slots(target.view, &session).await?.contains(slot) {
        let message =
            format!("replication slot \"{slot}\" on node {} has changes that nothing has read", node.name);
        return Err(StepError::new(Code::HandoverFailed, message)
            .with_hint("An earlier switchover left it behind. Let a consumer read it there."));
    } else if !is_replaceable(target, &session, consumer).await? {
        let message = format!("node {} already uses a replication slot \"{slot}\"", node.name);
        return Err(
            StepError::new(Code::HandoverFailed, message).with_hint("Drop the one that is not needed.")
        );
    }
    pass_wal_position(&session, Lsn(lsn + WAL_LEAD), target.limit()).await
}

async fn create(session: &Session, node: &Node, consumer: &Consumer, temporary: bool) -> Result<()> {
    let two_phase = if consumer.two_phase { ", twophase => true" } else { "" };
    let failover = if consumer.failover && PgVersion(node.major).has(Feature::FailoverSlots) && !temporary {
        ", failover => true"
    } else {
        ""
    };
    let (slot, plugin) = (literal(&consumer.slot), literal(&consumer.plugin));
    let sql = format!(
        "SELECT pg_create_logical_replication_slot({slot}, {plugin}, {temporary}{two_phase}{failover})"
    );
    let context =
        || format!("could not create a replication slot for \"{}\" on node {}", consumer.plugin, node.name);
    session.batch_execute(&sql).await.with_context(context)
}

/// Switches WAL segments until the server is past a position of the other cluster. A consumer asks for changes after the
/// position that it remembers, and would miss all before it.
pub(super) async fn pass_wal_position(session: &Session, goal: Lsn, limit: Wait) -> Result<()> {
    loop {
        let own = neighbors::wal_position(session).await?;
        if own >= goal {
            return Ok(());
        }
        if limit.is_over() {
            let message = format!("the WAL position {own} has not passed that of the publisher, {goal}");
            return Err(StepError::timeout(Code::HandoverFailed, message)
                .with_hint("The agent keeps advancing it; retry the switchover later."));
        }
        let switch = "SELECT pg_logical_emit_message(true, 'pgleap', 'switch'), pg_switch_wal()";
        session.fetch(switch, &[]).await.with_context(|| "could not switch to the next WAL segment")?;
    }
}
