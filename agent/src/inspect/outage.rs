//! Finds out whether a server that pgleap has made is down. Steps on other hosts see only that nothing arrives.

use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use pgleap_proto::agent::Outage;
use pgleap_proto::node::Node;

use crate::config::AgentConfig;
use crate::host::mounts;
use crate::pg::ctl::{self, ServerState};
use crate::pg::marker;
use crate::pg::server_log::{ServerLog, complaint};
use crate::reporting::redact::redacted;

/// With fewer free bytes a server cannot make another file of WAL.
const SEGMENT: u64 = 16 << 20;

pub(super) async fn find(config: &AgentConfig, node: &Node) -> Option<Outage> {
    let data_dir = Path::new(&node.data_dir);
    if !config.allows(data_dir) || mounts::hanging(vec![node.data_dir.clone()]).await.is_some() {
        return None;
    }
    marker::read(data_dir).ok()??;
    let stopped = ctl::state(node).await.ok()? == ServerState::Stopped;
    let evidence: Vec<String> = ServerLog::whole(node).evidence(20).into_iter().map(redacted).collect();
    // A log on the full disk itself says nothing.
    let least =
        if evidence.iter().any(|line| line.contains("No space left on device")) { SEGMENT } else { 1 };
    let is_full = |place: &PathBuf| {
        statvfs(place).is_ok_and(|disk| disk.blocks_available().saturating_mul(disk.fragment_size()) < least)
    };
    let full = [data_dir.to_owned(), data_dir.join("pg_wal")].into_iter().find(is_full);
    let (what, cure) = match (stopped, full) {
        (false, None) => return None,
        (true, None) => ("has ended".to_owned(), "remove the cause, then retry, which starts it again"),
        (_, Some(place)) => (
            format!("has a full disk at {}: No space left on device", place.display()),
            "make room there, then retry",
        ),
    };
    let said = complaint(&evidence).map(|said| format!(" (its log: {said})")).unwrap_or_default();
    let message = format!("PostgreSQL of node {} on host {} {what}{said}; {cure}", node.name, node.host);
    Some(Outage { stopped, message, evidence })
}
