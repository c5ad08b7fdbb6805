//! The operator, who types `pgleap` commands on the control host and waits for their results.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{Hosts, Inventory};
use crate::harness::eventually;

/// Timeout for one part of an upgrade. It suffices for a small cluster on a busy machine.
pub const STAGE_TIMEOUT: Duration = Duration::from_secs(300);

/// The operator of one cluster, which is named `ledger`.
#[derive(Debug)]
pub struct Operator<'h> {
    hosts: &'h Hosts,
    coordinators: String,
    tls: PathBuf,
    /// The release whose command line the operator uses. `None` for the current one.
    pub release: Option<&'static str>,
}

impl<'h> Operator<'h> {
    /// Creates an operator who uses the certificate that the playbooks issued.
    pub fn of(hosts: &'h Hosts, inventory: &Inventory) -> Operator<'h> {
        let address = |name: &String| format!("{}:7430", hosts.machine(name).address);
        let coordinators = inventory.coordinators.iter().map(address).collect::<Vec<_>>().join(",");
        Operator {
            hosts,
            coordinators,
            tls: inventory.certificates.join("issued/operator-ansible"),
            release: None,
        }
    }

    /// Runs a command, and returns what it printed.
    pub fn pgleap(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(match self.release {
            Some(release) => self.hosts.binaries.target_dir().join("released").join(release).join("pgleap"),
            None => self.hosts.binaries.own("pgleap")?,
        });
        command
            .args(arguments)
            .env("PGLEAP_COORDINATOR", &self.coordinators)
            .env("PGLEAP_TLS_DIR", &self.tls);
        let ran = command.stdin(Stdio::null()).output()?;
        let stdout = String::from_utf8_lossy(&ran.stdout).into_owned();
        ensure!(
            ran.status.success(),
            "pgleap {arguments:?}: {}\n{stdout}{}",
            ran.status,
            String::from_utf8_lossy(&ran.stderr)
        );
        Ok(stdout)
    }

    /// Returns the newest operation from `status`.
    pub fn operation(&self) -> Result<Value> {
        let status: Value = serde_json::from_str(&self.pgleap(&["--json", "status", "ledger"])?)?;
        let operations = status["operations"].as_array().context("no operations")?;
        operations.first().cloned().context("no operation")
    }

    /// Waits until the operation is in this phase, or idle.
    pub async fn reaches(&self, phase: &str) -> Result<()> {
        let reached = async || {
            let operation = self.operation()?;
            let over = operation["phase"] == phase || operation["idle"] == true;
            Ok(over.then_some(operation))
        };
        let operation = eventually(&format!("phase {phase}"), STAGE_TIMEOUT, reached).await?;
        ensure!(operation["state"] != "stopped", "it stopped: {operation:#}");
        Ok(())
    }

    /// Waits until the leading coordinator has not heard from a member for more than two seconds.
    pub async fn misses(&self, member: u64) -> Result<()> {
        let silent = async || {
            let list: Value = serde_json::from_str(&self.pgleap(&["--json", "members", "list"])?)?;
            let members = list["members"].as_array().context("no members")?;
            let it = members.iter().find(|known| known["id"] == member).context("no such member")?;
            let seconds = it["seconds_since_contact"].as_f64().unwrap_or_default();
            Ok((list["leader"] != 0 && list["leader"] != member && seconds > 2.0).then_some(()))
        };
        eventually(&format!("silence of member {member}"), STAGE_TIMEOUT, silent).await
    }

    /// Waits until the operation is ready for switchover. If the power cut has stopped it, retries it once, and
    /// returns the reason for the stop.
    pub async fn finished(&self) -> Result<Option<String>> {
        let idle = async || {
            let operation = self.operation()?;
            Ok((operation["idle"] == true).then_some(operation))
        };
        let mut operation = eventually("the operation's end", STAGE_TIMEOUT, idle).await?;
        let mut why = None;
        if operation["state"] == "stopped" {
            let field =
                |name: &str| operation[name].as_str().filter(|text| !text.is_empty()).map(str::to_owned);
            why = Some(field("reason").with_context(|| format!("no reason: {operation:#}"))?);
            field("next").with_context(|| format!("no next command: {operation:#}"))?;
            self.pgleap(&["retry", "ledger"])?;
            operation = eventually("the operation's end after a retry", STAGE_TIMEOUT, idle).await?;
        }
        ensure!(operation["state"] == "waiting", "{operation:#}");
        Ok(why)
    }

    /// Stops the writer on the old host, and waits until both new hosts have everything that it wrote.
    pub async fn equal(&self, old: &str, new: [&str; 2]) -> Result<()> {
        let count = "runuser -u postgres -- psql -XAtc 'SELECT count(*), sum(id) FROM entry'";
        let primary = self.hosts.machine(old);
        primary.ssh("systemctl stop writer")?;
        // A session outlives its client while its commit waits for the disk or for a synchronous standby.
        let sessions = "runuser -u postgres -- psql -XAtc \"SELECT count(*) FROM pg_stat_activity \
            WHERE application_name = 'psql' AND pid <> pg_backend_pid()\"";
        let ended = async || Ok((primary.ssh(sessions)? == "0").then_some(()));
        eventually("the end of the writer's session", STAGE_TIMEOUT, ended).await?;
        let old = primary.ssh(count)?;
        for name in new {
            let same = async || {
                let found = self.hosts.machine(name).ssh(count)?;
                ensure!(found == old, "it has {found}");
                Ok(Some(()))
            };
            let waited = eventually(&format!("{old} rows on {name}"), STAGE_TIMEOUT, same).await;
            waited.with_context(|| format!("status: {:?}", self.operation()))?;
        }
        Ok(())
    }

    /// Checks that the operation's name finds its lines in the journals of agents and coordinators.
    pub fn check_journal_fields(&self, leader: &str) -> Result<()> {
        let operation = self.operation()?["operation"].as_str().context("a name")?.to_owned();
        let of = |host: &str, more: &str| {
            self.hosts
                .machine(host)
                .ssh(&format!("journalctl --quiet --output=cat PGLEAP_OPERATION={operation} {more}"))
        };
        let tool =
            of(leader, "_SYSTEMD_UNIT=pgleap-agent.service PGLEAP_CLUSTER=ledger PGLEAP_SOURCE=pg_upgrade")?;
        ensure!(tool.contains("Upgrade Complete"), "pg_upgrade's own lines are not in the journal: {tool}");
        let names = self.hosts.machines.iter().map(|machine| &machine.name);
        let logs = names.map(|host| of(host, "_SYSTEMD_UNIT=pgleap-coordinator.service"));
        let logs: Result<Vec<String>> = logs.collect();
        let logs = logs?.concat();
        for event in ["operation-started: ", "done", "waiting: "] {
            let logged = logs.lines().any(|line| line.starts_with(event));
            ensure!(logged, "no coordinator has logged \"{event}\": {logs}");
        }
        Ok(())
    }
}
