//! Records what happened on the hosts: which steps the coordinators requested, with which fencing tokens, and
//! when each step really ran.
//!
//! The record outlives every coordinator, like a host's disk. `verify` evaluates it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use tokio::sync::watch;

/// Operation and step, under the names that agents know.
pub type Key = (String, String);

/// What happened to one step.
#[derive(Debug, Clone, Default)]
pub struct StepRecord {
    /// How often the step ran.
    pub runs: u32,
    /// When the first run began.
    pub begun: Option<Instant>,
    /// When the first run ended.
    pub ended: Option<Instant>,
    /// Every fencing token (term and attempt) with which an agent accepted the step, in the order of arrival.
    pub tokens: Vec<(u64, u64)>,
}

/// The newest term in which a step began, and when the first step of that term began.
pub type Newest = (u64, Option<Instant>);

/// The record that all agents of a fleet share.
#[derive(Debug)]
pub struct Recorder {
    steps: Mutex<BTreeMap<Key, StepRecord>>,
    ended: AtomicU64,
    rejected: AtomicU64,
    newest: watch::Sender<Newest>,
}

impl Default for Recorder {
    fn default() -> Self {
        let (newest, _) = watch::channel((0, None));
        Recorder { steps: Mutex::default(), ended: AtomicU64::new(0), rejected: AtomicU64::new(0), newest }
    }
}

impl Recorder {
    /// Records that an agent accepted a step with this fencing token.
    pub(super) fn accepted(&self, key: &Key, token: (u64, u64)) {
        let mut steps = self.lock();
        let record = steps.entry(key.clone()).or_default();
        if record.tokens.last() != Some(&token) {
            record.tokens.push(token);
        }
    }

    /// Records that an agent rejected a stale fencing token.
    pub(super) fn rejected(&self) {
        self.rejected.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a step begins to run, requested in this term.
    pub(super) fn started(&self, key: &Key, term: u64) {
        let now = Instant::now();
        let mut steps = self.lock();
        let record = steps.entry(key.clone()).or_default();
        record.runs += 1;
        record.begun.get_or_insert(now);
        drop(steps);
        self.newest.send_if_modified(|newest| {
            let newer = term > newest.0;
            if newer {
                *newest = (term, Some(now));
            }
            newer
        });
    }

    /// Records that a step has run.
    pub(super) fn ended(&self, key: &Key) {
        self.lock().entry(key.clone()).or_default().ended.get_or_insert(Instant::now());
        self.ended.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how often a step has run to its end, over all steps.
    pub fn runs_ended(&self) -> u64 {
        self.ended.load(Ordering::Relaxed)
    }

    /// Returns how many calls were rejected because their fencing token was stale.
    pub fn calls_rejected(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    /// Returns a channel with the newest term in which a step began.
    pub fn newest(&self) -> watch::Receiver<Newest> {
        self.newest.subscribe()
    }

    /// Returns everything recorded so far.
    pub fn steps(&self) -> BTreeMap<Key, StepRecord> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, StepRecord>> {
        self.steps.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
