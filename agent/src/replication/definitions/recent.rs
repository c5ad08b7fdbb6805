//! Caches a schema briefly. A coordinator sends two requests, first for digests and then for the objects that
//! differ. The second is served from the same data.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::Definitions;

/// How long an entry waits for the second request, which does not come if nothing differs.
const CACHE_TTL: Duration = Duration::from_secs(30);

/// Schemas by node and salt. Each comparison has its own salt.
#[derive(Debug, Default)]
pub struct Recent(Mutex<HashMap<(String, String), Definitions>>);

impl Recent {
    /// Removes an entry and returns it.
    pub(super) fn take(&self, key: &(String, String)) -> Option<Definitions> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(key)
    }

    /// Caches an entry until it is taken, or for [`CACHE_TTL`].
    pub(super) fn put(self: &Arc<Self>, key: (String, String), found: Definitions) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(key.clone(), found);
        let recent = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(CACHE_TTL).await;
            drop(recent.upgrade().and_then(|recent| recent.take(&key)));
        });
    }
}
