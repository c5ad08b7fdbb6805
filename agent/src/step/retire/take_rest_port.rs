//! Stops the Patroni of an old member, and has that of the new node beside it answer the load balancers' checks.

use async_trait::async_trait;
use pgleap_host::patroni::Daemon;
use pgleap_host::pg::{data_dir, standby};
use pgleap_host::pooler::member::FALL_TIME;
use pgleap_host::pooler::restart::Neighbors;
use pgleap_host::state::records;
use pgleap_postgres::sql;
use pgleap_proto::node::{Node, Patroni};
use pgleap_proto::step::{Output, TakePort};
use pgleap_system::context::Context;
use pgleap_system::error::{Result, required};

use crate::step::{Probe, Step};

/// See [`TakePort`].
pub struct TakeRestPortStep(pub TakePort);

impl TakeRestPortStep {
    /// For a member without a successor. Its poolers get their files back once the load balancer has left them.
    async fn retire(&self, cx: &Context, member: &Node) -> Result<()> {
        Daemon::of_request(cx, &self.0.old)?.leave(cx).await?;
        let Some(node) = self.0.poolers.iter().find_map(|pooler| pooler.member()?.0.new.first()) else {
            return Ok(());
        };
        let poolers = Neighbors { cx, poolers: &self.0.poolers, node };
        tokio::time::sleep(FALL_TIME).await;
        poolers.point(member).await?;
        poolers.release().await
    }
}

#[async_trait]
impl Step for TakeRestPortStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let old = Daemon::of_request(cx, &self.0.old)?;
        if !old.has_left() {
            old.check_removable(&cx.config)?;
            if self.0.node.is_some() {
                Daemon::of_request(cx, &self.0.node)?.check_takeover(&cx.config)?;
            }
        }
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let member = required(&self.0.old, "old")?;
        let Some(node) = &self.0.node else { return self.retire(cx, member).await };
        let (old, new) = (Daemon::of_request(cx, &self.0.old)?, Daemon::of_request(cx, &self.0.node)?);
        let address =
            Patroni { scope: new.scope().to_owned(), ..required(&member.patroni, "patroni")?.clone() };
        let (moved, poolers) =
            (Daemon::of(&cx.config, node, &address)?, Neighbors { cx, poolers: &self.0.poolers, node });
        if !self.0.old_members.is_empty() {
            records::save(&cx.config.state_dir, &cx.operation, &node.name, &self.0)?;
        }
        let is_primary = !sql::in_recovery(&sql::connect_any(node).await?).await?;
        if !moved.is_running().await.unwrap_or(false) {
            // Writers arrive as soon as the port has changed hands.
            if is_primary || data_dir::is_empty(member)? {
                poolers.point(node).await?;
            }
            checkpoint(member).await;
            if is_primary {
                new.hold_address(cx).await?;
            }
            new.take_rest_port(cx, &old, &moved).await?;
        }
        old.stop_server().await?;
        // The load balancer has to find this host again before the next old member stops, or to take the writers off it.
        if data_dir::is_empty(member)? || !is_primary && !standby::is_configured(member.data_dir.as_ref()) {
            tokio::time::sleep(FALL_TIME).await;
        }
        poolers.point(node).await
    }

    async fn verify(&self, _: &Context) -> Result<Output> {
        // `act` ends only when the new Patroni responds there.
        Ok(Output::default())
    }

    async fn undo(&self, _: &Context) -> Result<()> {
        Ok(())
    }
}

/// Shortens the shutdown of a server that is running.
pub(super) async fn checkpoint(node: &Node) {
    if let Ok(session) = sql::connect_any(node).await
        && let Err(error) = session.batch_execute("CHECKPOINT").await
    {
        tracing::warn!(node = node.name, %error, "could not run a checkpoint before the shutdown");
    }
}
