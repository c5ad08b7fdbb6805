//! On each standby: keeps copies of its primary's schema snapshots, which the schema comparison needs after a failover.

use std::sync::Arc;
use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::side::Side;

use super::nodes::MonitoredNode;
use crate::config::AgentConfig;
use crate::definitions::copies::Copies;
use crate::error::{Result, required};
use crate::peer_client;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(10);

pub(super) async fn watch(monitored: Arc<MonitoredNode>, config: Arc<AgentConfig>, tls: TlsIdentity) {
    while let Err(error) = follow(&monitored, &config, &tls).await {
        tracing::debug!(reason = %error, "could not copy the primary's schema snapshots");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn follow(monitored: &MonitoredNode, config: &AgentConfig, tls: &TlsIdentity) -> Result<()> {
    let cluster = required(&monitored.record.cluster, "cluster")?;
    let leader = if monitored.side == Side::Old { &cluster.old_leader } else { &cluster.new_leader };
    let leader = required(leader, "leader")?;
    let (primary, standby) = (required(&leader.node, "node")?, required(&monitored.record.node, "node")?);
    let copies = Copies { state_dir: &config.state_dir, operation: &cluster.operation, primary, standby };
    let mut peer = peer_client::connect(&leader.agent, &primary.host, tls).await?;
    let mut known = String::new();
    loop {
        known = copies.update(&mut peer, &known).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
