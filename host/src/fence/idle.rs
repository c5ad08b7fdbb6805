//! Terminates idle sessions ahead of the fence. Each of them would otherwise reload the configuration and exit while the
//! poolers' clients wait.

use std::time::Duration;

use pgleap_postgres::sql::Session;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::wait::Wait;

use super::{Fence, activity, pause_window};

/// Fewer sessions are left to the fence, so that they survive an attempt that fails before it.
const MIN_SESSIONS: usize = 20;
/// More at once would take the processors from other clients.
const BATCH_SIZE: usize = 8;
/// What is left after this time is left to the fence.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Privileged roles belong to Patroni, standbys and slot consumers. An advisory lock often elects an application's leader.
const CANDIDATES: &str = "SELECT pid FROM pg_stat_activity JOIN pg_roles r ON r.oid = usesysid \
    WHERE backend_type = 'client backend' AND NOT (rolsuper OR rolreplication) AND pid <> ALL ($1) \
    EXCEPT SELECT pid FROM pg_locks WHERE locktype = 'advisory'";

const IDLE: &str = "SELECT pid FROM pg_stat_get_activity(NULL) WHERE pid = ANY ($1) AND state = 'idle' \
    AND state_change < (SELECT backend_start FROM pg_stat_get_activity(pg_backend_pid()))";

const ALIVE: &str = "SELECT pid FROM pg_stat_get_activity(NULL) WHERE pid = ANY ($1)";

impl Fence {
    /// Terminates the sessions that have been idle since before `session` started, and returns their number. The server
    /// processes of each pooler must have been listed since then, so that none of those is missing.
    pub async fn terminate_idle(&self, session: &Session, poolers: &[Vec<i32>]) -> Result<usize> {
        let mut idle = select(session, IDLE, &select(session, CANDIDATES, &poolers.concat()).await?).await?;
        let all = activity(session).await?;
        idle.retain(|pid| all.get(pid).is_some_and(|row| !row.may_stay(self.kept(), &all)));
        // A pooler that connects through another one gets invented process IDs.
        let is_chained = |pids: &Vec<i32>| !pids.is_empty() && !pids.iter().any(|pid| all.contains_key(pid));
        if idle.len() < MIN_SESSIONS || poolers.iter().any(is_chained) {
            return Ok(0);
        }
        let terminate = format!("SELECT pid, pg_terminate_backend(pid) FROM ({IDLE}) AS idle");
        let (wait, mut terminated) = (Wait::quick(TIMEOUT), 0);
        for batch in idle.chunks(BATCH_SIZE) {
            pause_window::extend(self.node());
            let exiting = select(session, &terminate, batch).await?;
            terminated += exiting.len();
            while !select(session, ALIVE, &exiting).await?.is_empty() {
                if !wait.again().await {
                    return Ok(terminated);
                }
            }
        }
        Ok(terminated)
    }
}

async fn select(session: &Session, sql: &str, pids: &[i32]) -> Result<Vec<i32>> {
    let rows = session.query(sql, &[&pids]).await.with_context(|| "could not terminate idle sessions")?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
