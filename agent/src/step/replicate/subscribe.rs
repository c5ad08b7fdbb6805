//! Creates a disabled subscription in every database of the new primary. The same transaction sets its origin
//! to exactly the LSN at which the new primary was promoted. So no subscription ever exists that would start
//! elsewhere.
//!
//! If a subscription exists already and connects to another publisher, the step redirects it to this one. If the
//! request describes a failover, [`crate::replication::continuity`] decides where the subscription continues.

use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::statements;
use pgleap_common::units::count;
use pgleap_host::fence;
use pgleap_postgres::pglogical;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::subscriptions::{self, Add, Refresh, Subscription};
use pgleap_postgres::{ddl, extensions, relations, subscription_owner, upstream};
use pgleap_proto::Lsn;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::{DatabaseSlot, Output, Subscribe};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext};

use crate::replication::continuity;
use crate::step::{Probe, Step};
use crate::switchover;

/// How long clients may take to leave a promoted subscriber.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// See [`Subscribe`].
pub struct SubscribeStep(pub Subscribe);

impl SubscribeStep {
    fn node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.node, "node")
    }

    fn publisher(&self) -> Result<&Conninfo> {
        pgleap_system::error::required(&self.0.publisher, "publisher")
    }

    fn target(&self) -> Result<Lsn> {
        let target = Lsn(self.0.target_lsn);
        if target.is_valid() {
            return Ok(target);
        }
        Err(StepError::new(Code::StepInterrupted, "the coordinator sent no LSN for the replication origins")
            .with_detail("This is a bug in pgleap."))
    }

    async fn identify(&self) -> Result<upstream::Identity> {
        let database = self.0.slots.first().map_or("postgres", |slot| &slot.database);
        upstream::identify_in(self.node()?, self.publisher()?, database).await
    }

    async fn check_primary(&self) -> Result<()> {
        let node = self.node()?;
        let session = sql::connect_any(node).await?;
        if sql::in_recovery(&session).await? {
            return Err(crate::step::not_primary(node, "create subscriptions", false));
        }
        Ok(())
    }

    /// The subscription in one database. Fails if a subscription of that name does not belong to pgleap.
    async fn subscription(&self, session: &Session, slot: &DatabaseSlot) -> Result<Option<Subscription>> {
        let Some(found) = subscriptions::find(session, &self.0.subscription).await? else { return Ok(None) };
        if found.slot == slot.slot && found.publications == self.0.publication {
            return Ok(Some(found));
        }
        Err(StepError::new(
            Code::DuplicateObject,
            format!(
                "subscription \"{}\" already exists in database \"{}\" on node {}",
                self.0.subscription,
                slot.database,
                self.node()?.name
            ),
        )
        .with_detail(format!("It uses publications \"{}\" and slot \"{}\".", found.publications, found.slot))
        .with_hint(
            "Drop the subscription, or cancel the operation and start a new one, which uses a \
                 different name.",
        ))
    }

    /// Whether the subscription's origin is exactly at the target. An enabled subscription was verified
    /// before, and may be further on.
    fn is_at_target(&self, found: &Subscription) -> Result<bool> {
        let target = self.target()?;
        Ok(found.origin == target || (found.enabled || self.0.resumes) && found.origin > target)
    }

    /// The connection string by which the subscription in a database reaches the publisher.
    fn conninfo(&self, slot: &DatabaseSlot) -> Result<String> {
        Ok(statements::subscription_conninfo(self.publisher()?, slot, &self.0.subscription))
    }

    async fn missing(&self) -> Result<Vec<&DatabaseSlot>> {
        let mut missing = Vec::new();
        for slot in &self.0.slots {
            let session = sql::connect(self.node()?, &slot.database).await?;
            match self.subscription(&session, slot).await? {
                Some(found) if self.0.failover.is_some() && found.origin.is_valid() => {}
                Some(found) if self.is_at_target(&found)? => {
                    let current = subscriptions::conninfo(&session, &self.0.subscription).await?;
                    if current != Some(self.conninfo(slot)?) {
                        missing.push(slot);
                    }
                }
                Some(found) if found.enabled => {
                    return Err(StepError::new(
                        Code::ReplicationPositionLost,
                        format!(
                            "subscription \"{}\" in database \"{}\" on node {} is enabled at the \
                             wrong position",
                            self.0.subscription,
                            slot.database,
                            self.node()?.name
                        ),
                    )
                    .with_detail(format!(
                        "Its replication origin is at {} instead of {}, so transactions are lost \
                             or applied twice.",
                        found.origin,
                        self.target()?
                    ))
                    .with_hint("Cancel the operation and start a new one."));
                }
                _ if self.0.resumes => {
                    let message = format!(
                        "the subscription that copied database \"{}\" has lost its position",
                        slot.database
                    );
                    return Err(StepError::new(Code::ReplicationPositionLost, message)
                        .with_hint("Cancel the operation and start a new one."));
                }
                _ => missing.push(slot),
            }
        }
        Ok(missing)
    }

    /// Redirects a subscription to the publisher. A running worker exits and restarts with the new
    /// connection.
    async fn redirect(&self, cx: &Context, session: &Session, slot: &DatabaseSlot) -> Result<()> {
        let (name, to) = (&self.0.subscription, self.publisher()?);
        subscriptions::redirect(session, name, to, slot).await?;
        let line = format!(
            "redirected the subscription in database \"{}\" to {}:{}",
            slot.database, to.host, to.port
        );
        cx.report.log("pgleap", line);
        Ok(())
    }

    async fn subscribe_all(&self, cx: &Context, missing: Vec<&DatabaseSlot>) -> Result<()> {
        let publisher = self.identify().await?;
        if let Some(slot) = self.0.slots.first() {
            upstream::check_leads(self.node()?, self.publisher()?, &slot.database).await?;
        }
        let forgotten =
            subscriptions::forget_nameless_origins(&sql::connect_any(self.node()?).await?).await?;
        if forgotten > 0 {
            cx.report.log(
                "pgleap",
                format!(
                    "removed the progress of {}",
                    count(forgotten, "unnamed replication origin", "unnamed replication origins")
                ),
            );
        }
        let total = missing.len() as u64;
        for (done, slot) in missing.into_iter().enumerate() {
            cx.report.progress(done as u64, total, "databases", format!("subscribing \"{}\"", slot.database));
            if self.node()?.is_remote() {
                let (session, login) = (sql::connect(self.node()?, &slot.database).await?, self.publisher()?);
                subscriptions::remote::check_reaches(&session, login, &slot.database, &self.0.publication)
                    .await?;
            } else if !self.node()?.pglogical {
                self.mute_triggers(slot).await?;
            }
            self.copy_extension_owners(slot).await?;
            self.subscribe(cx, slot, publisher.version_num / 10_000).await?;
        }
        cx.report.progress(total, total, "databases", "");
        Ok(())
    }

    /// Only the new cluster was restored, and only a superuser can do this.
    pub(crate) async fn copy_extension_owners(&self, slot: &DatabaseSlot) -> Result<()> {
        let (node, name) = (self.node()?, &self.0.subscription);
        if node.is_remote() || statements::schema_of(name) != name || self.0.failover.is_some() {
            return Ok(());
        }
        extensions::copy_owners(node, self.publisher()?, &slot.database).await
    }

    /// What a trigger writes on the publisher is replicated, so it must not fire here again. The old cluster's
    /// triggers are only noted, because it is the publisher until a switchover.
    async fn mute_triggers(&self, slot: &DatabaseSlot) -> Result<()> {
        let schema = statements::schema_of(&self.0.subscription);
        let session = sql::connect(self.node()?, &slot.database).await?;
        // The subscription commits later, so no standby can have it without this.
        let begin = "BEGIN; SET LOCAL synchronous_commit = local; SET LOCAL statement_timeout = '60s'";
        session.batch_execute(begin).await.with_context(|| "could not set timeouts")?;
        let is_forward = schema == self.0.subscription;
        if ddl::note_triggers(&session, schema).await? && is_forward {
            ddl::mute_triggers(&session, schema, true).await?;
        }
        session.batch_execute("COMMIT").await.with_context(|| "could not mute the triggers")
    }

    pub(crate) async fn subscribe(
        &self,
        cx: &Context,
        slot: &DatabaseSlot,
        publisher_major: u32,
    ) -> Result<()> {
        let node = self.node()?;
        let session = sql::connect(node, &slot.database).await?;
        // Waits for no standby, since a standby of the new cluster may lag. The step verifies the
        // subscription on this node, and without this node it is useless.
        let prepare = "SET synchronous_commit = local; SET statement_timeout = '60s'";
        session.batch_execute(prepare).await.with_context(|| "could not set timeouts")?;
        let create = match self.subscription(&session, slot).await? {
            Some(found) if self.is_at_target(&found)? => return self.redirect(cx, &session, slot).await,
            Some(_) => self.redirect(cx, &session, slot).await.map(|()| String::new())?,
            None if node.pglogical => {
                pglogical::subscription::create(&session, &self.0.subscription, &self.0.publication, slot)
                    .await?;
                subscriptions::redirect(&session, &self.0.subscription, self.publisher()?, slot).await?;
                String::new()
            }
            None => {
                let subscription = statements::Subscription {
                    name: &self.0.subscription,
                    conninfo: &self.conninfo(slot)?,
                    publication: &self.0.publication,
                    slot: &slot.slot,
                    major: node.major,
                    publisher_major,
                };
                if node.is_remote() {
                    let created =
                        subscriptions::remote::create(&session, subscription, self.publisher()?, slot).await;
                    created.with_code(Code::SubscriptionNotCreated)?;
                }
                format!("{}; {};", subscription.create(), statements::follow_tables(&self.0.subscription))
            }
        };
        if node.pglogical {
            return subscriptions::advance(&session, &self.0.subscription, self.target()?).await;
        }
        subscription_owner::create(&session, &self.0.subscription).await?;
        if node.is_remote() {
            // The position comes last, because it shows that the rest is done.
            let (name, Conninfo { host, port, .. }) = (&self.0.subscription, self.publisher()?);
            Refresh { node, publisher: (host, *port), name, add: Add::All }.run(&session).await?;
            return subscriptions::advance(&session, name, self.target()?).await;
        }
        let mut own = statements::own_subscription(&self.0.subscription);
        let schema = statements::schema_of(&self.0.subscription);
        if schema == self.0.subscription && ddl::confines_workers(&session, schema).await? {
            own = format!("{own}; {}", statements::ddl::confine_worker(schema));
        }
        // Moves the origin last: an abort does not undo that, and after it only the commit can fail.
        let advance = statements::advance_origin(&self.0.subscription, &self.target()?.to_string());
        let statements = format!("BEGIN; {create} {own}; {advance}; COMMIT");
        session
            .batch_execute(&statements)
            .await
            .with_context(|| {
                format!(
                    "could not create subscription \"{}\" in database \"{}\" on node {}",
                    self.0.subscription, slot.database, node.name
                )
            })
            .with_code(Code::SubscriptionNotCreated)
    }
}

/// Whether an undo may drop the subscription. On the cluster that accepts writes, a switchover has removed
/// its slot name.
fn is_ours(found: &Subscription, slot: &DatabaseSlot, publication: &str) -> bool {
    found.publications == publication && (found.slot == slot.slot || found.slot.is_empty() && !found.enabled)
}

#[async_trait]
impl Step for SubscribeStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        self.target()?;
        self.check_primary().await?;
        if self.0.failover.is_some() {
            return Ok(Probe::Ready);
        }
        if self.missing().await?.is_empty() && continuity::is_attached(cx, &self.0)? {
            return Ok(Probe::Done(self.verify(cx).await?));
        }
        self.identify().await?;
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        if let Some(failover) = &self.0.failover {
            if failover.subscribes && failover.promoted {
                let (node, logins) = (self.node()?, std::slice::from_ref(&failover.login));
                let _held = fence::hold(node).await;
                let fence = fence::prepare(&cx.config, node, &cx.operation, logins).await?;
                fence.ensure(DISCONNECT_TIMEOUT).await?;
                fence.persist_guard()?;
            }
            if failover.create {
                self.subscribe_all(cx, self.missing().await?).await?;
            }
            for slot in &self.0.slots {
                let _held = fence::hold_subscriptions(self.node()?).await;
                let session = sql::connect(self.node()?, &slot.database).await?;
                switchover::restore_subscription(
                    (self.node()?, self.publisher()?),
                    &session,
                    &self.0.subscription,
                    slot,
                    failover,
                )
                .await?;
            }
            if failover.subscribes {
                let _held = fence::hold(self.node()?).await;
                switchover::handover::release(self.node()?, &sql::connect_any(self.node()?).await?).await?;
            }
            return continuity::after_failover(cx, &self.0, failover).await;
        }
        self.subscribe_all(cx, self.missing().await?).await?;
        continuity::begin(cx, &self.0).await
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        let node = self.node()?;
        if self.0.failover.is_some() {
            // The origins have moved on, and tables may be in repair. The monitor reports both.
            return self.check_primary().await.map(|()| Output::default());
        }
        let missing = self.missing().await?;
        if let Some(slot) = missing.first() {
            return Err(StepError::new(
                Code::SubscriptionChanged,
                format!(
                    "could not verify the subscription in database \"{}\" on node {}",
                    slot.database, node.name
                ),
            )
            .with_detail(format!(
                "It is missing, connects to a different publisher, or its replication origin is \
                     not at {}.",
                self.target()?
            ))
            .with_hint("Retry the operation."));
        }
        // Where clients write, a transaction that is older than the subscription may add a table at any time.
        // Those tables are added when this cluster becomes the subscriber. A remote subscriber gets new tables later.
        if !node.is_remote() && fence::is_fenced(node).await? {
            for slot in &self.0.slots {
                let session = sql::connect(node, &slot.database).await?;
                let found = relations::own_differences(&session, &self.0.subscription).await?;
                relations::check_same(&slot.database, &found)?;
            }
        }
        Ok(Output::default())
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        let _held = fence::hold_subscriptions(node).await;
        continuity::detach(&cx.config.state_dir, &cx.operation, node)?;
        if crate::step::is_gone(cx, node).await? {
            return Ok(());
        }
        let databases: Vec<String> = self.0.slots.iter().map(|slot| slot.database.clone()).collect();
        let existing =
            sql::with_copies(node, &databases, statements::schema_of(&self.0.subscription)).await?;
        for database in &existing {
            let session = sql::connect(node, database).await?;
            let slot = self.0.slots.iter().find(|slot| slot.database == *database);
            // A subscription that does not belong to pgleap was refused by the probe, and pgleap must not
            // drop it.
            match subscriptions::find(&session, &self.0.subscription).await? {
                Some(found) if slot.is_none_or(|slot| is_ours(&found, slot, &self.0.publication)) => {
                    subscriptions::drop_without_slot(&session, &self.0.subscription).await?;
                    cx.report.log("pgleap", format!("dropped the subscription in database \"{database}\""));
                }
                _ => {}
            }
        }
        if sql::in_recovery(&sql::connect_any(node).await?).await? {
            return Ok(());
        }
        if !cx.finishing {
            // If the cluster failed over during a switchover, the databases of the present primary may still
            // be closed.
            fence::open_databases(node, &cx.operation).await?;
        }
        subscription_owner::drop_unused(node, &existing, &self.0.subscription).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_without_slot_after_switchover_is_ours() {
        let slot = DatabaseSlot { slot: "s".into(), ..DatabaseSlot::default() };
        let found = |slot: &str, publications: &str, enabled: bool| Subscription {
            oid: 1,
            enabled,
            slot: slot.into(),
            publications: publications.into(),
            origin: Lsn::INVALID,
            worker: None,
            received: Lsn::INVALID,
        };
        assert!(is_ours(&found("s", "p", true), &slot, "p") && is_ours(&found("", "p", false), &slot, "p"));
        for another in [found("t", "p", true), found("", "q", false), found("s", "q", true)] {
            assert!(!is_ours(&another, &slot, "p"), "{another:?}");
        }
    }
}
