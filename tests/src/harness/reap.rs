//! Terminates the processes that a fleet started. It identifies them by process id, and terminates only processes that
//! provably belong to the fleet.
//!
//! One of these three facts is proof:
//! - The process has the fleet's own `TMPDIR` in its environment. All processes that an agent starts inherit
//!   it.
//! - The process is a pgleap program whose arguments name a file in the fleet's directory.
//! - The process is the postmaster named in the `postmaster.pid` of a data directory below the fleet's
//!   directory, and its working directory is that data directory.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::eventually::eventually_blocking;

/// Returns the `TMPDIR` that marks the processes of the fleet in `base`.
pub fn marker_dir(base: &Path) -> PathBuf {
    base.join("tmp")
}

/// Terminates all processes of the fleet in `base`, and waits until they have exited. Returns the ids of those that
/// are left after a minute.
pub fn reap(base: &Path) -> Vec<i32> {
    let own = std::process::id() as i32;
    let mut rounds = 0;
    let mut left = Vec::new();
    eventually_blocking(Duration::from_secs(60), || {
        rounds += 1;
        let postmasters = postmasters(base);
        // Terminate agents and jobs first, because they would start the servers again.
        let marked = marked(base, own);
        for pid in &marked {
            let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
        }
        // SIGQUIT makes PostgreSQL shut down immediately. Unlike after SIGKILL, it releases its shared
        // memory.
        let signal = if rounds > 200 { Signal::SIGKILL } else { Signal::SIGQUIT };
        if marked.is_empty() || rounds > 20 {
            for pid in &postmasters {
                let _ = kill(Pid::from_raw(*pid), signal);
            }
        }
        left = marked.into_iter().chain(postmasters).collect();
        left.is_empty()
    });
    left
}

/// Returns the processes with the fleet's mark, without postmasters and their children.
fn marked(base: &Path, own: i32) -> BTreeSet<i32> {
    let mark = format!("TMPDIR={}", marker_dir(base).display()).into_bytes();
    let inside = format!("{}/", base.display()).into_bytes();
    let Ok(processes) = std::fs::read_dir("/proc") else { return BTreeSet::new() };
    processes
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok())
        .filter(|pid| *pid != own)
        .filter(|pid| {
            let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            // Only root can read the environment of pgleap's own binaries, because they hold keys. Their
            // arguments are readable.
            let arguments = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let names = arguments.windows(inside.len()).any(|part| part == inside);
            let program = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            let is_marked = names && program.starts_with("pgleap")
                || environment.split(|byte| *byte == 0).any(|entry| entry == mark);
            is_marked && program.trim() != "postgres"
        })
        .collect()
}

/// Returns the postmasters that run in data directories below `base`.
fn postmasters(base: &Path) -> BTreeSet<i32> {
    data_dirs(base, 6).into_iter().filter_map(|directory| postmaster(&directory)).collect()
}

/// Returns the process id of the postmaster that runs in this data directory.
pub fn postmaster(data_dir: &Path) -> Option<i32> {
    let text = std::fs::read_to_string(data_dir.join("postmaster.pid")).ok()?;
    let pid: i32 = text.lines().next()?.trim().parse().ok()?;
    let cwd = std::fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
    (cwd == std::fs::canonicalize(data_dir).ok()?).then_some(pid)
}

/// Returns the data directories below `directory`.
fn data_dirs(directory: &Path, depth: usize) -> Vec<PathBuf> {
    if directory.join("PG_VERSION").is_file() {
        return vec![directory.to_owned()];
    }
    let Ok(entries) = std::fs::read_dir(directory) else { return Vec::new() };
    let directories = entries.flatten().filter(|e| e.file_type().is_ok_and(|t| t.is_dir()));
    if depth == 0 {
        return Vec::new();
    }
    directories.flat_map(|entry| data_dirs(&entry.path(), depth - 1)).collect()
}
