//! Records versions, findings, settings and problems for the report.

use std::sync::Arc;
use std::time::Duration;

use pgleap_core::observations::{Observation, PROBLEM, new_problem, recorded};
use pgleap_core::state::Command;
use pgleap_core::state::audit::Note;
use pgleap_proto::states::OperationState;

use crate::api::{Api, Extent};
use crate::raft::Raft;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Records the problems in the status, which forgets them once they are solved. Only the Raft leader has a status.
pub(crate) async fn record_problems(api: Arc<Api>, raft: Raft) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(reply) = api.status_of("", Extent::Known).await else { continue };
        // Clients may be waiting for the log during a switchover.
        for status in reply.operations.iter().filter(|status| !status.is(OperationState::Switching)) {
            let detail = new_problem(&raft.latest().state.audit, &status.operation, &status.problems);
            if let Some(detail) = detail {
                record(&raft, &status.cluster, &status.operation, vec![(PROBLEM, detail)]).await;
            }
        }
    }
}

/// Skips a repetition of the latest observation. A failure must not stop the operation, so it is only logged.
pub(crate) async fn record(raft: &Raft, cluster: &str, operation: &str, observation: Observation) {
    let notes = Vec::from_iter(
        observation.into_iter().map(|(verb, detail)| Note::new(verb, cluster, operation, detail).shortened()),
    );
    let known = Vec::from_iter(
        recorded(&raft.latest().state.audit, operation).iter().map(|entry| entry.note.clone()),
    );
    if known.ends_with(&notes) {
        return;
    }
    for note in notes {
        if let Err(error) = Box::pin(raft.propose("coordinator", None, Command::Audit { note })).await {
            tracing::warn!(operation, %error, "could not record an observation for the report");
            return;
        }
    }
}
