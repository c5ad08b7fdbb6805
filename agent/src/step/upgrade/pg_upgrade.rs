//! Upgrade: runs `pg_upgrade --link` from the stopped primary's seed into its new directory.
//!
//! The ownership file in the new directory says how far the upgrade is. After an interruption the step joins
//! the run, finds it finished, or undoes it and starts over. The undo is safe until the new server is started
//! for users. `pg_upgrade` starts both servers only in binary-upgrade mode, in which nothing writes to a
//! user's table. Linking adds names to inodes without changing them (pg_upgrade manual, "Reverting to old
//! cluster").

use std::path::Path;

use async_trait::async_trait;
use pgleap_host::pg::control;
use pgleap_host::pg::ctl::{self, ServerState, StopMode};
use pgleap_host::upgrade::marker::{Marker, Stage};
use pgleap_host::upgrade::pg_upgrade::{self, Mode};
use pgleap_host::upgrade::{new_dir, old_control, socket_dir, tablespaces};
use pgleap_proto::node::{ControlData, Node};
use pgleap_proto::step::{Output, Upgrade};
use pgleap_system::context::Context;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::jobs::JobStatus;

use crate::step::{Probe, Step};

/// Purpose of the socket directory.
const SOCKET_PURPOSE: &str = "pg_upgrade";
/// State of a cleanly stopped primary (pg_controldata.c, dbState).
const SHUT_DOWN: &str = "shut down";

/// See [`Upgrade`].
pub struct UpgradeStep(pub Upgrade);

#[async_trait]
impl Step for UpgradeStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let (seed, node) = self.nodes()?;
        let marker = Marker::own(cx.confine(&node.data_dir)?, &cx.operation)?;
        match marker.stage {
            Some(Stage::Started) => return Ok(Probe::Done(Output::default())),
            Some(Stage::Upgraded) => return Ok(Probe::Done(self.verify(cx).await?)),
            Some(Stage::Upgrading(_) | Stage::Initdb) => return Ok(Probe::Ready),
            Some(Stage::Initialised) => {}
            Some(Stage::Copying | Stage::Relinking | Stage::Relinked) | None => {
                return Err(StepError::new(
                    Code::NewDirectoryReplaced,
                    format!("cannot upgrade into \"{}\" of node {}", node.data_dir, node.name),
                )
                .with_detail(
                    "The directory is a standby's copy, not a new cluster that was initialized \
                         for pg_upgrade.",
                )
                .with_hint("Cancel the operation and start a new one."));
            }
        }
        for server in [seed, node] {
            if let ServerState::Running { pid } = ctl::manager(server).state().await? {
                return Ok(Probe::Blocked(
                    StepError::new(
                        Code::UpgradeDirectoryInUse,
                        format!(
                            "a server is running in \"{}\" on host {} (process {pid})",
                            server.data_dir, server.host
                        ),
                    )
                    .with_detail("pg_upgrade requires both servers to be stopped.")
                    .with_hint(
                        "Stop the server and whatever starts it. The step then continues \
                         automatically.",
                    ),
                ));
            }
        }
        check_old(seed, &control::read(seed, Path::new(&seed.data_dir)).await?)?;
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (_, node) = self.nodes()?;
        let data_dir = cx.confine(&node.data_dir)?;
        let mut marker = Marker::own(data_dir, &cx.operation)?;
        let earlier = match &marker.stage {
            Some(Stage::Upgrading(run)) => Some((run.clone(), cx.jobs.status(run)?)),
            _ => None,
        };
        let done = match earlier {
            Some((_, JobStatus::Exited(0))) => true,
            // Whatever killed the agent may have killed pg_upgrade, too. So if the joined run fails, the step
            // starts over.
            Some((run, JobStatus::Running)) => match self.pg_upgrade(cx, &run).await {
                Ok(()) => true,
                Err(error) => {
                    cx.report.log("pgleap", error.to_string());
                    false
                }
            },
            _ => false,
        };
        if !done {
            if matches!(marker.stage, Some(Stage::Upgrading(_) | Stage::Initdb)) {
                self.reset(cx, &mut marker).await?;
            }
            // Names the run before it starts, so that its job differs from those of earlier runs.
            let run = pg_upgrade::new_run();
            marker.advance(data_dir, Stage::Upgrading(run.clone()))?;
            self.pg_upgrade(cx, &run).await?;
        }
        self.log_scripts(cx)?;
        marker.advance(data_dir, Stage::Upgraded)?;
        pg_upgrade::remove_work_dir(cx);
        socket_dir::remove(cx, SOCKET_PURPOSE);
        Ok(())
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let (seed, node) = self.nodes()?;
        let data_dir = cx.confine(&node.data_dir)?;
        let marker = Marker::own(data_dir, &cx.operation)?;
        let new = control::read(node, data_dir).await?;
        let mut problems = Vec::new();
        if marker.stage != Some(Stage::Upgraded) {
            problems.push(format!("Its stage is {:?}.", marker.stage));
        }
        if new.state != SHUT_DOWN {
            problems.push(format!("Its cluster state is \"{}\".", new.state));
        }
        if !old_control::is_set_aside(Path::new(&seed.data_dir)) {
            problems
                .push(format!("\"{}\" still has its control file, so no files were linked.", seed.data_dir));
        }
        if problems.is_empty() {
            return Ok(Output::default());
        }
        Err(StepError::new(
            Code::NewDirectoryReplaced,
            format!(
                "\"{}\" of node {} is not an upgraded cluster, although pg_upgrade succeeded",
                node.data_dir, node.name
            ),
        )
        .with_detail(problems.join(" "))
        .with_hint("Cancel the operation and start a new one."))
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let (seed, node) = self.nodes()?;
        let data_dir = cx.confine(&node.data_dir)?;
        let Some(mut marker) = Marker::read(data_dir)?.filter(|marker| marker.operation == cx.operation)
        else {
            return Ok(());
        };
        match marker.stage {
            Some(Stage::Upgrading(_) | Stage::Upgraded | Stage::Initdb) => {
                self.abort_upgrade(cx).await?;
                // The content of the new directory is useless now. If the step runs again, it begins with
                // initdb.
                marker.advance(data_dir, Stage::Initdb)?;
            }
            Some(Stage::Started) => {
                cx.report.log(
                    "pgleap",
                    format!(
                        "the new server has been started, so the old server in \"{}\" must not run \
                         again; its control file is not restored",
                        seed.data_dir
                    ),
                );
                ctl::manager(node).stop(StopMode::Fast).await?;
                tablespaces::remove_of_major(cx, Path::new(&seed.data_dir), node.major, Evidence::Unused)?;
            }
            Some(Stage::Initialised | Stage::Copying | Stage::Relinking | Stage::Relinked) | None => {}
        }
        pg_upgrade::remove_work_dir(cx);
        socket_dir::remove(cx, SOCKET_PURPOSE);
        Ok(())
    }
}

impl UpgradeStep {
    fn nodes(&self) -> Result<(&Node, &Node)> {
        Ok((required(&self.0.seed, "seed")?, required(&self.0.node, "node")?))
    }

    /// Starts `pg_upgrade` or joins its run.
    async fn pg_upgrade(&self, cx: &Context, run: &str) -> Result<()> {
        let (seed, node) = self.nodes()?;
        let work_dir = pg_upgrade::work_dir(cx)?;
        let sockets = socket_dir::make(cx, SOCKET_PURPOSE)?;
        let command = pg_upgrade::command(seed, node, self.0.jobs, Mode::Link, &sockets, &work_dir)?;
        pg_upgrade::run(cx, run, &command, seed, node).await
    }

    /// Brings both directories back to the state at the beginning of the step.
    async fn reset(&self, cx: &Context, marker: &mut Marker) -> Result<()> {
        let (seed, node) = self.nodes()?;
        cx.report.log("pgleap", "an earlier pg_upgrade was interrupted; undoing it and starting over");
        self.abort_upgrade(cx).await?;
        // Before version 15, the next run would append to the logs there.
        pg_upgrade::remove_work_dir(cx);
        let control = control::read(seed, Path::new(&seed.data_dir)).await?;
        if control.state != SHUT_DOWN {
            self.recover_old(cx, &control).await?;
        }
        check_old(seed, &control::read(seed, Path::new(&seed.data_dir)).await?)?;
        new_dir::recreate(cx, node, marker).await
    }

    /// Terminates all processes, and undoes the changes to the old data directory.
    async fn abort_upgrade(&self, cx: &Context) -> Result<()> {
        let (seed, node) = self.nodes()?;
        // The order matters: terminate pg_upgrade, stop its servers cleanly, and only then terminate the rest
        // of the job, which would kill the servers.
        pg_upgrade::terminate(&node.data_dir).await?;
        pg_upgrade::stop_leftover_servers(cx, seed, node).await?;
        cx.jobs.stop_all().await?;
        if old_control::put_back(Path::new(&seed.data_dir))? {
            cx.report.log(
                "pgleap",
                format!("renamed global/pg_control.old back to pg_control in \"{}\"", seed.data_dir),
            );
        }
        tablespaces::remove_of_major(cx, Path::new(&seed.data_dir), node.major, Evidence::Command)
    }

    /// Handles a host that crashed while `pg_upgrade` had the old server running. Lets the server recover
    /// without clients, and stops it cleanly.
    async fn recover_old(&self, cx: &Context, control: &ControlData) -> Result<()> {
        let (seed, _) = self.nodes()?;
        if control.state.contains("recovery") && control.state != "in crash recovery" {
            return Ok(());
        }
        cx.report.log(
            "pgleap",
            format!("\"{}\" was not shut down cleanly; running crash recovery", seed.data_dir),
        );
        pg_upgrade::wait_until_reaped(Path::new(&seed.data_dir)).await;
        let socket_dir = socket_dir::make(cx, SOCKET_PURPOSE)?.to_string_lossy().into_owned();
        let alone = Node { socket_dir, ..seed.clone() };
        let server = ctl::manager(&alone);
        let settings = [
            ("listen_addresses", ""),
            ("unix_socket_directories", &*alone.socket_dir),
            ("logging_collector", "off"),
            ("log_destination", "stderr"),
            ("autovacuum", "off"),
            ("archive_mode", "off"),
            ("max_logical_replication_workers", "0"),
            ("synchronous_standby_names", ""),
        ];
        server.start(&settings).await?;
        server.stop(StopMode::Fast).await
    }

    /// Logs which scripts `pg_upgrade` has left. Later steps do their work, except for the script that
    /// deletes the old cluster.
    fn log_scripts(&self, cx: &Context) -> Result<()> {
        let work_dir = pg_upgrade::work_dir(cx)?;
        let script = work_dir.join("update_extensions.sql");
        if let Ok(text) = std::fs::read_to_string(&script) {
            for line in text.lines().filter(|line| line.starts_with("ALTER EXTENSION")) {
                cx.report.log("pgleap", format!("deferred to the step that updates extensions: {line}"));
            }
        }
        let known = ["update_extensions.sql", "delete_old_cluster.sh"];
        for entry in std::fs::read_dir(&work_dir)
            .with_context(|| format!("could not access \"{}\"", work_dir.display()))?
            .flatten()
        {
            let name = entry.file_name();
            if !known.iter().any(|k| *k == name) {
                cx.report.log("pgleap", format!("pg_upgrade also created \"{}\"", name.display()));
            }
        }
        Ok(())
    }
}

fn check_old(seed: &Node, control: &ControlData) -> Result<()> {
    if control.state == SHUT_DOWN {
        return Ok(());
    }
    let message = format!(
        "pg_upgrade requires a cleanly shut down primary in \"{}\" of node {} on host {}",
        seed.data_dir, seed.name, seed.host
    );
    let error = StepError::new(Code::UncleanShutdown, message)
        .with_detail(format!("The cluster state is \"{}\".", control.state));
    Err(if control.state.contains("recovery") {
        error
            .with_detail("The node was never promoted.")
            .with_hint("Cancel the operation and start a new one.")
    } else {
        error.with_hint("Start the server, shut it down cleanly, then retry.")
    })
}
