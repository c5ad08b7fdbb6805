//! Waits for standbys before slots are read or advanced. From PostgreSQL 17 on, the server reads or advances
//! a failover slot only up to the position that the standbys of `synchronized_standby_slots` have. If a
//! standby is down, the server waits indefinitely. So the agent checks the standbys first, for a limited time
//! and without holding a lock.

use std::time::Duration;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::Lsn;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::sessions::Sessions;
use crate::replication::view::View;

/// How long to wait. A streaming standby catches up within milliseconds.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Lists the standbys that are behind, by the server's own rules (slot.c, `StandbySlotsHaveCaughtup`).
const LAGGING_STANDBYS: &str = "WITH own AS (SELECT 1 FROM pg_replication_slots \
      WHERE slot_name::text = ANY ($1) AND failover), \
     named AS (SELECT DISTINCT name FROM regexp_split_to_table(current_setting('synchronized_standby_slots'), \
       '[\\s,\"]+') AS name WHERE name <> '') \
     SELECT n.name FROM named n LEFT JOIN pg_replication_slots s ON s.slot_name::text = n.name \
     WHERE EXISTS (SELECT FROM own) AND (s.slot_type = 'physical' AND s.restart_lsn >= $2::text::pg_lsn) IS NOT TRUE \
     ORDER BY 1";

/// Waits until the server can read and move this primary's own slots up to a position.
pub(super) async fn wait(view: &View, sessions: &Sessions, position: Lsn) -> Result<()> {
    let node = view.node();
    if !PgVersion(node.major).has(Feature::FailoverSlots) {
        return Ok(());
    }
    let session = sessions.any()?;
    let own: Vec<&str> = sessions.0.iter().map(|database| view.own_slot(&database.facts)).collect();
    let upto = position.to_string();
    let wait = Wait::of(CATCH_UP_TIMEOUT);
    loop {
        let rows = session.fetch(LAGGING_STANDBYS, &[&own, &upto]).await;
        let rows =
            rows.with_context(|| format!("could not list the standbys that node {} waits for", node.name))?;
        let behind: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();
        if behind.is_empty() {
            return Ok(());
        }
        if !wait.again().await {
            return Err(StepError::new(
                Code::SynchronizedStandbyWait,
                format!("node {} is waiting for a standby in synchronized_standby_slots", node.name),
            )
            .with_detail(format!(
                "The server withholds changes from the other cluster until each of those standbys has \
                 them. No standby is keeping up on {} \"{}\".",
                if behind.len() == 1 { "slot" } else { "slots" },
                behind.join("\", \"")
            ))
            .with_hint(
                "Bring the standby back, or remove its slot from the setting and reload the configuration. \
                 Then retry the switchover.",
            ));
        }
    }
}
