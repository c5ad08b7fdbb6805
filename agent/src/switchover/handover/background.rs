//! What the subscriber's primary does between switchovers, so that little is left for the pause.

use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::Lsn;
use pgleap_proto::traffic::{Cluster, Side, SideDatabase};

use super::super::view::View;
use super::primary::Link;
use super::{consumers, large_objects};
use crate::error::{Result, WithContext};
use crate::fence;
use crate::globals;
use crate::pg::{neighbors, slots, sql, subscriptions};
use crate::wait::Wait;

/// The most that one round advances the WAL position, so that standbys and the archive keep up.
const MAX_WAL_STEP: u64 = 1 << 30;
/// The longest that it takes for that, or holds the node's lock.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// The work of one primary while it is the subscriber.
pub struct Background {
    view: View,
    link: Link,
}

impl Background {
    /// Connects to the agent of the other primary.
    pub async fn connect(cluster: &Cluster, side: Side, tls: &TlsIdentity) -> Result<Background> {
        let view = View::new(cluster.clone(), side.into())?;
        Ok(Background { link: Link::connect(&view, tls).await?, view })
    }

    /// If the publisher has logical consumers: passes its WAL position, and keeps their placeholders from retaining WAL.
    pub async fn follow_consumers(&self) -> Result<()> {
        let Background { view, link } = self;
        let home =
            globals::home(view.cluster.databases.iter().map(|one| one.database.as_str())).unwrap_or_default();
        let publisher = link.reply(link.client().consumers(link.request(home)).await)?.into_inner();
        if publisher.consumers.iter().all(|consumer| consumer.pid == 0) {
            return Ok(());
        }
        let session = sql::connect_any(view.node()).await?;
        for own in neighbors::consumers(&session).await? {
            if publisher.consumers.iter().any(|consumer| consumers::is_placeholder(&own, consumer)) {
                self.advance(&own.database, &own.slot).await?;
            }
        }
        let own = neighbors::wal_position(&session).await?.0;
        let goal = Lsn((publisher.lsn + consumers::WAL_LEAD).min(own + MAX_WAL_STEP));
        consumers::pass_wal_position(&session, goal, Wait::of(STEP_TIMEOUT)).await
    }

    async fn advance(&self, database: &str, slot: &str) -> Result<()> {
        let session = sql::connect(self.view.node(), database).await?;
        // A switchover holds the lock from before it creates the real slot until it has disabled the subscription.
        let _held = fence::hold(self.view.node()).await;
        if !subscriptions::find(&session, self.view.subscription()).await?.is_some_and(|found| found.enabled)
        {
            return Ok(());
        }
        let (timeout, name) = (STEP_TIMEOUT.as_millis(), sql::literal(slot));
        let from = slots::find(&session, slot).await?.map_or(0, |slot| slot.confirmed.0);
        let to = Lsn(from + MAX_WAL_STEP);
        let sql =
            format!("SET statement_timeout = {timeout}; SELECT pg_replication_slot_advance({name}, '{to}')");
        session
            .batch_execute(&sql)
            .await
            .with_context(|| format!("could not advance replication slot \"{slot}\""))
    }

    /// Copies the large objects of a database that have changed.
    pub async fn copy_large_objects(&self, database: &SideDatabase) -> Result<()> {
        let session = sql::connect(self.view.node(), &database.database).await?;
        large_objects::copy(&self.view, &self.link, session, database).await
    }
}
