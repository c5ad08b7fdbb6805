//! Three coordinators, built as an operator builds them. Each is a process with its own file, port and
//! certificate, and can be killed, restarted and observed from outside.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_common::tls::Role;
use pgleap_proto::raft::{AddRequest, ListReply, ListRequest};

use super::arena::Arena;
use super::files::as_a_service;
use super::operator::{Operator, request_id};
use crate::harness::eventually;
use crate::harness::ports::Port;
use crate::harness::process::Process;

/// Longest wait for a member to respond, become a voter or catch up.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of members in every group.
pub const MEMBERS: usize = 3;

/// A running group. Its processes end when it is dropped.
#[derive(Debug)]
pub struct Group<'a> {
    arena: &'a Arena,
    /// Name of the group's directory below the arena's directory.
    name: String,
    members: Vec<Member>,
    /// Connections to all members.
    pub operator: Arc<Operator>,
}

#[derive(Debug)]
struct Member {
    port: Port,
    process: Option<Process>,
}

/// What a process has used.
#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    /// Current resident memory, in bytes.
    pub resident: u64,
    /// Peak of the resident memory, in bytes.
    pub peak: u64,
    /// Processor time so far, in seconds.
    pub cpu: f64,
}

impl Group<'_> {
    /// Starts the first member, and adds the others.
    pub async fn begin<'a>(arena: &'a Arena, name: &str) -> Result<Group<'a>> {
        arena.base.make_dir(name)?;
        let ports = (0..MEMBERS).map(|_| Port::reserve()).collect::<Result<Vec<_>>>()?;
        let addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{}", port.number)).collect();
        let operator = Arc::new(Operator::new(&arena.identity(Role::Operator, "alice")?, &addresses)?);
        let members = ports.into_iter().map(|port| Member { port, process: None }).collect();
        let mut group = Group { arena, name: name.to_owned(), members, operator };
        group.start(0)?;
        group.leader().await?;
        for (index, address) in addresses.iter().enumerate().skip(1) {
            let number = index as u64 + 1;
            let request = AddRequest { member: number, address: address.clone(), request_id: request_id() };
            group.operator.members_at(0)?.add(request).await?;
            group.start(index)?;
            eventually(&format!("coordinator {number} to vote"), MEMBER_TIMEOUT, || async {
                let list = group.list(0).await?;
                let votes = |role: &str| role != "added" && role != "learner";
                Ok(list.members.iter().any(|m| m.id == number && votes(&m.role)).then_some(()))
            })
            .await?;
        }
        Ok(group)
    }

    fn start(&mut self, index: usize) -> Result<()> {
        let (data_dir, log) = (self.data_dir(index), self.log(index));
        let first = format!("127.0.0.1:{}", self.member(0)?.port.number);
        let listen = format!("127.0.0.1:{}", self.member(index)?.port.number);
        let mut command = as_a_service(&self.arena.base, &self.arena.pgleap);
        command.args(["serve", "--member", &(index + 1).to_string(), "--listen", &listen]);
        command.arg("--data-dir").arg(data_dir);
        command.arg("--tls-dir").arg(self.arena.issued(Role::Coordinator, "c1")?);
        if index > 0 {
            command.args(["--join", &first]);
        } else {
            command.arg("--begin");
        }
        command.env("RUST_BACKTRACE", "1");
        let process = Process::start(&format!("coordinator {}", index + 1), command, log)?;
        self.member_mut(index)?.process = Some(process);
        Ok(())
    }

    async fn list(&self, index: usize) -> Result<ListReply> {
        let mut client = self.operator.members_at(index)?;
        let reply = tokio::time::timeout(Duration::from_secs(2), client.list(ListRequest {})).await;
        Ok(reply.context("no reply")??.into_inner())
    }

    /// Waits until a member reports that it is the leader, and returns its index.
    pub async fn leader(&self) -> Result<usize> {
        eventually("a leader", MEMBER_TIMEOUT, || async {
            for index in self.running() {
                if let Ok(list) = self.list(index).await
                    && list.leader == list.member
                {
                    return Ok(Some(index));
                }
            }
            Ok(None)
        })
        .await
    }

    /// Returns the indexes of the running members.
    pub fn running(&self) -> Vec<usize> {
        let running = self.members.iter().enumerate().filter(|(_, member)| member.process.is_some());
        running.map(|(index, _)| index).collect()
    }

    /// Sends SIGKILL to a member.
    pub fn kill(&mut self, index: usize) -> Result<()> {
        let process = self.member_mut(index)?.process.take();
        process.with_context(|| format!("coordinator {} is not running", index + 1))?.kill();
        Ok(())
    }

    /// Starts a member that was killed, and waits until it has caught up with its leader.
    pub async fn restart(&mut self, index: usize) -> Result<()> {
        self.start(index)?;
        let number = index as u64 + 1;
        eventually(&format!("coordinator {number} to catch up"), MEMBER_TIMEOUT, || async {
            let leader = self.leader().await?;
            let list = self.list(leader).await?;
            let most = list.members.iter().map(|m| m.matched).max().unwrap_or_default();
            let near = |matched: u64| matched > 0 && matched + 64 > most;
            let back = list.members.iter().any(|m| m.id == number && near(m.matched) && m.problem.is_empty());
            Ok(back.then_some(()))
        })
        .await
    }

    /// Fails if a member has exited unexpectedly.
    pub fn check(&mut self) -> Result<()> {
        self.members.iter_mut().filter_map(|member| member.process.as_mut()).try_for_each(Process::check)
    }

    /// Returns what each running member has used, with its index.
    pub fn usage(&self) -> Result<Vec<(usize, Usage)>> {
        let usage = |index: usize| -> Result<(usize, Usage)> {
            let process = self.member(index)?.process.as_ref().context("it is not running")?;
            let (resident, peak) = process.memory().context("its memory cannot be read")?;
            Ok((index, Usage { resident, peak, cpu: cpu(process.pid())? }))
        };
        self.running().into_iter().map(usage).collect()
    }

    /// Stops all members with SIGTERM, as systemd does.
    pub fn stop(&mut self) -> Result<()> {
        self.check()?;
        for (index, member) in self.members.iter_mut().enumerate() {
            if let Some(mut process) = member.process.take() {
                ensure!(process.terminate(), "coordinator {} did not exit on SIGTERM", index + 1);
            }
        }
        Ok(())
    }

    /// Returns the process ids of the running members, with their indexes.
    pub fn pids(&self) -> Vec<(usize, u32)> {
        let processes = self.members.iter().enumerate();
        processes.filter_map(|(index, member)| Some((index, member.process.as_ref()?.pid()))).collect()
    }

    /// Returns the path of a member's file.
    pub fn file(&self, index: usize) -> PathBuf {
        self.data_dir(index).join(pgleap_coordinator::raft::FILE_NAME)
    }

    /// Returns the path of a member's log.
    pub fn log(&self, index: usize) -> PathBuf {
        self.arena.base.join(format!("log/{}-coordinator-{}.log", self.name, index + 1))
    }

    fn data_dir(&self, index: usize) -> PathBuf {
        self.arena.base.join(format!("{}/coordinator-{}", self.name, index + 1))
    }

    fn member(&self, index: usize) -> Result<&Member> {
        self.members.get(index).with_context(|| format!("no coordinator {}", index + 1))
    }

    fn member_mut(&mut self, index: usize) -> Result<&mut Member> {
        self.members.get_mut(index).with_context(|| format!("no coordinator {}", index + 1))
    }
}

/// Returns the processor time of a process with all its threads. It is the sum of fields 14 and 15 of `stat`
/// (proc(5)), which count hundredths of a second.
fn cpu(pid: u32) -> Result<f64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // The second field is the program's name in parentheses. The name may contain any character.
    let rest = text.rsplit_once(')').context("/proc/PID/stat has no name")?.1;
    let ticks = rest.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
    Ok(ticks.sum::<Result<u64, _>>()? as f64 / 100.0)
}
