//! StartLeader: starts the new primary and checks it: it has the right major, is not in recovery, and every
//! database is open.
//!
//! In a move, the new primary is the promoted seed, and gets the settings of a subscriber. After an upgrade,
//! old and new files share inodes. From the new server's first start on, their content does not match what
//! the old server knows. So the ownership file records the start beforehand, and nothing starts the old
//! server after that.

use std::path::Path;

use async_trait::async_trait;
use pgleap_host::fence::{self, early_guard, schedulers};
use pgleap_host::pg::ctl::{self, ServerState, StopMode};
use pgleap_host::pg::{marker, startup};
use pgleap_host::upgrade::marker::{Marker, Stage};
use pgleap_host::upgrade::{durability, moved, wal_dir};
use pgleap_postgres::sql;
use pgleap_proto::step::{Output, StartLeader};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use crate::step::{Probe, Step};

/// See [`StartLeader`].
pub struct StartLeaderStep(pub StartLeader);

#[async_trait]
impl Step for StartLeaderStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let node = required(&self.0.node, "node")?;
        let data_dir = cx.confine(&node.data_dir)?;
        if self.0.moved.is_some() {
            self.check_promoted(data_dir)?;
        } else {
            let marker = Marker::own(data_dir, &cx.operation)?;
            if !matches!(marker.stage, Some(Stage::Upgraded | Stage::Started)) {
                return Err(StepError::new(
                    Code::NotUpgraded,
                    format!(
                        "cannot start node {} on host {} because \"{}\" has not been upgraded",
                        node.name, node.host, node.data_dir
                    ),
                )
                .with_detail(format!("Its stage is {:?}.", marker.stage))
                .with_hint("Cancel the operation and start a new one."));
            }
        }
        Ok(match ctl::manager(node).state().await? {
            ServerState::Running { .. } if fence::state(node).await?.writable().is_none() => {
                Probe::Done(self.verify(cx).await?)
            }
            _ => Probe::Ready,
        })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let node = required(&self.0.node, "node")?;
        let data_dir = cx.confine(&node.data_dir)?;
        if let Some(moved) = &self.0.moved {
            moved::write(cx, node, moved).await?;
        }
        durability::write(cx, node, self.0.durability.as_ref())?;
        if let Some(scheduler) = schedulers::configured_in(node).await? {
            return Err(StepError::new(
                Code::SchedulerConfigured,
                format!(
                    "cannot start node {} because {} is configured to run jobs",
                    node.name,
                    scheduler.library()
                ),
            )
            .with_detail("The jobs would write to the subscriber.")
            .with_hint(
                "Disable the jobs in its configuration files (cron.launch_active_jobs = off, \
                     pg_partman_bgw.dbname = ''), then retry.",
            ));
        }
        if self.0.moved.is_none() {
            Marker::own(data_dir, &cx.operation)?.advance(data_dir, Stage::Started)?;
        }
        wal_dir::link(&cx.config, node).await?;
        ctl::manager(node).start(&[]).await?;
        durability::apply(cx, node, self.0.durability.as_ref()).await?;
        // The fence's second lock is in the catalogs, so it needs a running server.
        fence::close_databases(node, &cx.operation).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let node = required(&self.0.node, "node")?;
        let context = || format!("could not check the upgraded node {}", node.name);
        let session = startup::connect(node).await?;
        let row = session
            .query_one(
                "SELECT pg_catalog.pg_is_in_recovery() AS standby,
                        pg_catalog.current_setting('server_version_num')::int / 10000 AS major,
                        pg_catalog.current_setting('data_directory') AS data_directory,
                        pg_catalog.current_setting('archive_mode') AS archive_mode,
                        pg_catalog.current_setting('archive_command') AS archive_command,
                        pg_catalog.current_setting('max_logical_replication_workers') AS workers,
                        (SELECT pg_catalog.array_agg(datname::text) FROM pg_catalog.pg_database \
                          WHERE datallowconn) AS databases",
                &[],
            )
            .await
            .with_context(context)?;
        let (standby, major): (bool, i32) =
            (row.try_get("standby").with_context(context)?, row.try_get("major").with_context(context)?);
        let directory: String = row.try_get("data_directory").with_context(context)?;
        let same = std::fs::canonicalize(&directory).ok() == std::fs::canonicalize(&node.data_dir).ok();
        if standby || u32::try_from(major).ok() != Some(node.major) || !same {
            let role = if standby { "standby" } else { "primary" };
            return Err(StepError::new(
                Code::PortInUse,
                format!(
                    "the server on port {} in \"{}\" on host {} is not the upgraded primary {}",
                    node.port, node.socket_dir, node.host, node.name
                ),
            )
            .with_detail(format!("It is a PostgreSQL {major} {role} with data directory \"{directory}\"."))
            .with_hint("If no cluster or operation needs that server, stop it, then retry."));
        }
        let (archives, workers): (String, String) = (
            row.try_get("archive_mode").with_context(context)?,
            row.try_get("workers").with_context(context)?,
        );
        let has_archive = self.0.durability.as_ref().is_some_and(|wanted| !wanted.archive.is_empty());
        // A server that was started outside of pgleap has the old cluster's command.
        let own_archive = has_archive && {
            let command: String = row.try_get("archive_command").with_context(context)?;
            cx.config.archive.iter().any(|archive| archive.command == command)
        };
        if self.0.moved.is_some() && (archives != "off" && !own_archive || workers == "0") {
            return Err(StepError::new(
                Code::NotPromoted,
                format!("node {} is running without the settings that a subscriber needs", node.name),
            )
            .with_detail(format!(
                "It was started outside of pgleap, with archive_mode = {archives} and \
                     max_logical_replication_workers = {workers}."
            ))
            .with_hint("Stop the node, then retry."));
        }
        if let Some(scheduler) = schedulers::running(&session).await? {
            return Err(StepError::new(
                Code::SchedulerRunning,
                format!("node {} cannot be a subscriber of the old cluster: {scheduler}", node.name),
            )
            .with_detail("Changes that its jobs have made do not exist on the old cluster.")
            .with_hint("Stop the node, cancel the operation, and start a new one."));
        }
        for database in row.try_get::<_, Vec<String>>("databases").with_context(context)? {
            sql::connect(node, &database).await?.simple_query("SELECT 1").await.with_context(context)?;
        }
        Ok(Output::default())
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = required(&self.0.node, "node")?;
        early_guard::stop(&cx.config.state_dir, &cx.operation, node).await?;
        // In a move this includes an adopted node: it was promoted, and a second writable primary must not
        // run without its fence.
        if self.0.moved.is_some() || marker::made_by_operation(cx, Path::new(&node.data_dir))? {
            ctl::manager(node).stop(StopMode::Fast).await?;
        }
        Ok(())
    }
}

impl StartLeaderStep {
    /// Checks that the node was promoted. PostgreSQL removes standby.signal at the promotion.
    fn check_promoted(&self, data_dir: &Path) -> Result<()> {
        let node = required(&self.0.node, "node")?;
        if data_dir.join("global/pg_control").exists() && !data_dir.join("standby.signal").exists() {
            return Ok(());
        }
        Err(StepError::new(
            Code::NotPromoted,
            format!(
                "cannot start node {} on host {} as the primary because \"{}\" has not been promoted",
                node.name, node.host, node.data_dir
            ),
        )
        .with_hint("Cancel the operation and start a new one."))
    }
}
