//! Has one lock for each node. A task has to hold it to open a node, to fence it, or to advance its slots. It
//! keeps a switchover and the work between switchovers apart.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use pgleap_postgres::Server;
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError};
use tokio::sync::{OwnedMutexGuard, OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

type Lock = Arc<tokio::sync::Mutex<()>>;

static LOCKS: LazyLock<Mutex<HashMap<String, Lock>>> = LazyLock::new(Mutex::default);
static MIGRATION_LOCKS: LazyLock<Mutex<HashMap<String, Arc<RwLock<()>>>>> = LazyLock::new(Mutex::default);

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

/// For a whole switchover attempt. Waits for a migration of the node's functions that is in progress.
pub async fn exclude_migrations(node: &Node) -> OwnedRwLockReadGuard<()> {
    migration_lock(node).read_owned().await
}

/// For one transaction of a migration, before [`hold`]. It does not wait, because the next attempt would queue behind it.
pub fn exclude_switchovers(node: &Node) -> Result<OwnedRwLockWriteGuard<()>> {
    let held = migration_lock(node).try_write_owned();
    held.map_err(|_| StepError::new(Code::MigrationDelayed, "the migration is waiting for a switchover"))
}

fn migration_lock(node: &Node) -> Arc<RwLock<()>> {
    let mut locks = MIGRATION_LOCKS.lock().unwrap_or_else(PoisonError::into_inner);
    locks.entry(node.id().0).or_default().clone()
}

async fn acquire(key: String) -> OwnedMutexGuard<()> {
    let lock = {
        let mut locks = LOCKS.lock().unwrap_or_else(PoisonError::into_inner);
        locks.entry(key).or_default().clone()
    };
    lock.lock_owned().await
}
