//! Keeps data that messages of an operation leave out because it belongs to the customer: keys of rows that
//! differ, and what a server logs about rows that it could not apply. This data stays on its host, and an
//! operator sees it only on request.

use std::path::Path;

use pgleap_proto::agent::{EvidenceReply, EvidenceRequest};
use pgleap_proto::node::Node;
use pgleap_system::error::Result;
use pgleap_system::error::redact::without_secrets;
use serde::{Deserialize, Serialize};

use crate::pg::log_entries::{self, Entry};
use crate::pg::{log_files, server_log};
use crate::state::records::{self, Record};

/// Number of failures to show for each server, the newest ones.
const MAX_FAILURES: usize = 20;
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
pub fn keep(state_dir: &Path, operation: &str, lines: Vec<String>) -> Result<()> {
    records::save(state_dir, operation, NAME, &Comparison { lines })
}

/// Removes the record.
pub fn forget(state_dir: &Path, operation: &str) -> Result<()> {
    records::remove::<Comparison>(state_dir, operation, NAME)
}

/// All evidence: that of the comparison, and lines from the logs of these nodes' servers. If a server's log
/// cannot be read, one of the lines reports that.
pub fn read(state_dir: &Path, request: &EvidenceRequest) -> Result<EvidenceReply> {
    let stored = records::load::<Comparison>(state_dir, &request.operation, NAME)?;
    let mut lines = stored.map(|stored| stored.lines).unwrap_or_default();
    lines.extend(request.nodes.iter().flat_map(failures));
    Ok(EvidenceReply { lines })
}

/// The changes that subscriptions of a node could not apply.
fn failures(node: &Node) -> Vec<String> {
    if node.is_remote() {
        return vec![format!("{}: the server log is available only from its provider", node.name)];
    }
    let files = match log_files::current(Path::new(&node.data_dir)) {
        Ok(files) => files,
        Err(elsewhere) => return vec![format!("{}: {elsewhere}", node.name)],
    };
    let parsed = files.iter().map(|(path, format)| log_entries::parse(&server_log::tail(path, 0), *format));
    let entries = parsed.into_iter().find(|entries| !entries.is_empty()).unwrap_or_default();
    let mut failed: Vec<&Entry> = entries.iter().filter(|entry| is_apply_failure(entry)).collect();
    // A worker repeats its failure every few seconds.
    failed.dedup();
    let newest = failed.iter().skip(failed.len().saturating_sub(MAX_FAILURES));
    newest
        .flat_map(|entry| entry.lines())
        .map(|line| format!("{}: {}", node.name, without_secrets(line)))
        .collect()
}

/// Leaves out warnings, terminated workers (SQLSTATE class 57) and lost connections (08), which concern no row.
/// A failure that concerns a row has a detail or a context.
fn is_apply_failure(entry: &Entry) -> bool {
    entry.is_failure()
        && entry.parts.first().is_some_and(|(severity, _)| severity != "WARNING")
        && (entry.mentions("replication") || names_origin(entry))
        && entry.lines().len() > 1
        && !["57", "08"].iter().any(|class| entry.sqlstate.starts_with(class))
}

/// From PostgreSQL 15 on, a worker's context names its replication origin, `pg_OID`, in every language.
fn names_origin(entry: &Entry) -> bool {
    let mut suffixes = entry.parts.iter().flat_map(|(_, text)| text.split("pg_").skip(1));
    suffixes.any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparison_and_apply_failures_are_shown_unmasked() {
        let root = tempfile::tempdir().unwrap();
        let (state, data) = (root.path().join("state"), root.path().join("data"));
        std::fs::create_dir_all(&data).unwrap();
        std::fs::write(data.join("current_logfiles"), "stderr log\n").unwrap();
        let log = "1 ERROR:  duplicate key value violates unique constraint \"t_pkey\"\n1 DETAIL:  Key (id)=(7) already exists.\n\
                   1 CONTEXT:  processing remote data for replication origin \"pg_5\"\n\
                   2 ERROR:  duplicate key value violates unique constraint \"u\"\n2 DETAIL:  Key (id)=(8) already exists.\n\
                   3 FATAL:  terminating logical replication worker due to administrator command\n\
                   4 FATAL:  57P01: terminating logical replication worker\n4 CONTEXT:  processing remote data\n\
                   5 WARNING:  subscription was created, but is not connected\n5 HINT:  To initiate replication, enable it.\n\
                   6 FEHLER:  doppelter Schlüssel\n6 ZUSAMMENHANG:  Origin »pg_5«\n\
                   7 FEHLER:  doppelter Schlüssel\n7 ZUSAMMENHANG:  Origin »pg_5«\n";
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
                "n1: FEHLER: doppelter Schlüssel",
                "n1: ZUSAMMENHANG: Origin »pg_5«",
            ],
            "warnings, repetitions, errors of applications and terminated workers are left out"
        );
        forget(&state, "op-1").unwrap();
        assert_eq!(read(&state, &request).unwrap().lines.len(), 5);
    }
}
