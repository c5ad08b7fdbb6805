//! What a step may use while it runs.

use std::path::Path;
use std::sync::Arc;

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::agent::FencingToken;
use pgleap_proto::traffic::WalGuard;

use crate::config::AgentConfig;
use crate::error::Result;
use crate::jobs::Jobs;
use crate::report::Reporter;

/// Operation name under which rehearsals run. No real operation has this name, since theirs end in a random
/// part.
pub const REHEARSAL: &str = "rehearsal";

/// The argument of every probe, act, verify and undo.
#[derive(Clone, Debug)]
pub struct Context {
    /// The operation that the step belongs to.
    pub operation: String,
    /// The step's name, unique within the operation.
    pub step: String,
    /// The fencing token with which this run was started.
    pub token: FencingToken,
    /// Whether an undo is part of finishing an operation. What the step has created may stay then.
    pub finishing: bool,
    /// When to drop the slots that the step creates. `None`: never.
    pub guard: Option<WalGuard>,
    /// The agent's own configuration.
    pub config: Arc<AgentConfig>,
    /// For connections to other agents.
    pub tls: TlsIdentity,
    /// Progress and log lines.
    pub report: Reporter,
    /// Long programs of this step. They outlive the agent.
    pub jobs: Jobs,
}

impl Context {
    /// Refuses a path outside the agent's roots.
    pub fn confine<'p>(&self, path: &'p str) -> Result<&'p Path> {
        self.config.confine(path)
    }
}
