//! On each standby: keeps copies of its primary's schema snapshots, which the schema comparison needs after a failover.

use std::sync::Arc;

use async_trait::async_trait;
use pgleap_host::task::Task;
use pgleap_proto::agent::peer_client::PeerClient;
use pgleap_proto::side::Side;
use pgleap_system::error::{Result, required};
use pgleap_system::peer_client;
use tonic::transport::Channel;

use crate::monitor::node::MonitoredNode;
use crate::replication::definitions::copies::Copies;

pub(super) struct Follower {
    monitored: Arc<MonitoredNode>,
    /// The connection to the primary's agent, and what has been copied.
    last: Option<(PeerClient<Channel>, String)>,
}

impl Follower {
    pub fn new(monitored: Arc<MonitoredNode>) -> Follower {
        Follower { monitored, last: None }
    }
}

#[async_trait]
impl Task for Follower {
    async fn round(&mut self) -> Result<()> {
        let MonitoredNode { node: standby, cluster, config, side, tls, .. } = &*self.monitored;
        let leader =
            required(if *side == Side::Old { &cluster.old_leader } else { &cluster.new_leader }, "leader")?;
        let primary = required(&leader.node, "node")?;
        let (mut peer, known) = match self.last.take() {
            Some(last) => last,
            None => (peer_client::connect(&leader.agent, &primary.host, tls).await?, String::new()),
        };
        let copies = Copies { state_dir: &config.state_dir, operation: &cluster.operation, primary, standby };
        let known = copies.update(&mut peer, &known).await?;
        self.last = Some((peer, known));
        Ok(())
    }
}
