//! Has one lock for each node. A task has to hold it to open a node, to fence it, or to advance its slots. It
//! keeps a switchover and the work between switchovers apart.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use pgleap_postgres::Server;
use pgleap_proto::node::Node;
use tokio::sync::OwnedMutexGuard;

type Lock = Arc<tokio::sync::Mutex<()>>;

static LOCKS: LazyLock<Mutex<HashMap<String, Lock>>> = LazyLock::new(Mutex::default);

/// Waits until no other task holds the node's lock.
pub async fn hold(node: &Node) -> OwnedMutexGuard<()> {
    acquire(node.id().0).await
}

/// A second lock, for repositioning the node's subscriptions. That waits for another host, which a fence must not.
pub async fn hold_subscriptions(node: &Node) -> OwnedMutexGuard<()> {
    acquire(format!("subscriptions of {}", node.id().0)).await
}

/// A third lock, for the check for skipped transactions, which has no time limit.
pub async fn hold_skip_check(node: &Node) -> OwnedMutexGuard<()> {
    acquire(format!("skip check of {}", node.id().0)).await
}

/// A fourth lock, for creating and dropping the triggers of a remote node's fence.
pub(super) async fn hold_triggers(node: &Node) -> OwnedMutexGuard<()> {
    acquire(format!("triggers of {}", node.id().0)).await
}

/// For one statement that reads or moves an idle slot, which the server allows only one process at a time. No other lock
/// is taken meanwhile.
pub async fn hold_idle_slot(node: &Node, slot: &str) -> OwnedMutexGuard<()> {
    acquire(format!("slot {slot} of {}", node.id().0)).await
}

async fn acquire(key: String) -> OwnedMutexGuard<()> {
    let lock = {
        let mut locks = LOCKS.lock().unwrap_or_else(PoisonError::into_inner);
        locks.entry(key).or_default().clone()
    };
    lock.lock_owned().await
}
