//! pgleap's own processes in a fleet: the coordinator, and one agent on each host. This module writes their
//! configuration, and starts and stops them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::eventually::eventually;
use super::failpoints::COORDINATOR;
use super::fleet::Fleet;
use super::patroni::REST_USER;
use super::ports::Port;
use super::postgres::PASSWORD;
use super::process::Process;
use super::seed::entry;

/// The agent of one host.
#[derive(Debug)]
pub(super) struct Agent {
    config: PathBuf,
    address: String,
    pub(super) port: Port,
    /// Port of its health endpoints, if it has any.
    pub(super) health: Option<Port>,
    pub(super) process: Option<Process>,
}

impl Agent {
    /// Returns the address at which the agent listens.
    pub(super) fn endpoint(&self) -> String {
        format!("{}:{}", self.address, self.port.number)
    }
}

impl Fleet {
    /// Writes the configuration of a host's agent. With `health`, the agent also serves health endpoints.
    /// `guest` is a new node on this host.
    pub(super) fn add_agent(&mut self, host: &str, guest: Option<&str>, health: bool) -> Result<()> {
        let (port, address) = (self.base.port()?, self.base.network.address(host));
        let health = health.then(|| self.base.port()).transpose()?;
        let state_dir = self.base.join(format!("{host}/agent"));
        self.base.user.make_dir(&state_dir, 0o700)?;
        let config = self.base.join(format!("{host}/agent.toml"));
        let mut table = toml::Table::new();
        let mut set = |key: &str, value: String| table.insert(key.to_owned(), toml::Value::String(value));
        set("host", host.to_owned());
        set("listen", format!("{address}:{}", port.number));
        set("state_dir", state_dir.to_string_lossy().into_owned());
        set("tls_dir", self.base.join(format!("pki/agent-{host}")).to_string_lossy().into_owned());
        if let Some(health) = &health {
            set("health_listen", format!("{address}:{}", health.number));
        }
        let nodes = || [host].into_iter().chain(guest);
        table.insert(
            "roots".into(),
            Vec::from_iter(nodes().map(|node| self.base.join(node).to_string_lossy().into_owned())).into(),
        );
        let mut entries = nodes().map(|node| self.patroni_access(node)).collect::<Result<Vec<_>>>()?;
        if let Some(old) = self.old.patroni.as_ref().filter(|_| guest.is_some()) {
            entries[0].insert("scope".into(), old.options.scope.as_str().into());
        }
        entries.retain(|entry| !entry.is_empty());
        if !entries.is_empty() {
            table.insert("patroni".into(), entries.into());
        }
        self.base.user.write(&config, &table.to_string(), 0o600)?;
        self.agents.insert(host.to_owned(), Agent { config, address, port, health, process: None });
        Ok(())
    }

    /// Appends a section to the configuration of a host's agent, and restarts the agent.
    pub async fn add_to_agent(&mut self, host: &str, section: &str) -> Result<()> {
        let config = self.base.join(host).join("agent.toml");
        std::fs::write(&config, std::fs::read_to_string(&config)? + section)?;
        self.restart_agent(host).await
    }

    /// Sends a signal to the agent of a host, mostly SIGSTOP or SIGCONT.
    pub fn signal_agent(&self, host: &str, signal: Signal) -> Result<()> {
        let pid = self.agent_pid(host).with_context(|| format!("the agent of {host} is not running"))?;
        Ok(kill(Pid::from_raw(pid), signal)?)
    }

    /// Returns the process ID of a host's agent.
    pub fn agent_pid(&self, host: &str) -> Option<i32> {
        Some(self.agents.get(host)?.process.as_ref()?.pid().cast_signed())
    }

    /// Returns the `[[patroni]]` section for a host. It says how to reach Patroni's REST API and, for a
    /// member of the new cluster, how to start Patroni.
    fn patroni_access(&self, host: &str) -> Result<toml::Table> {
        let mut access = toml::Table::new();
        let text = |path: &Path| toml::Value::String(path.to_string_lossy().into_owned());
        let both =
            [&self.old.options.patroni, &self.new_patroni.as_ref().map(|patroni| patroni.options.clone())];
        if both.into_iter().flatten().any(|patroni| patroni.password) {
            let file = self.base.join(format!("{host}/rest-password"));
            self.base.user.write(&file, &format!("{PASSWORD}\n"), 0o600)?;
            access.insert("user".into(), toml::Value::String(REST_USER.into()));
            access.insert("password_file".into(), text(&file));
        }
        let mut members =
            self.new_patroni.iter().chain(&self.old.patroni).flat_map(|patroni| &patroni.members);
        if let Some(member) = members.find(|member| member.server.name == host)
            && let Some((start, stop)) = &member.commands
        {
            access.insert("config".into(), text(&member.config));
            access.insert("start".into(), toml::Value::Array(vec![text(start)]));
            access.insert("stop".into(), toml::Value::Array(vec![text(stop)]));
        }
        let at = self.new.iter().position(|server| server.name == host);
        if let Some((seed, index)) = self.seed_patroni.as_ref().zip(at) {
            access.insert("seed".into(), toml::Value::Table(entry(&seed.hosts[index])));
        }
        Ok(access)
    }

    /// Starts the coordinator, and waits until it responds.
    pub async fn start_coordinator(&mut self) -> Result<()> {
        let mut command = self.serve(1)?;
        command.arg("--begin").arg("--data-dir").arg(self.base.join("coordinator"));
        command.arg("--listen").arg(self.coordinator_address());
        // Releases without metrics would reject the option, but ignore the variable.
        command.env("PGLEAP_METRICS", self.metrics_address());
        let log = self.base.join("log/coordinator.log");
        self.coordinator = Some(Process::start("coordinator", command, log)?);
        let responded = eventually("the coordinator to answer", Duration::from_secs(30), || async {
            let ran = self.pgleap(&["status", "--json"]).await?;
            anyhow::ensure!(ran.code == 0, "{}", ran.text());
            Ok(Some(()))
        })
        .await;
        if let Some(process) = &mut self.coordinator {
            process.check()?;
        }
        responded
    }

    /// Sends SIGKILL to the coordinator.
    pub fn kill_coordinator(&mut self) {
        if let Some(mut process) = self.coordinator.take() {
            process.kill();
        }
    }

    /// Starts the agent of a host, and waits until it listens.
    ///
    /// An agent gets steps as soon as it listens, so it may abort at a failpoint before this function has connected.
    /// That counts as a start, and [`Fleet::has_ended`] reports the exit.
    pub async fn start_agent(&mut self, host: &str) -> Result<()> {
        let log = self.base.join(format!("log/agent-{host}.log"));
        let (failpoints, aborts) = (self.failpoint_dir(host)?, self.aborts(host)?);
        let mut command = self.base.command_on(host, self.base.join("bin/pgleap-agent"));
        let agent = self.agents.get_mut(host).with_context(|| format!("no host {host}"))?;
        command.arg("run").arg("--config").arg(&agent.config);
        command.env("RUST_BACKTRACE", "1").env("PGLEAP_FAILPOINTS", failpoints);
        if let Some(rds) = &self.rds {
            rds.serve(&mut command);
        }
        let address = agent.endpoint();
        let mut process = Process::start(&format!("agent of {host}"), command, log)?;
        eventually(&format!("the agent of {host}"), Duration::from_secs(30), || {
            let lives = process.check();
            let aborted_at_failpoint = process.has_aborted() && aborts.iter().any(|order| !order.exists());
            let address = &address;
            async move {
                match lives {
                    _ if aborted_at_failpoint => Ok(Some(Ok(()))),
                    Err(ended) => Ok(Some(Err(ended))),
                    Ok(()) => Ok(tokio::net::TcpStream::connect(address).await.ok().map(|_| Ok(()))),
                }
            }
        })
        .await??;
        agent.process = Some(process);
        Ok(())
    }

    /// Sends SIGKILL to the agent of a host. Servers and jobs that the agent started keep running.
    pub fn kill_agent(&mut self, host: &str) {
        if let Some(mut process) = self.agents.get_mut(host).and_then(|agent| agent.process.take()) {
            process.kill();
        }
    }

    /// Stops the agent of a host with SIGTERM, as systemd does, and starts it again with the program that is
    /// installed now.
    pub async fn restart_agent(&mut self, host: &str) -> Result<()> {
        let process = self.agents.get_mut(host).and_then(|agent| agent.process.as_mut());
        let process = process.with_context(|| format!("the agent of {host} is not running"))?;
        anyhow::ensure!(process.terminate(), "the agent of {host} did not exit after SIGTERM");
        self.start_agent(host).await
    }

    /// Stops all agents at the same moment with SIGTERM, and starts them again. Then does so with the first coordinator.
    pub async fn restart_all(&mut self) -> Result<()> {
        // As the unit's ExecStop. Without it, a balancer gives up a server whose agent takes over a second to start.
        for (host, agent) in &self.agents {
            let mut command = self.base.command_on(host, self.base.join("bin/pgleap-agent"));
            let status = command.arg("stand-in").arg("--config").arg(&agent.config).status()?;
            anyhow::ensure!(status.success(), "the stand-in of {host} failed: {status}");
        }
        std::thread::scope(|scope| {
            for process in self.agents.values_mut().filter_map(|agent| agent.process.as_mut()) {
                scope.spawn(|| process.terminate());
            }
        });
        for host in self.host_names() {
            self.start_agent(&host).await?;
        }
        self.restart_member(1).await
    }

    /// Returns the address of a host's agent.
    pub fn agent_address(&self, host: &str) -> Option<String> {
        self.agents.get(host).map(Agent::endpoint)
    }

    /// Returns the port of the health endpoints of a host's agent, if it has any.
    pub fn health_port(&self, host: &str) -> Option<u16> {
        self.agents.get(host)?.health.as_ref().map(|port| port.number)
    }

    /// Returns the status code and the body with which a host's agent answers a health check for reads.
    pub async fn replica_health(&self, host: &str) -> Result<(u16, serde_json::Value)> {
        let port = self.health_port(host).context("an agent without health endpoints")?;
        let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all(b"GET /replica HTTP/1.0\r\n\r\n").await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        let (head, body) = response.split_once("\r\n\r\n").context("a response without a body")?;
        Ok((
            head.split(' ').nth(1).context("a response without a status")?.parse()?,
            serde_json::from_str(body)?,
        ))
    }

    /// Whether the coordinator, or the agent of a host, has exited unexpectedly since its last start.
    pub fn has_ended(&mut self, process: &str) -> bool {
        let process = match process {
            COORDINATOR => self.coordinator.as_mut(),
            host => self.agents.get_mut(host).and_then(|agent| agent.process.as_mut()),
        };
        process.is_some_and(Process::has_ended)
    }

    /// Sends SIGKILL to the coordinator or to the agent of a host.
    pub fn kill_daemon(&mut self, process: &str) {
        match process {
            COORDINATOR => self.kill_coordinator(),
            host => self.kill_agent(host),
        }
    }

    /// Starts the coordinator or the agent of a host.
    pub async fn start_daemon(&mut self, process: &str) -> Result<()> {
        match process {
            COORDINATOR => self.start_coordinator().await,
            host => self.start_agent(host).await,
        }
    }

    /// Returns the resident memory of the coordinator and of each agent: name, current bytes and peak bytes.
    pub fn memory(&self) -> Vec<(String, u64, u64)> {
        let agents = self.agents.values().filter_map(|agent| agent.process.as_ref());
        let processes = self.coordinator.iter().chain(agents);
        processes
            .filter_map(|process| process.memory().map(|(now, peak)| (process.name.clone(), now, peak)))
            .collect()
    }
}
