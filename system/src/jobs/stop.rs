//! Terminates every process of a job. The kernel shows which processes these are: those that have the job's lock
//! file open.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgid};
use tokio::time::{Instant, sleep};

use super::record::Record;
use crate::error::{Code, Result, StepError, WithContext};

/// Time from SIGTERM to SIGKILL.
const SIGTERM_TIMEOUT: Duration = Duration::from_secs(10);
/// Time from SIGKILL of the program until the supervisor is killed, too. By then it only has to write a
/// status.
const SIGKILL_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Sends SIGTERM to the process groups of the job, and SIGKILL after ten seconds. Returns when no process
/// holds the lock.
pub(super) async fn stop(record: &Record) -> Result<()> {
    let locked = || record.is_locked().with_context(|| unreadable(record));
    let started = Instant::now();
    let mut signalled = BTreeSet::new();
    while locked()? {
        let waited = started.elapsed();
        let supervisor = supervisor(record);
        let all = holders(record).await?;
        let program = all.iter().copied().filter(|pid| Some(*pid) != supervisor);
        if waited < SIGTERM_TIMEOUT {
            // Waits until the supervisor is known. Otherwise this would mistake it for the program.
            for pid in program.filter(|_| supervisor.is_some()) {
                let group = getpgid(Some(pid)).unwrap_or(pid);
                if signalled.insert(group) {
                    signal_group(group, Signal::SIGTERM)?;
                }
            }
        } else if waited < SIGTERM_TIMEOUT + SIGKILL_TIMEOUT {
            for pid in program {
                signal_one(pid, Signal::SIGKILL)?;
            }
        } else if waited < SIGTERM_TIMEOUT + SIGKILL_TIMEOUT * 2 {
            for pid in &all {
                signal_one(*pid, Signal::SIGKILL)?;
            }
        } else {
            let pids = all.iter().map(Pid::to_string).collect::<Vec<_>>().join(", ");
            let message =
                format!("could not terminate the processes of job \"{}\"", record.directory().display());
            return Err(StepError::new(Code::ProcessesNotTerminated, message)
                .with_detail(format!(
                    "These processes survived SIGKILL: {pids}. They are probably waiting for an unresponsive disk."
                ))
                .with_hint("Inspect them with ps, then retry."));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

pub(super) fn unreadable(record: &Record) -> String {
    format!("could not read the record of job \"{}\"", record.directory().display())
}

/// Whether processes of the job are running without a supervisor that would record its exit status. That happens
/// if the supervisor was killed. Its program dies with it, but not the processes that the program has started.
pub(super) async fn is_orphaned(record: &Record) -> Result<bool> {
    // If the present supervisor has claimed the run, the lock file names it, and not one of an earlier run.
    let Some(supervisor) = supervisor(record).filter(|_| record.claimed()) else { return Ok(false) };
    let all = holders(record).await?;
    let ended = record.ended().with_context(|| unreadable(record))?;
    // Needs two signs that the supervisor is dead: its open files may be hidden, and another process may have
    // its number by now.
    Ok(!all.is_empty() && !all.contains(&supervisor) && !is_alive(supervisor) && ended.is_none())
}

/// Whether a process lives. A zombie is dead, and only its parent has not read its status yet.
fn is_alive(pid: Pid) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')').next().is_some_and(|rest| !rest.trim().is_empty() && !rest.trim_start().starts_with('Z'))
}

fn supervisor(record: &Record) -> Option<Pid> {
    fs::read_to_string(record.lock_path()).ok()?.trim().parse().ok().map(Pid::from_raw)
}

fn signal_group(group: Pid, signal: Signal) -> Result<()> {
    ignore_missing_process(killpg(group, signal))
        .with_context(|| format!("could not send {signal} to process group {group}"))
}

fn signal_one(pid: Pid, signal: Signal) -> Result<()> {
    ignore_missing_process(kill(pid, signal))
        .with_context(|| format!("could not send {signal} to process {pid}"))
}

fn ignore_missing_process(result: nix::Result<()>) -> nix::Result<()> {
    if result == Err(Errno::ESRCH) { Ok(()) } else { result }
}

/// Every other process that has the lock file open.
async fn holders(record: &Record) -> Result<Vec<Pid>> {
    let path = record.lock_path();
    let scan = tokio::task::spawn_blocking(move || -> std::io::Result<Vec<Pid>> {
        let lock = fs::metadata(&path)?;
        let own = std::process::id().to_string();
        let mut holders = Vec::new();
        for entry in fs::read_dir("/proc")?.flatten() {
            let name = entry.file_name();
            let Some(pid) = name.to_str().filter(|n| *n != own).and_then(|n| n.parse().ok()) else {
                continue;
            };
            // The agent cannot read processes of other users, and these cannot belong to the job.
            let Ok(open) = fs::read_dir(entry.path().join("fd")) else { continue };
            let holds = open.flatten().any(|fd| {
                fs::metadata(fd.path()).is_ok_and(|m| (m.dev(), m.ino()) == (lock.dev(), lock.ino()))
            });
            if holds {
                holders.push(Pid::from_raw(pid));
            }
        }
        Ok(holders)
    });
    let context = || "could not list the processes of a job";
    scan.await.with_context(context)?.with_context(context)
}
