//! Records versions, findings and settings for the report.

use pgleap_core::observations::{Observation, recorded};
use pgleap_core::state::Command;
use pgleap_core::state::audit::Note;

use crate::raft::Raft;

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
