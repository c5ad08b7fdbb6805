//! Lets a leader's periodic work stand back while clients wait for that leader. Such work connects to every database,
//! and may hold the node's lock. Only the length of the pause depends on this, and no guarantee.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pgleap_proto::node::Node;
use tokio::time::Instant;

/// From one call of a switchover to the next, or from the last one until clients have their connections again.
const LASTS: Duration = Duration::from_secs(2);

/// By data directory.
static ENDS: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

/// Clients wait for this node, or will in a moment.
pub(super) fn begin(node: &Node) {
    ENDS.lock().unwrap_or_else(PoisonError::into_inner).insert(node.data_dir.clone(), Instant::now() + LASTS);
}

/// When periodic work may go on. None: now.
pub(crate) fn end(node: &Node) -> Option<Instant> {
    ENDS.lock()
        .unwrap_or_else(PoisonError::into_inner)
        .get(&node.data_dir)
        .copied()
        .filter(|end| *end > Instant::now())
}

/// Waits until periodic work may go on, and not for ever if one switchover follows another.
pub(crate) async fn stand_back(node: &Node) {
    for _ in 0..2 {
        let Some(end) = end(node) else { return };
        tokio::time::sleep_until(end).await;
    }
}
