//! Collects what `pg_upgrade` has written besides its output: the reports and logs in `pg_upgrade_output.d`
//! of the new directory (15 and later) or in its working directory (before).

use std::path::{Path, PathBuf};

/// Lines to keep of one report, which is a list of tables or libraries.
const REPORT_LINES: usize = 30;
/// Lines to keep of one log.
const LOG_LINES: usize = 12;
/// Lines to keep in total.
const ALL_LINES: usize = 120;

/// The first job that fails stops the server, and the other jobs then fail with these errors.
const SHUTDOWN_ERRORS: [&str; 2] = ["due to administrator command", "the database system is shutting down"];

/// Returns first the reports (`*.txt`), which name the objects, and then the lines of the logs that look like
/// errors, beginning with the job that failed first.
pub fn collect(new_data_dir: &Path, work_dir: &Path) -> Vec<String> {
    let mut files = Vec::new();
    // Each run has a directory that is named after its start time.
    let runs = std::fs::read_dir(new_data_dir.join("pg_upgrade_output.d")).into_iter().flatten().flatten();
    if let Some(latest) = runs.map(|run| run.path()).max() {
        walk(&latest, &mut files);
    }
    walk(work_dir, &mut files);
    files.sort();
    let with = |extension: &str| {
        let named = move |file: &&PathBuf| file.extension().is_some_and(|e| e == extension);
        files.iter().filter(named).cloned().collect::<Vec<_>>()
    };
    let mut lines = Vec::new();
    for report in with("txt") {
        add(&mut lines, &report, read(&report).lines().take(REPORT_LINES));
    }
    let mut logs = Vec::new();
    for log in with("log") {
        let errors = Vec::from_iter(error_lines(&read(&log)).take(LOG_LINES).map(str::to_owned));
        let is_consequence =
            errors.first().is_some_and(|line| SHUTDOWN_ERRORS.iter().any(|text| line.contains(text)));
        // A job exits at its first error.
        let ended = log.metadata().and_then(|file| file.modified()).ok();
        logs.push((is_consequence, ended, log, errors));
    }
    logs.sort();
    for (_, _, log, errors) in &logs {
        add(&mut lines, log, errors.iter().map(String::as_str));
    }
    lines.truncate(ALL_LINES);
    lines
}

fn add<'l>(lines: &mut Vec<String>, file: &Path, content: impl Iterator<Item = &'l str>) {
    let mut content = content.peekable();
    if content.peek().is_some() {
        lines.push(format!("{}:", file.display()));
        lines.extend(content.map(|line| format!("    {line}")));
    }
}

/// Errors, and the statement that failed.
fn error_lines(text: &str) -> impl Iterator<Item = &str> {
    // By this error a live check finds out that the old server runs.
    let lines = text.lines().filter(|line| !line.contains("lock file \"postmaster.pid\" already exists"));
    lines.filter(|line| {
        ["ERROR:", "FATAL:", "PANIC:", "error:", "Command was:", "could not ", "No space left"]
            .iter()
            .any(|mark| line.contains(mark))
    })
}

fn read(path: &Path) -> String {
    std::fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
}

fn walk(directory: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => walk(&entry.path(), files),
            Ok(kind) if kind.is_file() => files.push(entry.path()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_come_first_and_logs_are_filtered() {
        let dir = tempfile::tempdir().unwrap();
        let logs = dir.path().join("pg_upgrade_output.d/2026/log");
        std::fs::create_dir_all(&logs).unwrap();
        std::fs::write(
            logs.join("pg_upgrade_dump_5.log"),
            "FATAL:  lock file \"postmaster.pid\" already exists\nERROR:  no such\nx\n",
        )
        .unwrap();
        std::fs::write(
            logs.parent().unwrap().join("loadable_libraries.txt"),
            "could not load library \"x\"\n",
        )
        .unwrap();
        let lines = collect(dir.path(), &dir.path().join("absent"));
        assert!(lines[0].ends_with("loadable_libraries.txt:") && lines[1].contains("\"x\""), "{lines:?}");
        assert_eq!(lines[3], "    ERROR:  no such");
        assert_eq!(lines.len(), 4);
    }
}
