//! A long-running program of the fleet, with its log file.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::eventually::eventually_blocking;

/// A process, such as an agent, a coordinator or a pooler.
#[derive(Debug)]
pub struct Process {
    /// Name of the process, for messages.
    pub name: String,
    /// File for its output. A restarted process appends to it.
    pub log: PathBuf,
    child: Child,
}

impl Process {
    /// Starts the process.
    pub fn start(name: &str, mut command: Command, log: PathBuf) -> Result<Process> {
        let file = std::fs::OpenOptions::new().create(true).append(true).open(&log)?;
        let child = command
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .with_context(|| format!("starting {name}"))?;
        Ok(Process { name: name.to_owned(), log, child })
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Whether the process has exited.
    pub fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Whether the process has exited by SIGABRT, as it does at a failpoint.
    pub fn has_aborted(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(status)) if status.signal() == Some(Signal::SIGABRT as i32))
    }

    /// Fails if the process has exited unexpectedly.
    pub fn check(&mut self) -> Result<()> {
        if let Some(status) = self.child.try_wait()? {
            let text = std::fs::read_to_string(&self.log).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            let tail = lines[lines.len().saturating_sub(20)..].join("\n");
            anyhow::bail!("{} ended ({status}); {} ends with:\n{tail}", self.name, self.log.display());
        }
        Ok(())
    }

    /// Sends SIGKILL, and waits until the process has exited. Does nothing if it has exited already.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends SIGTERM, and waits until the process has exited. After ten seconds, sends SIGKILL. Returns
    /// whether SIGTERM was enough.
    pub fn terminate(&mut self) -> bool {
        let _ = kill(Pid::from_raw(self.pid() as i32), Signal::SIGTERM);
        let gone = eventually_blocking(Duration::from_secs(10), || self.has_ended());
        self.kill();
        gone
    }

    /// Returns the resident memory, now and at its peak, in bytes (`VmRSS` and `VmHWM` of proc(5)).
    pub fn memory(&self) -> Option<(u64, u64)> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).ok()?;
        let field = |name: &str| -> Option<u64> {
            let line = status.lines().find(|line| line.starts_with(name))?;
            line.split_whitespace().nth(1)?.parse::<u64>().ok().map(|kib| kib * 1024)
        };
        Some((field("VmRSS:")?, field("VmHWM:")?))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
