//! The functions and views of PostgreSQL 9.6, under the names and with the columns that they have from version 10 on.

use std::borrow::Cow;

use super::substitution::{Substitute, substitute};
use super::{Feature, PgVersion};

/// Only a client has a port, and only a background worker lacks one and has a name.
const ACTIVITY: &str = "SELECT a.datid, d.datname, a.pid, a.usesysid, r.rolname AS usename, a.application_name, \
      a.client_addr, a.client_hostname, a.client_port, a.backend_start, a.xact_start, a.query_start, a.state_change, \
      a.wait_event_type, a.wait_event, a.state, a.backend_xid, a.backend_xmin, a.query, \
      CASE WHEN a.pid IN (SELECT w.pid FROM pg_catalog.pg_stat_get_wal_senders() w) THEN 'walsender' \
        WHEN a.client_port IS NOT NULL THEN 'client backend' \
        WHEN a.query = '<insufficient privilege>' THEN NULL \
        WHEN a.application_name <> '' THEN 'background worker' \
        ELSE 'autovacuum worker' END AS backend_type \
    FROM pg_catalog.pg_stat_get_activity(NULL) a LEFT JOIN pg_catalog.pg_database d ON d.oid = a.datid \
      LEFT JOIN pg_catalog.pg_roles r ON r.oid = a.usesysid";

const REPLICATION: &str = "SELECT *, sent_location AS sent_lsn, write_location AS write_lsn, \
      flush_location AS flush_lsn, replay_location AS replay_lsn, \
      NULL::interval AS write_lag, NULL::interval AS flush_lag, NULL::interval AS replay_lag \
    FROM pg_catalog.pg_stat_replication";

const PARTITIONED_TABLES: &str = "SELECT 0::oid AS partrelid, 'r'::\"char\" AS partstrat, 0::int2 AS partnatts, \
      NULL::int2vector AS partattrs, NULL::oidvector AS partclass, NULL::oidvector AS partcollation, \
      NULL::pg_node_tree AS partexprs WHERE false";

/// Only a sequence itself has its cache size. Reading the other parameters locks it until the transaction ends, so they
/// are NULL too if that would take more than half of the lock table.
const SEQUENCES: &str = "SELECT c.oid AS seqrelid, 20::oid AS seqtypid, p.start_value AS seqstart, \
      p.increment AS seqincrement, p.maximum_value AS seqmax, p.minimum_value AS seqmin, NULL::int8 AS seqcache, \
      p.cycle_option AS seqcycle \
    FROM pg_catalog.pg_class c, pg_catalog.pg_sequence_parameters((SELECT c.oid WHERE \
      (SELECT 2 * count(*) FROM pg_catalog.pg_class WHERE relkind = 'S' AND relpersistence <> 't') \
        <= current_setting('max_locks_per_transaction')::int8 * current_setting('max_connections')::int8)) p \
    WHERE c.relkind = 'S' AND c.relpersistence <> 't'";

/// For statements that must not lock every sequence. `xmin` does not show `ALTER SEQUENCE`, which an operation refuses.
const UNBOUNDED_SEQUENCES: &str = "SELECT xmin, oid AS seqrelid, 1::int8 AS seqstart, 1::int8 AS seqincrement, \
      9223372036854775807 AS seqmax, '-9223372036854775808'::int8 AS seqmin, 1::int8 AS seqcache, false AS seqcycle \
    FROM pg_catalog.pg_class WHERE relkind = 'S' AND relpersistence <> 't'";

const STATISTICS: &str = "SELECT 0::oid AS tableoid, 0::oid AS oid, 0::oid AS stxrelid, NULL::name AS stxname, \
      0::oid AS stxnamespace, 0::oid AS stxowner, NULL::int2vector AS stxkeys WHERE false";

impl PgVersion {
    /// Adapts a statement that reads `pg_sequence` so that it locks no sequence. 9.6 then reports the widest options.
    pub fn without_locking_sequences(self, sql: &str) -> Cow<'_, str> {
        if self.has(Feature::SequenceCatalog) {
            return sql.into();
        }
        substitute(sql, |name| (name == "pg_sequence").then(|| Substitute::Query(UNBOUNDED_SEQUENCES.into())))
            .into()
    }

    /// See [`substitute`](super::substitute).
    pub fn substitute(self, name: &str) -> Option<Substitute> {
        if self.has(Feature::WalNames) {
            return None;
        }
        let function = |name| Some(Substitute::Function(name));
        let query = |sql: &'static str| Some(Substitute::Query(sql.into()));
        match name {
            "pg_current_wal_flush_lsn" => function("pg_current_xlog_flush_location"),
            "pg_current_wal_insert_lsn" => function("pg_current_xlog_insert_location"),
            "pg_current_wal_lsn" => function("pg_current_xlog_location"),
            "pg_is_wal_replay_paused" => function("pg_is_xlog_replay_paused"),
            "pg_last_wal_receive_lsn" => function("pg_last_xlog_receive_location"),
            "pg_last_wal_replay_lsn" => function("pg_last_xlog_replay_location"),
            "pg_switch_wal" => function("pg_switch_xlog"),
            "pg_wal_replay_pause" => function("pg_xlog_replay_pause"),
            "pg_wal_replay_resume" => function("pg_xlog_replay_resume"),
            "pg_walfile_name" => function("pg_xlogfile_name"),
            "pg_partitioned_table" => query(PARTITIONED_TABLES),
            "pg_replication_slots" => {
                query("SELECT *, false AS temporary FROM pg_catalog.pg_replication_slots")
            }
            "pg_sequence" => query(SEQUENCES),
            "pg_stat_activity" => query(ACTIVITY),
            "pg_stat_replication" => query(REPLICATION),
            "pg_statistic_ext" => query(STATISTICS),
            _ => None,
        }
    }
}
