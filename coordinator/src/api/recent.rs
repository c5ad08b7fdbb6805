//! Caches replies of agents briefly, because several users may watch the same operation.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The latest replies, by subject.
#[derive(Debug)]
pub(super) struct Recent<T> {
    ttl: Duration,
    entries: Mutex<HashMap<String, (Instant, T)>>,
}

impl<T: Clone> Recent<T> {
    pub(super) fn new(ttl: Duration) -> Recent<T> {
        Recent { ttl, entries: Mutex::default() }
    }

    pub(super) fn get(&self, key: &str) -> Option<T> {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.get(key).filter(|(at, _)| at.elapsed() < self.ttl).map(|(_, value)| value.clone())
    }

    /// The age of the value that [`Recent::get`] returns.
    pub(super) fn age(&self, key: &str) -> Option<Duration> {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.get(key).map(|(at, _)| at.elapsed()).filter(|age| *age < self.ttl)
    }

    pub(super) fn put(&self, key: &str, value: T) {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.retain(|_, (at, _)| at.elapsed() < self.ttl);
        entries.insert(key.to_owned(), (Instant::now(), value));
    }
}
