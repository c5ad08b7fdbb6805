//! Completes interrupted handovers on every node, and prepares the next one on the subscriber's primary.

use std::sync::Arc;
use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::traffic::Side;
use tokio::time::{Instant, sleep};

use super::nodes::MonitoredNode;
use crate::error::{Result, required};
use crate::fence::pause_window;
use crate::globals;
use crate::switchover::handover::{self, Background};

const RECOVERY_INTERVAL: Duration = Duration::from_secs(5);
const CONSUMER_INTERVAL: Duration = Duration::from_secs(10);
/// Each round connects to every database of both primaries, and scans their large objects.
const LARGE_OBJECT_INTERVAL: Duration = Duration::from_secs(60);

pub(super) async fn recover(monitored: Arc<MonitoredNode>) {
    loop {
        if let Err(error) = recover_once(&monitored).await {
            tracing::warn!(node = monitored.name(), reason = %error, "could not complete the handover; will retry");
        }
        sleep(RECOVERY_INTERVAL).await;
    }
}

async fn recover_once(monitored: &MonitoredNode) -> Result<()> {
    let node = required(&monitored.record.node, "node")?;
    let Some(home) = home(monitored).filter(|_| !pause_window::is_active(node)) else { return Ok(()) };
    // The sampler reports a server that is down.
    let Ok(session) = monitored.session(node, home).await else { return Ok(()) };
    handover::recover(node, &session).await
}

fn home(monitored: &MonitoredNode) -> Option<&str> {
    globals::home(monitored.record.cluster.as_ref()?.databases.iter().map(|one| one.database.as_str()))
}

pub(super) async fn prepare(monitored: Arc<MonitoredNode>, tls: TlsIdentity) {
    let (mut next_copy, mut reported) = (Instant::now(), String::new());
    loop {
        sleep(CONSUMER_INTERVAL).await;
        // A switchover does the same work itself, or fails with the reason.
        if let Err(error) = prepare_once(&monitored, &tls, &mut next_copy).await
            && reported != error.message
        {
            tracing::warn!(node = monitored.name(), reason = %error, "could not prepare the handover; will retry");
            reported = error.message.clone();
        }
    }
}

async fn prepare_once(monitored: &MonitoredNode, tls: &TlsIdentity, next_copy: &mut Instant) -> Result<()> {
    let (node, cluster) =
        (required(&monitored.record.node, "node")?, required(&monitored.record.cluster, "cluster")?);
    let Some(home) = home(monitored).filter(|_| !pause_window::is_active(node)) else { return Ok(()) };
    let session = monitored.session(node, home).await?;
    if !globals::subscribes(&session, cluster, monitored.side).await? {
        *next_copy = Instant::now();
        return Ok(());
    }
    let side = Side::try_from(monitored.side.message()).unwrap_or_default();
    let background = Background::connect(cluster, side, tls).await?;
    let mut result = background.follow_consumers().await;
    if *next_copy <= Instant::now() {
        for database in &cluster.databases {
            if !pause_window::is_active(node) {
                result = result.and(background.copy_large_objects(database).await);
            }
        }
        *next_copy = Instant::now() + LARGE_OBJECT_INTERVAL;
    }
    result
}
