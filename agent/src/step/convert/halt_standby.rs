//! Stops a standby (fast mode) before the logical slots are created, so that it cannot replay past them.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use pgleap_host::fence::memberships::{self, Memberships};
use pgleap_host::pg::ctl::{self, ServerState, StopMode};
use pgleap_host::pg::{control, log_target, marker, standby, startup};
use pgleap_host::state::records::{self, Record};
use pgleap_postgres::sql;
use pgleap_proto::node::{ControlData, Node};
use pgleap_proto::step::{HaltStandby, Output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError};
use serde::{Deserialize, Serialize};

use crate::step::{Probe, Step};

/// The cluster state of a standby after a clean shutdown (`dbState`, pg_controldata.c).
const SHUT_DOWN: &str = "shut down in recovery";
/// The cluster state of a standby that is running or has crashed.
const CRASHED: &str = "in archive recovery";

/// The log file that an adopted standby had before pgleap stopped it. Undo starts the standby with it again.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct OriginalLog {
    file: PathBuf,
}

impl Record for OriginalLog {
    const DIRECTORY: &'static str = "found_logs";
}

/// Removes what was recorded for an operation that is over.
pub fn forget(state_dir: &Path, operation: &str) -> Result<()> {
    records::forget::<OriginalLog>(state_dir, operation)?;
    records::forget::<Memberships>(state_dir, operation)
}

/// See [`HaltStandby`].
pub struct HaltStandbyStep(pub HaltStandby);

impl HaltStandbyStep {
    fn node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.node, "node")
    }

    /// The error for a node that is not a standby. `finish --decommission` stops standbys, too, and cannot be
    /// cancelled, so it needs a different hint.
    fn not_a_standby(&self, cx: &Context, detail: &str) -> Result<StepError> {
        let node = self.node()?;
        let hint = if cx.finishing {
            "Create standby.signal in its data directory, start it, then retry."
        } else {
            "The node has diverged and must be recreated. Cancel the operation and start a new \
                 one."
        };
        Ok(StepError::new(
            Code::SeedPromotedEarly,
            format!("node {} (\"{}\") is not a standby", node.name, node.data_dir),
        )
        .with_detail(detail)
        .with_hint(hint))
    }

    async fn control(&self) -> Result<ControlData> {
        let node = self.node()?;
        control::read(node, Path::new(&node.data_dir)).await
    }

    async fn check_running(&self, cx: &Context) -> Result<()> {
        let session = startup::connect(self.node()?).await?;
        if sql::in_recovery(&session).await? {
            Ok(())
        } else {
            Err(self.not_a_standby(cx, "It accepts writes.")?)
        }
    }
}

#[async_trait]
impl Step for HaltStandbyStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let node = self.node()?;
        cx.confine(&node.data_dir)?;
        if ctl::manager(node).state().await? != ServerState::Stopped {
            self.check_running(cx).await?;
            return Ok(Probe::Ready);
        }
        match self.control().await?.state.as_str() {
            SHUT_DOWN => Ok(Probe::Done(Output::default())),
            CRASHED => Ok(Probe::Ready),
            other => {
                Err(self.not_a_standby(cx, &format!("It is stopped, and its cluster state is \"{other}\"."))?)
            }
        }
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        let manager = ctl::manager(node);
        if manager.state().await? == ServerState::Stopped {
            if self.control().await?.state == SHUT_DOWN {
                return Ok(());
            }
            // Only a clean stop shows how far the standby has replayed. The slots do not exist yet, so it may
            // replay more.
            cx.report
                .log("pgleap", "the standby was not shut down cleanly; starting it for a clean shutdown");
            manager.start(&standby::start_settings()).await?;
        }
        self.check_running(cx).await?;
        if !cx.finishing {
            let session = sql::connect_any(node).await?;
            memberships::remember(&cx.config.state_dir, &cx.operation, node, &session).await?;
        }
        if !marker::made_by_operation(cx, Path::new(&node.data_dir))?
            && let ServerState::Running { pid } = manager.state().await?
            && let Some(file) = log_target::written_by(pid)
        {
            records::save(&cx.config.state_dir, &cx.operation, &node.name, &OriginalLog { file })?;
        }
        manager.stop(StopMode::Fast).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let node = self.node()?;
        if ctl::manager(node).state().await? != ServerState::Stopped {
            return Err(StepError::new(
                Code::StandbyRestarted,
                format!("node {} is running again after it was stopped", node.name),
            )
            .with_detail("Another service, such as systemd or Patroni, restarts it.")
            .with_hint("Disable that service, then retry."));
        }
        match self.control().await?.state.as_str() {
            SHUT_DOWN => Ok(Output::default()),
            other => {
                Err(self.not_a_standby(cx, &format!("Its cluster state after the shutdown is \"{other}\"."))?)
            }
        }
    }

    /// Starts an adopted standby again, since it ran before. A standby that pgleap created is removed with
    /// its directory.
    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        records::remove::<Memberships>(&cx.config.state_dir, &cx.operation, &node.name)?;
        let data_dir = Path::new(&node.data_dir);
        let manager = ctl::manager(node);
        if marker::made_by_operation(cx, data_dir)? || manager.state().await? != ServerState::Stopped {
            return Ok(());
        }
        if !standby::is_configured(data_dir) || !data_dir.join("global/pg_control").exists() {
            return Ok(());
        }
        match self.control().await?.state.as_str() {
            SHUT_DOWN | CRASHED => {}
            _ => return Ok(()),
        }
        let state_dir = &cx.config.state_dir;
        match records::load::<OriginalLog>(state_dir, &cx.operation, &node.name)? {
            Some(original) => manager.launch_as_found(original.file).await?,
            None => manager.launch(&[]).await?,
        }
        records::remove::<OriginalLog>(state_dir, &cx.operation, &node.name)
    }
}
