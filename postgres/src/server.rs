//! A server is reached by SQL. Its files and server programs are available only if it runs on this host.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use pgleap_common::pg_version::PgVersion;
use pgleap_common::statements::event_triggers::quiet_login;
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, StepError};
use pgleap_system::program::Program;

use crate::connector::Connector;
use crate::sql::Session;

/// Distinguishes the servers that one process works with.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServerId(pub String);

/// One PostgreSQL server.
#[async_trait]
pub trait Server: Sync {
    /// It stays the same when the server restarts.
    fn id(&self) -> ServerId;

    /// Connects to one database, with an empty `search_path`.
    async fn connect(&self, database: &str) -> Result<Session>;

    /// Fails for a server that only SQL can reach.
    fn local_host(&self) -> Result<LocalHost<'_>> {
        Err(not_local(&self.id()))
    }
}

fn not_local(server: &ServerId) -> StepError {
    StepError::unspecified(format!("the files of the server at {} are not on this host", server.0))
}

#[async_trait]
impl Server for Node {
    fn id(&self) -> ServerId {
        ServerId(if self.is_remote() {
            format!("{}:{}", self.address, self.port)
        } else {
            self.data_dir.clone()
        })
    }

    async fn connect(&self, database: &str) -> Result<Session> {
        Connector::new(self, database)?.session().await
    }

    fn local_host(&self) -> Result<LocalHost<'_>> {
        if self.is_remote() { Err(not_local(&self.id())) } else { Ok(LocalHost(self)) }
    }
}

/// The files, socket and programs of a server on this host.
#[derive(Debug, Clone, Copy)]
pub struct LocalHost<'a>(&'a Node);

impl<'a> LocalHost<'a> {
    /// For work that exists only for local servers, such as `pg_upgrade`. Other code calls [`Server::local_host`].
    pub fn of(node: &'a Node) -> LocalHost<'a> {
        LocalHost(node)
    }

    /// The data directory.
    pub fn data_dir(self) -> &'a Path {
        Path::new(&self.0.data_dir)
    }

    /// The directory of the WAL. It may be a link to another file system.
    pub fn wal_dir(self) -> PathBuf {
        LocalHost::wal_dir_in(self.data_dir())
    }

    /// As [`LocalHost::wal_dir`], for any data directory. PostgreSQL 9.6 has another name for it.
    pub fn wal_dir_in(data_dir: &Path) -> PathBuf {
        let [wal, xlog] = ["pg_wal", "pg_xlog"].map(|name| data_dir.join(name));
        if wal.symlink_metadata().is_err() && xlog.symlink_metadata().is_ok() { xlog } else { wal }
    }

    pub(crate) fn socket_dir(self) -> &'a Path {
        Path::new(&self.0.socket_dir)
    }

    /// The port to connect to. A stopped node that exchanges its port has 0, because the other server may use either.
    pub fn port(self) -> u32 {
        let running = || {
            let directory = std::fs::canonicalize(&self.0.data_dir).ok()?;
            let text = std::fs::read_to_string(directory.join("postmaster.pid")).ok()?;
            let [pid, _, _, port, ..] = Vec::from_iter(text.lines())[..] else { return None };
            std::fs::read_link(format!("/proc/{pid}/cwd"))
                .ok()
                .filter(|cwd| *cwd == directory)
                .and(port.parse().ok())
        };
        if self.0.swaps_port { running().unwrap_or(0) } else { self.0.port }
    }

    /// A program of the node's binaries, with the node's environment.
    pub fn program(self, name: &str) -> Program {
        client_program(self.0, name)
    }
}

/// `PGOPTIONS` that override the defaults of the role and of the database, whose owner may have chosen them. A standby
/// refuses serializable transactions.
pub const PROGRAM_OPTIONS: &str =
    r"-c role=none -c statement_timeout=0 -c lock_timeout=0 -c default_transaction_isolation=read\ committed";

/// A client program of any node, such as `psql`, with the node's environment.
pub fn client_program(node: &Node, name: &str) -> Program {
    let mut program = Program::new(Path::new(&node.bin_dir).join(name));
    program.ordered = true;
    program.env.extend(node.environment.iter().map(|(k, v)| (k.clone(), v.clone())));
    program
}

/// Dumps a database of any node in the custom format, without its subscriptions.
pub fn pg_dump(node: &Node, database: &str) -> Program {
    let options = format!("{PROGRAM_OPTIONS} -c standard_conforming_strings=on");
    let program = client_program(node, "pg_dump")
        .arg("--format=custom")
        .args((!PgVersion(node.major).needs_pglogical()).then_some("--no-subscriptions"))
        .args(["--quote-all-identifiers", "-w", "-U", &node.superuser])
        // As an argument, a name could be a connection string. The owner controls the database's settings.
        .env("PGDATABASE", database);
    match node.remote_login() {
        None => program
            .args(["-h", &node.socket_dir, "-p", &LocalHost::of(node).port().to_string()])
            .env("PGOPTIONS", format!("{options} {}", quiet_login(node.major))),
        Some(login) => program
            .args(["-h", &login.host, "-p", &login.port.to_string()])
            .env("PGPASSFILE", login.passfile)
            .env("PGSSLMODE", login.sslmode)
            .env("PGSSLROOTCERT", login.sslrootcert)
            .env("PGCONNECT_TIMEOUT", "10")
            .env("PGAPPNAME", "pgleap")
            .env("PGOPTIONS", options),
    }
}
