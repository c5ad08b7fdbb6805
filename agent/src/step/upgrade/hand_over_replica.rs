//! HandOverReplica: starts the Patroni of a new standby that streams. Patroni takes the standby as it is,
//! without cloning, and gives it a slot of its own.
//!
//! Unlike the primary, the standby is stopped first. From a running standby, Patroni learns only a part of
//! the settings (those of its own file, not the member's), and it looks for the standby on another socket.
//! Until the standby streams again, pgleap's slot retains WAL for it.

use async_trait::async_trait;
use pgleap_host::patroni::{Daemon, MemberView, Role};
use pgleap_host::pg::ctl::{self, StopMode};
use pgleap_host::upgrade::durability;
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::step::{HandOverReplica, Output};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use crate::step::{Probe, Step};

/// See [`HandOverReplica`].
pub struct HandOverReplicaStep(pub HandOverReplica);

#[async_trait]
impl Role for HandOverReplicaStep {
    /// Whether the standby streams by a slot other than pgleap's.
    async fn is_assumed(&self, view: &MemberView) -> Result<bool> {
        // "streaming" since Patroni 3.1, "running" before.
        if view.member.role == "leader" || !matches!(view.member.state.as_str(), "streaming" | "running") {
            return Ok(false);
        }
        let node = required(&self.0.node, "node")?;
        let session = sql::connect_any(node).await?;
        let sql =
            "SELECT coalesce(slot_name, '') FROM pg_catalog.pg_stat_wal_receiver WHERE status = 'streaming'";
        let rows = session
            .query(sql, &[])
            .await
            .with_context(|| format!("could not read the WAL receiver status of node {}", node.name))?;
        Ok(rows.first().is_some_and(|row| row.get::<_, &str>(0) != self.0.slot))
    }
}

#[async_trait]
impl Step for HandOverReplicaStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let managed = Daemon::of_request(cx, &self.0.node)?.has_it_already(self).await?
            && durability::is_applied(cx, required(&self.0.node, "node")?, None).await?;
        Ok(if managed { Probe::Done(Output::default()) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let daemon = Daemon::of_request(cx, &self.0.node)?;
        if !daemon.is_running().await? {
            daemon.check_file()?;
            // Until Patroni runs the server, pgleap controls it.
            let node = required(&self.0.node, "node")?;
            ctl::manager(&Node { patroni: None, ..node.clone() }).stop(StopMode::Fast).await?;
        }
        daemon.take_over(cx, self).await?;
        durability::apply(cx, required(&self.0.node, "node")?, None).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let node = required(&self.0.node, "node")?;
        if !Daemon::of_request(cx, &self.0.node)?.has_taken_over(self).await? {
            return Err(StepError::new(
                Code::StandbyStoppedAfterTakeover,
                format!("standby {} stopped streaming right after Patroni took it over", node.name),
            )
            .with_hint("Check the server log, then retry."));
        }
        Ok(Output::default())
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        Daemon::of_request(cx, &self.0.node)?.stop(cx).await
    }
}
