//! The agent's metrics. They come from memory: a scrape asks no server and no disk.

use std::time::UNIX_EPOCH;

use pgleap_common::metrics::Page;
use pgleap_common::tls::TlsIdentity;
use pgleap_system::clock::now_us;

use super::node::MonitoredNode;
use super::nodes::NodeMonitors;
use super::primaries::STALE_US;
use crate::replication::wal_guard::WalGuards;

pub(super) fn page(tls: &TlsIdentity, nodes: &NodeMonitors, wal: &WalGuards) -> Page {
    let (mut page, own) = (Page::default(), tls.peer());
    let host = ("host", own.name.as_str());
    page.set("pgleap_agent_info", &[host, ("version", env!("CARGO_PKG_VERSION"))], 1.0);
    let ends = tls.ends().duration_since(UNIX_EPOCH).unwrap_or_default();
    page.set("pgleap_agent_certificate_expiry_timestamp_seconds", &[host], ends.as_secs_f64());
    for node in nodes.nodes() {
        add_node(&mut page, &node);
    }
    for (operation, kept) in wal.all_seen().iter().filter(|(_, kept)| kept.unknown.is_empty()) {
        let labels = [("operation", operation.as_str()), ("node", &kept.node)];
        page.set("pgleap_agent_wal_kept_bytes", &labels, kept.bytes as f64);
        page.set("pgleap_agent_wal_disk_free_bytes", &labels, kept.free_bytes as f64);
    }
    page
}

fn add_node(page: &mut Page, node: &MonitoredNode) {
    let fresh = node.sample().filter(|sample| now_us() - sample.at_us <= STALE_US);
    let (Some(sample), Some(cluster)) = (fresh, &node.record.cluster) else { return };
    let labels = [("operation", cluster.operation.as_str()), ("node", node.name())];
    if let Ok(lag) = &sample.lag {
        page.set("pgleap_agent_lag_bytes", &labels, lag.bytes as f64);
        page.set("pgleap_agent_lag_seconds", &labels, lag.ms as f64 / 1000.0);
    }
    for apply in super::observed(sample).apply {
        let labels = [labels[0], labels[1], ("database", &apply.database)];
        if let Some(ms) = apply.behind_ms {
            page.set("pgleap_agent_apply_lag_seconds", &labels, ms as f64 / 1000.0);
        }
        page.set("pgleap_agent_apply_errors", &labels, apply.failures as f64);
        page.count(
            "pgleap_agent_apply_conflicts_total",
            &labels,
            apply.conflicts.iter().map(|kind| kind.count).sum(),
        );
    }
}
