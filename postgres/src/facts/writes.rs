//! Measures how much a primary writes, and finds the tables whose changes are slow to apply.

use std::collections::HashMap;
use std::time::Duration;

use pgleap_proto::Lsn;
use pgleap_proto::agent::WriteRate;
use pgleap_system::error::{Result, WithContext};
use tokio::time::{Instant, sleep_until};

use crate::neighbors::wal_position;
use crate::sql::Session;

/// Sessions report their statistics once a second.
const MEASURING_TIME: Duration = Duration::from_secs(3);

/// Large tables in which a change needs a sequential scan, and busy ones with costly indexes.
pub(super) const SLOW_TABLES: &str = "\
SELECT format('%s (%s)', oid::regclass, reason) FROM (
  SELECT c.oid, n_tup_ins + n_tup_upd + n_tup_del AS changes, CASE
    WHEN NOT has_key AND relpages > 100 \
    AND n_tup_upd + n_tup_del > 0 THEN 'no key, so an UPDATE or DELETE may scan it for each row'
    WHEN n_tup_ins + n_tup_upd - n_tup_hot_upd < greatest(100000, \
      sum(n_tup_ins + n_tup_upd + n_tup_del) OVER () / 10) THEN NULL
    WHEN indexes >= 10 THEN indexes || ' indexes'
    WHEN has_gin THEN 'a GIN index' END AS reason
  FROM pg_class c JOIN pg_stat_user_tables ON relid = c.oid, LATERAL (
    SELECT count(*) AS indexes, bool_or(indisprimary OR indisreplident) IS TRUE AS has_key, \
      bool_or(amname = 'gin') AS has_gin
    FROM pg_index JOIN pg_class i ON i.oid = indexrelid JOIN pg_am a ON a.oid = i.relam WHERE indrelid = c.oid) AS i
  WHERE relkind = 'r' AND relpersistence = 'p') AS t
WHERE reason IS NOT NULL ORDER BY changes DESC";

/// A primary's counters at one moment.
pub(super) struct Counters {
    at: Instant,
    lsn: Lsn,
    xid: i64,
    rows: HashMap<u32, i64>,
}

impl Counters {
    pub async fn read(session: &Session) -> Result<Counters> {
        let rows = session
            .fetch("SELECT datid, tup_inserted + tup_updated + tup_deleted FROM pg_stat_database", &[])
            .await;
        let rows = rows
            .with_context(|| "could not read pg_stat_database")?
            .iter()
            .map(|row| (row.get(0), row.get(1)))
            .collect();
        let xid = session.fetch_one("SELECT txid_snapshot_xmax(txid_current_snapshot())", &[]).await;
        let xid = xid.with_context(|| "could not read the next transaction ID")?.get(0);
        Ok(Counters { at: Instant::now(), xid, lsn: wal_position(session).await?, rows })
    }

    /// The rate since then. An idle server is not measured for long.
    pub async fn rate(self, session: &Session) -> Result<WriteRate> {
        sleep_until(self.at + MEASURING_TIME / 10).await;
        if wal_position(session).await? != self.lsn {
            sleep_until(self.at + MEASURING_TIME).await;
        }
        let now = Counters::read(session).await?;
        let per_second = |amount: f64| (amount / (now.at - self.at).as_secs_f64()) as u64;
        let rows = now
            .rows
            .iter()
            .filter_map(|(oid, rows)| Some((*oid, per_second((rows - self.rows.get(oid)?) as f64))));
        Ok(WriteRate {
            wal_bytes_per_second: per_second(now.lsn.since(self.lsn) as f64),
            rows_per_second: rows.collect(),
            xids_per_second: per_second((now.xid - self.xid) as f64),
        })
    }
}
