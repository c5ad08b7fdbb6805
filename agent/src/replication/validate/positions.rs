//! Returns the WAL position and the counters of a node of this host, and the confirmed positions of its logical
//! slots. On request it writes a tiny transactional message, so that the slots of an idle primary advance. It writes
//! nothing else.

use futures::future::try_join;
use pgleap_common::unsplit;
use pgleap_postgres::lease;
use pgleap_postgres::{counters, sql};
use pgleap_proto::agent::{SlotPosition, SlotPositionsReply, SlotPositionsRequest};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, StepError, WithContext};
use tokio_postgres::types::ToSql;

const POSITION: &str = "SELECT pg_catalog.pg_is_in_recovery() AS in_recovery, \
    (CASE WHEN pg_catalog.pg_is_in_recovery() \
    THEN pg_catalog.pg_last_wal_replay_lsn() ELSE pg_catalog.pg_current_wal_lsn() END)::text AS lsn";

const SLOTS: &str = concat!(
    concat!(
        "SELECT slot_name::text AS slot, coalesce(database::text, '') AS database, confirmed_flush_lsn::text AS lsn, \
    active, ",
        pgleap_common::wal_status!(),
        " AS wal_status FROM pg_catalog.pg_replication_slots s \
    WHERE slot_type = 'logical' AND "
    ),
    unsplit!("slot_name"),
    " = ANY ($1::text[]) \
    AND ($2::text[] IS NULL OR database::text = ANY ($2::text[])) ORDER BY slot_name"
);

/// Handles one request. The reply lacks slots that do not exist. With `databases`, it also lacks slots of
/// other databases.
///
/// With `nudge`, it commits a message in the database of one requested slot: every walsender reads all WAL. Without
/// that, those of an idle server have nothing to confirm, and stay behind a target taken at the insert position.
pub async fn slot_positions(
    request: SlotPositionsRequest,
    databases: Option<&[String]>,
) -> Result<SlotPositionsReply> {
    let node = request
        .node
        .clone()
        .ok_or_else(|| StepError::unspecified("the request for slot positions has no node"))?;
    let context = || format!("could not read the positions of the logical slots on node {}", node.name);
    let lease = lease::lease_any(&node).await?;
    let query = || async {
        let of_slots: [&(dyn ToSql + Sync); 2] = [&request.slots, &databases];
        try_join(lease.fetch_one(POSITION, &[]), lease.fetch(SLOTS, &of_slots)).await.with_context(context)
    };
    let ((mut server, mut rows), counters) = try_join(query(), counters::read(&lease)).await?;
    if request.nudge {
        if server.try_get("in_recovery").with_context(context)? {
            return Err(StepError::unspecified(format!(
                "cannot write the message that advances idle slots, because node {} is in recovery",
                node.name
            ))
            .with_hint("Send the request to the primary."));
        }
        if let Some(row) = rows.first() {
            nudge(&node, row.try_get("database").with_context(context)?).await?;
            (server, rows) = query().await?;
        }
    }
    lease.release();
    let mut slots = Vec::new();
    for row in rows {
        slots.push(SlotPosition {
            slot: row.try_get("slot").with_context(context)?,
            database: row.try_get("database").with_context(context)?,
            confirmed_lsn: sql::lsn(&row, "lsn")?.0,
            active: row.try_get("active").with_context(context)?,
            wal_status: row.try_get("wal_status").with_context(context)?,
        });
    }
    Ok(SlotPositionsReply {
        current_lsn: sql::lsn(&server, "lsn")?.0,
        slots: pgleap_postgres::slots::by_database(&slots),
        counters,
    })
}

pub(super) async fn nudge(node: &Node, database: &str) -> Result<()> {
    let session = lease::lease(node, database).await?;
    // Local: the server has to write the commit record out before it can decode it, but no standby has to
    // have it.
    session
        .batch_execute(
            "BEGIN; SET LOCAL synchronous_commit = local; \
             SELECT pg_catalog.pg_logical_emit_message(true, 'pgleap', 'nudge'); COMMIT",
        )
        .await
        .with_context(|| {
            format!("could not advance the slots of database \"{database}\" on node {}", node.name)
        })?;
    session.release();
    Ok(())
}
