//! Stops a standby (fast mode) before the logical slots are created, so that it cannot replay past them.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use pgleap_proto::node::{ControlData, Node};
use pgleap_proto::step::{HaltStandby, Output};
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::error::{Code, Result, StepError};
use crate::fence::memberships::{self, Memberships};
use crate::pg::ctl::{self, ServerState, StopMode};
use crate::pg::{control, log_target, marker, sql, standby};
use crate::state::records::{self, Record};
use crate::step::{Probe, Step};

/// What `pg_controldata` says of a standby after a clean stop (`dbState`, pg_controldata.c).
const CLEAN: &str = "shut down in recovery";
/// What it says of a standby that runs or has crashed.
const CRASHED: &str = "in archive recovery";

/// The log file that an adopted standby had before pgleap stopped it. Undo starts the standby with it again.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct FoundLog {
    file: PathBuf,
}

impl Record for FoundLog {
    const DIRECTORY: &'static str = "found_logs";
}

/// Removes what was recorded for an operation that is over.
///
/// # Errors
/// When a file cannot be removed.
pub fn forget(state_dir: &Path, operation: &str) -> Result<()> {
    records::forget::<FoundLog>(state_dir, operation)?;
    records::forget::<Memberships>(state_dir, operation)
}

/// See [`HaltStandby`].
pub struct HaltStandbyStep(pub HaltStandby);

impl HaltStandbyStep {
    fn node(&self) -> Result<&Node> {
        crate::error::required(&self.0.node, "node")
    }

    /// The error for a node that is not a standby. `finish --decommission` stops standbys, too, and cannot be
    /// cancelled, so it needs another cure.
    fn not_a_standby(&self, cx: &Context, what: &str) -> Result<StepError> {
        let node = self.node()?;
        let cure = if cx.finishing {
            "make it a standby again (standby.signal in its data directory) and start it, then retry"
        } else {
            "it has taken a history of its own and must be made anew: cancel, then start again"
        };
        Ok(StepError::new(
            Code::SeedPromotedEarly,
            format!("node {} ({}) is not a standby: {what}; {cure}", node.name, node.data_dir),
        ))
    }

    async fn control(&self) -> Result<ControlData> {
        let node = self.node()?;
        control::read(node, Path::new(&node.data_dir)).await
    }

    async fn check_running(&self, cx: &Context) -> Result<()> {
        let session = sql::connect_running(self.node()?).await?;
        if sql::in_recovery(&session).await? {
            Ok(())
        } else {
            Err(self.not_a_standby(cx, "it accepts writes")?)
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
            CLEAN => Ok(Probe::Done(Output::default())),
            CRASHED => Ok(Probe::Ready),
            other => {
                Err(self.not_a_standby(cx, &format!("it is stopped, and pg_controldata says \"{other}\""))?)
            }
        }
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        let manager = ctl::manager(node);
        if manager.state().await? == ServerState::Stopped {
            if self.control().await?.state == CLEAN {
                return Ok(());
            }
            // Only a clean stop shows how far the standby has replayed. The slots do not exist yet, so it may
            // replay more.
            cx.report.log("pgleap", "the standby was not stopped cleanly: started once more to stop it");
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
            records::save(&cx.config.state_dir, &cx.operation, &node.name, &FoundLog { file })?;
        }
        manager.stop(StopMode::Fast).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let node = self.node()?;
        if ctl::manager(node).state().await? != ServerState::Stopped {
            return Err(StepError::new(
                Code::StandbyRestarted,
                format!(
                    "node {} runs again after it was stopped; something else starts it (systemd, Patroni): switch that off, \
                 then retry",
                    node.name
                ),
            ));
        }
        match self.control().await?.state.as_str() {
            CLEAN => Ok(Output::default()),
            other => Err(self.not_a_standby(cx, &format!("after its stop pg_controldata says \"{other}\""))?),
        }
    }

    /// Starts an adopted standby again, since it ran before. A standby that pgleap made is removed with its
    /// directory.
    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        records::remove::<Memberships>(&cx.config.state_dir, &cx.operation, &node.name)?;
        let data_dir = Path::new(&node.data_dir);
        let manager = ctl::manager(node);
        if marker::made_by_operation(cx, data_dir)? || manager.state().await? != ServerState::Stopped {
            return Ok(());
        }
        if !data_dir.join("standby.signal").exists() || !data_dir.join("global/pg_control").exists() {
            return Ok(());
        }
        match self.control().await?.state.as_str() {
            CLEAN | CRASHED => {}
            _ => return Ok(()),
        }
        let state_dir = &cx.config.state_dir;
        match records::load::<FoundLog>(state_dir, &cx.operation, &node.name)? {
            Some(found) => manager.launch_as_found(found.file).await?,
            None => manager.launch(&[]).await?,
        }
        records::remove::<FoundLog>(state_dir, &cx.operation, &node.name)
    }
}
