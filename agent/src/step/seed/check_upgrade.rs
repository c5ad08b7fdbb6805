//! CheckUpgrade: finds problems that would stop `pg_upgrade` later, while the seed still runs.
//!
//! It makes two checks, because neither finds everything. The first is `pg_upgrade --check --link` as a live
//! check, which accepts a running hot standby and starts the new cluster for a moment. The second is a
//! rehearsal of the restore over the seed's own socket, as superuser and with the present schema. The step
//! skips the rehearsal if the check phase has rehearsed this very schema. On an old major of 17 or later, the
//! live check may complain about inherited subscriptions, which are dropped only after the promotion.

use std::path::Path;

use async_trait::async_trait;
use pgleap_common::pg_version::PgVersion;
use pgleap_host::pg::ctl::{self, ServerState, StopMode};
use pgleap_host::upgrade::marker::{Marker, Stage};
use pgleap_host::upgrade::pg_upgrade::{self, Mode};
use pgleap_host::upgrade::scratch::Scratch;
use pgleap_host::upgrade::{new_dir, socket_dir};
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::{CheckUpgrade, Output, Rehearse};
use pgleap_system::context::Context;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::jobs::JobStatus;

use crate::step::seed::rehearse::rehearse;
use crate::step::{Probe, Step};

/// Name of the job.
const JOB: &str = "pg_upgrade-check";
/// Purpose of the socket directory.
const SOCKET_PURPOSE: &str = "pg_upgrade";

/// See [`CheckUpgrade`].
pub struct CheckUpgradeStep(pub CheckUpgrade);

impl CheckUpgradeStep {
    fn nodes(&self) -> Result<(&Node, &Node)> {
        Ok((required(&self.0.seed, "seed")?, required(&self.0.node, "node")?))
    }
}

#[async_trait]
impl Step for CheckUpgradeStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let (seed, node) = self.nodes()?;
        let marker = Marker::own(cx.confine(&node.data_dir)?, &cx.operation)?;
        match marker.stage {
            Some(Stage::Initialised) => {}
            // The upgrade has started, so a check has no meaning any more.
            Some(Stage::Upgrading(_) | Stage::Upgraded | Stage::Started) => {
                return Ok(Probe::Done(Output::default()));
            }
            _ => {
                return Ok(Probe::Blocked(StepError::new(
                    Code::NewDirectoryNotInitialized,
                    format!("data directory \"{}\" is not initialized yet", node.data_dir),
                )));
            }
        }
        Ok(match ctl::manager(seed).state().await? {
            ServerState::Running { .. } | ServerState::Remote => Probe::Ready,
            ServerState::Stopped => Probe::Blocked(
                StepError::new(
                    Code::StandbyNotRunning,
                    format!(
                        "node {} (PostgreSQL {} in \"{}\") is not running",
                        seed.name,
                        PgVersion(seed.major),
                        seed.data_dir
                    ),
                )
                .with_detail("A standby can only be checked while it is running.")
                .with_hint("Start the node."),
            ),
        })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (seed, node) = self.nodes()?;
        let work_dir = pg_upgrade::work_dir(cx)?;
        let sockets = socket_dir::make(cx, SOCKET_PURPOSE)?;
        if cx.jobs.status(JOB)? != JobStatus::Running {
            // Stops a server that a killed check has left. Nothing else starts this server before it is
            // upgraded.
            ctl::manager(node).stop(StopMode::Fast).await?;
        }
        let command = pg_upgrade::command(seed, node, self.0.jobs, Mode::CheckLive, &sockets, &work_dir)?;
        pg_upgrade::run(cx, JOB, &command, seed, node).await?;
        new_dir::remove_tree(&Path::new(&node.data_dir).join("pg_upgrade_output.d"), Evidence::Scratch)?;
        pg_upgrade::remove_work_dir(cx);
        socket_dir::remove(cx, SOCKET_PURPOSE);
        let upstream = Conninfo {
            host: seed.socket_dir.clone(),
            port: seed.port,
            user: seed.superuser.clone(),
            ..Conninfo::default()
        };
        let params = Rehearse {
            node: Some(node.clone()),
            seed: Some(seed.clone()),
            upstream: Some(upstream),
            ..Rehearse::default()
        };
        rehearse(cx, &params, &self.0.rehearsed).await.map(drop)
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        let (_, node) = self.nodes()?;
        // The check starts and stops the new server, which has to be stopped again now.
        if let ServerState::Running { pid } = ctl::manager(node).state().await? {
            return Err(StepError::new(
                Code::UpgradeCheckFailed,
                format!("pg_upgrade --check left a server running in \"{}\" (process {pid})", node.data_dir),
            )
            .with_hint("Retry the operation, which stops the server."));
        }
        Ok(Output::default())
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let (_, node) = self.nodes()?;
        let own =
            Marker::read(Path::new(&node.data_dir))?.is_some_and(|marker| marker.operation == cx.operation);
        if own {
            // Stops the server first: the job does not end while a server runs that pg_upgrade started.
            ctl::manager(node).stop(StopMode::Fast).await?;
        }
        cx.jobs.stop_all().await?;
        if own {
            ctl::manager(node).stop(StopMode::Fast).await?;
        }
        Scratch::of(cx, node, &node.superuser)?.remove(cx).await?;
        pg_upgrade::remove_work_dir(cx);
        socket_dir::remove(cx, SOCKET_PURPOSE);
        Ok(())
    }
}
