//! PgBouncer in front of a cluster.
//!
//! Several processes on one host share a TCP port through `so_reuseport`. Each process has its own
//! configuration, unix socket, log and pid file. The harness starts, kills and restarts them. It never uses
//! their consoles while pgleap does.
//!
//! Except for sizes, the settings are PgBouncer's defaults, with a minimum pool size, which most
//! installations set.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio_postgres::Config;

use super::base::Base;
use super::eventually::eventually;
use super::fleet_file::PoolerEntry;
use super::ports::Port;
use super::postgres::{APP, PASSWORD, Server};
use super::process::Process;
use crate::schema::WEIRD;

/// User of the admin console. PgBouncer accepts this user without a password over its unix socket, if the
/// caller runs as the same operating system user as PgBouncer (`admin_pre_login` in its `admin.c`).
pub const CONSOLE: &str = "pgbouncer";
/// Database entries of every pooler: name of the entry, and name of the database. The entries have plain
/// names, and one database has two entries.
pub const ENTRIES: [(&str, &str); 3] = [("shop", "shop"), ("weird", WEIRD), ("shop_too", "shop")];

const PID_FILE: &str = "pgbouncer.pid";

/// One process of PgBouncer.
#[derive(Debug)]
pub struct Pooler {
    /// Name of the pooler, unique in the fleet: the name of its host and a letter.
    pub name: String,
    /// Name of its host, which has an agent.
    pub host: String,
    /// Its own configuration file.
    pub config: PathBuf,
    /// Directory of its own unix socket.
    pub socket_dir: PathBuf,
    /// TCP port, which it shares with the other processes on its host.
    pub port: u16,
    program: PathBuf,
    process: Option<Process>,
}

/// Debian's PgBouncer.
pub const PGBOUNCER: &str = "/usr/sbin/pgbouncer";

/// All PgBouncer processes of one host.
#[derive(Debug)]
pub struct PoolerHost {
    /// Name of the host.
    pub name: String,
    /// The processes, which share one port.
    pub poolers: Vec<Pooler>,
    address: String,
    port: Port,
}

impl PoolerHost {
    /// Writes the configuration of `processes` poolers that connect to `server`, and starts them. With
    /// `included`, the poolers include one shared file of database entries; otherwise each pooler has its own
    /// entries.
    pub async fn make(
        base: &Base,
        name: &str,
        processes: usize,
        included: bool,
        server: &Server,
    ) -> Result<Self> {
        PoolerHost::make_with(base, name, processes, included, server, (PGBOUNCER.as_ref(), "")).await
    }

    /// As [`PoolerHost::make`], with another PgBouncer and more lines in `[pgbouncer]`.
    pub async fn make_with(
        base: &Base,
        name: &str,
        processes: usize,
        included: bool,
        server: &Server,
        (program, more): (&Path, &str),
    ) -> Result<Self> {
        let directory = base.make_dir(format!("{name}/pgbouncer"))?;
        let users = write_users(base, name, PASSWORD)?;
        let (port, address) = (base.port()?, base.network.address(name));
        let shared = directory.join("databases.ini");
        if included {
            base.user.write(&shared, &entries(server), 0o640)?;
        }
        let mut host = PoolerHost { name: name.to_owned(), poolers: Vec::new(), address, port };
        for letter in ('a'..='z').take(processes) {
            let own = directory.join(letter.to_string());
            base.user.make_dir(&own, 0o755)?;
            let config = own.join("pgbouncer.ini");
            let databases =
                if included { format!("%include {}\n", shared.display()) } else { entries(server) };
            let text = format!(
                "; {name}{letter}\n[databases]\n{databases}\n[pgbouncer]\nlisten_addr = {}\n\
                 listen_port = {}\nso_reuseport = 1\nunix_socket_dir = {}\npidfile = {}\n\
                 auth_type = scram-sha-256\nauth_file = {}\nadmin_users = {CONSOLE}\n\
                 pool_mode = transaction\nmax_client_conn = 200\ndefault_pool_size = 8\nmin_pool_size = 5\n\
                 log_connections = 0\nlog_disconnections = 0\nlog_stats = 0\n\
                 ignore_startup_parameters = extra_float_digits\nlogfile = {}\n{more}",
                host.address,
                host.port.number,
                own.display(),
                own.join(PID_FILE).display(),
                users.display(),
                log(base, &format!("{name}{letter}")).display(),
            );
            base.user.write(&config, &text, 0o640)?;
            let mut pooler = Pooler {
                name: format!("{name}{letter}"),
                host: name.to_owned(),
                config,
                socket_dir: own,
                port: host.port.number,
                program: program.to_owned(),
                process: None,
            };
            pooler.start(base).await?;
            host.poolers.push(pooler);
        }
        Ok(host)
    }

    /// Starts the processes again with the application's SCRAM secret, as this server has it, in place of its password.
    pub async fn use_secret_of(&mut self, base: &Base, server: &Server) -> Result<()> {
        let secret = format!("SELECT rolpassword FROM pg_authid WHERE rolname = '{APP}'");
        write_users(base, &self.name, &server.value("postgres", &secret).await?.context("no secret")?)?;
        for pooler in &mut self.poolers {
            pooler.kill();
            pooler.start(base).await?;
        }
        Ok(())
    }

    /// How the application connects to one of the entries.
    pub fn config(&self, entry: &str) -> Config {
        let mut config = Config::new();
        config.host(&self.address).port(self.port.number).user(APP).password(PASSWORD).dbname(entry);
        // While PgBouncer is paused, it finishes no login of a client whose pool is new. The timeout must be
        // longer than any pause.
        config.connect_timeout(Duration::from_secs(60)).application_name("pgleap-tests");
        config
    }
}

impl Pooler {
    /// Returns its entry in the fleet file, with more keys of `pgbouncer`.
    pub(super) fn entry(&self, more: String) -> PoolerEntry {
        PoolerEntry {
            name: self.name.clone(),
            host: self.host.clone(),
            config: self.config.display().to_string(),
            socket_dir: self.socket_dir.display().to_string(),
            port: self.port,
            user: CONSOLE.to_owned(),
            more,
        }
    }

    /// How the application connects to one of the entries of this very process. A TCP connection may reach any
    /// process of the host.
    pub fn config(&self, entry: &str) -> Config {
        let mut config = Config::new();
        config.host_path(&self.socket_dir).port(self.port).user(APP).password(PASSWORD).dbname(entry);
        config.connect_timeout(Duration::from_secs(60)).application_name("pgleap-tests");
        config
    }

    /// Starts the process, and waits until it accepts connections on its own socket.
    pub async fn start(&mut self, base: &Base) -> Result<()> {
        // A killed PgBouncer leaves this file, and refuses to start once another process has the same id.
        let pid_file = self.socket_dir.join(PID_FILE);
        if pid_file.exists() {
            std::fs::remove_file(pid_file)?;
        }
        let mut command = base.command_on(&self.host, &self.program);
        command.arg("--quiet").arg(&self.config);
        let log = log(base, &self.name).with_extension("out");
        let mut process = Process::start(&format!("pooler {}", self.name), command, log)
            .context("PgBouncer is missing: run `make setup`")?;
        let socket = self.socket_dir.join(format!(".s.PGSQL.{}", self.port));
        eventually(&format!("pooler {}", self.name), Duration::from_secs(20), || {
            let lives = process.check();
            let open = std::os::unix::net::UnixStream::connect(&socket).is_ok();
            async move {
                match lives {
                    Err(ended) => Ok(Some(Err(ended))),
                    Ok(()) => Ok(open.then_some(Ok(()))),
                }
            }
        })
        .await??;
        self.process = Some(process);
        Ok(())
    }

    /// Whether the process was started and has exited unexpectedly since.
    pub fn has_ended(&mut self) -> bool {
        self.process.as_mut().is_some_and(Process::has_ended)
    }

    /// Sends SIGKILL to the process. Its clients lose their connections.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill();
        }
    }

    /// Sends a signal to the process. After SIGSTOP the process still exists: the kernel accepts connections
    /// for it, but they get no response.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let process = self.process.as_ref().with_context(|| format!("{} is not running", self.name))?;
        Ok(kill(Pid::from_raw(i32::try_from(process.pid())?), signal)?)
    }

    /// Runs a command on the admin console, and returns the rows as `psql` prints them, with fields separated
    /// by `|`.
    pub async fn console(&self, base: &Base, psql: &Path, command: &str) -> Result<String> {
        let directory = self.socket_dir.to_string_lossy();
        let port = self.port.to_string();
        let arguments = ["-X", "-A", "-t", "-h", &directory, "-p", &port, "-U", CONSOLE, "-d", "pgbouncer"];
        base.run(psql, &[&arguments[..], &["-c", command]].concat()).await
    }

    /// Returns the TCP ports of the servers to which the pooler's entries point, according to the
    /// configuration that the pooler has loaded.
    pub async fn points_to(&self, base: &Base, psql: &Path) -> Result<Vec<u16>> {
        let shown = self.console(base, psql, "SHOW DATABASES").await?;
        let mut ports = Vec::new();
        for (entry, _) in ENTRIES {
            let line = shown.lines().find(|line| line.split('|').next() == Some(entry));
            let port = line.and_then(|line| line.split('|').nth(2)?.parse().ok());
            ports.push(port.with_context(|| format!("no entry {entry} in {}:\n{shown}", self.name))?);
        }
        ensure!(!ports.is_empty(), "{} has no entries", self.name);
        Ok(ports)
    }

    /// Returns the pooler's entries that are paused or disabled.
    pub async fn paused(&self, base: &Base, psql: &Path) -> Result<Vec<String>> {
        let shown = self.console(base, psql, "SHOW DATABASES").await?;
        // The last two columns are `paused` and `disabled`.
        let stands = |line: &str| {
            let mut columns = line.rsplit('|');
            Some((columns.next()?.to_owned(), columns.next()?.to_owned()))
        };
        let mut paused = Vec::new();
        for line in shown.lines() {
            let (disabled, paused_is) = stands(line).with_context(|| format!("SHOW DATABASES: {line}"))?;
            if disabled != "0" || paused_is != "0" {
                paused.push(line.split('|').next().unwrap_or_default().to_owned());
            }
        }
        Ok(paused)
    }
}

/// Writes the `auth_file` of a host's processes, and returns its path.
fn write_users(base: &Base, host: &str, password: &str) -> Result<PathBuf> {
    let users = base.join(host).join("pgbouncer/users.txt");
    let quoted = |text: &str| format!("\"{}\"", text.replace('"', "\"\""));
    let line = |(user, password)| format!("{} {}\n", quoted(user), quoted(password));
    let text = [(APP, password), (CONSOLE, "of no use over TCP")].map(line).concat();
    base.user.write(&users, &text, 0o600).map(|()| users)
}

fn log(base: &Base, pooler: &str) -> PathBuf {
    base.join("log").join(format!("pgbouncer-{pooler}.log"))
}

/// Returns the database entries that point to the server.
fn entries(server: &Server) -> String {
    let entry = |(name, database): &(&str, &str)| {
        let database = database.replace('\'', "''");
        format!("{name} = host={} port={} dbname='{database}'\n", server.address, server.port)
    };
    ENTRIES.iter().map(entry).collect()
}
