//! Runs the periodic checks of [`crate::fence`], each node in a task of its own.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use pgleap_proto::step::KeepTraffic;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::config::AgentConfig;
use crate::error::Result;
use crate::fence::early_guard::{self, NewNode};
use crate::fence::{GuardRecord, repair_backup, rewind};
use crate::state::records::{self, Record};
use crate::upgrade::{config_file, one_server};

const PROMOTION_INTERVAL: Duration = Duration::from_millis(250);
const REWIND_INTERVAL: Duration = Duration::from_secs(2);
const FILES_INTERVAL: Duration = Duration::from_secs(2);

/// Takes the names of an operation and a node.
type Check = for<'a> fn(&'a AgentConfig, &'a str, &'a str) -> BoxFuture<'a, Result<()>>;

pub(super) fn spawn(config: &Arc<AgentConfig>, ended: &CancellationToken) {
    let check: Check = |config, operation, node| Box::pin(early_guard::check(config, operation, node));
    tokio::spawn(poll::<NewNode>(config.clone(), PROMOTION_INTERVAL, check, ended.clone()));
    let check: Check = |config, operation, node| Box::pin(rewind::check(config, operation, node));
    tokio::spawn(poll::<GuardRecord>(config.clone(), REWIND_INTERVAL, check, ended.clone()));
    let check: Check = |config, operation, node| Box::pin(check_files(config, operation, node));
    tokio::spawn(poll::<KeepTraffic>(config.clone(), FILES_INTERVAL, check, ended.clone()));
    let config = config.clone();
    tokio::spawn(async move {
        one_server::start_new(&config)
            .await
            .inspect_err(|error| tracing::error!(%error, "could not start the new server"))
    });
}

/// Keeps the files right that a new member or a reboot would use.
async fn check_files(config: &AgentConfig, operation: &str, node: &str) -> Result<()> {
    let Some(KeepTraffic { node: Some(node), leader, .. }) =
        records::load(&config.state_dir, operation, node)?
    else {
        return Ok(());
    };
    if leader {
        config_file::start_at_boot_if_open(operation, &node)?;
    }
    repair_backup(&node).await
}

/// Checks each node for as long as it has a record of this kind.
async fn poll<R: Record + 'static>(
    config: Arc<AgentConfig>,
    interval: Duration,
    check: Check,
    ended: CancellationToken,
) {
    let mut tasks: HashMap<(String, String), JoinHandle<_>> = HashMap::new();
    while ended.run_until_cancelled(sleep(interval)).await.is_some() {
        tasks.retain(|_, task| !task.is_finished());
        for key in records::list::<R>(&config.state_dir) {
            tasks.entry(key).or_insert_with_key(|key| {
                let task = poll_node::<R>(config.clone(), interval, check, key.clone());
                tokio::spawn(ended.clone().run_until_cancelled_owned(task))
            });
        }
    }
}

async fn poll_node<R: Record>(
    config: Arc<AgentConfig>,
    interval: Duration,
    check: Check,
    (operation, node): (String, String),
) {
    let mut last_logged = String::new();
    while records::path::<R>(&config.state_dir, &operation, &node).is_ok_and(|path| path.exists()) {
        let problem =
            check(&config, &operation, &node).await.err().map(|error| error.to_string()).unwrap_or_default();
        if problem != last_logged && !problem.is_empty() {
            tracing::warn!(operation, node, reason = problem, "could not maintain a fence; retrying");
        }
        last_logged = problem;
        sleep(interval).await;
    }
}
