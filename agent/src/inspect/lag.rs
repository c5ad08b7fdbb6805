//! Replication positions of one node, for the status screen. This module only reads.

use pgleap_postgres::sql;
use pgleap_proto::agent::{LagReply, LagRequest, OriginPosition, SlotPosition};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext, required};

/// The object prefix: the name of every slot and subscription that pgleap creates begins with it.
const PREFIX: &str = "pgleap_";

/// The positions of the node's WAL, of pgleap's logical slots, and of its subscriptions' origins. A node that
/// is unreachable is reported as not running.
pub async fn lag(request: &LagRequest) -> Result<LagReply> {
    let node = required(&request.node, "node")?;
    let Ok(session) = sql::connect(node, "postgres").await else { return Ok(LagReply::default()) };
    let row = session
        .query_one(
            "SELECT pg_is_in_recovery() AS in_recovery, \
                    (CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
                          ELSE pg_current_wal_lsn() END)::text AS lsn",
            &[],
        )
        .await
        .with_context(|| format!("could not read the WAL position of node {}", node.name))?;
    Ok(LagReply {
        running: true,
        in_recovery: row.get("in_recovery"),
        lsn: sql::lsn(&row, "lsn")?.0,
        slots: pgleap_postgres::slots::by_database(&slots(&session).await?),
        origins: origins(&session, node).await?,
    })
}

async fn slots(session: &sql::Session) -> Result<Vec<SlotPosition>> {
    let rows = session
        .query(
            concat!(
                "SELECT slot_name::text, coalesce(database::text, '') AS database, active, \
                    confirmed_flush_lsn::text AS confirmed, ",
                pgleap_common::wal_status!(),
                " AS wal_status \
             FROM pg_catalog.pg_replication_slots s \
             WHERE slot_type = 'logical' AND strpos(slot_name::text, $1) = 1 ORDER BY 2"
            ),
            &[&PREFIX],
        )
        .await
        .with_context(|| "could not list logical replication slots")?;
    let slot = |row: &tokio_postgres::Row| {
        Ok(SlotPosition {
            slot: row.get(0),
            database: row.get("database"),
            confirmed_lsn: sql::lsn(row, "confirmed")?.0,
            active: row.get("active"),
            wal_status: row.get("wal_status"),
        })
    };
    rows.iter().map(slot).collect()
}

/// An origin of a subscription is named `pg_<oid of the subscription>`
/// (`ReplicationOriginNameForLogicalRep`).
async fn origins(session: &sql::Session, node: &Node) -> Result<Vec<OriginPosition>> {
    let rows = session
        .query(
            &*pgleap_postgres::subscriptions::readable(
                session,
                "SELECT s.subname::text, d.datname::text, o.remote_lsn::text AS remote, s.subenabled \
             FROM pg_subscription s JOIN pg_catalog.pg_database d ON d.oid = s.subdbid \
             LEFT JOIN pg_replication_origin_status o ON o.external_id = 'pg_' || s.oid \
             WHERE strpos(s.subname::text, $1) = 1 ORDER BY 2",
            ),
            &[&PREFIX],
        )
        .await
        .with_context(|| format!("could not read the replication origins of node {}", node.name))?;
    let origin = |row: &tokio_postgres::Row| {
        Ok(OriginPosition {
            subscription: row.get(0),
            database: row.get(1),
            remote_lsn: sql::lsn(row, "remote")?.0,
            enabled: row.get("subenabled"),
        })
    };
    rows.iter().map(origin).collect()
}
