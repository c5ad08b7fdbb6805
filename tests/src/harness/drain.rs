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
        let sql = "INSERT INTO load.marks VALUES (gen_random_uuid()) RETURNING id";
        let mark = primary.value(database, sql).await?.unwrap_or_default();
        let question = format!("SELECT 1 FROM load.marks WHERE id = '{mark}'");
        for server in std::iter::once(leader).chain(replicas) {
            let what =
                format!("a row written in {database} of {} to arrive on {}", primary.name, server.name);
            eventually(&what, limit, || server.value(database, &question)).await?;
        }
    }
    Ok(())
}
