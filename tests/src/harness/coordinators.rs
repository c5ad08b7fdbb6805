//! A group of coordinators. The harness builds it as an operator does, member by member. Each member can be
//! killed and restarted.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgleap_proto::raft::ListReply;

use super::eventually::eventually;
use super::failpoints::COORDINATOR;
use super::fleet::Fleet;
use super::ports::Port;
use super::process::Process;

/// Timeout for a member to become a voter, or for a leader to be elected.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(60);

/// A member of the group other than the first.
#[derive(Debug)]
pub struct Other {
    address: String,
    port: Port,
    web_port: Port,
    process: Option<Process>,
}

/// Returns the name of a member's host.
pub fn member_host(member: u64) -> String {
    format!("c{member}")
}

impl Other {
    fn endpoint(&self) -> String {
        format!("{}:{}", self.address, self.port.number)
    }

    /// Whether the member was started and has exited unexpectedly since.
    pub(super) fn has_ended(&mut self) -> bool {
        self.process.as_mut().is_some_and(Process::has_ended)
    }
}

impl Fleet {
    /// Adds members until the group has `members` of them, and waits until each of them votes.
    pub async fn grow_group(&mut self, members: usize) -> Result<()> {
        for member in self.others.len() as u64 + 2..=members as u64 {
            let port = Port::reserve()?;
            let other = Other {
                address: self.base.network.address(&member_host(member)),
                port,
                web_port: Port::reserve()?,
                process: None,
            };
            let (number, address) = (member.to_string(), other.endpoint());
            self.others.push(other);
            self.pgleap_ok(&["members", "add", "--member", &number, "--address", &address]).await?;
            self.start_member(member)?;
            eventually(&format!("coordinator {member} to vote"), MEMBER_TIMEOUT, || async {
                let list = self.members().await?;
                Ok(list
                    .members
                    .iter()
                    .any(|m| m.id == member && m.role != "added" && m.role != "learner")
                    .then_some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Starts or restarts a member other than the first.
    pub fn start_member(&mut self, member: u64) -> Result<()> {
        let log = self.base.join(format!("log/coordinator-{member}.log"));
        let mut command = self.serve(member)?;
        let first = self.coordinator_address();
        let data_dir = self.base.join(format!("coordinator-{member}"));
        let other = member.checked_sub(2).and_then(|index| self.others.get_mut(usize::try_from(index).ok()?));
        let other = other.with_context(|| format!("no coordinator {member}"))?;
        command.arg("--member").arg(member.to_string()).arg("--data-dir").arg(data_dir);
        command.arg("--listen").arg(other.endpoint()).arg("--join").arg(first);
        other.process = Some(Process::start(&format!("coordinator {member}"), command, log)?);
        Ok(())
    }

    /// Returns the address at which a member serves the web page.
    pub fn web_address(&self, member: u64) -> String {
        let other = (2..).zip(&self.others).find(|(number, _)| *number == member);
        let port = other.map_or(&self.web_port, |(_, other)| &other.web_port);
        format!("{}:{}", self.base.network.address(&member_host(member)), port.number)
    }

    /// Runs `pgleap web` with a holder's certificate, and returns the link with the address of this member.
    pub async fn web_link(&self, holder: &str, member: u64) -> Result<String> {
        let ran = self.run_command(self.holder(holder, &["web"]), &["web"], MEMBER_TIMEOUT).await?;
        let (_, path) = ran.stdout.trim().rsplit_once('/').with_context(|| ran.text())?;
        Ok(format!("https://{}/{path}", self.web_address(member)))
    }

    /// The part of the `serve` command that is common to all members.
    pub(super) fn serve(&self, member: u64) -> Result<Command> {
        let mut command = self.base.command_on(&member_host(member), self.base.join("bin/pgleap"));
        command.arg("serve").arg("--tls-dir").arg(self.base.join("pki/coordinator"));
        command
            .env("PGLEAP_WEB", self.web_address(member))
            .env("PGLEAP_NOTIFY_DIR", self.base.join("notify"));
        command.env("RUST_BACKTRACE", "1").env("PGLEAP_FAILPOINTS", self.failpoint_dir(COORDINATOR)?);
        // All members share one disk with the copies in progress. A flush can take seconds there, and a leader that
        // gets no response for that long steps down.
        if self.is_group {
            command.env("LD_PRELOAD", "libeatmydata.so");
        }
        Ok(command)
    }

    /// Returns the hosts of all members.
    pub fn member_hosts(&self) -> Vec<String> {
        (1..=self.others.len() as u64 + 1).map(member_host).collect()
    }

    /// Returns the output of `pgleap members list`.
    pub async fn members(&self) -> Result<ListReply> {
        Ok(serde_json::from_str(&self.pgleap_ok(&["members", "list", "--json"]).await?)?)
    }

    /// Waits until the leading member responds, and returns its number.
    pub async fn leading_member(&self) -> Result<u64> {
        eventually("a leading coordinator", MEMBER_TIMEOUT, || async {
            let list = self.members().await?;
            Ok((list.leader != 0 && list.leader == list.member).then_some(list.leader))
        })
        .await
    }

    /// Sends SIGKILL to the leading coordinator, and returns its number.
    pub async fn kill_leader(&mut self) -> Result<u64> {
        let leader = self.leading_member().await?;
        if leader == 1 {
            self.kill_coordinator();
        } else {
            let index = usize::try_from(leader - 2)?;
            let process = self.others.get_mut(index).and_then(|other| other.process.as_mut());
            process.with_context(|| format!("coordinator {leader} is not running"))?.kill();
        }
        Ok(leader)
    }

    /// Sends a signal to a member, mostly SIGSTOP or SIGCONT.
    pub fn signal_member(&self, member: u64, signal: Signal) -> Result<()> {
        let process = match member {
            1 => self.coordinator.as_ref(),
            _ => {
                let index = usize::try_from(member - 2)?;
                self.others.get(index).and_then(|other| other.process.as_ref())
            }
        };
        let process = process.with_context(|| format!("coordinator {member} is not running"))?;
        kill(Pid::from_raw(i32::try_from(process.pid())?), signal)
            .with_context(|| format!("{signal} to coordinator {member}"))
    }

    /// Stops a member with SIGTERM, as systemd does, and starts it again with the program that is installed
    /// now.
    pub async fn restart_member(&mut self, member: u64) -> Result<()> {
        self.stop_member(member)?;
        self.revive_member(member).await
    }

    /// Stops a member with SIGTERM.
    pub fn stop_member(&mut self, member: u64) -> Result<()> {
        let process = match member {
            1 => self.coordinator.as_mut(),
            _ => self.others.get_mut(usize::try_from(member - 2)?).and_then(|other| other.process.as_mut()),
        };
        let process = process.with_context(|| format!("coordinator {member} is not running"))?;
        ensure!(process.terminate(), "coordinator {member} did not exit after SIGTERM");
        Ok(())
    }

    /// Starts a member that was killed, and waits until it has contact with its leader.
    pub async fn revive_member(&mut self, member: u64) -> Result<()> {
        if member == 1 {
            self.start_coordinator().await?
        } else {
            self.start_member(member)?
        }
        eventually(&format!("coordinator {member} to be back"), MEMBER_TIMEOUT, || async {
            let list = self.members().await?;
            let back = |m: &pgleap_proto::raft::MemberStatus| {
                m.id == member && m.matched > 0 && m.problem.is_empty()
            };
            ensure!(list.leader == list.member, "the leader does not answer");
            Ok(list.members.iter().any(back).then_some(()))
        })
        .await
    }

    /// Returns the addresses of all coordinators, for the command line.
    pub fn coordinator_addresses(&self) -> String {
        let others = self.others.iter().map(Other::endpoint);
        std::iter::once(self.coordinator_address()).chain(others).collect::<Vec<_>>().join(",")
    }
}
