//! Detects that a server that pgleap has created is down. Steps on other hosts see only that no data arrives.

use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use pgleap_host::pg::ctl::{self, ServerState};
use pgleap_host::pg::marker;
use pgleap_host::pg::server_log::{ServerLog, complaint};
use pgleap_postgres::LocalHost;
use pgleap_proto::agent::Outage;
use pgleap_proto::node::Node;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::redact::redacted;
use pgleap_system::error::{Code, StepError};
use pgleap_system::mounts;

/// With fewer free bytes a server cannot create another WAL segment.
const WAL_SEGMENT_BYTES: u64 = 16 << 20;

pub(super) async fn find(config: &AgentConfig, node: &Node) -> Option<Outage> {
    let data_dir = Path::new(&node.data_dir);
    if !config.allows(data_dir) || mounts::hanging(vec![node.data_dir.clone()]).await.is_some() {
        return None;
    }
    marker::read(data_dir).ok()??;
    let stopped = ctl::state(node).await.ok()? == ServerState::Stopped;
    let evidence: Vec<String> = ServerLog::whole(node).evidence(20).into_iter().map(redacted).collect();
    // A server that has exited may have removed the WAL segment that it could not complete. A running one may
    // still recycle segments, unless its log reports the error.
    let reported = evidence.iter().any(|line| line.contains("No space left on device"));
    let least = if stopped || reported { WAL_SEGMENT_BYTES } else { 1 };
    let is_full = |place: &PathBuf| {
        statvfs(place).is_ok_and(|disk| disk.blocks_available().saturating_mul(disk.fragment_size()) < least)
    };
    let full = [data_dir.to_owned(), LocalHost::wal_dir_in(data_dir)].into_iter().find(is_full);
    let (condition, hint) = match (stopped, full) {
        (false, None) => return None,
        (true, None) => {
            ("has exited".to_owned(), "Fix the cause, then retry, which starts the server again.")
        }
        (_, Some(path)) => (
            format!("has a full disk at \"{}\": No space left on device", path.display()),
            "Free disk space there, then retry.",
        ),
    };
    let message = format!("PostgreSQL of node {} on host {} {condition}", node.name, node.host);
    let detail = complaint(&evidence).map(|line| format!("The server log reports: {line}."));
    let error =
        StepError::new(Code::ServerOutage, message).with_detail(detail.unwrap_or_default()).with_hint(hint);
    Some(Outage { stopped, message: error.to_string(), evidence, diagnostic: Some(error.diagnostic) })
}
