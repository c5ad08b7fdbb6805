//! Finds the log files of a running server, whoever started it and however it is configured. It only reads.

use std::path::{Path, PathBuf};

use pgleap_system::processes;

/// Format of a log file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// `log_destination = stderr`.
    Text,
    /// `csvlog`.
    Csv,
    /// `jsonlog`, from 15 on.
    Json,
}

/// The files to which the server of a data directory currently logs. The error describes where the log goes
/// instead.
pub fn current(data_dir: &Path) -> Result<Vec<(PathBuf, Format)>, String> {
    // The logging collector keeps this file (syslogger.c): "stderr log/postgresql.log", relative to the data
    // directory.
    let collected = std::fs::read_to_string(data_dir.join("current_logfiles")).unwrap_or_default();
    let files = collected.lines().filter_map(|line| {
        let (destination, path) = line.split_once(' ')?;
        let format = match destination {
            "csvlog" => Format::Csv,
            "jsonlog" => Format::Json,
            _ => Format::Text,
        };
        Some((data_dir.join(path), format))
    });
    let files: Vec<_> = files.collect();
    if !files.is_empty() {
        return Ok(files);
    }
    // Without a collector the server writes to the output with which it was started.
    let unknown = |_| "the server log could not be found".to_owned();
    let postmaster = std::fs::read_to_string(data_dir.join("postmaster.pid")).map_err(unknown)?;
    let pid = postmaster.lines().next().unwrap_or_default().trim();
    let output = std::fs::read_link(format!("/proc/{pid}/fd/2")).map_err(unknown)?;
    if output.is_file() {
        return Ok(vec![(output, Format::Text)]);
    }
    let files = pid.parse().map(open_in_collector).unwrap_or_default();
    if !files.is_empty() {
        return Ok(files);
    }
    Err(format!(
        "the server log is not written to a file ({}); see the journal of its service",
        output.display()
    ))
}

/// PostgreSQL 9.6 has no `current_logfiles`.
fn open_in_collector(postmaster: i32) -> Vec<(PathBuf, Format)> {
    let children = processes::children(postmaster).unwrap_or_default();
    let collectors = children.iter().filter(|child| child.title().ends_with(": logger process"));
    let descriptors =
        collectors.filter_map(|child| std::fs::read_dir(format!("/proc/{}/fd", child.pid)).ok());
    // It keeps the output with which the server was started.
    let own =
        descriptors.flatten().flatten().filter(|entry| entry.file_name() != "1" && entry.file_name() != "2");
    let files = own.filter_map(|entry| std::fs::read_link(entry.path()).ok()).filter(|path| path.is_file());
    let format =
        |path: &Path| if path.extension() == Some("csv".as_ref()) { Format::Csv } else { Format::Text };
    files.map(|path| (path.clone(), format(&path))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collector_files_are_found_with_their_formats() {
        let data = tempfile::tempdir().unwrap();
        assert!(current(data.path()).unwrap_err().contains("could not be found"));
        std::fs::write(
            data.path().join("current_logfiles"),
            "stderr log/a.log\ncsvlog /var/log/a.csv\njsonlog log/a.json\n",
        )
        .unwrap();
        let expected = [
            (data.path().join("log/a.log"), Format::Text),
            (PathBuf::from("/var/log/a.csv"), Format::Csv),
            (data.path().join("log/a.json"), Format::Json),
        ];
        assert_eq!(current(data.path()).unwrap(), expected);
    }

    #[test]
    fn without_a_collector_the_servers_own_output_counts() {
        let data = tempfile::tempdir().unwrap();
        let log = std::fs::File::create(data.path().join("server.log")).unwrap();
        let mut server = std::process::Command::new("sleep").arg("60").stderr(log).spawn().unwrap();
        std::fs::write(data.path().join("postmaster.pid"), format!("{}\n/data\n", server.id())).unwrap();
        let found = current(data.path());
        server.kill().unwrap();
        server.wait().unwrap();
        let expected = data.path().join("server.log").canonicalize().unwrap();
        assert_eq!(found.unwrap(), [(expected, Format::Text)]);
    }
}
