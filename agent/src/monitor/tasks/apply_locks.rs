//! Reports a user's session that blocks an apply worker, until the heartbeat shows every stall from the phase `route` on.

use std::sync::Arc;

use pgleap_postgres::sql;
use pgleap_system::error::{Result, StepError, WithContext};

use crate::monitor::node::MonitoredNode;

const BLOCKERS: &str = "SELECT worker.datname::text, blocker.pid
    FROM pg_stat_subscription JOIN pg_stat_activity worker USING (pid)
      JOIN pg_stat_activity blocker ON blocker.pid = ANY (pg_blocking_pids(worker.pid))
    WHERE starts_with(subname, $1) AND worker.wait_event_type = 'Lock'
      AND blocker.backend_type = 'client backend' AND blocker.application_name !~ '^pgleap(_|$)'
    ORDER BY 1, 2 LIMIT 1";

pub(super) async fn check(monitored: Arc<MonitoredNode>) -> Result<()> {
    let session = sql::connect_any(&monitored.node).await?;
    let row = session.query_opt(BLOCKERS, &[&monitored.cluster.tag]).await;
    let Some(row) = row.with_context(|| "could not check the apply workers' locks")? else { return Ok(()) };
    let database: &str = row.get(0);
    let pid: i32 = row.get(1);
    let message = format!("replication of database \"{database}\" is waiting for a lock of process {pid}");
    Err(StepError::unspecified(message)
        .with_hint(format!("End its transaction on node {}.", monitored.node.name)))
}
