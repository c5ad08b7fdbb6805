//! On the subscriber's primary: keeps its [counters](crate::pg::counters) ahead of the publisher's.

use std::sync::Arc;
use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use pgleap_proto::agent::Counters;

use super::handover::Notice;
use super::nodes::MonitoredNode;
use crate::error::{Result, required};
use crate::fence::pause_window;
use crate::globals::{self, Link};
use crate::pg::shared;
use crate::pg::{counters, sql};

const POLL_INTERVAL: Duration = Duration::from_secs(10);
const MAX_LAG_BYTES: u64 = 1 << 20;
const MAX_LAG_MS: u64 = 3_000;

pub(super) async fn watch(monitored: Arc<MonitoredNode>, tls: TlsIdentity) {
    let (mut last, mut notice) = (None, Notice::new("transaction IDs and OIDs are not kept ahead"));
    loop {
        last = notice.record(&monitored, advance(&monitored, &tls, last).await).flatten();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Takes and returns the connection to the publisher's agent, with the counters that it last reported.
async fn advance(
    monitored: &MonitoredNode,
    tls: &TlsIdentity,
    last: Option<(Link, Counters)>,
) -> Result<Option<(Link, Counters)>> {
    let (node, cluster) =
        (required(&monitored.record.node, "node")?, required(&monitored.record.cluster, "cluster")?);
    let home = globals::home(cluster.databases.iter().map(|one| one.database.as_str()));
    // Applying a backlog consumes most of the missing values anyway.
    let has_backlog = monitored
        .sample()
        .is_some_and(|sample| sample.lag.is_ok_and(|lag| lag.bytes > MAX_LAG_BYTES && lag.ms > MAX_LAG_MS));
    let Some(home) = home.filter(|_| !has_backlog && !pause_window::is_active(node)) else { return Ok(None) };
    let session = shared::session(node, home).await?;
    if !globals::subscribes(&session, cluster, monitored.side).await? {
        return Ok(None);
    }
    let (link, previous) = match last {
        Some((link, previous)) => (link, Some(previous)),
        None => match Link::connect(cluster, monitored.side, tls).await {
            Ok(link) => (link, None),
            // The status already shows an unreachable agent.
            Err(_) => return Ok(None),
        },
    };
    let Some((publisher, mut own)) = link.counters().await?.zip(counters::read(&session).await?) else {
        return Ok(None);
    };
    if let Some(goal) = counters::goal(own, publisher, previous.unwrap_or(publisher)) {
        let session = sql::connect_any(node).await?;
        while counters::is_behind(own, goal) && !pause_window::is_active(node) {
            own = counters::advance(&session, own, goal).await?;
        }
    }
    Ok(Some((link, publisher)))
}
