//! Waits until everything written on one server has arrived on another.

use std::time::Duration;

use anyhow::Result;

use super::eventually::eventually;
use super::postgres::Server;

/// Writes a mark into each database of the old primary. Then waits until the subscriptions have brought the
/// mark to the new primary, and until each of its standbys has it. No client may write meanwhile.
///
/// Only a visible mark proves that the rows before it are visible too: apply workers commit asynchronously,
/// so rows can be visible on the primary before its written WAL position includes them.
pub async fn drain(
    primary: &Server,
    leader: &Server,
    replicas: &[Server],
    databases: &[String],
    limit: Duration,
) -> Result<()> {
    for database in databases {
        let lsn = primary.value(database, "SELECT pg_current_wal_insert_lsn()").await?.unwrap_or_default();
        let sql = "INSERT INTO load.marks VALUES (md5(random()::text)::uuid) RETURNING id";
        let mark = primary.value(database, sql).await?.unwrap_or_default();
        // With several streams, the mark passes through only one. The others have to pass a later heartbeat.
        let question = format!(
            "SELECT 1 FROM load.marks WHERE id = '{mark}' AND NOT EXISTS (SELECT FROM pg_subscription s \
             JOIN pg_replication_origin_status ON external_id = 'pg_' || s.oid WHERE subslotname ~ '_s.of.$' AND remote_lsn <= '{lsn}')"
        );
        for server in std::iter::once(leader).chain(replicas) {
            let what =
                format!("a row written in {database} of {} to arrive on {}", primary.name, server.name);
            eventually(&what, limit, || server.value(database, &question)).await?;
        }
    }
    Ok(())
}
