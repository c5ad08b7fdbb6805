//! Rollouts: many clusters in waves. Decides which wave may start and what the next one waits for.
//!
//! A wave is passed when each of its operations is ready for switchover or has been finished, and the soak
//! time since the last of them has passed. An operation that is stopped, cancelled or being cancelled blocks
//! every later wave. It stops blocking when it becomes ready after all, when a new operation of its cluster
//! does, or when the operator runs `proceed`. It then counts as passed permanently.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::operation::{Operation, Status};
use super::scheduling::Hold;

/// The operations that one `start` of many clusters created.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Rollout {
    /// `rollout-xxxxxx`
    pub id: String,
    /// The waves in order. Never empty.
    pub waves: Vec<Wave>,
    /// When it was started.
    pub started_at: Timestamp,
    /// Who started it.
    pub started_by: String,
    /// Set while an operator holds the rollout: no further operation of it is admitted.
    pub hold: Option<Hold>,
    /// Failed operations that an operator has accepted, which count as passed.
    pub accepted: BTreeSet<String>,
    /// How many waves, from the first, had their soak time skipped by an operator.
    pub soaked: usize,
}

/// One wave.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Wave {
    /// Ids of its operations.
    pub operations: Vec<String>,
    /// How long its operations must have been ready for switchover, in milliseconds.
    pub soak_ms: u64,
}

/// How far a rollout may go now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Front {
    /// Operations of this wave and all earlier ones may be admitted. Counted from 0.
    pub open: usize,
    /// What the next wave waits for. None: this is the last one.
    pub wait: Option<WaveWait>,
}

/// What the next wave waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaveWait {
    /// These operations did not become ready for switchover and do not continue automatically.
    Failed(Vec<String>),
    /// This many operations are not yet ready for switchover.
    InProgress(usize),
    /// All operations are ready for switchover, and the soak time ends at this time.
    Soaks(Timestamp),
}

/// How far one operation has come in its wave.
enum Standing {
    Passed(Option<Timestamp>),
    Failed,
    InProgress,
}

impl Rollout {
    /// How far the rollout may go at `at`.
    pub fn front(&self, operations: &BTreeMap<String, Arc<Operation>>, at: Timestamp) -> Front {
        for (n, wave) in self.waves.iter().enumerate() {
            if n + 1 == self.waves.len() {
                break;
            }
            if let Some(wait) = self.wait(n, wave, operations, at) {
                return Front { open: n, wait: Some(wait) };
            }
        }
        Front { open: self.waves.len().saturating_sub(1), wait: None }
    }

    fn wait(
        &self,
        n: usize,
        wave: &Wave,
        operations: &BTreeMap<String, Arc<Operation>>,
        at: Timestamp,
    ) -> Option<WaveWait> {
        let (mut failed, mut in_progress, mut latest) = (Vec::new(), 0, None);
        for id in &wave.operations {
            match self.standing(id, operations.get(id).map(AsRef::as_ref)) {
                Standing::Passed(since) => latest = latest.max(since),
                Standing::Failed => failed.push(id.clone()),
                Standing::InProgress => in_progress += 1,
            }
        }
        if !failed.is_empty() {
            return Some(WaveWait::Failed(failed));
        }
        if in_progress > 0 {
            return Some(WaveWait::InProgress(in_progress));
        }
        let soaked = latest?.checked_add(Duration::from_millis(wave.soak_ms)).ok()?;
        (n >= self.soaked && soaked > at).then_some(WaveWait::Soaks(soaked))
    }

    fn standing(&self, id: &str, operation: Option<&Operation>) -> Standing {
        // A missing operation has passed: operations that are over are kept while the rollout is open.
        let Some(operation) = operation.filter(|_| !self.accepted.contains(id)) else {
            return Standing::Passed(None);
        };
        match (&operation.status, operation.place.gate_since) {
            (Status::Stopped(_) | Status::Cancelling | Status::Cancelled, _) => Standing::Failed,
            (Status::Finished, since) => Standing::Passed(since),
            (Status::Queued, _) | (_, None) => Standing::InProgress,
            (_, since) => Standing::Passed(since),
        }
    }

    /// Operations that failed and were not accepted, in the order of the waves.
    pub fn failed(&self, operations: &BTreeMap<String, Arc<Operation>>) -> Vec<String> {
        let all = self.waves.iter().flat_map(|wave| &wave.operations);
        let known = |id: &String| operations.get(id).map(AsRef::as_ref);
        all.filter(|id| matches!(self.standing(id, known(id)), Standing::Failed)).cloned().collect()
    }

    /// The wave that contains an operation, counted from 0.
    pub fn wave_of(&self, operation: &str) -> Option<usize> {
        self.waves.iter().position(|wave| wave.operations.iter().any(|id| id == operation))
    }

    /// Whether any of its operations is still active.
    pub fn is_open(&self, operations: &BTreeMap<String, Arc<Operation>>) -> bool {
        let mut ids = self.waves.iter().flat_map(|wave| &wave.operations);
        ids.any(|id| operations.get(id).is_some_and(|operation| operation.is_active()))
    }
}
