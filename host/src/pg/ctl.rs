//! Starts and stops PostgreSQL behind one narrow interface, which also covers servers that a Patroni runs.

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::Server;
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::log_target::{self, LogTarget};
use super::server_log::{ServerLog, complaint};
use super::{primary_limits, program};

/// Whether a server runs in a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerState {
    /// No server.
    Stopped,
    /// A server with this postmaster.
    Running {
        /// Process id of the postmaster.
        pid: i32,
    },
    /// The server is on another host. If it does not respond, it may still serve clients.
    Remote,
}

/// How to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// Disconnects everyone, writes the shutdown checkpoint, and lets standbys receive it.
    Fast,
    /// Only for a server whose data is removed or rewound afterwards.
    Immediate,
}

/// The program in charge of the server process: `pg_ctl`, or a Patroni that remains in charge.
#[async_trait]
pub trait ProcessManager: Send + Sync {
    /// Whether the server runs.
    async fn state(&self) -> Result<ServerState>;
    /// Starts the server with these settings on the command line, which override every file and last until
    /// the server stops. Waits until the server accepts connections, or until a standby is consistent. Does
    /// nothing if the server runs.
    async fn start(&self, settings: &[(&str, &str)]) -> Result<()>;
    /// As `start`, but succeeds even if the server does not accept connections soon: a standby that lacks WAL
    /// never would, and only its log shows why. Fails if the server exits.
    async fn launch(&self, settings: &[(&str, &str)]) -> Result<()>;
    /// As `launch`, for a server that pgleap only stopped: it gets no settings, and the log file that it had.
    async fn launch_as_found(&self, log: PathBuf) -> Result<()>;
    /// Stops the server and waits until it has stopped. Does nothing if it is stopped.
    async fn stop(&self, mode: StopMode) -> Result<()>;
    /// Makes the server read its configuration files again.
    async fn reload(&self) -> Result<()>;
}

/// The manager in charge of this node.
pub fn manager(node: &Node) -> Box<dyn ProcessManager> {
    let ctl = PgCtl { node: node.clone(), is_binary_upgrade: false };
    if node.patroni.is_some() { Box::new(UnderPatroni { ctl }) } else { Box::new(ctl) }
}

/// Starts a stopped server as `pg_upgrade` does, so that it accepts a dump with `--binary-upgrade`.
pub async fn start_for_binary_upgrade(node: &Node, settings: &[(&str, &str)]) -> Result<()> {
    PgCtl { node: node.clone(), is_binary_upgrade: true }.start(settings).await
}

/// Whether a server runs in the node's data directory.
pub async fn state(node: &Node) -> Result<ServerState> {
    if node.is_remote() {
        return Ok(ServerState::Remote);
    }
    // Reads the pid file, whose first line is the postmaster's pid. `pg_ctl status` exits with 3 for "not
    // running" and 4 for "no such directory", which looks like a failing program.
    let file = node.local_host()?.data_dir().join("postmaster.pid");
    let wait = Wait::of(PID_FILE_TIMEOUT);
    let pid: i32 = loop {
        let text = match tokio::fs::read_to_string(&file).await {
            Ok(text) => text,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(ServerState::Stopped),
            Err(e) => return Err(e).with_context(|| format!("could not read file \"{}\"", file.display())),
        };
        // A postmaster first creates the file and then writes it (miscinit.c, CreateLockFile).
        match text.split_once('\n').and_then(|(line, _)| line.trim().parse().ok()) {
            Some(pid) => break pid,
            None if wait.again().await => {}
            None => {
                let message = format!("file \"{}\" does not start with a process ID", file.display());
                return Err(StepError::new(Code::WrongServerConfiguration, message)
                    .with_hint("If no PostgreSQL server is running in that directory, remove the file."));
            }
        }
    };
    // The file may be left from a crashed server. So the process has to be alive, and to work in this
    // directory.
    let cwd = std::fs::read_link(format!("/proc/{pid}/cwd"));
    let data_dir = std::fs::canonicalize(node.local_host()?.data_dir());
    Ok(match (cwd, data_dir) {
        (Ok(cwd), Ok(data_dir)) if cwd == data_dir => ServerState::Running { pid },
        _ => ServerState::Stopped,
    })
}

/// Longest wait for a start or a stop, in seconds. Crash recovery and shutdown checkpoints of large clusters
/// take minutes. `pg_ctl -t` is the only limit, and the operator sees the wait.
const START_STOP_TIMEOUT_SECONDS: &str = "3600";
/// The same time as a duration.
const START_STOP_TIMEOUT: Duration = Duration::from_secs(3600);
/// How much longer than its own limit `pg_ctl` may run.
const PG_CTL_MARGIN: Duration = Duration::from_secs(60);
/// How long the pid file of a starting server may be incomplete.
const PID_FILE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `launch` waits for connections, in seconds.
const LAUNCH_TIMEOUT_SECONDS: &str = "10";

/// `pg_ctl` of the node's own binaries.
struct PgCtl {
    node: Node,
    is_binary_upgrade: bool,
}

impl PgCtl {
    fn ctl(&self, verb: &str) -> pgleap_system::program::Program {
        program(&self.node, "pg_ctl")
            .args([verb, "-D", &self.node.data_dir])
            .within(START_STOP_TIMEOUT + PG_CTL_MARGIN)
    }

    async fn start_within(&self, seconds: &str, settings: &[(&str, &str)], log: LogTarget) -> Result<()> {
        log.prepare().with_context(|| format!("could not create log file \"{}\"", log.file.display()))?;
        let mut options = Vec::new();
        if !self.node.config_file.is_empty() {
            options.push(format!("config_file={}", self.node.config_file));
        }
        for (name, value) in super::recovery_conf::set_overrides(&self.node, settings)? {
            if name != "max_logical_replication_workers" || !PgVersion(self.node.major).needs_pglogical() {
                options.push(format!("{name}={value}"));
            }
        }
        for (name, value) in log.settings(&self.node, settings).await {
            options.push(format!("{name}={value}"));
        }
        // Comes last, and only raises settings for which the caller has no higher value.
        for (name, value) in primary_limits::missing(&self.node).await? {
            let requested =
                settings.iter().find(|(key, _)| *key == name).and_then(|(_, text)| text.parse().ok());
            if requested.is_none_or(|requested: u64| requested < value) {
                options.push(format!("{name}={value}"));
            }
        }
        let file = log.file.to_string_lossy().into_owned();
        let mut start = self.ctl("start").args(["-w", "-s", "-t", seconds, "-l", &file]);
        // pg_ctl of 9.6 waits by logging in. A rejected login in the log would be taken for that of the WAL receiver.
        if PgVersion(self.node.major).needs_pglogical() {
            start = start.env("PGUSER", &self.node.superuser);
        }
        if self.is_binary_upgrade {
            start = start.args(["-o", "-b"]);
        }
        for (at, option) in options.iter().enumerate() {
            start = if PgVersion(self.node.major).has(Feature::LongOptions) {
                start.args(["-o", &format!("-c {}", shell_quoted(option))])
            } else {
                start.env(format!("O{at}"), option).args(["-o", &format!("-c \"$O{at}\"")])
            };
        }
        let server_log = ServerLog::of_start(&self.node, log.file.clone());
        start.launch().await.map_err(|error| {
            if error.is(Code::SystemdStartFailed) {
                return error;
            }
            let lines = server_log.lines();
            let cause = complaint(&lines).map(|cause| format!(": {cause}")).unwrap_or_default();
            let Node { name, data_dir, .. } = &self.node;
            StepError::new(
                Code::ServerStartFailed,
                format!("could not start PostgreSQL of node {name} in \"{data_dir}\"{cause}"),
            )
            .with_evidence(error.evidence)
            .with_evidence(lines.into_iter().rev().take(40).collect::<Vec<_>>().into_iter().rev())
        })?;
        Ok(())
    }
}

impl PgCtl {
    async fn launch_into(&self, log: LogTarget, settings: &[(&str, &str)]) -> Result<()> {
        if self.state().await? != ServerState::Stopped {
            return Ok(());
        }
        match self.start_within(LAUNCH_TIMEOUT_SECONDS, settings, log).await {
            // pg_ctl timed out, but the server that it started is still running.
            Err(_) if self.state().await? != ServerState::Stopped => Ok(()),
            other => other,
        }
    }
}

#[async_trait]
impl ProcessManager for PgCtl {
    async fn state(&self) -> Result<ServerState> {
        state(&self.node).await
    }

    async fn start(&self, settings: &[(&str, &str)]) -> Result<()> {
        let started = match self.state().await? {
            ServerState::Running { .. } | ServerState::Remote => Ok(()),
            ServerState::Stopped => {
                self.start_within(START_STOP_TIMEOUT_SECONDS, settings, log_target::of(&self.node)).await
            }
        };
        if started.is_err() && self.state().await? == ServerState::Stopped {
            return started;
        }
        // A killed agent may have begun to start this server. It only matters that the server accepts
        // connections.
        let connected = super::startup::connect(&self.node).await;
        connected.map(drop).map_err(|refused| started.err().unwrap_or(refused))
    }

    async fn launch(&self, settings: &[(&str, &str)]) -> Result<()> {
        self.launch_into(log_target::of(&self.node), settings).await
    }

    async fn launch_as_found(&self, log: PathBuf) -> Result<()> {
        self.launch_into(LogTarget::as_found(log), &[]).await
    }

    async fn stop(&self, mode: StopMode) -> Result<()> {
        if self.state().await? == ServerState::Stopped {
            return Ok(());
        }
        let mode = match mode {
            StopMode::Fast => "fast",
            StopMode::Immediate => "immediate",
        };
        self.ctl("stop").args(["-w", "-s", "-t", START_STOP_TIMEOUT_SECONDS, "-m", mode]).run().await?;
        Ok(())
    }

    async fn reload(&self) -> Result<()> {
        self.ctl("reload").arg("-s").run().await?;
        Ok(())
    }
}

/// A server that a Patroni is in charge of. pgleap may read its state, but only Patroni starts and stops it.
struct UnderPatroni {
    ctl: PgCtl,
}

impl UnderPatroni {
    fn refuse(&self, code: Code, action: &str) -> StepError {
        let Node { name, patroni, .. } = &self.ctl.node;
        let scope = patroni.as_ref().map(|patroni| patroni.scope.as_str()).unwrap_or_default();
        StepError::new(
            code,
            format!("cannot {action} the server of node {name} because it is managed by Patroni"),
        )
        .with_detail(format!("Patroni of cluster {scope} would revert the change."))
    }

    async fn started(&self) -> Result<()> {
        if self.state().await? == ServerState::Stopped {
            return Err(self.refuse(Code::ManagedByPatroni, "start").with_hint(format!(
                "Start Patroni on host {} (\"systemctl start patroni\"), then retry.",
                self.ctl.node.host
            )));
        }
        Ok(())
    }
}

#[async_trait]
impl ProcessManager for UnderPatroni {
    async fn state(&self) -> Result<ServerState> {
        self.ctl.state().await
    }

    async fn start(&self, _settings: &[(&str, &str)]) -> Result<()> {
        self.started().await
    }

    async fn launch(&self, _settings: &[(&str, &str)]) -> Result<()> {
        self.started().await
    }

    async fn launch_as_found(&self, _log: PathBuf) -> Result<()> {
        self.started().await
    }

    async fn stop(&self, _mode: StopMode) -> Result<()> {
        if self.state().await? == ServerState::Stopped {
            return Ok(());
        }
        Err(self.refuse(Code::NotDecommissioned, "stop").with_hint(format!(
            "Stop Patroni on host {} (\"systemctl stop patroni\"), which stops PostgreSQL, then retry. Stop the \
             standbys first and the primary last, or Patroni promotes a standby.",
            self.ctl.node.host
        )))
    }

    async fn reload(&self) -> Result<()> {
        self.ctl.reload().await
    }
}

/// Quotes a value for a shell, because `pg_ctl -o` passes its text to one (`pg_ctl.c`, start_postmaster).
fn shell_quoted(value: &str) -> String {
    format!("'{}'", value.replace('\'', r"'\''"))
}
