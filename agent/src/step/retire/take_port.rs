//! Restarts a new node on the port of the old node beside it.

use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::patroni::{Daemon, takeover_pin};
use pgleap_host::pg::ctl;
use pgleap_host::pg::{auto_conf, settings, standby, startup};
use pgleap_host::pooler::restart::Neighbors;
use pgleap_host::state::records;
use pgleap_host::upgrade::{config_file, old_layout, one_server};
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::step::{Output, TakePort};
use pgleap_system::context::Context;
use pgleap_system::error::{Result, StepError, WithContext, required};
use pgleap_system::wait::Wait;

use super::take_rest_port::checkpoint;
use crate::step::{Probe, Step, verify_by_probe};

/// See [`TakePort`].
pub struct TakePortStep(pub TakePort);

/// How long the restarted server may take to accept connections and, as a standby, to stream.
const START_TIMEOUT: Duration = Duration::from_secs(180);
const WAKE_ROUNDS: u32 = 4;
const WAKE_INTERVAL: Duration = Duration::from_millis(400);

/// Has all members run a few cycles, instead of one in each `loop_wait`.
async fn wake(cx: &Context, daemon: &Daemon<'_>) {
    for _ in 0..WAKE_ROUNDS {
        daemon.wake_all(&cx.config).await;
        tokio::time::sleep(WAKE_INTERVAL).await;
    }
}

async fn while_waking(
    cx: &Context,
    daemon: &Daemon<'_>,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let waking = async {
        loop {
            wake(cx, daemon).await;
        }
    };
    tokio::select! {
        result = work => result,
        never = waking => never,
    }
}

impl TakePortStep {
    fn moved(&self) -> Result<Node> {
        Ok(Node { port: required(&self.0.old, "old")?.port, ..required(&self.0.node, "node")?.clone() })
    }

    async fn has_port(&self) -> Result<bool> {
        let node = self.moved()?;
        Ok(startup::port(&node) == Some(node.port) && ctl::state(&node).await? != ctl::ServerState::Stopped)
    }

    fn poolers<'a>(&'a self, cx: &'a Context) -> Result<Neighbors<'a>> {
        Ok(Neighbors { cx, poolers: &self.0.poolers, node: required(&self.0.node, "node")? })
    }

    async fn serves(&self, must_stream: bool) -> Result<bool> {
        let session = sql::connect_any(&self.moved()?).await?;
        Ok(self.has_port().await?
            && (!must_stream
                || !sql::in_recovery(&session).await?
                || standby::receiver(&session).await?.is_streaming()))
    }

    async fn wait(&self, must_stream: bool) -> Result<()> {
        let (node, wait) = (self.moved()?, Wait::of(START_TIMEOUT));
        while !self.serves(must_stream).await.unwrap_or(false) {
            if !wait.again().await {
                return Err(StepError::unspecified(format!(
                    "node {} does not accept connections on port {}, or does not stream",
                    node.name, node.port
                ))
                .with_hint("Check the server log, then retry."));
            }
        }
        Ok(())
    }

    async fn restart(&self, cx: &Context) -> Result<()> {
        let (node, moved) = (required(&self.0.node, "node")?, self.moved()?);
        let (data_dir, port) = (cx.confine(&node.data_dir)?, moved.port.to_string());
        // A server that cannot bind its port would stay down.
        if !self.has_port().await? {
            std::net::TcpListener::bind(format!("0.0.0.0:{port}"))
                .with_context(|| format!("port {port} is not free"))?;
        }
        let old = required(&self.0.old, "old")?;
        config_file::disable_start(cx, old)?;
        if let Some(patroni) = &node.patroni {
            let (daemon, poolers) = (Daemon::of(&cx.config, node, patroni)?, self.poolers(cx)?);
            // An interrupted attempt may have left them paused.
            poolers.point(node).await?;
            daemon.resume_after_takeover().await?;
            daemon.wake_all(&cx.config).await;
            old_layout::adopt(cx, node, old, false).await?;
            daemon.change_port(moved.port).await?;
            checkpoint(node).await;
            takeover_pin::before_restart(node).await?;
            poolers.pause(&moved).await;
            // A synchronous standby first waits for the leader to choose another.
            let release = async {
                if standby::is_configured(data_dir) {
                    wake(cx, &daemon).await;
                }
            };
            let (restarted, ()) = tokio::join!(daemon.restart(), release);
            if restarted? {
                return Ok(());
            }
            return Err(StepError::unspecified(format!("Patroni has not restarted node {}", node.name))
                .with_hint("Check its log, then retry."));
        }
        let standbys = "SELECT FROM pg_replication_slots WHERE slot_type = 'physical' UNION ALL SELECT \
            FROM pg_stat_activity WHERE backend_type = 'walsender' AND datid IS NULL";
        let is_alone = match sql::connect_any(node).await {
            Ok(session) => {
                !standby::is_configured(data_dir)
                    && session.execute(standbys, &[]).await.is_ok_and(|rows| rows == 0)
            }
            Err(_) => false,
        };
        one_server::stop(node).await?;
        // In a connection string, the last value counts.
        let upstream =
            format!("{} port={}", settings::configured(node, "primary_conninfo").await?, self.0.primary_port);
        let mut changes = vec![("port", Some(port.as_str()))];
        changes.extend(
            standby::is_configured(data_dir).then_some(("primary_conninfo", Some(upstream.as_str()))),
        );
        auto_conf::edit(data_dir, &changes)?;
        let adopted = old_layout::adopt(cx, node, old, is_alone).await;
        one_server::start(&cx.config, &moved).await.and(adopted)
    }
}

#[async_trait]
impl Step for TakePortStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let node = self.moved()?;
        cx.confine(&node.data_dir)?;
        let is_done = !old_layout::is_pending(&node)
            && self.serves(true).await.unwrap_or(false)
            && records::load::<TakePort>(&cx.config.state_dir, &cx.operation, &node.name)?.is_none()
            && self.poolers(cx)?.are_released();
        Ok(if is_done { Probe::Done(Output::default()) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (poolers, moved) = (self.poolers(cx)?, self.moved()?);
        let restarted = async {
            if !self.has_port().await? || old_layout::is_pending(&moved) {
                self.restart(cx).await?;
            }
            self.wait(false).await?;
            let Some(patroni) = &moved.patroni else { return Ok(()) };
            while_waking(cx, &Daemon::of(&cx.config, &moved, patroni)?, poolers.wait_for_standby(&moved))
                .await
        };
        let restarted = restarted.await;
        let is_unchanged = restarted.is_err() && sql::connect_any(poolers.node).await.is_ok();
        poolers.point(if is_unchanged { poolers.node } else { &moved }).await?;
        restarted?;
        if let Some(patroni) = &moved.patroni {
            // The other standbys have to find the primary's port in the DCS.
            let daemon = Daemon::of(&cx.config, &moved, patroni)?;
            wake(cx, &daemon).await;
            while_waking(cx, &daemon, takeover_pin::release(&moved)).await?;
            // Until now, its guard has kept commits from waiting for a standby that has failed.
            records::remove::<TakePort>(&cx.config.state_dir, &cx.operation, &moved.name)?;
        }
        self.wait(true).await?;
        poolers.release().await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        verify_by_probe(self, cx).await
    }

    async fn undo(&self, _: &Context) -> Result<()> {
        Ok(())
    }
}
