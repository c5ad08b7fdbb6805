//! Runs one request at a time for each database or host, so that a slow one delays no other.

use std::collections::HashMap;
use std::time::Duration;

use tokio::task::{Id, JoinSet};
use tokio::time::{Instant, timeout_at};

/// Running requests by key. They are aborted when this value is dropped.
pub struct InFlight<K, T> {
    keys: HashMap<Id, K>,
    tasks: JoinSet<T>,
}

impl<K, T> Default for InFlight<K, T> {
    fn default() -> Self {
        InFlight { keys: HashMap::new(), tasks: JoinSet::new() }
    }
}

impl<K: PartialEq, T: Send + 'static> InFlight<K, T> {
    /// Starts a request, unless the result of an earlier one with this key is still outstanding.
    pub fn start(&mut self, key: K, request: impl Future<Output = T> + Send + 'static) {
        if !self.keys.values().any(|running| *running == key) {
            self.keys.insert(self.tasks.spawn(request).id(), key);
        }
    }

    /// The results that are available within `wait`. The other requests continue.
    pub async fn finished(&mut self, wait: Duration) -> Vec<(K, T)> {
        let (deadline, mut results) = (Instant::now() + wait, Vec::new());
        while let Ok(Some(joined)) = timeout_at(deadline, self.tasks.join_next_with_id()).await {
            match joined {
                Ok((id, result)) => results.extend(self.keys.remove(&id).map(|key| (key, result))),
                Err(error) => self.keys.retain(|id, _| *id != error.id()),
            }
        }
        results
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_request_delays_no_other_and_is_not_restarted() {
        let mut requests = InFlight::default();
        let (reply, replied) = tokio::sync::oneshot::channel::<u8>();
        requests.start("slow", async { replied.await.unwrap() });
        requests.start("fast", async { 1 });
        assert_eq!(requests.finished(Duration::from_millis(50)).await, [("fast", 1)]);
        requests.start("slow", async { 2 });
        reply.send(3).unwrap();
        assert_eq!(requests.finished(Duration::from_secs(60)).await, [("slow", 3)]);
    }
}
