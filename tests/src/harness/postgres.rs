//! One PostgreSQL server of the harness: its binaries, directories, port and connections.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgleap_common::pg_version::{Feature, PgVersion, Substitute, substitute};
pub use pgleap_common::quote::{ident, literal};
use tokio_postgres::{Client, Config, NoTls};

use super::base::Base;
use super::eventually::eventually;
use super::reap::postmaster;

/// Superuser of the clusters that the harness creates, unless one is [managed](super::managed).
pub const SUPERUSER: &str = "postgres";
/// Ordinary role that owns the scenarios' tables and writes the load.
pub const APP: &str = "app";
/// Role with which nodes connect to each other over TCP, for streaming, logical replication and schema dumps.
pub const REPLICATOR: &str = "replicator";
/// Password of the roles. It is valid only while a test runs, and only inside the fleet's network.
pub const PASSWORD: &str = "s3cret, with \\ and '";
/// [`PASSWORD`] for `CREATE ROLE`. Tests log in all the time, so theirs is hashed with 16 rounds. Benchmarks, which are
/// optimised, have the usual 4096.
pub(super) const ROLE_PASSWORD: &str = if cfg!(debug_assertions) {
    "SCRAM-SHA-256$16:cGdsZWFwLXRlc3RzLTAwMA==$BiDXU1k44h6SwNV+MVvpQE7KgZ7j3TDy9/kip4vecJA=:+pQE6U+sfHqhq344EHp7HLnO3M8/Jf638fN9gNpjhkU="
} else {
    PASSWORD
};

/// Stands in for the catalogs that 9.6 lacks, with the columns that the harness reads.
const NO_ROWS: &str = "SELECT 0::oid AS oid, name '' AS pubname, name '' AS subname, name '' AS subslotname, \
    0 AS line_number, text '' AS auth_method WHERE false";

/// A data directory, and how to connect to its server. `pg_ctl` of the server's own binaries starts and stops
/// it.
#[derive(Debug, Clone)]
pub struct Server {
    /// Name of the node.
    pub name: String,
    /// `bin` directory of its PostgreSQL version.
    pub bin_dir: PathBuf,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// Directory of its unix socket.
    pub socket_dir: PathBuf,
    /// Address of its host.
    pub address: String,
    /// Its TCP port.
    pub port: u16,
    /// The role with which tests prepare and judge it.
    pub superuser: &'static str,
}

impl Server {
    /// How a superuser connects over the socket.
    pub fn config(&self, database: &str) -> Config {
        self.config_as(self.superuser, database)
    }

    /// How a role connects over the socket.
    pub fn config_as(&self, role: &str, database: &str) -> Config {
        let mut config = Config::new();
        config.host_path(&self.socket_dir).port(self.port).user(role).dbname(database);
        config.connect_timeout(Duration::from_secs(10)).application_name("pgleap-tests");
        config
    }

    /// How the application connects over TCP without a pooler.
    pub fn direct(&self, database: &str) -> Config {
        let mut config = Config::new();
        config.host(&self.address).port(self.port).user(APP).password(PASSWORD).dbname(database);
        config.connect_timeout(Duration::from_secs(10)).application_name("pgleap-tests-direct");
        config
    }

    /// Connects as superuser over the socket.
    pub async fn connect(&self, database: &str) -> Result<Client> {
        connect(&self.config(database)).await.with_context(|| format!("connecting to {}", self.name))
    }

    /// Runs statements as superuser.
    pub async fn execute(&self, database: &str, sql: &str) -> Result<()> {
        let client = self.connect(database).await?;
        client.batch_execute(sql).await.with_context(|| format!("on {}: {}", self.name, first_line(sql)))
    }

    /// Whether its binaries are those of 9.6, the only version with this program.
    pub fn runs_9_6(&self) -> bool {
        self.bin_dir.join("pg_resetxlog").exists()
    }

    /// Translates a query for 9.6, if the data directory has that version.
    pub fn adapt(&self, sql: &str) -> String {
        let version = std::fs::read_to_string(self.data_dir.join("PG_VERSION")).unwrap_or_default();
        let Some(version) = PgVersion::parse(&version).filter(|version| version.needs_pglogical()) else {
            return sql.to_owned();
        };
        substitute(sql, |name| match name {
            "pg_hba_file_rules" | "pg_publication" | "pg_publication_rel" | "pg_subscription" => {
                Some(Substitute::Query(NO_ROWS.into()))
            }
            _ => version.substitute(name),
        })
    }

    /// Returns the first column of the first row as text. `None` if there is no row or the value is NULL.
    pub async fn value(&self, database: &str, sql: &str) -> Result<Option<String>> {
        let client = self.connect(database).await?;
        let answers = client
            .simple_query(&self.adapt(sql))
            .await
            .with_context(|| format!("on {}: {sql}", self.name))?;
        Ok(answers.iter().find_map(|answer| match answer {
            tokio_postgres::SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        }))
    }

    /// Starts the server, and waits until it accepts connections.
    pub async fn start(&self, base: &Base) -> Result<()> {
        self.start_with(base, "").await
    }

    /// Starts the server with options on its command line.
    pub async fn start_with(&self, base: &Base, options: &str) -> Result<()> {
        self.start_preloading(base, options, None).await
    }

    /// As [`Server::start_with`], and with a library in `LD_PRELOAD`.
    pub async fn start_preloading(&self, base: &Base, options: &str, library: Option<&Path>) -> Result<()> {
        // Their shared memory would prevent the start.
        eventually("the children of a killed postmaster to exit", Duration::from_secs(30), || async {
            Ok((self.is_running() || !has_processes(&self.data_dir)).then_some(()))
        })
        .await?;
        let log = base.join("log").join(format!("postgres-{}.log", self.name));
        // The server inherits its output descriptors from `pg_ctl`. They must be files: a pipe would stay
        // open as long as the server runs.
        let output = log.with_extension("out");
        let file = std::fs::File::create(&output)?;
        base.user.own(&output)?;
        let mut command = base.command_on(&self.name, self.bin_dir.join("pg_ctl"));
        command.args(["start", "-w", "-s", "-t", "60", "-D"]).arg(&self.data_dir).arg("-l").arg(&log);
        command.args(["-o", options]).envs(library.map(|library| ("LD_PRELOAD", library)));
        command.stdin(std::process::Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let status = tokio::process::Command::from(command).status().await?;
        if !status.success() {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let output = std::fs::read_to_string(&output).unwrap_or_default();
            let tail: Vec<&str> = text.lines().rev().take(15).collect();
            let tail: Vec<&str> = tail.into_iter().rev().collect();
            anyhow::bail!("{} did not start: {output}\n{}", self.name, tail.join("\n"));
        }
        Ok(())
    }

    /// Stops the server with a fast shutdown. Does nothing if it does not run.
    pub async fn stop(&self, base: &Base) -> Result<()> {
        self.shut_down(base, "fast").await
    }

    /// Stops the server without a checkpoint, so that its next start is a crash recovery.
    pub async fn stop_immediately(&self, base: &Base) -> Result<()> {
        self.shut_down(base, "immediate").await
    }

    async fn shut_down(&self, base: &Base, mode: &str) -> Result<()> {
        if postmaster(&self.data_dir).is_some() {
            let data_dir = self.data_dir.to_string_lossy();
            let arguments = ["stop", "-w", "-s", "-m", mode, "-t", "60", "-D", data_dir.as_ref()];
            base.run(self.bin_dir.join("pg_ctl"), &arguments).await?;
        }
        Ok(())
    }

    /// Whether a server runs in the data directory.
    pub fn is_running(&self) -> bool {
        postmaster(&self.data_dir).is_some()
    }

    /// Sends a signal to the postmaster alone. After SIGSTOP, sessions continue, and new connections hang.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill(Pid::from_raw(postmaster(&self.data_dir).context("no postmaster")?), signal)?)
    }

    /// Sends a signal to the postmaster, and then to its children.
    pub fn signal_all(&self, signal: Signal) -> Result<()> {
        self.signal(signal)?;
        let pid = postmaster(&self.data_dir).context("no postmaster")?;
        for child in std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?.split_whitespace() {
            // It may have exited meanwhile.
            let _ = kill(Pid::from_raw(child.parse()?), signal);
        }
        Ok(())
    }

    /// Sends SIGKILL to the postmaster, which looks like a machine failure. Its children exit soon after it.
    pub async fn kill(&self) -> Result<()> {
        let Some(pid) = postmaster(&self.data_dir) else { return Ok(()) };
        kill(Pid::from_raw(pid), Signal::SIGKILL)?;
        eventually("the end of a killed postmaster", Duration::from_secs(30), || async {
            Ok((!Path::new(&format!("/proc/{pid}")).exists()).then_some(()))
        })
        .await
    }

    /// Waits until this standby has replayed everything that the primary has written to its WAL by now. That
    /// excludes asynchronous commits that are visible on the primary but not written yet.
    pub async fn catch_up(&self, primary: &Server) -> Result<()> {
        let mark = primary.value("postgres", "SELECT pg_current_wal_lsn()").await?.unwrap_or_default();
        let sql = format!("SELECT 1 WHERE pg_last_wal_replay_lsn() >= '{mark}'");
        eventually(&format!("{} to replay {mark}", self.name), Duration::from_secs(60), || {
            self.value("postgres", &sql)
        })
        .await?;
        Ok(())
    }
}

/// Whether any process of a server is left. Each has a session of its own, but all work in the data directory.
fn has_processes(data_dir: &Path) -> bool {
    let (Ok(processes), Ok(data_dir)) = (std::fs::read_dir("/proc"), data_dir.canonicalize()) else {
        return false;
    };
    processes
        .flatten()
        .any(|entry| std::fs::read_link(entry.path().join("cwd")).is_ok_and(|cwd| cwd == data_dir))
}

/// Connects to a server. The connection ends when the client is dropped.
pub async fn connect(config: &Config) -> Result<Client, tokio_postgres::Error> {
    let (client, connection) = config.connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

fn first_line(sql: &str) -> &str {
    sql.trim().lines().next().unwrap_or_default()
}

/// Creates tables. On a server without generated columns or keys of partitioned tables, these are ordinary ones. On
/// 9.6, identity columns are serial, and tables without a key get one, which pglogical needs.
pub async fn create_tables(client: &Client, sql: &str) -> Result<()> {
    let version = PgVersion::parse(client.query_one("SHOW server_version", &[]).await?.get(0));
    let mut sql = sql.to_owned();
    if version.is_some_and(PgVersion::needs_pglogical) {
        sql = sql
            .replace("bigint GENERATED BY DEFAULT AS IDENTITY", "bigserial")
            .replace("REPLICA IDENTITY FULL", "ADD row_id bigserial PRIMARY KEY");
    }
    while version.is_some_and(|version| !version.has(Feature::GeneratedColumns))
        && let Some((before, rest)) = sql.split_once("GENERATED ALWAYS AS (")
    {
        sql = format!("{before}{}", rest.split_once(") STORED").context("a generated column")?.1);
    }
    if version.is_some_and(|version| !version.has(Feature::PartitionedKeys)) {
        let statements = sql.split(';').filter(|statement| !statement.contains(" PARTITION OF "));
        sql = Vec::from_iter(statements.filter_map(|statement| statement.split("PARTITION BY ").next()))
            .join(";");
    }
    Ok(client.batch_execute(&sql).await?)
}
