//! Grants the permits of a primary's subscriptions: when they are created, after a restart, and after a failover.
//! A gap is recorded before anything that would hide it, so each function can be interrupted and repeated.

use std::path::Path;
use std::time::Duration;

use pgleap_common::pg_version::Feature;
use pgleap_common::statements::{self, schema_of};
use pgleap_host::fence;
use pgleap_host::state::records;
use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_postgres::subscriptions::{self, Subscription};
use pgleap_postgres::{catalog_writes, ddl, labels, unlogged_sequences};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::step::{DatabaseSlot, Failover, Subscribe};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};
use pgleap_system::wait::Wait;

use super::decide::{Gap, Positions, SlotAction, Subscriber, decide};
use super::lost_rows::Stopped;
use super::publisher::{Publisher, Slots};
use super::span::Missed;
use super::waldump::timeline;
use super::{Attachment, permit, skips};
use crate::replication::saving::Saver;

/// How long a terminated apply worker may take to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for replication to resume. The status reports a worker that has not started by then.
const RESUME_TIMEOUT: Duration = Duration::from_secs(15);

/// Whether the agent looks after the subscriptions of this request.
pub fn is_attached(cx: &Context, request: &Subscribe) -> Result<bool> {
    Ok(recorded(cx, request)?.is_some_and(|record| record.request == *request))
}

fn recorded(cx: &Context, request: &Subscribe) -> Result<Option<Attachment>> {
    records::load(&cx.config.state_dir, &cx.operation, &required(&request.node, "node")?.name)
}

/// Starts to look after subscriptions whose positions are known to be right.
pub async fn begin(cx: &Context, request: &Subscribe) -> Result<()> {
    let node = required(&request.node, "node")?;
    let timeline = timeline(node).await?.ok_or_else(|| standby(node))?;
    // The node may have been promoted before it had a subscription.
    repair_sequences(cx, node, &request.slots).await?;
    grant(&cx.config.state_dir, &cx.operation, &Attachment { request: request.clone(), timeline })
}

/// A switchover has to read every sequence on both primaries.
async fn repair_sequences(cx: &Context, node: &Node, slots: &[DatabaseSlot]) -> Result<()> {
    for DatabaseSlot { database, .. } in slots {
        for line in unlogged_sequences::repair(&sql::connect(node, database).await?, database).await? {
            cx.report.log("pgleap", line);
        }
    }
    Ok(())
}

/// Grants the permit of a new database's subscription.
pub fn begin_one(cx: &Context, node: &Node, slot: &str) -> Result<()> {
    let (state_dir, operation) = (&cx.config.state_dir, &cx.operation);
    let Some(record) = records::load::<Attachment>(state_dir, operation, &node.name)? else { return Ok(()) };
    skips::update(state_dir, operation, (&record, &record), Some(slot))?;
    permit::grant(node, slot, required(&record.request.publisher, "publisher")?)
}

/// Starts or ends looking after one subscription.
pub async fn set_attached(cx: &Context, node: &Node, slot: &DatabaseSlot, is_attached: bool) -> Result<()> {
    let (state_dir, operation) = (&cx.config.state_dir, &cx.operation);
    let _held = fence::hold_subscriptions(node).await;
    let Some(before) = records::load::<Attachment>(state_dir, operation, &node.name)? else { return Ok(()) };
    let mut after = before.clone();
    after.request.slots.retain(|one| one.slot != slot.slot);
    after.request.slots.extend(is_attached.then(|| slot.clone()));
    skips::update(state_dir, operation, (&before, &after), None)
}

fn grant(state_dir: &Path, operation: &str, record: &Attachment) -> Result<()> {
    let Subscribe { node, publisher, slots, .. } = &record.request;
    let (node, publisher) = (required(node, "node")?, required(publisher, "publisher")?);
    records::save(state_dir, operation, &node.name, record)?;
    slots.iter().try_for_each(|slot| permit::grant(node, &slot.slot, publisher))
}

/// The same node has lost its permits. Patroni may have promoted it again, also after `pg_rewind`.
pub(super) async fn after_restart(state_dir: &Path, operation: &str, record: &Attachment) -> Result<()> {
    let (request, node) = (&record.request, required(&record.request.node, "node")?);
    let Some(timeline) = timeline(node).await? else { return Ok(()) };
    let _held = fence::hold_subscriptions(node).await;
    if records::load(state_dir, operation, &node.name)?.as_ref() != Some(record) {
        return Ok(());
    }
    for slot in request.slots.iter().filter(|slot| !permit::exists(node, &slot.slot)) {
        let database = Database::connect(request, slot).await?;
        if timeline != record.timeline {
            for line in unlogged_sequences::repair(&database.session, &slot.database).await? {
                tracing::info!(operation, node = node.name, "{line}");
            }
        }
        // Nothing checks a remote node again when an operator enables its subscription.
        let found = database.subscription().await?;
        if !(found.enabled || node.is_remote() && found.slot == slot.slot) {
            continue;
        }
        let slots = database.publisher.slots().await?;
        if !database.needs_permit().await? {
            // The worker is running, so its slot cannot be moved.
            if timeline != record.timeline {
                database.record_gap(&Gap::Unchecked.to_string()).await?;
            }
        } else if slots.main.is_some_and(|slot| slot.active) {
            // Another node may be the primary by now.
            return Err(database.publisher.in_use());
        } else {
            let subscriber =
                if timeline == record.timeline { Subscriber::Same } else { Subscriber::Promoted };
            let outcome = database.reposition(subscriber, None, &slots).await?;
            tracing::info!(operation, node = node.name, "after a restart: {outcome}");
        }
    }
    grant(state_dir, operation, &Attachment { request: request.clone(), timeline })
}

/// Connects the subscriptions of this primary to the other cluster's primary, when either of them is a new one.
pub async fn after_failover(cx: &Context, request: &Subscribe, failover: &Failover) -> Result<()> {
    let (node, publisher) = (required(&request.node, "node")?, required(&request.publisher, "publisher")?);
    let _held = fence::hold_subscriptions(node).await;
    let timeline = timeline(node).await?.ok_or_else(|| standby(node))?;
    repair_sequences(cx, node, &request.slots).await?;
    let record = Attachment { request: request.clone(), timeline };
    let before = recorded(cx, request)?;
    // A subscription that was created without a permit has no record.
    let is_same = before.as_ref().map_or(!failover.promoted, |before| before.timeline == timeline);
    let fork = Some(Lsn(failover.fork_lsn)).filter(|fork| fork.is_valid());
    let mut databases = Vec::new();
    for slot in &request.slots {
        let database = Database::connect(request, slot).await?;
        database.check_direction(failover.subscribes).await?;
        databases.push(database);
    }
    if failover.subscribes && fork.is_some() && before.as_ref() != Some(&record) {
        labels::distrust_sources(&sql::connect_any(node).await?).await?;
    }
    for database in databases.iter().filter(|_| before.as_ref() != Some(&record)) {
        if failover.subscribes {
            database.stop().await?;
            if let Some(fork) = fork {
                Box::pin(database.save_lost_rows(cx, timeline, fork)).await?;
            }
            cx.report.log("pgleap", database.resume_position(is_same, fork).await?);
            if failover.compare {
                database
                    .record_gap("the former primary's comparisons found differing rows, or are unknown")
                    .await?;
            }
        } else if let Some(fork) = fork {
            database.set_origin(fork.min(database.subscription().await?.origin)).await?;
        }
        subscriptions::redirect(&database.session, &request.subscription, publisher, database.slot).await?;
    }
    for database in &databases {
        ddl::mute_triggers(&database.session, schema_of(&request.subscription), failover.subscribes).await?;
    }
    grant(&cx.config.state_dir, &cx.operation, &record)?;
    if failover.subscribes {
        for database in &databases {
            database.execute(&statements::set_subscription(&request.subscription, true)).await?;
        }
        let wait = Wait::of(RESUME_TIMEOUT);
        for database in &databases {
            while !database.subscription().await?.received.is_valid() && wait.again().await {}
        }
    }
    Ok(())
}

fn standby(node: &Node) -> StepError {
    StepError::new(Code::NodeIsStandby, format!("node {} has become a standby", node.name))
}

/// The subscription of one database.
struct Database<'a> {
    node: &'a Node,
    name: &'a str,
    slot: &'a DatabaseSlot,
    has_streams: bool,
    session: Session,
    publisher: Publisher<'a>,
}

impl<'a> Database<'a> {
    async fn connect(request: &'a Subscribe, slot: &'a DatabaseSlot) -> Result<Database<'a>> {
        let node = required(&request.node, "node")?;
        let (session, publisher) = (sql::connect(node, &slot.database).await?, Publisher::of(request, slot)?);
        subscriptions::fold(&session, &request.subscription).await?;
        Ok(Database {
            node,
            name: &request.subscription,
            has_streams: request.streams.is_some(),
            slot,
            session,
            publisher,
        })
    }

    fn context(&self) -> String {
        format!(
            "could not resume subscription \"{}\" in database \"{}\" on node {}",
            self.name, self.slot.database, self.node.name
        )
    }

    async fn execute(&self, sql: &str) -> Result<()> {
        self.session.batch_execute(sql).await.with_context(|| self.context())
    }

    async fn subscription(&self) -> Result<Subscription> {
        subscriptions::find(&self.session, self.name).await?.ok_or_else(|| {
            StepError::new(Code::FailoverNotRepairable, self.context()).with_detail("It does not exist.")
        })
    }

    /// A standby that lagged far enough has the subscriptions as they were before a switchover.
    async fn check_direction(&self, subscribes: bool) -> Result<()> {
        let found = self.subscription().await?;
        if if subscribes { found.slot == self.slot.slot } else { !found.enabled } {
            return Ok(());
        }
        Err(StepError::new(Code::FailoverNotRepairable, self.context()).with_detail(
            "The node was promoted before it had received all of the latest switchover or attempt.",
        ))
    }

    /// Whether the subscription has been unable to log in since the server started.
    async fn needs_permit(&self) -> Result<bool> {
        if self.node.is_remote() || !self.session.version().has(Feature::ConninfoLists) {
            return Ok(false);
        }
        let conninfo = subscriptions::conninfo(&self.session, self.name).await?.unwrap_or_default();
        Ok(conninfo.contains(&statements::permit(&self.slot.slot))
            && !permit::exists(self.node, &self.slot.slot)
            && self.publisher.needs_password_file().await)
    }

    async fn stop(&self) -> Result<()> {
        self.execute(&statements::set_subscription(self.name, false)).await?;
        let wait = Wait::of(STOP_TIMEOUT);
        while let Some(pid) = self.subscription().await?.worker {
            self.execute(&format!("SELECT pg_terminate_backend({pid})")).await?;
            if !wait.again().await {
                return Err(StepError::new(Code::SubscriptionFailing, self.context())
                    .with_detail(format!("Its apply worker (process {pid}) does not exit.")));
            }
        }
        Ok(())
    }

    async fn save_lost_rows(&self, cx: &Context, timeline: u32, fork: Lsn) -> Result<()> {
        let (node, database, origin) = (self.node, &self.slot.database, self.subscription().await?.origin);
        let stopped = Stopped {
            node,
            database,
            session: &self.session,
            subscription: self.name,
            timeline,
            origin,
            fork,
        };
        if origin <= fork && stopped.tables_ahead().await?.is_empty() {
            return Ok(());
        }
        self.record_gap(&Gap::Ahead.to_string()).await?;
        for file in stopped.save(&Saver::new(&cx.config, &cx.operation)).await? {
            cx.report.log(
                "pgleap",
                format!("saved the rows of lost commits in \"{}\" on host {}", file.display(), node.host),
            );
        }
        Ok(())
    }

    /// Moves the slot and the origin to where the stopped worker has to continue.
    async fn resume_position(&self, is_same: bool, fork: Option<Lsn>) -> Result<String> {
        self.publisher.release().await?;
        let subscriber = if is_same {
            Subscriber::Same
        } else if self.needs_permit().await? {
            Subscriber::Promoted
        } else {
            Subscriber::Unchecked
        };
        self.reposition(subscriber, fork, &self.publisher.slots().await?).await
    }

    /// Returns what it did, for the log.
    async fn reposition(&self, subscriber: Subscriber, fork: Option<Lsn>, slots: &Slots) -> Result<String> {
        // Only synchronization protects the catalog rows that a slot on a standby needs.
        let main = slots.main.filter(|slot| fork.is_none() || slot.synced);
        let [slot, trailing] =
            [main, slots.trailing.filter(|_| slots.copies)].map(|slot| slot.map(|slot| Lsn(slot.confirmed)));
        let origin = self.subscription().await?.origin;
        let created =
            slots.main.map(|slot| Lsn(slot.confirmed)).filter(|at| fork.is_some_and(|fork| *at > fork));
        let decision = decide(Positions { subscriber, origin, fork, slot, trailing, created });
        match decision.gap {
            Some(gap @ (Gap::NoSlot | Gap::NotRetained)) => {
                let missed =
                    Missed { after: origin, until: created, is_skip: subscriber == Subscriber::Same };
                let recorded = missed.record(&self.session, schema_of(self.name), &gap.to_string()).await;
                recorded.map_err(|error| unrepairable(error.context(self.context()), &gap.to_string()))?;
            }
            Some(gap) => self.record_gap(&gap.to_string()).await?,
            None => {}
        }
        if self.has_streams {
            self.publisher.drop_streams().await?;
            if let Some(fork) = fork {
                // A stream may have been past the fork, although the slowest one was not.
                let rewind = catalog_writes::rewind_tables(self.name, fork);
                let schema = ident(schema_of(self.name));
                let reason = literal(&Gap::Ahead.to_string());
                self.execute(&format!(
                    "WITH ahead AS ({rewind}) SELECT {schema}.record_gap({reason}) FROM ahead HAVING count(*) > 0"
                )).await?;
            }
        }
        if decision.origin != origin {
            self.set_origin(decision.origin).await?;
        }
        let source = match decision.slot {
            SlotAction::Keep => "its slot",
            SlotAction::Rewind => {
                self.publisher.rewind(decision.origin, slots.failover).await?;
                "the trailing slot"
            }
            SlotAction::Create => {
                self.publisher.create(slots.failover).await?;
                "a new slot"
            }
        };
        let gap = decision.gap.map(|gap| format!("; rows may differ, because {gap}")).unwrap_or_default();
        Ok(format!("database \"{}\" continues at {} from {source}{gap}", self.slot.database, decision.origin))
    }

    async fn set_origin(&self, lsn: Lsn) -> Result<()> {
        subscriptions::advance(&self.session, self.name, lsn)
            .await
            .map_err(|error| error.context(self.context()))
    }

    async fn record_gap(&self, reason: &str) -> Result<()> {
        let sql = format!("SELECT {}.record_gap({})", ident(schema_of(self.name)), literal(reason));
        self.execute(&sql).await.map_err(|error| unrepairable(error, reason))
    }
}

fn unrepairable(error: StepError, reason: &str) -> StepError {
    error.with_code(Code::FailoverNotRepairable).with_detail(format!("Rows may differ, because {reason}."))
}
