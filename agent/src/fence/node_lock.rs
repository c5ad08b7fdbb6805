//! Has one lock for each node. A task has to hold it to open a node, to fence it, or to advance its slots. It
//! keeps a switchover and the work between switchovers apart.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use pgleap_proto::node::Node;
use tokio::sync::OwnedMutexGuard;

type Lock = Arc<tokio::sync::Mutex<()>>;

static LOCKS: LazyLock<Mutex<HashMap<String, Lock>>> = LazyLock::new(Mutex::default);

/// Waits until no other task holds the node's lock.
pub(crate) async fn hold(node: &Node) -> OwnedMutexGuard<()> {
    acquire(node.data_dir.clone()).await
}

/// A second lock, for repositioning the node's subscriptions. That waits for another host, which a fence must not.
pub(crate) async fn hold_subscriptions(node: &Node) -> OwnedMutexGuard<()> {
    acquire(format!("subscriptions of {}", node.data_dir)).await
}

async fn acquire(key: String) -> OwnedMutexGuard<()> {
    let lock = {
        let mut locks = LOCKS.lock().unwrap_or_else(PoisonError::into_inner);
        locks.entry(key).or_default().clone()
    };
    lock.lock_owned().await
}
