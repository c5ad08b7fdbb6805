//! Admits a queued operation when its turn comes. The operation may have waited for days, so the coordinator
//! inspects, checks and plans its cluster again.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use pgleap_proto::{Code, Diagnostic};

use super::backoff::Backoff;
use super::errors::unreachable_code;
use super::task::TaskContext;
use crate::names::new_tag;
use crate::raft::View;
use pgleap_core::check::{self, ready};
use pgleap_core::fleet;
use pgleap_core::observations::at_start;
use pgleap_core::plan::build;
use pgleap_core::state::{Command, Status};

/// The first and the longest delay before an unreachable agent is called again.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
const PROPOSE_RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

pub(super) struct AdmissionTask {
    pub(super) context: TaskContext,
}

impl AdmissionTask {
    /// Runs until the operation is admitted, is found not ready, or loses its turn.
    pub(super) async fn run(self) {
        let mut backoff = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
        while let Some(command) = self.prepare().await {
            match command {
                Ok(command) => {
                    self.context.live.left(&self.context.operation, "");
                    return self.propose(command).await;
                }
                Err(unreachable) => {
                    self.context.live.waits(&self.context.operation, "", |since: Timestamp| {
                        unreachable.with_code(Code::QueuedCheckUnavailable).with_detail(format!(
                            "The operation has been waiting since {since:.0}, and starts automatically when the \
                             agent responds."
                        ))
                    });
                }
            }
            backoff.wait().await;
        }
    }

    /// Returns the command to propose, or an error that names the unreachable agent. None: the operation is no
    /// longer queued, or this coordinator is no longer the leader.
    async fn prepare(&self) -> Option<Result<Command, Diagnostic>> {
        let View { state, leading, .. } = self.context.raft.latest();
        let operation = state.operations.get(&self.context.operation)?.clone();
        let queue = operation.place.queue.as_ref().filter(|_| operation.status == Status::Queued)?;
        if leading != Some(self.context.term) {
            return None;
        }
        let (id, name) = (self.context.operation.clone(), &operation.plan.cluster);
        let not_ready = |error: Diagnostic, fix: &str, evidence: Vec<String>| {
            let error = error.with_code(Code::QueuedCheckFailed).context("cannot start the queued operation");
            let hint = format!("{fix}, then run \"pgleap retry {name}\", or run \"pgleap cancel {name}\".");
            let reason = error.with_hint(hint).into();
            Some(Ok(Command::NotReady { operation: id.clone(), reason, evidence }))
        };
        // The active file cannot lose the cluster while the operation is queued, but the file may be
        // older than a rule that rejects it.
        let spec = state.fleet.as_ref().map(|file| fleet::parse_cached(&file.toml));
        let fleet = match &spec {
            Some(Ok(spec)) => Some(spec),
            Some(Err(error)) => {
                return not_ready(
                    Diagnostic::unspecified("the fleet file is invalid"),
                    "Correct and apply it",
                    vec![error.to_string()],
                );
            }
            None => None,
        };
        let Some((fleet, cluster)) = fleet.and_then(|fleet| Some((fleet, fleet.cluster(name)?))) else {
            return not_ready(
                Diagnostic::unspecified(format!("cluster \"{name}\" is not in the fleet file")),
                "Add it",
                Vec::new(),
            );
        };
        let owners = state.owners(fleet);
        let facts = self.context.agents.facts(cluster).await;
        if let Some(error) = facts.mismatches.values().next() {
            return Some(Err(error.clone().context("cannot start the queued operation")));
        }
        if let Some((host, why)) = facts.unreachable.first_key_value() {
            let message = format!(
                "cannot start the queued operation: the agent on host \"{host}\" is unreachable: {why}"
            );
            return Some(Err(Diagnostic::new(unreachable_code(why), message)));
        }
        let findings = check::run(cluster, &facts, &owners, self.context.raft.now());
        if let Err(unready) = ready(&findings, queue.accept_warnings) {
            let what = unready.what;
            return not_ready(
                Diagnostic::unspecified(format!("the check found {what}")),
                "Follow the hint of each finding",
                unready.lines,
            );
        }
        match build(cluster, &facts, &self.context.operation, &new_tag()) {
            Err(error) => not_ready(error.diagnostic(), "Fix the cause", Vec::new()),
            Ok(plan) => {
                let observation = at_start(&check::View::new(cluster, &facts), &findings);
                crate::observations::record(&self.context.raft, name, &id, observation).await;
                let (operation, plan) =
                    (self.context.operation.clone(), Arc::new(plan.for_log(fleet.shared_hosts(cluster))));
                Some(Ok(Command::Admit { operation, plan, generation: state.generation() }))
            }
        }
    }

    /// The log refuses the command if another proposal came first or the state has changed. The driver then
    /// starts this task again at the operation's next turn.
    async fn propose(&self, command: Command) {
        if let Err(error) = self.context.propose(command, PROPOSE_RETRY_DELAY).await {
            tracing::info!(operation = self.context.operation, %error, "could not admit the operation");
        }
    }
}
