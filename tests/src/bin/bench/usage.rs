//! The bytes that processes have read and their CPU time, from proc(5).

use std::ops::{Add, Div, Sub};

use anyhow::{Context, Result};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::{Pid, getpid, getsid};
use pgleap_tests::harness::reap::postmaster;
use pgleap_tests::harness::{Fleet, Server};
use tokio::signal::unix::{SignalKind, signal};

const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Clone, Copy, Default)]
pub struct Usage {
    /// From files and pipes, cached or not. `recv` does not count. Only root sees those of an agent.
    pub bytes: f64,
    /// Seconds.
    pub cpu: f64,
}

impl Usage {
    /// Of these processes and their descendants. The kernel adds the counters of an exited child to its parent's.
    pub fn of(pids: impl IntoIterator<Item = i32>) -> Usage {
        let roots = Vec::from_iter(pids);
        loop {
            let all = processes();
            let mut tree = Vec::from_iter(all.iter().filter(|process| roots.contains(&process.pid)));
            let mut next = 0;
            while let Some(&parent) = tree.get(next) {
                tree.extend(all.iter().filter(|process| process.parent == parent.pid));
                next += 1;
            }
            // Parents come first, so a child that has exited meanwhile would be missing from the sum.
            let sum = tree.iter().try_fold(Usage::default(), |sum, process| {
                let bytes = bytes_read(process.pid).unwrap_or_default();
                Some(sum + Usage { bytes, cpu: Process::read(process.pid)?.cpu })
            });
            if let Some(sum) = sum {
                return sum;
            }
        }
    }

    /// Of these servers and their agents.
    pub fn of_hosts<'a>(fleet: &Fleet, servers: impl IntoIterator<Item = &'a Server>) -> Usage {
        let pids = |server: &Server| [postmaster(&server.data_dir), fleet.agent_pid(&server.name)];
        Usage::of(servers.into_iter().flat_map(pids).flatten())
    }

    pub fn of_nodes(fleet: &Fleet) -> Usage {
        Usage::of_hosts(fleet, fleet.old.nodes.iter().chain(&fleet.new))
    }

    /// Of this program and all that it has started since [`adopt_daemons`].
    pub fn of_everything() -> Usage {
        Usage::of([getpid().as_raw()])
    }

    /// Of a single thread, with a finer resolution than clock ticks.
    pub fn of_backend(pid: i32) -> Result<Usage> {
        let schedstat = std::fs::read_to_string(format!("/proc/{pid}/schedstat"))?;
        let nanoseconds: f64 = schedstat.split(' ').next().unwrap_or_default().parse()?;
        Ok(Usage { bytes: bytes_read(pid).context("no I/O counters")?, cpu: nanoseconds / 1e9 })
    }
}

/// Makes this program the parent of the servers that `pg_ctl` detaches, so that their counters outlive them.
pub fn adopt_daemons() -> Result<()> {
    nix::sys::prctl::set_child_subreaper(true)?;
    let session = getsid(None)?.as_raw();
    let mut exits = signal(SignalKind::child())?;
    tokio::spawn(async move {
        while exits.recv().await.is_some() {
            for process in processes() {
                // The harness waits for its own children, which are in this session.
                if process.parent == getpid().as_raw() && process.session != session {
                    let _ = waitpid(Pid::from_raw(process.pid), Some(WaitPidFlag::WNOHANG));
                }
            }
        }
    });
    Ok(())
}

struct Process {
    pid: i32,
    parent: i32,
    session: i32,
    cpu: f64,
}

impl Process {
    fn read(pid: i32) -> Option<Process> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let fields = Vec::from_iter(stat.rsplit_once(") ")?.1.split(' ').take(15));
        let ticks: f64 = fields[11..].iter().flat_map(|ticks| ticks.parse::<f64>()).sum();
        Some(Process {
            pid,
            parent: fields[1].parse().ok()?,
            session: fields[3].parse().ok()?,
            cpu: ticks / TICKS_PER_SECOND,
        })
    }
}

fn processes() -> Vec<Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| Process::read(entry.file_name().to_str()?.parse().ok()?)).collect()
}

pub fn bytes_read(pid: i32) -> Option<f64> {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    io.lines().find_map(|line| line.strip_prefix("rchar: "))?.parse().ok()
}

impl Add for Usage {
    type Output = Usage;
    fn add(self, other: Usage) -> Usage {
        Usage { bytes: self.bytes + other.bytes, cpu: self.cpu + other.cpu }
    }
}

impl Sub for Usage {
    type Output = Usage;
    fn sub(self, other: Usage) -> Usage {
        Usage { bytes: self.bytes - other.bytes, cpu: self.cpu - other.cpu }
    }
}

impl Div<f64> for Usage {
    type Output = Usage;
    fn div(self, count: f64) -> Usage {
        Usage { bytes: self.bytes / count, cpu: self.cpu / count }
    }
}
