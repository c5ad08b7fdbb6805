//! On the subscriber's primary: runs the resynchronizations and comparisons that no command is waiting for.

use std::sync::Arc;
use std::time::Duration;

use pgleap_common::statements::ddl::{COMPARE, RESYNC};
use pgleap_common::tls::TlsIdentity;
use pgleap_proto::side::Side;
use pgleap_proto::step::{DatabaseSlot, Validate};
use pgleap_proto::traffic::{Cluster, LeftDdl};

use super::nodes::MonitoredNode;
use crate::config::AgentConfig;
use crate::error::Result;
use crate::fence::pause_window;
use crate::report::Reporter;
use crate::resync::Resync;
use crate::validate::request::{Compare, in_background};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Whether this is a task of [`Resync`].
pub(super) fn is_task(left: &LeftDdl) -> bool {
    [RESYNC, COMPARE].contains(&left.tag.as_str())
}

pub(super) async fn watch(monitored: Arc<MonitoredNode>, config: Arc<AgentConfig>, tls: TlsIdentity) {
    let node = monitored.record.node.clone().unwrap_or_default();
    let cluster = monitored.record.cluster.clone().unwrap_or_default();
    let (operation, report) = (cluster.operation.as_str(), Reporter::default());
    // Waits until some databases have tasks.
    let due = async || loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let mut params = Validate { node: Some(node.clone()), ..replication(&cluster, monitored.side) };
        let left = monitored.left_ddl();
        let has_task = |one: &LeftDdl, slot: &DatabaseSlot| {
            is_task(one) && one.reason.is_empty() && one.database == slot.database
        };
        params.slots.retain(|slot| left.iter().any(|one| has_task(one, slot)));
        if !params.slots.is_empty()
            && !pause_window::is_active(&node)
            && crate::continuity::is_publisher(&config.state_dir, operation, &params)
        {
            return params;
        }
    };
    let compare = || Compare { config: &config, tls: &tls, operation, report: &report };
    let log = async |outcome: Result<()>| {
        if let Err(error) = outcome {
            tracing::warn!(reason = %error, "could not complete a resynchronization or its comparison");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };
    let copies = async {
        loop {
            log(Resync { compare: compare(), params: &due().await }.copy_all().await).await;
        }
    };
    let comparisons = async {
        loop {
            let params = due().await;
            log(in_background(operation, Resync { compare: compare(), params: &params }.compare_due()).await)
                .await;
        }
    };
    tokio::join!(copies, comparisons);
}

/// The replication by which `side` subscribes.
pub fn replication(cluster: &Cluster, side: Side) -> Validate {
    let is_new = side == Side::New;
    let publisher =
        if is_new { &cluster.old_leader } else { &cluster.new_leader }.clone().unwrap_or_default();
    let slots = cluster.databases.iter().map(|database| DatabaseSlot {
        database: database.database.clone(),
        slot: if is_new { &database.forward_slot } else { &database.reverse_slot }.clone(),
        lsn: 0,
    });
    Validate {
        publisher_node: publisher.node,
        publisher_agent: publisher.agent,
        subscription: if is_new { &cluster.tag } else { &cluster.reverse_tag }.clone(),
        slots: slots.collect(),
        ..Validate::default()
    }
}
