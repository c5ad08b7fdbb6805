//! A cluster that real Patroni manages, with a real etcd. Every member is a process of the fleet's user. The
//! harness starts it, or agents start it with commands that the harness gives them.
//!
//! This module starts and terminates processes and asks Patroni's REST API; the scenarios check the results.

mod config;
mod member;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::base::Base;
use super::etcd::Etcd;
use super::eventually::eventually;
use super::ports::Port;
use super::postgres::Server;
use super::process::Process;

pub use config::hba;
pub use member::Member;

/// Timeout until members have started, failed over, or applied a changed configuration.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(90);
/// Prefix of all keys that Patroni writes to etcd.
pub const NAMESPACE: &str = "/harness/";
/// User of REST APIs that need a password. The password is [`super::postgres::PASSWORD`].
pub const REST_USER: &str = "rest";

/// Where Patroni's rules for clients (`pg_hba.conf`) are configured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Hba {
    /// In `bootstrap.pg_hba`. After the bootstrap, the rules live in `pg_hba.conf` only.
    File,
    /// In `postgresql.pg_hba` of the dynamic configuration. Patroni writes `pg_hba.conf`.
    Dynamic,
    /// In `postgresql.pg_hba` of each member's own configuration. Patroni writes `pg_hba.conf`.
    #[default]
    Local,
}

/// Options of a cluster that Patroni manages.
#[derive(Debug, Clone)]
pub struct PatroniOptions {
    /// Patroni's scope: the name of the cluster in etcd.
    pub scope: String,
    /// Where the rules for clients are configured.
    pub hba: Hba,
    /// Whether Patroni connects to its own PostgreSQL through the unix socket. Otherwise it connects over TCP
    /// with a password, which is Patroni's default.
    pub unix_socket: bool,
    /// Initial value of `ignore_slots`. Null leaves the setting out.
    pub ignore_slots: Value,
    /// Whether the REST API asks for a password when a request changes something.
    pub password: bool,
    /// Whether `synchronized_standby_slots` of each member names the slots of the other members.
    pub wait_for_standbys: bool,
    /// Seconds until another member leads after the leader's daemon has disappeared. At least 20.
    pub ttl: u32,
    /// Whether agents can start and stop the daemons of the old cluster.
    pub controlled: bool,
}

impl Default for PatroniOptions {
    fn default() -> Self {
        PatroniOptions {
            scope: "ledger".into(),
            hba: Hba::default(),
            unix_socket: false,
            ignore_slots: Value::Null,
            password: false,
            wait_for_standbys: false,
            ttl: 20,
            controlled: false,
        }
    }
}

/// A cluster that Patroni manages. Its daemons run until this value is dropped.
#[derive(Debug)]
pub struct Patroni {
    /// Options with which the cluster was created.
    pub options: PatroniOptions,
    /// The members, in the order of the nodes. The first member was the first leader.
    pub members: Vec<Member>,
    /// The etcd in which Patroni keeps its state.
    pub etcd: Arc<Etcd>,
    pub(super) program: PathBuf,
}

/// Writes two scripts that start and stop a daemon with this configuration, and returns their paths: start,
/// stop.
pub(super) fn scripts(
    base: &Base,
    program: &Path,
    config: &Path,
    directory: &Path,
    log: &Path,
) -> Result<(PathBuf, PathBuf)> {
    let pid = directory.join("pid");
    let (program, config, pid, log) = (program.display(), config.display(), pid.display(), log.display());
    // The scripts behave like systemd: starting a running daemon does nothing, and stopping a stopped daemon
    // succeeds. A process that has exited, but whose parent has not waited for it yet, has an empty command
    // line.
    let runs = format!(
        "#!/bin/sh\nruns() {{ grep -qsF '{config}' \"/proc/$(cat '{pid}' 2>/dev/null)/cmdline\"; }}\n"
    );
    let start = format!(
        "{runs}runs && exit\nsetsid '{program}' '{config}' >>'{log}' 2>&1 </dev/null &\necho $! >'{pid}'\n"
    );
    let stop = format!("{runs}runs || exit 0\nkill \"$(cat '{pid}')\"\nwhile runs; do sleep 0.1; done\n");
    let [on, off] = ["start", "stop"].map(|name| directory.join(name));
    base.user.write(&on, &start, 0o700)?;
    base.user.write(&off, &stop, 0o700)?;
    Ok((on, off))
}

impl Patroni {
    /// Starts etcd, then the first node, which creates the cluster, then the other nodes, which clone
    /// themselves from the first.
    pub async fn make(
        base: &Base,
        options: PatroniOptions,
        servers: &[Server],
        settings: &[(String, String)],
        initdb: &[String],
    ) -> Result<Patroni> {
        let etcd = Arc::new(Etcd::start(base)?);
        let mut patroni = Patroni::write_files(base, options, servers, settings, initdb, etcd)?;
        if patroni.options.controlled {
            patroni.write_scripts(base)?;
        }
        patroni.start(base, 0)?;
        patroni.wait_for_leader(0).await?;
        for index in 1..patroni.members.len() {
            patroni.start(base, index)?;
        }
        patroni.wait_healthy().await?;
        Ok(patroni)
    }

    fn write_files(
        base: &Base,
        options: PatroniOptions,
        servers: &[Server],
        settings: &[(String, String)],
        initdb: &[String],
        etcd: Arc<Etcd>,
    ) -> Result<Patroni> {
        let bin = base.binaries.setting("PGLEAP_PATRONI_BIN").context("no Patroni: run `make setup`")?;
        let program = Path::new(bin).join("patroni");
        ensure!(program.is_file(), "no Patroni in {bin}: run `make setup`");
        let mut members = Vec::new();
        for server in servers {
            members.push(Member {
                server: server.clone(),
                config: base.make_dir(format!("{}/patroni", server.name))?.join("patroni.yml"),
                commands: None,
                rest: Port::reserve()?,
                process: None,
            });
        }
        let patroni = Patroni { options, members, etcd, program };
        for member in &patroni.members {
            let text = patroni.config(base, member, settings, initdb);
            base.user.write(&member.config, &text, 0o600)?;
        }
        Ok(patroni)
    }

    /// Configures a cluster whose servers exist only later. Starts nothing: agents get the commands that
    /// start the daemons.
    pub fn prepare(
        base: &Base,
        options: PatroniOptions,
        servers: &[Server],
        settings: &[(String, String)],
        etcd: Arc<Etcd>,
    ) -> Result<Patroni> {
        let mut patroni = Patroni::write_files(base, options, servers, settings, &[], etcd)?;
        patroni.write_scripts(base)?;
        Ok(patroni)
    }

    fn write_scripts(&mut self, base: &Base) -> Result<()> {
        for member in &mut self.members {
            let log = base.join("log").join(format!("patroni-{}.log", member.server.name));
            let directory = member.config.parent().context("a path without a parent")?;
            member.commands = Some(scripts(base, &self.program, &member.config, directory, &log)?);
        }
        Ok(())
    }

    /// Starts the daemon of a member. Does nothing if it runs.
    pub fn start(&mut self, base: &Base, index: usize) -> Result<()> {
        let program = self.program.clone();
        let member = &mut self.members[index];
        if member.process.as_mut().is_some_and(|process| process.check().is_ok()) {
            return Ok(());
        }
        let name = &member.server.name;
        if let Some((start, _)) = member.commands.as_ref().filter(|_| self.options.controlled) {
            ensure!(base.command_on(name, start).status()?.success(), "could not start Patroni of {name}");
            return Ok(());
        }
        let mut command = base.command_on(name, program);
        command.arg(&member.config);
        let log = base.join("log").join(format!("patroni-{name}.log"));
        member.process = Some(Process::start(&format!("Patroni of {name}"), command, log)?);
        Ok(())
    }

    /// Sends SIGTERM to the daemon of a member. Patroni then also stops PostgreSQL, unless Patroni is paused.
    pub fn stop(&mut self, index: usize) {
        if let Some(mut process) = self.members[index].process.take() {
            process.terminate();
        }
    }

    /// Sends SIGKILL to the daemon of a member. PostgreSQL keeps running.
    pub fn kill(&mut self, index: usize) {
        if let Some(mut process) = self.members[index].process.take() {
            process.kill();
        }
    }

    /// Makes the daemon of a member read its configuration file again, and PostgreSQL its own files.
    pub async fn reload(&self, index: usize) -> Result<()> {
        self.members[index].send("POST", "/reload", &Value::Null).await.map(drop)
    }

    /// Makes a member restart its PostgreSQL.
    pub async fn restart(&self, index: usize) -> Result<()> {
        self.members[index].send("POST", "/restart", &json!({})).await.map(drop)
    }

    /// Asks the leader to hand over to another member, as an operator does. Does not wait for the switchover.
    pub async fn request_switchover(&self, from: usize, to: usize) -> Result<()> {
        let name = |index: usize| &self.members[index].server.name;
        let order = json!({"leader": name(from), "candidate": name(to)});
        self.members[from].send("POST", "/switchover", &order).await.map(drop)
    }

    /// Makes another member the leader, and waits until all members are healthy.
    pub async fn switch_over(&mut self, from: usize, to: usize) -> Result<()> {
        self.request_switchover(from, to).await?;
        self.wait_for_leader(to).await?;
        self.wait_healthy().await
    }

    /// Returns Patroni's dynamic configuration.
    pub async fn dynamic(&self) -> Result<Value> {
        self.members[0].ask("/config").await
    }

    /// Changes Patroni's dynamic configuration.
    pub async fn configure(&self, patch: &Value) -> Result<()> {
        self.members[0].send("PATCH", "/config", patch).await.map(drop)
    }

    /// Waits until Patroni has recorded a synchronous standby. In synchronous mode, it promotes no other.
    pub async fn wait_for_synchronous_standby(&self) -> Result<()> {
        eventually("Patroni to have a synchronous standby", MEMBER_TIMEOUT, || async {
            let roles = roles(&self.members[0].ask("/cluster").await?);
            Ok(roles.iter().any(|(_, role, _)| role == "sync_standby").then_some(()))
        })
        .await
    }

    /// Returns the index of the leading member, as reported by the first member that responds.
    pub async fn leader(&self) -> Result<Option<usize>> {
        for member in &self.members {
            let Ok(cluster) = member.ask("/cluster").await else { continue };
            let leader =
                roles(&cluster).into_iter().find(|(_, role, state)| role == "leader" && state == "running");
            return Ok(leader.and_then(|(name, _, _)| self.position(&name)));
        }
        anyhow::bail!("no member of {} answers", self.options.scope)
    }

    /// Returns the index of the member with that name.
    pub fn position(&self, name: &str) -> Option<usize> {
        self.members.iter().position(|member| member.server.name == name)
    }

    /// Checks that no member's daemon responds.
    pub async fn require_all_stopped(&self) -> Result<()> {
        for member in &self.members {
            ensure!(member.ask("/patroni").await.is_err(), "Patroni of {} runs", member.server.name);
        }
        Ok(())
    }

    /// Waits until that member leads and accepts writes.
    pub async fn wait_for_leader(&mut self, index: usize) -> Result<()> {
        let waited = eventually(
            &format!("Patroni to let {} lead", self.members[index].server.name),
            MEMBER_TIMEOUT,
            || async {
                let member = &self.members[index];
                let (status, body) = member.request("GET", "/primary", "").await?;
                ensure!(status == 200, "{status} {body}");
                let open = member.server.value("postgres", "SELECT pg_is_in_recovery()").await?;
                Ok((open.as_deref() == Some("f")).then_some(()))
            },
        )
        .await;
        self.explain(waited)
    }

    /// Waits until every member whose daemon runs is healthy: one leads, the others stream.
    pub async fn wait_healthy(&mut self) -> Result<()> {
        let running: Vec<String> = self
            .members
            .iter()
            .filter(|member| member.is_ours())
            .map(|member| member.server.name.clone())
            .collect();
        let queried = self.members.iter().position(Member::is_ours).context("no daemon runs")?;
        let waited = eventually("all members of Patroni to be healthy", MEMBER_TIMEOUT, || async {
            let cluster = self.members[queried].ask("/cluster").await?;
            let roles = roles(&cluster);
            let healthy = |name: &String| {
                roles.iter().any(|(member, role, state)| {
                    member == name && (role == "leader" && state == "running" || state == "streaming")
                })
            };
            let leaders = roles.iter().filter(|(_, role, _)| role == "leader").count();
            ensure!(leaders == 1 && running.iter().all(healthy), "{cluster}");
            Ok(Some(()))
        })
        .await;
        self.explain(waited)
    }

    /// Adds to an error the end of the log of a daemon that has exited. Checks etcd first.
    fn explain<T>(&mut self, result: Result<T>) -> Result<T> {
        result.map_err(|error| {
            let mut members = self.members.iter_mut().filter_map(|member| member.process.as_mut());
            let ended = self.etcd.check().err().or_else(|| members.find_map(|one| one.check().err()));
            match ended {
                Some(ended) => error.context(ended.to_string()),
                None => error,
            }
        })
    }
}

/// Returns name, role and state of each member.
fn roles(cluster: &Value) -> Vec<(String, String, String)> {
    let text = |member: &Value, key: &str| member[key].as_str().unwrap_or_default().to_owned();
    let members = cluster["members"].as_array().into_iter().flatten();
    members.map(|member| (text(member, "name"), text(member, "role"), text(member, "state"))).collect()
}
