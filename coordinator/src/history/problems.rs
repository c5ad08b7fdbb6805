//! Keeps the problems of operations for their reports.

use std::sync::Arc;
use std::time::Duration;

use pgleap_core::observations::{PROBLEM, PROBLEM_ENDED, ended_problems, new_problem};
use pgleap_proto::states::OperationState;

use crate::api::{Api, Extent};
use crate::observations::record;
use crate::raft::Raft;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Records the problems in the status, which forgets them once they are solved. Only the Raft leader has a status.
pub(crate) async fn record_problems(api: Arc<Api>, raft: Raft) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Ok(reply) = api.status_of("", Extent::Known).await else { continue };
        // Clients may be waiting for the log during a switchover.
        for status in reply.operations.iter().filter(|status| !status.is(OperationState::Switching)) {
            let (audit, operation) = (&raft.latest().state.audit, &status.operation);
            let mut entries =
                Vec::from_iter(new_problem(audit, operation, &status.problems).map(|one| (PROBLEM, one)));
            // A new Raft leader has no problems to show until it has polled the agents.
            if status.is(OperationState::Waiting) && (status.idle || status.needs_attention) {
                let ended = ended_problems(audit, operation, &status.problems);
                entries.extend(ended.into_iter().map(|code| (PROBLEM_ENDED, code)));
            }
            for entry in entries {
                record(&raft, &status.cluster, operation, vec![entry]).await;
            }
        }
    }
}
