//! What the agent has done without a request. An event stays on the disk until the Raft log has it.

use std::path::Path;
use std::sync::Mutex;

use pgleap_proto::agent::AgentEvent;
use pgleap_system::clock::now_us;
use pgleap_system::error::Result;
use pgleap_system::error::redact::redacted;

use super::records::{self, Record};

/// While no coordinator collects them, the oldest events beyond this number remain only in the agent's log.
const MAX_PENDING: usize = 200;

/// Keeps two events from getting the same time.
static WRITING: Mutex<()> = Mutex::new(());

impl Record for AgentEvent {
    const DIRECTORY: &'static str = "events";
}

fn names(state_dir: &Path, operation: &str) -> impl DoubleEndedIterator<Item = String> {
    records::list::<AgentEvent>(state_dir)
        .into_iter()
        .filter(move |(of, _)| of == operation)
        .map(|(_, name)| name)
}

/// Logs and stores an event. The action has happened, so it does not fail if the disk is full.
pub fn record(state_dir: &Path, operation: &str, message: impl Into<String>) {
    let _writing = WRITING.lock();
    let event = AgentEvent { at_us: now_us(), message: redacted(message) };
    tracing::warn!(operation, "{}", event.message);
    let saved = records::save(state_dir, operation, &event.at_us.to_string(), &event);
    let mut surplus = names(state_dir, operation).rev().skip(MAX_PENDING);
    if let Err(error) =
        saved.and(surplus.try_for_each(|name| records::remove::<AgentEvent>(state_dir, operation, &name)))
    {
        tracing::error!(operation, %error, "could not store an event");
    }
}

/// Forgets the `recorded` events, and returns the others, the oldest first.
pub fn collect(state_dir: &Path, operation: &str, recorded: &[i64]) -> Result<Vec<AgentEvent>> {
    for at_us in recorded {
        records::remove::<AgentEvent>(state_dir, operation, &at_us.to_string())?;
    }
    let load = |name: String| {
        records::load(state_dir, operation, &name).unwrap_or_else(|error| {
            Some(AgentEvent {
                at_us: name.parse().ok()?,
                message: format!("lost an event: {}", error.message),
            })
        })
    };
    Ok(names(state_dir, operation).filter_map(load).collect())
}
