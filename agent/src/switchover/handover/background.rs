//! What the subscriber's primary does between switchovers, so that little is left for the pause.

use std::time::Duration;

use pgleap_common::pg_version::Feature;
use pgleap_common::tls::TlsIdentity;
use pgleap_host::fence;
use pgleap_postgres::ddl::{self, Installed};
use pgleap_postgres::{neighbors, slots, sql, subscriptions};
use pgleap_proto::Lsn;
use pgleap_proto::handover::{LARGE_OBJECTS, UNLOGGED_TABLES};
use pgleap_proto::step::{TableDifference, ValidatedOutput};
use pgleap_proto::traffic::{Cluster, ConsumersReply, Side, SideDatabase};
use pgleap_system::config::AgentConfig;
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, WithContext};
use pgleap_system::wait::Wait;

use super::{consumers, large_objects, overwrite, unlogged};
use crate::replication::globals;
use crate::replication::link::Link;
use crate::replication::saving::Saver;
use crate::replication::view::View;

/// The most that one round advances the WAL position, so that standbys and the archive keep up.
const MAX_WAL_STEP: u64 = 1 << 30;
/// The longest that it takes for that, or holds the node's lock.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// The most differing objects that a comparison names.
const MAX_NAMED: usize = 5;

/// The work of one primary while it is the subscriber.
pub struct Background {
    view: View,
    link: Link,
    saver: Saver,
}

impl Background {
    /// Connects to the agent of the other primary.
    pub async fn connect(
        config: &AgentConfig,
        cluster: &Cluster,
        side: Side,
        tls: &TlsIdentity,
    ) -> Result<Background> {
        let view = View::new(cluster.clone(), side.into())?;
        Ok(Background {
            link: Link::connect(&view, tls).await?,
            view,
            saver: Saver::new(config, &cluster.operation),
        })
    }

    /// If the publisher has logical consumers: passes its WAL position, and keeps their placeholders from retaining WAL.
    pub async fn follow_consumers(&self) -> Result<ConsumersReply> {
        let Background { view, link, .. } = self;
        if super::obstacle(view).is_some() {
            return Ok(ConsumersReply::default());
        }
        let home =
            globals::home(view.cluster.databases.iter().map(|one| one.database.as_str())).unwrap_or_default();
        let publisher = link.reply(link.client().consumers(link.request(home)).await)?.into_inner();
        if publisher.consumers.is_empty() {
            return Ok(publisher);
        }
        let session = sql::connect_any(view.node()).await?;
        for own in neighbors::consumers(&session).await? {
            if publisher.consumers.iter().any(|consumer| consumers::is_placeholder(&own, consumer)) {
                self.advance(&own.database, &own.slot).await?;
            }
        }
        let own = neighbors::wal_position(&session).await?.0;
        let goal = Lsn((publisher.lsn + consumers::WAL_LEAD).min(own + MAX_WAL_STEP));
        consumers::pass_wal_position(&session, goal, Wait::of(STEP_TIMEOUT)).await.map(|()| publisher)
    }

    async fn advance(&self, database: &str, slot: &str) -> Result<()> {
        let session = sql::connect(self.view.node(), database).await?;
        // A switchover holds the lock from before it creates the real slot until it has disabled the subscription.
        let _held = fence::hold(self.view.node()).await;
        if !subscriptions::find(&session, self.view.subscription()).await?.is_some_and(|found| found.enabled)
        {
            return Ok(());
        }
        if overwrite::unread_slots(&self.view, &session).await?.iter().any(|unread| unread == slot) {
            return Ok(());
        }
        let (timeout, name) = (STEP_TIMEOUT.as_millis(), sql::literal(slot));
        let from = slots::find(&session, slot).await?.map_or(0, |slot| slot.confirmed.0);
        let to = Lsn(from + MAX_WAL_STEP);
        if !session.version().has(Feature::SlotAdvance) {
            // Patroni or a switchover creates it again.
            if to < neighbors::wal_position(&session).await? {
                slots::drop(&session, slot, Evidence::Replicated).await?;
            }
            return Ok(());
        }
        let advance = Statement::AdvanceSlot.sql(Evidence::Replicated);
        let sql = format!("SET statement_timeout = {timeout}; SELECT {advance}({name}, '{to}')");
        session
            .batch_execute(&sql)
            .await
            .with_context(|| format!("could not advance replication slot \"{slot}\""))
    }

    async fn session(&self, database: &SideDatabase) -> Result<sql::Session> {
        let session = sql::connect(self.view.node(), &database.database).await?;
        let settings = format!("{}; SET lock_timeout = {}", sql::PRINTED_ALIKE, STEP_TIMEOUT.as_millis());
        session
            .batch_execute(&settings)
            .await
            .with_context(|| "could not prepare a session")
            .map(|()| session)
    }

    /// Copies the unlogged tables of a database that have changed.
    pub async fn copy_unlogged_tables(&self, database: &SideDatabase) -> Result<()> {
        let session = self.session(database).await?;
        let tables = pgleap_postgres::unlogged::within_limit(&session).await?;
        if tables.is_empty() || ddl::installed(&session, &self.view.cluster.tag).await? != Installed::Current
        {
            return Ok(());
        }
        unlogged::copy_all((&self.view, &self.link, &self.saver), &session, database, tables.iter().collect())
            .await
    }

    /// Adds large objects and unlogged tables to a comparison. They are copied with a delay, so a change on the publisher is
    /// only a note if the next copy brings it here.
    pub async fn compare(&self, output: &mut ValidatedOutput) -> Result<()> {
        for database in &self.view.cluster.databases {
            let (session, name) = (self.session(database).await?, &database.database);
            // Each also returns whether the subscriber's copy has changed since it was verified.
            let results = [
                (
                    LARGE_OBJECTS,
                    large_objects::compare(&self.view, &self.link, &session, name).await,
                    !pgleap_postgres::large_objects::exist(&session).await?,
                ),
                (
                    UNLOGGED_TABLES,
                    unlogged::compare(&self.link, &session)
                        .await
                        .map(|(all, differing)| (all, differing, false)),
                    pgleap_postgres::unlogged::list(&session).await?.1 == 0,
                ),
            ];
            for (kind, result, is_empty) in results {
                let table = kind.replace('-', " ");
                let verdict = match result {
                    // These are not copied either, so a switchover asks for consent.
                    Err(error) if error.is(Code::HandoverFailed) => {
                        format!("not compared: {}", error.message)
                    }
                    Err(error) => {
                        return Err(
                            error.context(format!("could not compare the {table} of database \"{name}\""))
                        );
                    }
                    Ok((0, ..)) => continue,
                    Ok((all, differing, _)) if differing.is_empty() => format!("{all} of {all} identical"),
                    Ok((all, differing, is_damaged)) => {
                        let named = differing.get(..MAX_NAMED).unwrap_or(&differing).join(", ");
                        let found = format!("{} of {all} differ, including {named}", differing.len());
                        let kept =
                            overwrite::check(&self.view, &session, (kind, database), is_empty).await.err();
                        let damage = is_damaged
                            .then(|| "the subscriber's copy has changed, and will be replaced".to_owned());
                        if let Some(reason) = kept.map(|error| error.message.clone()).or(damage) {
                            let examples = vec![found, reason];
                            output.differing.push(TableDifference {
                                database: name.clone(),
                                table,
                                rows: 0,
                                examples,
                            });
                            output.tables += 1;
                            continue;
                        }
                        format!("{found}; they are copied in the background, or by the next switchover")
                    }
                };
                output.notes.push(format!("{name}: {table}: {verdict}"));
            }
        }
        Ok(())
    }

    /// Copies the large objects of a database that have changed.
    pub async fn copy_large_objects(&self, database: &SideDatabase) -> Result<()> {
        let session = sql::connect(self.view.node(), &database.database).await?;
        large_objects::copy((&self.view, &self.link, &self.saver), session, database).await
    }
}
