//! A temporary cluster of the new major, in binary-upgrade mode, which only the agent can connect to.
//!
//! Each operation and node has one fixed directory. So the next run finds and removes what a killed run has
//! left.

use std::path::PathBuf;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::node::Node;
use pgleap_system::context::Context;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::program::Program;

use super::{new_dir, socket_dir};
use crate::pg::ctl::{self, StopMode};
use crate::pg::preload;
use crate::pg::program;

/// Port within its private socket directory. The server listens on no address.
const PORT: u32 = 50432;
/// Purpose of its socket directory.
const SOCKET_PURPOSE: &str = "rehearsal";

/// The cluster, running or not.
#[derive(Debug, Clone)]
pub struct Scratch {
    /// The cluster as a node, for programs and sessions.
    pub node: Node,
    /// The directory of everything: the data directory and the dumps.
    pub directory: PathBuf,
}

impl Scratch {
    /// Describes the cluster without creating it. Creates only the socket directory.
    pub fn of(cx: &Context, node: &Node, install_user: &str) -> Result<Scratch> {
        let operation = if cx.operation.is_empty() { "check" } else { &cx.operation };
        let plain = |c: char| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '_' };
        let name: String = format!("{operation}-{}", node.name).chars().map(plain).collect();
        let directory = cx.config.state_dir.join("rehearsal").join(name);
        let sockets = socket_dir::make(cx, SOCKET_PURPOSE)?;
        Ok(Scratch {
            node: Node {
                name: format!("rehearsal of {}", node.name),
                address: String::new(),
                port: PORT,
                socket_dir: sockets.to_string_lossy().into_owned(),
                data_dir: directory.join("data").to_string_lossy().into_owned(),
                superuser: install_user.to_owned(),
                config_file: String::new(),
                ..node.clone()
            },
            directory,
        })
    }

    /// Creates its directory, after it has removed what an earlier run left.
    pub async fn prepare(&self, cx: &Context) -> Result<()> {
        self.remove(cx).await?;
        pgleap_system::durable::private_directory(&self.directory)
            .with_context(|| format!("could not access \"{}\"", self.directory.display()))?;
        socket_dir::make(cx, SOCKET_PURPOSE).map(drop)
    }

    /// Creates the cluster in its empty directory.
    pub async fn make(&self, cx: &Context, encoding: &str) -> Result<()> {
        let initdb = program(&self.node, "initdb").args(["-D", &self.node.data_dir]);
        let initdb = initdb.arg(format!("--username={}", self.node.superuser));
        let initdb = initdb.args(["--no-locale", "--encoding", encoding, "--no-sync", "--auth=trust"]);
        let initdb = initdb.args(
            (PgVersion(self.node.major).has(Feature::ChecksumsByDefault)).then_some("--no-data-checksums"),
        );
        // Runs as a job: if it outlives its agent, it has to be terminated before its directory is created
        // again.
        cx.jobs.run("initdb", &initdb).await
    }

    /// Starts the cluster with these libraries, as `pg_upgrade` starts the new server (`start_postmaster`,
    /// pg_upgrade/server.c).
    pub async fn start(&self, cx: &Context, libraries: &str) -> Result<()> {
        preload::check(&self.node, self.data_dir(), libraries).await?;
        self.start_with(libraries, "-b").await?;
        cx.report.log("pgleap", format!("started a PostgreSQL {} scratch cluster", self.node.major));
        Ok(())
    }

    /// Leaves binary-upgrade mode, in which only a dump can create types and relations.
    pub async fn restart_normally(&self, libraries: &str) -> Result<()> {
        ctl::manager(&self.node).stop(StopMode::Fast).await?;
        self.start_with(libraries, "-c autovacuum=off -c max_worker_processes=0").await
    }

    /// Starts the cluster for a plain dump, which is restored in one transaction.
    pub async fn start_normally(&self, libraries: &str) -> Result<()> {
        preload::check(&self.node, self.data_dir(), libraries).await?;
        self.start_with(
            libraries,
            "-c autovacuum=off -c max_worker_processes=0 -c max_locks_per_transaction=2048",
        )
        .await
    }

    async fn start_with(&self, libraries: &str, options: &str) -> Result<()> {
        let log = self.directory.join("server.log");
        let settings = [
            ("listen_addresses", ""),
            ("unix_socket_directories", &self.node.socket_dir),
            ("unix_socket_permissions", "0700"),
            ("port", &PORT.to_string()),
            ("fsync", "off"),
            ("synchronous_commit", "off"),
            ("full_page_writes", "off"),
            ("max_wal_size", "128MB"),
            ("wal_init_zero", "off"),
            ("track_counts", "off"),
            ("track_activities", "off"),
            ("update_process_title", "off"),
            ("shared_preload_libraries", libraries),
            ("cron.launch_active_jobs", "off"),
        ];
        let mut options = options.to_owned();
        for (name, value) in settings {
            options.push_str(&format!(" -c {name}='{}'", value.replace('\'', r"'\''")));
        }
        let start = program(&self.node, "pg_ctl").args(["start", "-w", "-s", "-D", &self.node.data_dir]);
        let start = start.args(["-l", &log.to_string_lossy(), "-o", &options]);
        // Otherwise glibc gives memory back to the kernel after one statement, and asks for it again in the
        // next.
        let start = start.env("MALLOC_TOP_PAD_", "16777216");
        start.run().await.map_err(|error| {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            error.with_evidence(text.lines())
        })?;
        Ok(())
    }

    /// A client program that connects to the cluster. Restored defaults of roles and databases do not keep it
    /// from writing.
    pub fn client(&self, name: &str) -> Program {
        let options = format!("{} -c default_transaction_read_only=off", pgleap_postgres::PROGRAM_OPTIONS);
        program(&self.node, name).env("PGOPTIONS", options).args([
            "-h",
            &self.node.socket_dir,
            "-p",
            &PORT.to_string(),
            "-U",
            &self.node.superuser,
        ])
    }

    /// Stops and removes the cluster in whatever state it is, with every job that an earlier run of the step
    /// has left.
    pub async fn remove(&self, cx: &Context) -> Result<()> {
        self.empty(cx).await?;
        new_dir::remove_tree(&self.directory, Evidence::Scratch)?;
        socket_dir::remove(cx, SOCKET_PURPOSE);
        Ok(())
    }

    /// As [`Scratch::remove`], but keeps the dumps, so that the cluster can be recreated.
    pub async fn empty(&self, cx: &Context) -> Result<()> {
        cx.jobs.stop_all().await?;
        ctl::manager(&self.node).stop(StopMode::Immediate).await?;
        new_dir::remove_tree(self.data_dir(), Evidence::Scratch)
    }

    fn data_dir(&self) -> &std::path::Path {
        std::path::Path::new(&self.node.data_dir)
    }
}
