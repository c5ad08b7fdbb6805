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

/// From the limit of a pause until the coordinator's last call, on an overloaded host.
const ABORT_DURATION: Duration = Duration::from_secs(15);

/// By data directory.
static DEFERRED_UNTIL: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

/// Clients wait for this node, or will in a moment.
pub fn extend(node: &Node) {
    defer(node, DEFER_DURATION);
}

/// Clients wait for this node until the next [`extend`], and at most for this limit of the pause and an abort. The
/// slower a pause is, the less it can share the host, or wait for the locks of maintenance.
pub fn cover(node: &Node, limit: Duration) {
    defer(node, limit + ABORT_DURATION);
}

fn defer(node: &Node, duration: Duration) {
    DEFERRED_UNTIL
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .insert(node.id().0, Instant::now() + duration);
}

/// Whether maintenance has to wait.
pub fn is_active(node: &Node) -> bool {
    let ends = DEFERRED_UNTIL.lock().unwrap_or_else(PoisonError::into_inner);
    ends.get(&node.id().0).is_some_and(|end| *end > Instant::now())
}
