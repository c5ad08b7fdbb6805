//! Samples what the apply workers wait for, and reads how much they have applied.

use std::collections::{BTreeMap, HashMap};

use pgleap_common::unsplit;
use pgleap_host::fence::pause_window;
use pgleap_postgres::lease::lease_any;
use pgleap_postgres::sql;
use pgleap_postgres::subscriptions::readable;
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::states::Bottleneck;
use pgleap_system::error::{Result, WithContext};
use tokio::time::sleep;

use super::ROUND;

/// In a round in which rows arrive.
const SAMPLES: u32 = 20;

const WAITS: &str = "SELECT w.pid, coalesce(wait_event_type, ''), coalesce(wait_event, '') \
    FROM pg_stat_get_subscription(NULL) w JOIN pg_stat_get_activity(NULL) USING (pid)";

/// Includes a stream that someone has disabled, so that it is folded.
const STREAMS: &str = concat!(
    "SELECT datname::text, s.oid, w.pid, remote_lsn::text AS origin, \
       pg_stat_get_db_tuples_inserted(d.oid) + pg_stat_get_db_tuples_updated(d.oid) + \
       pg_stat_get_db_tuples_deleted(d.oid), \
       pg_stat_get_db_blocks_fetched(d.oid) - pg_stat_get_db_blocks_hit(d.oid), \
       coalesce((SELECT wait_event FROM pg_stat_get_activity(coalesce(w.pid, 0))), '') \
     FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid \
     JOIN pg_replication_origin_status ON external_id = 'pg_' || s.oid \
     LEFT JOIN pg_stat_get_subscription(NULL) w ON subid = s.oid AND relid IS NULL \
     WHERE (subenabled OR subslotname LIKE '%of_') AND NOT pg_is_in_recovery() AND ",
    unsplit!("subname"),
    " = $1 ORDER BY remote_lsn"
);

/// The process of each stream, by the OID of its subscription.
pub(super) type Workers = BTreeMap<u32, Option<i32>>;

/// One round of one database.
#[derive(Debug, Clone, Default)]
pub(super) struct Sample {
    pub workers: Workers,
    /// That of the slowest stream.
    pub origin: Lsn,
    /// Cumulative.
    pub rows: u64,
    /// Cumulative.
    pub blocks_read: u64,
    /// Those of the busiest stream. One that has nothing to apply waits for decoding.
    pub waits: Vec<Bottleneck>,
    /// Whether a stream waited for a read at the end of the round. An idle round has no other sample.
    pub is_reading: bool,
}

/// Takes one round. Returns the samples by database.
pub(super) async fn sample(
    node: &Node,
    subscription: &str,
    is_active: bool,
) -> Result<HashMap<String, Sample>> {
    let context = || "could not sample the apply workers";
    let mut waits = HashMap::<i32, Vec<Bottleneck>>::new();
    if !is_active {
        sleep(ROUND).await;
    }
    let session = lease_any(node).await?;
    for _ in (0..SAMPLES).filter(|_| is_active) {
        sleep(ROUND / SAMPLES).await;
        if pause_window::is_active(node) {
            continue;
        }
        for row in session.fetch(WAITS, &[]).await.with_context(context)? {
            waits.entry(row.get(0)).or_default().push(classify(row.get(1), row.get(2)));
        }
    }
    let busy = |waits: &[Bottleneck]| waits.iter().filter(|wait| **wait != Bottleneck::Decoding).count();
    let mut samples = HashMap::new();
    for row in session.fetch(&readable(&session, STREAMS), &[&subscription]).await.with_context(context)? {
        let [rows, blocks_read] = [4, 5].map(|column| row.get::<_, i64>(column).unsigned_abs());
        let first = Sample { origin: sql::lsn(&row, "origin")?, rows, blocks_read, ..Sample::default() };
        let (sample, pid): (&mut Sample, Option<i32>) =
            (samples.entry(row.get(0)).or_insert(first), row.get(2));
        sample.workers.insert(row.get(1), pid);
        sample.is_reading |= classify("", row.get(6)) == Bottleneck::Reads;
        if let Some(own) =
            pid.and_then(|pid| waits.remove(&pid)).filter(|own| busy(own) >= busy(&sample.waits))
        {
            sample.waits = own;
        }
    }
    session.release();
    Ok(samples)
}

fn classify(kind: &str, event: &str) -> Bottleneck {
    // PostgreSQL 17 changed the case of some names.
    match (kind, event.to_ascii_lowercase().as_str()) {
        ("Activity" | "Client", _) => Bottleneck::Decoding,
        (_, "datafileread" | "bufferio" | "aioiocompletion" | "aioiouringexecution") => Bottleneck::Reads,
        (_, "buffileread" | "buffilewrite") => Bottleneck::Spilling,
        ("IO", _) | (_, "walwrite" | "syncrep") => Bottleneck::Writes,
        ("Lock" | "BufferPin", _) => Bottleneck::Locks,
        _ => Bottleneck::Cpu,
    }
}
