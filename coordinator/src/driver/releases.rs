//! Finds the hosts of an operation whose agents are of another release. While there is one, no step and no switchover
//! of the operation starts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use pgleap_core::state::Operation;
use pgleap_proto::Diagnostic;

use super::agents::Agents;
use super::task::TaskContext;

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// How long a host that does not respond may delay a step or a switchover. The last poll counts for it then.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The error of each such host, by its name.
pub(crate) type Mismatches = BTreeMap<String, Diagnostic>;

/// Keeps [`Agents::known_mismatches`] current, also for hosts that no other task calls. Runs until the driver aborts it.
pub(super) async fn watch(context: TaskContext) {
    loop {
        // Also before the first poll, so that a new Raft leader first connects to the agents that have work to do.
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(operation) = context.known() else { return };
        context.agents.connect_all(&operation).await;
    }
}

impl Agents {
    /// As of the last attempts to connect.
    pub(crate) fn known_mismatches(&self, operation: &Operation) -> Mismatches {
        let hosts = agents_of(operation).into_iter().map(|(host, _)| host);
        hosts.filter_map(|host| Some((host.to_owned(), self.mismatch(host)?))).collect()
    }

    /// Fails with the error of the first such host.
    pub(crate) async fn require_one_release(&self, operation: &Operation) -> Result<(), Diagnostic> {
        self.find_mismatches(operation).await.into_values().next().map_or(Ok(()), Err)
    }

    /// As [`Agents::known_mismatches`], after trying to connect to the hosts that have no connection.
    pub(crate) async fn find_mismatches(&self, operation: &Operation) -> Mismatches {
        let _ = tokio::time::timeout(CONNECT_TIMEOUT, Box::pin(self.connect_all(operation))).await;
        self.known_mismatches(operation)
    }

    async fn connect_all(&self, operation: &Operation) {
        let connections =
            Vec::from_iter(agents_of(operation).into_iter().map(|(host, at)| self.client(host, at)));
        join_all(connections).await;
    }
}

/// The hosts and the addresses of their agents. An abandoned host takes no part any more.
fn agents_of(operation: &Operation) -> BTreeSet<(&str, &str)> {
    let steps = operation.plan.steps.iter().filter(|step| !operation.abandoned.contains(&step.host));
    steps.map(|step| (step.host.as_str(), step.agent.as_str())).collect()
}
