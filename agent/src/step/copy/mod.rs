//! The steps that create the new primary by logical copy, and the server that they share.

pub(super) mod archive;
mod check_conversion;
mod init;
mod remote;
mod rows;
mod schema;

use std::path::{Path, PathBuf};
use std::time::Duration;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::node::Node;
use pgleap_proto::step::{DatabaseSlot, LogicalCopy, Output};
use pgleap_proto::traffic::{Cluster, Leader};

pub use check_conversion::CheckConversionStep;
pub use init::InitCopyStep;
pub use remote::{ClaimStep, RemoteSchemaStep};
pub use rows::CopyRowsStep;
pub use schema::CopySchemaStep;

use super::Probe;
use crate::replication::copy::source::Source;
use pgleap_host::fence::schedulers;
use pgleap_host::pg::ctl::{self, StopMode};
use pgleap_host::pg::marker;
use pgleap_host::upgrade::marker::{Marker, Stage};
use pgleap_host::upgrade::wal_dir;
use pgleap_postgres::sql;
use pgleap_system::context::Context;
use pgleap_system::error::retry::Failures;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};
use pgleap_system::wait::Wait;
use pgleap_system::{machine, mounts};

const RETRY_DELAY: Duration = Duration::from_secs(2);
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// On the command line, so that they end with the server. None of them endangers the data in a crash.
const SETTINGS: [(&str, &str); 12] = [
    ("listen_addresses", ""),
    ("unix_socket_permissions", "0700"),
    ("wal_level", "minimal"),
    ("max_wal_senders", "0"),
    ("archive_mode", "off"),
    ("synchronous_standby_names", ""),
    ("checkpoint_timeout", "30min"),
    // All tables are subscribed in one transaction.
    ("max_locks_per_transaction", "2048"),
    // Each wave restarts an apply worker, and waits for its feedback.
    ("wal_retrieve_retry_interval", "500ms"),
    ("wal_receiver_status_interval", "1s"),
    ("temp_file_limit", "-1"),
    ("log_statement", "none"),
];

#[derive(Clone, Copy)]
enum Mode {
    Normal,
    BinaryUpgrade,
}

/// A request, with its required fields.
struct Request<'a> {
    cx: &'a Context,
    params: &'a LogicalCopy,
    node: &'a Node,
    cluster: &'a Cluster,
    primary: &'a Leader,
    data_dir: &'a Path,
}

impl<'a> Request<'a> {
    fn of(cx: &'a Context, params: &'a LogicalCopy) -> Result<Request<'a>> {
        let (node, cluster) = (required(&params.node, "node")?, required(&params.cluster, "cluster")?);
        Ok(Request {
            cx,
            params,
            node,
            cluster,
            primary: required(&cluster.old_leader, "old_leader")?,
            data_dir: if node.is_remote() { Path::new("") } else { cx.confine(&node.data_dir)? },
        })
    }

    fn slots(&self) -> Vec<DatabaseSlot> {
        self.cluster
            .databases
            .iter()
            .map(|one| DatabaseSlot {
                database: one.database.clone(),
                slot: one.forward_slot.clone(),
                lsn: 0,
            })
            .collect()
    }

    /// For calls about the whole server.
    async fn connect(&self, at: &Leader) -> Result<Source> {
        Source::connect(at, self.cluster.databases.first().map_or("", |one| &one.database), &self.cx.tls)
            .await
    }

    /// The file with the amount to copy of each database.
    fn amounts_file(&self) -> PathBuf {
        self.data_dir.join("pgleap.amounts")
    }

    /// The step is done unless the directory is in one of these stages.
    fn probe(&self, unfinished: &[Stage]) -> Result<Probe> {
        let stage = Marker::read(self.data_dir)?
            .filter(|marker| marker.operation == self.cx.operation)
            .and_then(|marker| marker.stage);
        Ok(if stage.is_none_or(|stage| unfinished.contains(&stage)) {
            Probe::Ready
        } else {
            Probe::Done(Output::default())
        })
    }

    fn advance(&self, stage: Stage) -> Result<()> {
        Marker::own(self.data_dir, &self.cx.operation)?.advance(self.data_dir, stage)
    }

    /// Starts the server for the load, and ends the sessions of an earlier attempt.
    async fn start(&self) -> Result<()> {
        self.start_in(Mode::Normal).await
    }

    async fn restart_in(&self, mode: Mode) -> Result<()> {
        Marker::own(self.data_dir, &self.cx.operation)?;
        ctl::manager(self.node).stop(StopMode::Fast).await?;
        self.start_in(mode).await
    }

    async fn start_in(&self, mode: Mode) -> Result<()> {
        Marker::own(self.data_dir, &self.cx.operation)?;
        if let Some(scheduler) = schedulers::configured_in(self.node).await? {
            return Err(StepError::new(
                Code::SchedulerConfigured,
                format!(
                    "cannot start node {} because {} is configured to run jobs",
                    self.node.name,
                    scheduler.library()
                ),
            ));
        }
        let memory = format!(
            "{}MB",
            ((machine::memory()?.available >> 20) / 8 / u64::from(self.params.jobs.max(1))).clamp(64, 2047)
        );
        let wal = format!(
            "{}MB",
            mounts::space(self.data_dir).await.map_or(0, |space| (space.free >> 20) / 50).clamp(2048, 65536)
        );
        let mut settings =
            [&SETTINGS[..], &[("maintenance_work_mem", &memory), ("max_wal_size", &wal)]].concat();
        settings.extend(
            PgVersion(self.node.major).has(Feature::WalSummaries).then_some(("summarize_wal", "off")),
        );
        wal_dir::link(&self.cx.config, self.node).await?;
        match mode {
            Mode::Normal => ctl::manager(self.node).start(&settings).await?,
            Mode::BinaryUpgrade => ctl::start_for_binary_upgrade(self.node, &settings).await?,
        }

        let (session, wait) = (sql::connect_any(self.node).await?, Wait::of(DISCONNECT_TIMEOUT));
        let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
            WHERE application_name = 'pgleap' AND pid <> pg_backend_pid() AND xact_start IS NOT NULL";
        while session
            .execute(terminate, &[])
            .await
            .with_context(|| "could not end the sessions of an earlier attempt")?
            > 0
        {
            if !wait.again().await {
                return Err(StepError::new(
                    Code::CopyInterrupted,
                    "the sessions of an earlier attempt do not end",
                ));
            }
        }
        Ok(())
    }

    /// Stops the server for an undo, which discards its data.
    async fn kill(&self) -> Result<()> {
        if marker::made_by_operation(self.cx, self.data_dir)? {
            ctl::manager(self.node).stop(StopMode::Immediate).await?;
        }
        Ok(())
    }

    /// Repeats the work until the agents, the servers and the network are back.
    async fn persist<T, F: Future<Output = Result<T>>>(&self, attempt: impl Fn() -> F) -> Result<T> {
        let (mut failures, mut last) = (Failures::default(), String::new());
        loop {
            let error = match Box::pin(attempt()).await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            if !failures.allow_retry(&error) || !error.is_transient() && error.is(Code::CopyFailed) {
                return Err(error.or_code(Code::CopyFailed));
            }
            if std::mem::replace(&mut last, error.message.clone()) != last {
                self.cx.report.log("pgleap", format!("the copy was interrupted: {last}"));
            }
            self.cx.report.delayed(0, 0, "", error);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
