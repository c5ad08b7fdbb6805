//! Recovers the new primary, and only this node, to exactly the target LSN, and promotes it there. The node
//! then waits for its upgrade, and only the agent and the node's own standbys can use it.
//!
//! The target is the highest LSN of the logical slots. With `recovery_target_inclusive = off`, recovery stops
//! before the first record that starts at the target or later (xlogrecovery.c, `recoveryStopsBefore`).
//! Decoding returns exactly the commits whose record starts there or later (snapbuild.c,
//! `SnapBuildXactNeedsSkip`). So no transaction is lost, and none is applied twice.
//!
//! PostgreSQL 9.6 stops at a restore point after the target instead. The step reports the end of that record, and the
//! subscriptions start there.
//!
//! The step passes all settings on the command line, or in `recovery.conf` before 12. They apply until the
//! server is stopped for its upgrade.

mod settings;

use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::pg::ctl::{self, ServerState, StopMode};
use pgleap_host::pg::server_log::ServerLog;
use pgleap_host::pg::startup::{self, Startup};
use pgleap_host::pg::{control, history, marker, recovery_conf, standby};
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::upstream;
use pgleap_proto::Lsn;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::{Output, RecoverTo, RecoveredOutput, output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::create_slots::restore_point;
use crate::step::{Probe, Step};

/// The step fails if recovery makes no progress for this long, and WAL is missing.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// See [`RecoverTo`].
pub struct RecoverToStep(pub RecoverTo);

/// How far the node has come.
#[derive(Debug, PartialEq, Eq)]
enum Progress {
    /// The node is a standby that has not passed the target.
    Before { running: bool },
    /// The node was promoted exactly at the target, and is on this timeline.
    Promoted { running: bool, timeline: u32 },
}

impl RecoverToStep {
    fn node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.node, "node")
    }

    fn upstream(&self) -> Result<&Conninfo> {
        pgleap_system::error::required(&self.0.upstream, "upstream")
    }

    fn data_dir(&self) -> Result<&Path> {
        Ok(Path::new(&self.node()?.data_dir))
    }

    fn target(&self) -> Result<Lsn> {
        let target = Lsn(self.0.target_lsn);
        if target.is_valid() {
            return Ok(target);
        }
        Err(StepError::new(Code::StepInterrupted, "the coordinator requested recovery without a target LSN")
            .with_detail("This is a bug in pgleap."))
    }

    fn diverged(&self, why: &str) -> Result<StepError> {
        let node = self.node()?;
        Ok(StepError::new(
            Code::SeedDiverged,
            format!("node {} (\"{}\") cannot become the new primary: {why}", node.name, node.data_dir),
        )
        .with_hint("The node must be recreated. Cancel the operation and start a new one."))
    }

    async fn progress(&self) -> Result<Progress> {
        let node = self.node()?;
        if ctl::manager(node).state().await? != ServerState::Stopped {
            let session = startup::connect(node).await?;
            if sql::in_recovery(&session).await? {
                let replayed = standby::receiver(&session).await?.replayed;
                self.check_not_past(replayed, "it has replayed WAL")?;
                return Ok(Progress::Before { running: true });
            }
            // Does not use the control file, which has the new timeline only after the first checkpoint since
            // the promotion.
            let sql = "SELECT pg_walfile_name(pg_current_wal_lsn())";
            let file: String =
                session.query_one(sql, &[]).await.with_context(|| "could not read the timeline")?.get(0);
            let timeline = u32::from_str_radix(file.get(..8).unwrap_or_default(), 16);
            let timeline = timeline
                .with_context(|| format!("could not parse the timeline in WAL file name \"{file}\""))?;
            self.check_history(timeline)?;
            return Ok(Progress::Promoted { running: true, timeline });
        }
        let control = control::read(node, self.data_dir()?).await?;
        if standby::is_configured(self.data_dir()?) {
            self.check_not_past(Lsn(control.min_recovery_lsn), "its data files contain changes")?;
            return Ok(Progress::Before { running: false });
        }
        // PostgreSQL removes standby.signal at the promotion.
        self.check_history(control.timeline)?;
        Ok(Progress::Promoted { running: false, timeline: control.timeline })
    }

    fn check_not_past(&self, position: Lsn, what: &str) -> Result<()> {
        let target = self.target()?;
        if position <= target || self.stops_at_restore_point()? {
            return Ok(());
        }
        let why = format!("{what} up to {position}, past the start of the slots at {target}");
        Err(self.diverged(&why)?)
    }

    /// Whether the node was given its restore point before it passed the target, so that it cannot have missed it. The
    /// server renames the file shortly before its promotion.
    fn stops_at_restore_point(&self) -> Result<bool> {
        let Some(name) = restore_point(self.node()?, self.target()?) else { return Ok(false) };
        let (data_dir, wanted) = (self.data_dir()?, [("recovery_target_name", name.as_str())]);
        Ok(["recovery.conf", "recovery.done"]
            .iter()
            .any(|file| recovery_conf::contains(&data_dir.join(file), &wanted)))
    }

    fn check_history(&self, timeline: u32) -> Result<history::Fork> {
        let name = &self.node()?.name;
        let fork = history::read(self.data_dir()?, timeline).map_err(|error| {
            error
                .context(format!("node {name} accepts writes, and its timeline history could not be read"))
                .with_code(Code::SeedDiverged)
                .with_hint("The node must be recreated. Cancel the operation and start a new one.")
        })?;
        let checked = match restore_point(self.node()?, self.target()?) {
            Some(point) => fork.check_stopped_at_restore_point(&point),
            None => fork.check_stopped_at(self.target()?),
        };
        match checked {
            Ok(()) => Ok(fork),
            Err(why) => Err(self.diverged(&why)?),
        }
    }

    /// Whether this step has started the running server, which is in recovery, with this target.
    async fn has_recovery_target(&self, session: &Session) -> Result<bool> {
        let (name, target) = settings::target_setting(self.node()?, self.target()?);
        let wanted = [
            (name, target.as_str()),
            ("recovery_target_inclusive", "off"),
            ("recovery_target_action", "promote"),
        ];
        Ok(self.stops_at_restore_point()? || standby::has_settings(self.node()?, session, &wanted).await?)
    }

    /// Whether this step has started the promoted server. Otherwise something in it could write or archive.
    async fn is_guarded(&self) -> Result<bool> {
        let session = sql::connect_any(self.node()?).await?;
        let sql = "SELECT coalesce(current_setting('max_logical_replication_workers', true), '0') = '0' \
                   AND current_setting('archive_mode') = 'off' AND current_setting('synchronous_standby_names') = ''";
        Ok(session
            .query_one(sql, &[])
            .await
            .with_context(|| "could not read the settings of the new primary")?
            .get(0))
    }

    async fn start(&self, cx: &Context) -> Result<()> {
        let (node, upstream) = (self.node()?, self.upstream()?);
        standby::remove_recovery_signal(node)?;
        let hba = settings::write_fence(cx, node).await?;
        let settings = settings::of(node, upstream, &self.0.slot, self.target()?, hba.as_deref()).await?;
        let settings: Vec<(&str, &str)> = settings.iter().map(|(k, v)| (*k, v.as_str())).collect();
        standby::launch(node, upstream, &settings).await
    }

    async fn wait_until_promoted(&self, cx: &Context, log: &ServerLog) -> Result<()> {
        let (node, target) = (self.node()?, self.target()?);
        let manager = ctl::manager(node);
        let mut session: Option<Session> = None;
        let (mut from, mut last) = (None, Lsn::INVALID);
        let mut stall = Wait::of(STALL_TIMEOUT);
        let mut startup = Startup::default();
        loop {
            if manager.state().await? == ServerState::Stopped {
                return Err(StepError::new(
                    Code::RecoveryStalled,
                    format!("the new primary {} exited during recovery to {target}", node.name),
                )
                .with_hint("Fix the error in the server log, then retry.")
                .with_evidence(log.evidence(20)));
            }
            if session.as_ref().is_none_or(|session| session.is_closed()) {
                session = startup::try_connect(node).await;
            }
            if session.is_none() && startup.has_advanced(node) {
                stall.restart();
            }
            let mut has_wal = false;
            if let Some(session) = &session
                && let Ok(in_recovery) = sql::in_recovery(session).await
            {
                if !in_recovery {
                    return Ok(());
                }
                // The server may have been promoted between the two queries. The next iteration detects that.
                let now = standby::receiver(session).await.unwrap_or_default();
                if now.replayed > last {
                    last = now.replayed;
                    stall.restart();
                }
                has_wal = now.may_pass(target, stall.elapsed());
                let from = *from.get_or_insert(last);
                cx.report.progress(
                    last.min(target).since(from),
                    target.since(from),
                    "bytes",
                    "recovering to the target LSN",
                );
            }
            stall.rest().await;
            if stall.is_over() && !has_wal {
                let (detail, hint) = if last >= target {
                    (
                        "It has replayed all WAL before the target. Recovery can stop only when the \
                         next record arrives, and the old primary has sent none.",
                        "Write a WAL record on the old primary, for example with SELECT \
                         pg_logical_emit_message(true, 'pgleap', ''), then retry.",
                    )
                } else {
                    (
                        "No WAL arrives from its upstream server, or its replay is blocked.",
                        "Fix the error in the server log, then retry.",
                    )
                };
                let message = format!(
                    "recovery of the new primary {} stalled at {last}, with target {target}",
                    node.name
                );
                return Err(StepError::new(Code::RecoveryStalled, message)
                    .with_detail(detail)
                    .with_hint(hint)
                    .with_evidence(log.evidence(20)));
            }
        }
    }
}

#[async_trait]
impl Step for RecoverToStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let node = self.node()?;
        cx.confine(&node.data_dir)?;
        match self.progress().await? {
            Progress::Promoted { running: true, .. } if self.is_guarded().await? => {
                Ok(Probe::Done(self.verify(cx).await?))
            }
            // The node was promoted, but has stopped since, or was started outside of pgleap. It has to run
            // with the settings of this step.
            Progress::Promoted { .. } => Ok(Probe::Ready),
            Progress::Before { .. } => {
                pgleap_host::pg::settings::check_data_directory(node).await?;
                let upstream = upstream::identify(node, self.upstream()?).await?;
                let own = control::read(node, self.data_dir()?).await?.system_identifier;
                if upstream.system_identifier != own {
                    return Err(StepError::new(
                        Code::SeedDiverged,
                        format!(
                            "node {} is not a standby of {}",
                            node.name,
                            upstream::place(self.upstream()?)
                        ),
                    )
                    .with_detail(format!(
                        "Its system identifier is {own}, and that of the upstream server is {}.",
                        upstream.system_identifier
                    ))
                    .with_hint(
                        "Cancel the operation, correct and apply the fleet file, and start a new \
                             operation.",
                    ));
                }
                Ok(Probe::Ready)
            }
        }
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        let log = ServerLog::from_now(node);
        let mut progress = self.progress().await?;
        if progress == (Progress::Before { running: true }) {
            let session = sql::connect_any(node).await?;
            if !self.has_recovery_target(&session).await? {
                // The server follows its upstream without a target. Stops it and checks again how far it has
                // come.
                drop(session);
                ctl::manager(node).stop(StopMode::Fast).await?;
                progress = self.progress().await?;
            }
        }
        if matches!(progress, Progress::Promoted { running: true, .. }) && !self.is_guarded().await? {
            cx.report.log(
                "pgleap",
                "the new primary was started outside of pgleap; restarting it without its workers",
            );
            ctl::manager(node).stop(StopMode::Fast).await?;
            progress = self.progress().await?;
        }
        if matches!(progress, Progress::Before { running: false } | Progress::Promoted { running: false, .. })
        {
            self.start(cx).await?;
        }
        self.wait_until_promoted(cx, &log).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let Progress::Promoted { running: true, timeline } = self.progress().await? else {
            return Err(StepError::new(
                Code::RecoveryStalled,
                format!("node {} has not been promoted yet or has stopped", self.node()?.name),
            )
            .with_hint("Check the server log, then retry."));
        };
        let fork = self.check_history(timeline)?;
        let target = self.target()?;
        let evidence = format!(
            "timeline {timeline} forked from timeline {} at {}: {} (target {target})",
            fork.parent, fork.switch, fork.reason
        );
        cx.report.log("pgleap", evidence.clone());
        let start = if restore_point(self.node()?, target).is_some() { fork.switch } else { target };
        let recovered = RecoveredOutput { lsn: start.0, timeline, evidence };
        Ok(Output { kind: Some(output::Kind::Recovered(recovered)) })
    }

    /// A promotion cannot be undone. A node that pgleap created is removed by the undo of the step that
    /// created it. An adopted node stays stopped, because a second writable primary must not run.
    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        settings::remove_fence(cx, node)?;
        let manager = ctl::manager(node);
        if manager.state().await? != ServerState::Stopped {
            manager.stop(StopMode::Fast).await?;
        }
        recovery_conf::set_overrides(node, &[])?;
        let data_dir = self.data_dir()?;
        let left_standby = standby::is_configured(data_dir);
        if data_dir.exists() && !left_standby && !marker::made_by_operation(cx, data_dir)? {
            cx.report.log(
                "pgleap",
                Code::ManualCleanup.annotate(format!(
                    "adopted node {} was promoted and is left stopped in \"{}\"; it must be recreated \
                     before it can be a standby of the old cluster again",
                    node.name, node.data_dir
                )),
            );
        }
        Ok(())
    }
}

/// The client authentication file with which this step fences a node.
fn fence_path(cx: &Context, node: &Node) -> PathBuf {
    cx.config.state_dir.join("hba").join(format!("{}-{}.conf", cx.operation, node.name))
}
