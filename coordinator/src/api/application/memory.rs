//! What this coordinator remembers of each operation's reviews. A switchover relies on none of it, except that it does not
//! forget a finding. The agents keep the statements, and the results of sampled reads.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pgleap_core::state::{Operation, State};
use pgleap_proto::workload::{Review, Statement, TrialResult};
use tokio::sync::watch;
use tokio::time::Instant;

/// By operation and number of switchovers, because each one swaps source and target.
#[derive(Debug, Default)]
pub(in crate::api) struct Reviews(Mutex<HashMap<(String, u64), Arc<Memory>>>);

#[derive(Debug, Default)]
pub(super) struct Memory {
    pub latest: watch::Sender<Latest>,
    /// Held by the review in the background. It has when the last one ended, and how long it took.
    pub background: Arc<tokio::sync::Mutex<Option<(Instant, Duration)>>>,
    /// Held while sampled reads run.
    pub sampling: tokio::sync::Mutex<()>,
    kept: Mutex<Kept>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Latest {
    pub review: Option<(Instant, Arc<Review>)>,
    /// Since when every attempt has failed, and the error of the latest.
    pub error: Option<(Instant, String)>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Kept {
    /// Spares production the same questions.
    pub source: TrialResult,
    /// Those with findings, in case their node becomes unreachable.
    pub suspects: Vec<Statement>,
    /// The findings that the report has.
    pub recorded: Option<BTreeSet<String>>,
}

impl Reviews {
    pub(super) fn of(&self, operation: &Operation) -> Arc<Memory> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.entry((operation.id.clone(), operation.traffic.count)).or_default().clone()
    }

    pub(super) fn retain_current(&self, state: &State) {
        let is_current = |(id, count): &(String, u64)| {
            state.operations.get(id).is_some_and(|one| one.is_active() && one.traffic.count == *count)
        };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).retain(|key, _| is_current(key));
    }
}

impl Memory {
    pub fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn review(&self) -> Option<Arc<Review>> {
        self.latest.borrow().review.clone().map(|(_, review)| review)
    }

    pub fn fail(&self, error: String) {
        self.latest.send_modify(|latest| {
            let since = latest.error.take().map_or_else(Instant::now, |(since, _)| since);
            latest.error = Some((since, error));
        });
    }

    pub fn publish(&self, review: &Review) {
        self.latest
            .send_replace(Latest { review: Some((Instant::now(), Arc::new(review.clone()))), error: None });
    }
}
