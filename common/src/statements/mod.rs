//! SQL that agents run and `pgleap plan` shows, so that both use the same text.
//!
//! These functions quote names; callers pass them unquoted.

pub mod ddl;
pub mod event_triggers;
pub mod identity;

use pgleap_proto::node::Conninfo;
use pgleap_proto::step::DatabaseSlot;
use pgleap_proto::traffic::Streams;

use crate::pg_version::{Feature, PgVersion};
use crate::quote::{conninfo, ident, literal};
use crate::slot::SlotName;
use crate::stream::Stream;

/// The comment of the marker's schema, which identifies it as pgleap's.
pub const MARKER_COMMENT: &str = "Made by pgleap: how far one side of an upgrade has followed the other.";

/// Publishes every present and future table of the database, until [`ddl::list_all_tables`] lists them instead.
///
/// On version 10, it starts without tables. Before 10.8, `FOR ALL TABLES` makes `UPDATE` and `DELETE` fail in temporary
/// tables, unlogged tables and catalogs that have no replica identity.
pub fn create_publication(version: PgVersion, name: &str) -> String {
    let tables = if version.has(Feature::ReplicatedTruncate) { " FOR ALL TABLES" } else { "" };
    format!("CREATE PUBLICATION {}{tables}", ident(name))
}

/// The options that make the output plugin send the changes of a publication. pglogical's plugin leaves out those that
/// have a replication origin.
pub fn output_options(publication: &str, pglogical: bool) -> Vec<String> {
    if !pglogical {
        return ["proto_version", "1", "publication_names", &ident(publication)].map(str::to_owned).into();
    }
    let protocol = ["startup_params_format", "1", "min_proto_version", "1", "max_proto_version", "1"];
    protocol.into_iter().chain(["pglogical.replication_set_names", publication]).map(str::to_owned).collect()
}

/// The marker's schema of the operation that has this publication.
pub fn schema_of(publication: &str) -> &str {
    publication.strip_suffix("_r").unwrap_or(publication)
}

/// Drops a publication if it exists. Its list of tables is deleted first, because dropping would lock each entry, and
/// thousands of them would exhaust the lock table. It waits for transactions that have added a table to the list.
pub fn drop_publication(name: &str) -> String {
    format!(
        "SELECT FROM pg_publication WHERE pubname = {0} FOR UPDATE; \
         WITH gone AS (DELETE FROM pg_publication_rel WHERE prpubid = (SELECT oid FROM pg_publication \
           WHERE pubname = {0}) RETURNING oid) \
         DELETE FROM pg_depend USING gone WHERE classid = 'pg_publication_rel'::regclass AND objid = gone.oid; \
         DROP PUBLICATION IF EXISTS {1}",
        literal(name).trim_start(),
        ident(name)
    )
}

/// Trailing slots leave this many slots free for table synchronization, new standbys and backups.
pub const SPARE_SLOTS: i64 = 3;

/// A database's slot and its persistent copies, all of which Patroni has to ignore.
pub fn with_copies(slot: &str, streams: Option<Streams>) -> Vec<String> {
    let streams = Stream::all(streams.unwrap_or_default().count)
        .map(|stream| SlotName::Stream(slot, stream).to_string());
    [slot.to_owned(), SlotName::Trailing(slot).to_string()].into_iter().chain(streams).collect()
}

/// The link to the password file of the subscription that uses this slot, relative to the data directory.
/// PostgreSQL removes files of such names when it starts.
pub fn permit(slot: &str) -> String {
    format!("base/pgsql_tmp/pgsql_tmp_{slot}")
}

/// How a subscription connects. The connection has the subscription's name, so that the publisher's
/// `synchronous_standby_names` cannot match it by accident.
pub fn subscription_conninfo(publisher: &Conninfo, slot: &DatabaseSlot, name: &str) -> String {
    let passfile = if publisher.passfile.is_empty() { String::new() } else { permit(&slot.slot) };
    conninfo(&Conninfo { passfile, ..publisher.clone() }, Some(&slot.database), name)
}

/// Writes a record after all slots. Recovery can stop before this record even on an idle server. The
/// message is transactional, so that its commit is flushed. A non-transactional message may stay in the WAL
/// buffers.
pub const END_SLOTS: &str = "SELECT pg_logical_emit_message(true, 'pgleap', 'slots')::text";

/// Creates the marker table, with a marker and a count of heartbeats for each cluster. Idempotent.
pub fn create_marker(schema: &str) -> Vec<String> {
    let schema = ident(schema);
    vec![
        event_triggers::mute(),
        format!("CREATE SCHEMA IF NOT EXISTS {schema}"),
        format!("COMMENT ON SCHEMA {schema} IS {}", literal(MARKER_COMMENT)),
        format!(
            "CREATE TABLE IF NOT EXISTS {schema}.marker (side text PRIMARY KEY, at timestamptz NOT NULL, mark bigint NOT NULL) \
             WITH (autovacuum_vacuum_threshold = 1000, autovacuum_analyze_threshold = 100000)"
        ),
        format!(
            "INSERT INTO {schema}.marker VALUES ('old', now(), 0), ('new', now(), 0), ('old, heartbeats', now(), 0), \
             ('new, heartbeats', now(), 0) ON CONFLICT DO NOTHING"
        ),
    ]
}

/// Adds the rows in which heartbeats record their WAL position. Both clusters need them, or neither.
pub fn record_positions(schema: &str) -> String {
    format!(
        "INSERT INTO {}.marker VALUES ('old, position', now(), 0), ('new, position', now(), 0) ON CONFLICT DO NOTHING",
        ident(schema)
    )
}

/// The heartbeat of the publisher: `old` or `new`.
///
/// It uses `clock_timestamp`, not `now`: a transaction may wait for the row, and its start time would then be
/// too old. The rows are updated in a fixed order, because several streams would otherwise deadlock.
pub fn beat(schema: &str, side: &str) -> String {
    format!(
        "WITH first AS (UPDATE {0}.marker SET at = pg_catalog.clock_timestamp() WHERE side = {1} RETURNING at), \
         counted AS (UPDATE {0}.marker SET at = first.at, mark = mark + 1 FROM first WHERE side = {2} \
           RETURNING first.at), \
         located AS (UPDATE {0}.marker SET at = counted.at, mark = pg_catalog.pg_current_wal_insert_lsn() - '0/0' \
           FROM counted WHERE side = {3}) \
         SELECT",
        ident(schema),
        literal(side),
        literal(&format!("{side}, heartbeats")),
        literal(&format!("{side}, position"))
    )
}

/// A subscription that uses an existing slot and does nothing until it is enabled.
#[derive(Debug, Clone, Copy)]
pub struct Subscription<'a> {
    /// Its name.
    pub name: &'a str,
    /// How it connects to its publisher.
    pub conninfo: &'a str,
    /// Its publication.
    pub publication: &'a str,
    /// The slot on its publisher.
    pub slot: &'a str,
    /// Major version of the server on which it is created.
    pub major: u32,
    /// Major version of its publisher.
    pub publisher_major: u32,
}

impl Subscription<'_> {
    /// Creates the subscription, disabled.
    pub fn create(&self) -> String {
        format!(
            "CREATE SUBSCRIPTION {} CONNECTION {} PUBLICATION {} WITH ({})",
            ident(self.name),
            literal(self.conninfo),
            ident(self.publication),
            self.options()
        )
    }

    /// The options that the subscriber's version knows.
    ///
    /// `connect` stays off, because the publisher's list of tables may be newer than the subscriber's: what was
    /// created or renamed since arrives by replication. [`follow_tables`] subscribes to the local tables.
    ///
    /// `streaming = parallel` (the default since 18) lost transactions after a worker's failure in several
    /// minor releases, so pgleap never uses it. `origin` stays `any`, because otherwise a publisher's own
    /// subscriptions would not be replicated further. Loops cannot occur, since the two directions are never
    /// enabled at once. `disable_on_error` stays off: a publisher's crash counts as an error, too (worker.c,
    /// `start_apply`), and the subscription would stay disabled after the publisher is back.
    fn options(&self) -> String {
        let mut options = format!(
            "connect = false, create_slot = false, enabled = false, copy_data = false, slot_name = {}",
            literal(self.slot).trim_start()
        );
        if PgVersion(self.major).has(Feature::Streaming) {
            options.push_str(if PgVersion(self.publisher_major).has(Feature::Streaming) {
                ", streaming = on"
            } else {
                ", streaming = off"
            });
        }
        if PgVersion(self.major).has(Feature::OriginFilter) {
            options.push_str(", origin = any");
        }
        options
    }
}

/// The tables of the session's database that are published once it has a publication for all tables. Without
/// the working tables of pg_repack, which are not replicated.
pub const PUBLISHABLE: &str = "SELECT c.oid, n.nspname::text, c.relname::text FROM pg_class c \
    JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND c.oid >= 16384 \
      AND NOT (n.nspname = 'repack' AND c.relname ~ '^(log|table)_[0-9]+$')";

/// Adds all tables of the session's database to a subscription, without copying them. Only for one that has
/// skipped no change yet.
pub fn follow_tables(subscription: &str) -> String {
    format!(
        "INSERT INTO pg_subscription_rel (srsubid, srrelid, srsubstate, srsublsn) SELECT s.oid, t.oid, 'r', '0/0' \
         FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
         CROSS JOIN LATERAL (SELECT p.oid FROM ({PUBLISHABLE}) AS p \
         EXCEPT SELECT r.srrelid FROM pg_subscription_rel r WHERE r.srsubid = s.oid) AS t \
         WHERE s.subname::text = {} AND d.datname = current_database()",
        literal(subscription)
    )
}

/// Creates the role that owns pgleap's subscriptions. Apply workers use its settings to write, also where
/// databases are closed.
pub fn create_subscription_owner(name: &str) -> String {
    format!("CREATE ROLE {} SUPERUSER LOGIN", ident(name))
}

/// Allows that role to write despite [`close_database`].
pub fn let_subscription_owner_write(name: &str) -> String {
    format!("ALTER ROLE {} SET {READ_ONLY} = off", ident(name))
}

/// Makes the role with the same name the owner of a subscription in the session's database.
pub fn own_subscription(name: &str) -> String {
    format!("ALTER SUBSCRIPTION {0} OWNER TO {0}", ident(name))
}

/// The setting that keeps read-only users from writing on the subscriber.
pub const READ_ONLY: &str = "default_transaction_read_only";

/// The setting next to it, which names the operation that closed the database.
pub const CLOSED_FOR: &str = "pgleap.closed";

/// The setting that keeps the database's own value of [`READ_ONLY`] while it is closed.
pub const SAVED_READ_ONLY: &str = "pgleap.found";

/// Closes a database to writes for an operation.
pub fn close_database(database: &str, operation: &str) -> [String; 2] {
    [set_of_database(database, READ_ONLY, "on"), set_of_database(database, CLOSED_FOR, operation)]
}

/// Sets something for all future sessions of a database.
pub fn set_of_database(database: &str, name: &str, value: &str) -> String {
    format!("ALTER DATABASE {} SET {name} = {}", ident(database), literal(value).trim_start())
}

/// Moves the origin of a subscription in the session's database, so that it begins exactly at `lsn`. `lsn` is
/// an LSN, or a text for one that is not known yet.
pub fn advance_origin(subscription: &str, lsn: &str) -> String {
    format!(
        "SELECT pg_replication_origin_advance('pg_' || s.oid, {}::pg_lsn) FROM pg_subscription s \
         JOIN pg_database d ON d.oid = s.subdbid WHERE s.subname::text = {} AND d.datname = current_database()",
        literal(lsn),
        literal(subscription),
    )
}

/// Enables or disables a subscription.
pub fn set_subscription(name: &str, enabled: bool) -> String {
    format!("ALTER SUBSCRIPTION {} {}", ident(name), if enabled { "ENABLE" } else { "DISABLE" })
}

/// The `wal_status` of the row `s` of `pg_replication_slots`, or an empty text. Before version 13, no slot loses WAL.
#[macro_export]
macro_rules! wal_status {
    () => {
        "coalesce(to_jsonb(s) ->> 'wal_status', CASE WHEN restart_lsn IS NULL THEN '' ELSE 'reserved' END)"
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_follow_both_majors() {
        let options = |major, publisher_major| {
            let (name, publication) = ("s", "p");
            Subscription { name, conninfo: "", publication, slot: "s", major, publisher_major }.options()
        };
        assert_eq!(
            options(18, 15),
            "connect = false, create_slot = false, enabled = false, copy_data = false, slot_name = 's', streaming = on, \
             origin = any"
        );
        assert!(options(18, 13).contains("streaming = off"), "18 would default to parallel");
        let old = options(13, 13);
        assert!(!old.contains("streaming") && !old.contains("origin"));
        assert!(
            !options(18, 15).contains("disable_on_error"),
            "a crash of the publisher would disable the subscription"
        );
        assert!(!options(15, 15).contains("origin"));
    }
}
