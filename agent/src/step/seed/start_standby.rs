//! Starts a physical standby. Waits until it streams and has replayed everything that its upstream had at the
//! start of the wait.

use std::path::Path;

use async_trait::async_trait;
use pgleap_host::pg::ctl::{self, ServerState, StopMode};
use pgleap_host::pg::server_log::ServerLog;
use pgleap_host::pg::standby::{self, Goal, Receiver};
use pgleap_host::pg::{checksums, marker, settings, startup};
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::upstream;
use pgleap_proto::Lsn;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::{Output, StandbyOutput, StartStandby, output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::jobs::JobStatus;

use crate::step::{Probe, Step};

/// See [`StartStandby`].
pub struct StartStandbyStep(pub StartStandby);

impl StartStandbyStep {
    fn node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.node, "node")
    }

    fn upstream(&self) -> Result<&Conninfo> {
        pgleap_system::error::required(&self.0.upstream, "upstream")
    }

    /// Whether the node keeps its configuration: an adopted standby does until the conversion.
    fn is_left_as_found(&self, cx: &Context) -> Result<bool> {
        let ours = marker::made_by_operation(cx, Path::new(&self.node()?.data_dir))?;
        Ok(!ours && self.0.timeline == 0)
    }

    async fn session(&self) -> Result<Session> {
        let session = startup::connect(self.node()?).await?;
        if sql::in_recovery(&session).await? {
            return Ok(session);
        }
        Err(StepError::new(
            Code::NoLongerStandby,
            format!("node {} is no longer a standby", self.node()?.name),
        )
        .with_detail(format!(
            "It accepts writes, so it cannot replicate from {}.",
            upstream::place(self.upstream()?)
        ))
        .with_hint("The node must be recreated. Cancel the operation and start a new one."))
    }

    /// Whether the running server was started with the requested upstream and slot.
    async fn has_requested_upstream(&self, cx: &Context, session: &Session) -> Result<bool> {
        if self.is_left_as_found(cx)? {
            return Ok(true);
        }
        let wanted = standby::primary_conninfo(self.node()?, self.upstream()?);
        standby::has_settings(
            self.node()?,
            session,
            &[("primary_conninfo", &wanted), ("primary_slot_name", &self.0.slot)],
        )
        .await
    }

    async fn needs_checksums(&self, cx: &Context) -> Result<bool> {
        Ok(self.0.enable_checksums
            && !self.is_left_as_found(cx)?
            && !checksums::are_enabled(self.node()?).await?)
    }

    async fn catch_up(&self, cx: &Context) -> Result<()> {
        let (node, upstream) = (self.node()?, self.upstream()?);
        let manager = ctl::manager(node);
        let log = ServerLog::from_now(node);
        if manager.state().await? != ServerState::Stopped {
            let session = self.session().await?;
            if !self.has_requested_upstream(cx, &session).await? {
                manager.stop(StopMode::Fast).await?;
            }
        }
        if manager.state().await? == ServerState::Stopped {
            if self.is_left_as_found(cx)? {
                manager.launch(&[]).await?;
            } else {
                standby::write_upstream(node, upstream, &self.0.slot)?;
                standby::launch(node, upstream, &standby::start_settings()).await?;
            }
        }
        let goal = Goal::all_of(&upstream::identify(node, upstream).await?, self.0.timeline);
        cx.report.log("pgleap", format!("{} has WAL up to {}", upstream::place(upstream), goal.lsn));
        standby::wait_for(cx, node, upstream, goal, &log).await.map(|_| ())
    }

    fn output(receiver: &Receiver) -> Output {
        let standby = StandbyOutput { timeline: receiver.timeline, replay_lsn: receiver.replayed.0 };
        Output { kind: Some(output::Kind::Standby(standby)) }
    }
}

#[async_trait]
impl Step for StartStandbyStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let node = self.node()?;
        let data_dir = cx.confine(&node.data_dir)?;
        if ctl::manager(node).state().await? == ServerState::Stopped {
            if !standby::is_configured(data_dir) {
                return Err(StepError::new(
                    Code::NoLongerStandby,
                    format!(
                        "node {} (\"{}\") is stopped and has no standby.signal",
                        node.name, node.data_dir
                    ),
                )
                .with_detail("It would start as a second primary.")
                .with_hint("The node must be recreated. Cancel the operation and start a new one."));
            }
            settings::check_data_directory(node).await?;
            upstream::identify(node, self.upstream()?).await?;
            return Ok(Probe::Ready);
        }
        let session = self.session().await?;
        let upstream = upstream::identify(node, self.upstream()?).await?;
        let receiver = standby::receiver(&session).await?;
        let caught_up = Goal::all_of(&upstream, self.0.timeline).reached(&receiver);
        if caught_up && self.has_requested_upstream(cx, &session).await? && !self.needs_checksums(cx).await? {
            return Ok(Probe::Done(Self::output(&receiver)));
        }
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let is_enabling = cx.jobs.status(checksums::JOB)? == JobStatus::Running;
        if is_enabling || self.needs_checksums(cx).await? {
            if !is_enabling {
                // pg_checksums needs a clean shutdown, which a base backup has not had.
                self.catch_up(cx).await?;
                ctl::manager(self.node()?).stop(StopMode::Fast).await?;
            }
            checksums::enable(cx, self.node()?).await?;
        }
        self.catch_up(cx).await
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        let receiver = standby::receiver(&self.session().await?).await?;
        // Does not require zero lag: under load a standby is always slightly behind.
        if !(Goal { lsn: Lsn::INVALID, timeline: self.0.timeline }).reached(&receiver) {
            return Err(StepError::new(
                Code::StandbyNotStreaming,
                format!("standby {} stopped streaming right after it had caught up", self.node()?.name),
            )
            .with_detail(format!("Its state is {receiver:?}."))
            .with_hint("Fix the error in the server log, then retry."));
        }
        Ok(Self::output(&receiver))
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        cx.jobs.stop(checksums::JOB).await?;
        if marker::made_by_operation(cx, Path::new(&node.data_dir))? {
            ctl::manager(node).stop(StopMode::Fast).await?;
        }
        Ok(())
    }
}
