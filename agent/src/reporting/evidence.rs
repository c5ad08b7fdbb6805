//! Keeps data that messages of an operation leave out because it belongs to the customer: keys of rows that
//! differ, and what a server says about rows that it could not apply. This data stays on its host, and an
//! operator sees it only on request.

use std::path::Path;

use pgleap_proto::agent::{EvidenceReply, EvidenceRequest};
use pgleap_proto::node::Node;
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::pg::log_entries::{self, Entry};
use crate::pg::{log_files, server_log};
use crate::reporting::redact::without_secrets;
use crate::state::records::{self, Record};

/// Number of failures to show for each server, the newest ones.
const FAILURES: usize = 20;
/// Name of the only record of an operation.
const NAME: &str = "comparison";

/// The result of the last comparison of rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Comparison {
    lines: Vec<String>,
}

impl Record for Comparison {
    const DIRECTORY: &'static str = "evidence";
}

/// Keeps the result of a comparison, and replaces that of an earlier one.
///
/// # Errors
/// When the record cannot be written.
pub fn keep(state_dir: &Path, operation: &str, lines: Vec<String>) -> Result<()> {
    records::save(state_dir, operation, NAME, &Comparison { lines })
}

/// Removes the record.
///
/// # Errors
/// When the record cannot be removed.
pub fn forget(state_dir: &Path, operation: &str) -> Result<()> {
    records::remove::<Comparison>(state_dir, operation, NAME)
}

/// All evidence: that of the comparison, and lines from the logs of these nodes' servers.
///
/// # Errors
/// When the record cannot be read. If a server's log cannot be read, one of the lines says so.
pub fn read(state_dir: &Path, request: &EvidenceRequest) -> Result<EvidenceReply> {
    let kept = records::load::<Comparison>(state_dir, &request.operation, NAME)?;
    let mut lines = kept.map(|kept| kept.lines).unwrap_or_default();
    lines.extend(request.nodes.iter().flat_map(failures));
    Ok(EvidenceReply { lines })
}

/// The changes that subscriptions of a node could not apply.
fn failures(node: &Node) -> Vec<String> {
    let files = match log_files::current(Path::new(&node.data_dir)) {
        Ok(files) => files,
        Err(elsewhere) => return vec![format!("{}: {elsewhere}", node.name)],
    };
    let parsed = files.iter().map(|(path, format)| log_entries::parse(&server_log::tail(path, 0), *format));
    let entries = parsed.into_iter().find(|entries| !entries.is_empty()).unwrap_or_default();
    let failed: Vec<&Entry> =
        entries.iter().filter(|entry| entry.is_failure() && entry.mentions("replication")).collect();
    let newest = failed.iter().skip(failed.len().saturating_sub(FAILURES));
    newest
        .flat_map(|entry| entry.lines())
        .map(|line| format!("{}: {}", node.name, without_secrets(line)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_comparison_and_what_could_not_be_applied_are_shown_whole() {
        let root = tempfile::tempdir().unwrap();
        let (state, data) = (root.path().join("state"), root.path().join("data"));
        std::fs::create_dir_all(&data).unwrap();
        std::fs::write(data.join("current_logfiles"), "stderr log\n").unwrap();
        let log = "1 ERROR:  duplicate key value violates unique constraint \"t_pkey\"\n1 DETAIL:  Key (id)=(7) already exists.\n\
                   1 CONTEXT:  processing remote data for replication origin \"pg_5\"\n\
                   2 ERROR:  duplicate key value violates unique constraint \"u\"\n2 DETAIL:  Key (id)=(8) already exists.\n";
        std::fs::write(data.join("log"), log).unwrap();
        keep(&state, "op-1", vec!["app: public.t: key (5): missing".into()]).unwrap();
        let node = Node { name: "n1".into(), data_dir: data.display().to_string(), ..Node::default() };
        let request = EvidenceRequest { operation: "op-1".into(), nodes: vec![node] };
        let shown = read(&state, &request).unwrap().lines;
        assert_eq!(
            shown,
            [
                "app: public.t: key (5): missing",
                "n1: ERROR: duplicate key value violates unique constraint \"t_pkey\"",
                "n1: DETAIL: Key (id)=(7) already exists.",
                "n1: CONTEXT: processing remote data for replication origin \"pg_5\"",
            ],
            "and nothing of what applications were refused"
        );
        forget(&state, "op-1").unwrap();
        assert_eq!(read(&state, &request).unwrap().lines.len(), 3);
    }
}
