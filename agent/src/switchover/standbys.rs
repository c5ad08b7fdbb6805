//! Waits for standbys before slots are read or moved. From PostgreSQL 17 on, the server reads or moves a
//! failover slot only up to the position that the standbys of `synchronized_standby_slots` have. If a standby
//! is away, the server waits without end. So the agent checks the standbys first, for a limited time and
//! without holding a lock.

use std::time::Duration;

use pgleap_proto::Lsn;

use super::sessions::Sessions;
use super::view::View;
use crate::error::{Code, Result, StepError, WithContext};
use crate::wait::Wait;

/// How long to wait. A streaming standby catches up within milliseconds.
const PATIENCE: Duration = Duration::from_secs(5);

/// Lists the standbys that are behind, by the server's own rules (slot.c, `StandbySlotsHaveCaughtup`).
const BEHIND: &str = "WITH own AS (SELECT 1 FROM pg_replication_slots WHERE slot_name::text = ANY ($1) AND failover), \
     named AS (SELECT DISTINCT name FROM regexp_split_to_table(current_setting('synchronized_standby_slots'), '[\\s,\"]+') AS name WHERE name <> '') \
     SELECT n.name FROM named n LEFT JOIN pg_replication_slots s ON s.slot_name::text = n.name \
     WHERE EXISTS (SELECT FROM own) AND (s.slot_type = 'physical' AND s.restart_lsn >= $2::text::pg_lsn) IS NOT TRUE ORDER BY 1";

/// Waits until the server can read and move this leader's own slots up to a position.
///
/// # Errors
/// When a standby does not reach the position in time.
pub(super) async fn wait(view: &View, sessions: &Sessions, position: Lsn) -> Result<()> {
    let node = view.node();
    if node.major < 17 {
        return Ok(());
    }
    let session = sessions.any()?;
    let own: Vec<&str> = sessions.0.iter().map(|database| view.own_slot(&database.facts)).collect();
    let upto = position.to_string();
    let wait = Wait::of(PATIENCE);
    loop {
        let rows = session.fetch(BEHIND, &[&own, &upto]).await;
        let rows =
            rows.with_context(|| format!("looking for the standbys that node {} waits for", node.name))?;
        let behind: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
        if behind.is_empty() {
            return Ok(());
        }
        if !wait.again().await {
            return Err(StepError::new(
                Code::SynchronizedStandbyWait,
                format!(
                    "node {} holds back what the other side needs until each standby in its synchronized_standby_slots has it, and there is none that \
                 keeps up at slot {}: bring that standby back, or take its slot out of the setting and reload, then try again",
                    node.name,
                    behind.join(", ")
                ),
            ));
        }
    }
}
