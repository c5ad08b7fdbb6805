//! Admits a queued operation when its turn comes. The operation may have waited for days, so the coordinator
//! inspects, checks and plans its cluster anew.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use super::backoff::Backoff;
use super::task::TaskContext;
use pgleap_core::check::{self, ready};
use pgleap_core::fleet;
use crate::names::new_tag;
use pgleap_core::plan::build;
use crate::raft::View;
use pgleap_core::state::{Command, Status};

/// Wait before an agent that does not answer is asked again: the first and the longest.
const AGAIN: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
const BUSY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

pub(super) struct AdmissionTask {
    pub(super) context: TaskContext,
}

impl AdmissionTask {
    /// Runs until the operation is admitted, is found not ready, or loses its turn.
    pub(super) async fn run(self) {
        let mut backoff = Backoff::new(AGAIN.0, AGAIN.1);
        while let Some(command) = self.prepare().await {
            match command {
                Ok(command) => {
                    self.context.live.left(&self.context.operation, "");
                    return self.propose(command).await;
                }
                Err(away) => {
                    self.context.live.waits(&self.context.operation, "", |since: Timestamp| {
                        format!("it is its turn, but {away}, since {since:.0}; it begins by itself when that is over")
                    });
                }
            }
            backoff.wait().await;
        }
    }

    /// Returns the command to propose, or an error that names the agent that does not answer. None: the
    /// operation is no longer queued, or this coordinator no longer leads.
    async fn prepare(&self) -> Option<Result<Command, String>> {
        let View { state, leading, .. } = self.context.raft.latest();
        let operation = state.operations.get(&self.context.operation)?.clone();
        let queue = operation.place.queue.as_ref().filter(|_| operation.status == Status::Queued)?;
        if leading != Some(self.context.term) {
            return None;
        }
        let (id, name) = (self.context.operation.clone(), &operation.plan.cluster);
        let not_ready = |reason: String, evidence: Vec<String>| {
            Some(Ok(Command::NotReady { operation: id.clone(), reason, evidence }))
        };
        let again = format!("then `pgleap retry {name}`, or give it up with `pgleap cancel {name}`");
        // The file in force cannot lose the cluster while the operation is queued, but a newer pgleap may
        // reject or read the file differently.
        let spec = state.fleet.as_ref().map(|file| fleet::in_force(&file.toml));
        let fleet = match &spec {
            Some(Ok(spec)) => Some(spec),
            Some(Err(error)) => {
                return not_ready(
                    format!("the fleet file cannot be used: correct and apply it, {again}"),
                    vec![error.to_string()],
                );
            }
            None => None,
        };
        let Some((fleet, cluster)) = fleet.and_then(|fleet| Some((fleet, fleet.cluster(name)?))) else {
            return not_ready(
                format!("the fleet file does not have cluster {name}: add it, {again}"),
                Vec::new(),
            );
        };
        let owners = state.owners(fleet);
        let facts = self.context.agents.facts(cluster).await;
        if let Some((host, why)) = facts.unreachable.first_key_value() {
            return Some(Err(format!("the agent of host {host} does not answer ({why})")));
        }
        if let Err(unready) =
            ready(&check::run(cluster, &facts, &owners, self.context.raft.now()), queue.accept_warnings)
        {
            let what = unready.what;
            return not_ready(
                format!("its turn came, and the check found {what}: do what each line says, {again}"),
                unready.lines,
            );
        }
        match build(cluster, &facts, &self.context.operation, &new_tag()) {
            Err(error) => {
                not_ready(format!("its turn came, and {error}; remove the cause, {again}"), Vec::new())
            }
            Ok(plan) => {
                let (operation, plan) =
                    (self.context.operation.clone(), Arc::new(plan.for_log(fleet.shared_hosts(cluster))));
                Some(Ok(Command::Admit { operation, plan, generation: state.generation() }))
            }
        }
    }

    /// The log refuses the command if another proposal came first or the state has changed. The driver then
    /// starts this task again at the operation's next turn.
    async fn propose(&self, command: Command) {
        if let Err(error) = self.context.propose(command, BUSY).await {
            tracing::info!(operation = self.context.operation, %error, "it is not admitted");
        }
    }
}
