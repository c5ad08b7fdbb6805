//! Aborts, holds or fails a process of pgleap at a failpoint; see `pgleap_common::failpoint`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use pgleap_common::failpoint::STEP_FAILPOINTS;
use pgleap_proto::fleet::PlanReply;

use super::eventually::eventually;
use super::fleet::Fleet;

/// Name under which failpoints are set for the coordinators. They apply to the current leader. The
/// failpoints of an agent are set under the name of its host.
pub const COORDINATOR: &str = "coordinator";

/// A failpoint at which a process is held.
#[derive(Debug, Clone)]
pub struct Failpoint {
    /// The host whose agent is held.
    pub process: String,
    /// Name of the failpoint.
    pub name: String,
}

impl Fleet {
    /// Returns the directory from which a process reads its failpoints, and creates the directory if it is
    /// missing.
    pub fn failpoint_dir(&self, process: &str) -> Result<PathBuf> {
        let directory = self.base.join("failpoints").join(process);
        self.base.user.make_dir(&directory, 0o755)?;
        Ok(directory)
    }

    fn failpoint(&self, process: &str, name: &str, kind: &str) -> Result<PathBuf> {
        Ok(self.failpoint_dir(process)?.join(format!("{name}.{kind}")))
    }

    /// Makes the agent wait before the last step of a phase, in the operation that will be started next. The
    /// agent has written nothing of that step yet. Whatever a scenario does while the agent waits happens
    /// within the phase.
    pub async fn hold_phase(&self, phase: &str) -> Result<Failpoint> {
        let plan: PlanReply = serde_json::from_str(&self.pgleap_ok(&["plan", &self.name, "--json"]).await?)?;
        let step = plan.steps.iter().rfind(|step| step.phase == phase);
        let step = step.with_context(|| format!("the plan has no phase {phase}"))?;
        let name = format!("{}@{}", STEP_FAILPOINTS[0], step.id.replace('/', ":"));
        self.hold(&step.host, &name)?;
        Ok(Failpoint { process: step.host.clone(), name })
    }

    /// Makes a process wait whenever it reaches this failpoint.
    pub fn hold(&self, process: &str, name: &str) -> Result<()> {
        self.set_failpoint(process, name, "hold")
    }

    /// Waits until the process is held at this failpoint.
    pub async fn held(&self, process: &str, name: &str, limit: Duration) -> Result<()> {
        let held = self.failpoint(process, name, "held")?;
        let what = format!("{process} to reach {name}");
        eventually(&what, limit, || async { Ok(held.exists().then_some(())) }).await
    }

    /// Whether the process is held at this failpoint now.
    pub fn is_held(&self, process: &str, name: &str) -> Result<bool> {
        Ok(self.failpoint(process, name, "held")?.exists())
    }

    /// Releases a held process.
    pub fn release(&self, process: &str, name: &str) -> Result<()> {
        let hold = self.failpoint(process, name, "hold")?;
        std::fs::remove_file(&hold).with_context(|| format!("removing {}", hold.display()))
    }

    /// Makes the process abort the next time it reaches this failpoint. This works once.
    pub fn abort(&self, process: &str, name: &str) -> Result<()> {
        self.set_failpoint(process, name, "abort")
    }

    /// Makes the failpoint return an error the next time the process reaches it. This works once.
    pub fn fail(&self, process: &str, name: &str) -> Result<()> {
        self.set_failpoint(process, name, "fail")
    }

    /// Whether a failpoint of this kind ("abort", "hold", "fail") is still set. An "abort" or "fail" that is
    /// still set has not been reached.
    pub fn is_set(&self, process: &str, name: &str, kind: &str) -> Result<bool> {
        Ok(self.failpoint(process, name, kind)?.exists())
    }

    /// The files of this process's "abort"s that are still set. A process removes the one at which it ends.
    pub(super) fn aborts(&self, process: &str) -> Result<Vec<PathBuf>> {
        let files = std::fs::read_dir(self.failpoint_dir(process)?)?.flatten().map(|file| file.path());
        Ok(files.filter(|file| file.extension().is_some_and(|kind| kind == "abort")).collect())
    }

    /// Scales a threshold of all agents down.
    pub fn set_threshold(&self, name: &str, value: u64) -> Result<()> {
        let set = |host: &String| {
            self.base.user.write(&self.failpoint(host, name, "value")?, &value.to_string(), 0o644)
        };
        self.host_names().iter().try_for_each(set)
    }

    /// Sets a failpoint of any kind.
    pub fn set_failpoint(&self, process: &str, name: &str, kind: &str) -> Result<()> {
        self.base.user.write(&self.failpoint(process, name, kind)?, "", 0o644)
    }

    /// Removes all failpoints that are still set, and the `held` marks of killed processes.
    pub fn clear_failpoints(&self) -> Result<()> {
        let Ok(processes) = std::fs::read_dir(self.base.join("failpoints")) else { return Ok(()) };
        for process in processes.flatten() {
            for file in std::fs::read_dir(process.path())?.flatten() {
                match std::fs::remove_file(file.path()) {
                    Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
                    _ => {}
                }
            }
        }
        Ok(())
    }
}
