//! The limits of a handover, and the values of `--accept` that leave something out of it.

/// Logical consumers that cannot be handed over stay on the source.
pub const CONSUMERS: &str = "consumers";
/// Incoming subscriptions stay on the source.
pub const SUBSCRIPTIONS: &str = "subscriptions";
/// Large objects are not copied.
pub const LARGE_OBJECTS: &str = "large-objects";
/// Unlogged tables are not copied.
pub const UNLOGGED_TABLES: &str = "unlogged-tables";

/// By default, Debezium confirms its position once a minute, and refuses a slot that is ahead of its offset.
pub const DEBEZIUM_HINT: &str = "Run Debezium with offset.flush.interval.ms=100 poll.interval.ms=50 \
    offset.mismatch.strategy=trust_greater_lsn (docs/neighbors.md). Before PostgreSQL 14, or if it excludes the \
    message prefix \"pgleap\", it also needs heartbeat.interval.ms=100 without a heartbeat.action.query.";

/// The most large objects that are copied in one database. Both clusters scan all of them during the pause.
pub const MAX_LARGE_OBJECTS: u64 = 100_000;
/// The same for the size of `pg_largeobject`.
pub const MAX_LARGE_OBJECT_BYTES: u64 = 1 << 30;
/// The most bytes of unlogged tables that are copied in one database. Those that change are copied during the pause.
pub const MAX_UNLOGGED_BYTES: u64 = 64 << 20;

/// The value of `--accept` that leaves the databases behind that are not replicated.
pub const NEW_DATABASES: &str = "new-databases";
