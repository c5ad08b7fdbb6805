//! On the subscriber's primary: sees the repair of a gap through. [`super::resync`] runs its comparisons and copies.

use std::sync::Arc;
use std::time::Duration;

use pgleap_common::statements::ddl::GAP;
use pgleap_common::tls::TlsIdentity;
use pgleap_proto::step::Validate;
use pgleap_proto::traffic::LeftDdl;

use super::nodes::MonitoredNode;
use super::resync::replication;
use crate::config::AgentConfig;
use crate::continuity::is_publisher;
use crate::report::Reporter;
use crate::resync::Resync;
use crate::resync::gap::{Repair, summary};
use crate::validate::request::Compare;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn watch(monitored: Arc<MonitoredNode>, config: Arc<AgentConfig>, tls: TlsIdentity) {
    let cluster = monitored.record.cluster.clone().unwrap_or_default();
    let params = Validate { node: monitored.record.node.clone(), ..replication(&cluster, monitored.side) };
    let (operation, report) = (cluster.operation.as_str(), Reporter::default());
    let compare = Compare { config: &config, tls: &tls, operation, report: &report };
    let resync = Resync { compare, params: &params };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for LeftDdl { database, tag, .. } in monitored.left_ddl() {
            if tag != GAP || !is_publisher(&config.state_dir, operation, &params) {
                continue;
            }
            let workers = monitored.sample().map(|sample| sample.apply).unwrap_or_default();
            match resync.repair_gap(&database, &workers).await {
                Ok(Repair::Waiting | Repair::Advanced) => {}
                Ok(Repair::Closed(tables)) => {
                    tracing::warn!(database, resynchronized = ?tables, "repaired a gap in replication");
                    if !tables.is_empty() {
                        monitored.repaired_gap(database, summary(&tables));
                    }
                }
                Err(error) => {
                    tracing::warn!(database, reason = %error, "could not repair a gap in replication")
                }
            }
        }
    }
}
