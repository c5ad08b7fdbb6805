//! Defers the maintenance of a primary while clients wait for it: advancing idle slots, completing the
//! publication and applying settings. Each opens its own connections, and a switchover does all of it itself.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pgleap_postgres::Server;
use pgleap_proto::node::Node;
use tokio::time::Instant;

/// From one call of a switchover to the next, or from the last one until clients have their connections
/// again.
const DEFER_DURATION: Duration = Duration::from_secs(2);

/// By data directory.
static DEFERRED_UNTIL: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

/// Clients wait for this node, or will in a moment.
pub fn extend(node: &Node) {
    DEFERRED_UNTIL
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .insert(node.id().0, Instant::now() + DEFER_DURATION);
}

/// Whether maintenance has to wait.
pub fn is_active(node: &Node) -> bool {
    let ends = DEFERRED_UNTIL.lock().unwrap_or_else(PoisonError::into_inner);
    ends.get(&node.id().0).is_some_and(|end| *end > Instant::now())
}
