//! Reads what a server has logged since a given moment, as evidence if the server does not work as expected.

use std::collections::HashMap;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use pgleap_proto::node::Node;

use super::{log_files, log_target};

/// The most bytes to read of each file. Only the newest are read.
const MAX_TAIL_BYTES: u64 = 256 * 1024;

/// Remembers where the server's log files end now.
#[derive(Debug)]
pub struct ServerLog {
    start_log: PathBuf,
    data_dir: PathBuf,
    ends: HashMap<PathBuf, u64>,
}

impl ServerLog {
    /// Starts now. Covers the file to which `pg_ctl` redirects output, and the present files of the logging
    /// collector, but not syslog.
    pub fn from_now(node: &Node) -> ServerLog {
        ServerLog::of_start(node, log_target::of(node).file)
    }

    /// As `from_now`, with what these files hold already.
    pub fn whole(node: &Node) -> ServerLog {
        ServerLog { ends: HashMap::new(), ..ServerLog::from_now(node) }
    }

    /// As `from_now`, for a server that starts with this log file.
    pub(super) fn of_start(node: &Node, start_log: PathBuf) -> ServerLog {
        let mut log = ServerLog { start_log, data_dir: PathBuf::from(&node.data_dir), ends: HashMap::new() };
        log.ends = log.files().into_iter().map(|file| (file.clone(), length(&file))).collect();
        log
    }

    /// The lines logged since then, the oldest first.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for file in self.files() {
            let from = self.ends.get(&file).copied().unwrap_or(0);
            lines.extend(tail(&file, from).lines().map(str::to_owned));
        }
        lines
    }

    /// The last `count` lines that may explain a failure. If there is no such line, the last lines of any
    /// kind.
    pub fn evidence(&self, count: usize) -> Vec<String> {
        let lines = self.lines();
        let relevant: Vec<String> = lines.iter().filter(|line| is_relevant(line)).cloned().collect();
        let chosen = if relevant.is_empty() { lines } else { relevant };
        let skip = chosen.len().saturating_sub(count);
        chosen.into_iter().skip(skip).collect()
    }

    fn files(&self) -> Vec<PathBuf> {
        let mut files = vec![self.start_log.clone()];
        let current = log_files::current(&self.data_dir).unwrap_or_default();
        files.extend(current.into_iter().map(|(file, _)| file).filter(|file| *file != self.start_log));
        files
    }
}

/// The log message that most likely explains why a server has exited. The messages of sessions that were rejected
/// or terminated as a consequence come after it, and are skipped.
pub fn complaint(lines: &[String]) -> Option<&str> {
    const CONSEQUENCES: [&str; 3] = ["the database system is", "terminating", "connection to client lost"];
    let causes = lines.iter().rev().filter(|line| !CONSEQUENCES.iter().any(|text| line.contains(text)));
    let last = |severity: &str| causes.clone().find_map(|line| line.get(line.find(severity)?..));
    last("PANIC:").or_else(|| last("FATAL:"))
}

fn is_relevant(line: &str) -> bool {
    let severities = ["FATAL:", "PANIC:", "ERROR:", "DETAIL:", "HINT:", "WARNING:"];
    severities.iter().any(|severity| line.contains(severity))
        || line.contains("recovery")
        || line.contains("new timeline")
}

fn length(file: &Path) -> u64 {
    std::fs::metadata(file).map(|m| m.len()).unwrap_or(0)
}

/// Reads the end of a file. A file that cannot be read is empty here, because the text is only evidence.
pub fn tail(file: &Path, from: u64) -> String {
    read_end(file, from, MAX_TAIL_BYTES).map(|(text, _)| text).unwrap_or_default()
}

/// The last `most` bytes after a position, and the position of their end.
pub fn read_end(file: &Path, from: u64, most: u64) -> std::io::Result<(String, u64)> {
    let end = length(file);
    // If the file was truncated or replaced since, reads it from the beginning.
    let from = if from > end { 0 } else { from };
    let mut opened = std::fs::File::open(file)?;
    let start = opened.seek(SeekFrom::Start(from.max(end.saturating_sub(most))))?;
    let mut bytes = Vec::new();
    opened.take(most).read_to_end(&mut bytes)?;
    Ok((String::from_utf8_lossy(&bytes).into_owned(), start + bytes.len() as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_lines_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("log");
        std::fs::write(&file, "old\n").unwrap();
        let from = length(&file);
        std::fs::write(&file, "old\nnew\n").unwrap();
        assert_eq!(tail(&file, from), "new\n");
        std::fs::write(&file, "x\n").unwrap();
        assert_eq!(tail(&file, 100), "x\n", "a rotated file is read from its start");
        assert_eq!(tail(&directory.path().join("absent"), 0), "");
    }

    #[test]
    fn errors_are_relevant_and_checkpoints_are_not() {
        assert!(is_relevant("2026 [1] FATAL:  could not receive data from WAL stream"));
        assert!(!is_relevant("2026 [1] LOG:  checkpoint starting: time"));
    }

    #[test]
    fn cause_is_reported_instead_of_its_consequences() {
        let lines = ["[1] FATAL:  could not write", "[2] FATAL:  the database system is shutting down"]
            .map(String::from);
        assert_eq!(complaint(&lines), Some("FATAL:  could not write"));
        assert_eq!(complaint(&lines[1..]), None);
    }
}
