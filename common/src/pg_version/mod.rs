//! What each major version of PostgreSQL can do.

mod before_10;
mod fragments;
mod substitution;

pub use self::substitution::{Substitute, substitute};

/// A major version, such as 15. 9 stands for 9.6, and 0 for an older or unknown one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PgVersion(pub u32);

impl PgVersion {
    /// The oldest version of an old cluster.
    pub const OLDEST_SOURCE: PgVersion = PgVersion(9);
    /// The oldest version of a new cluster.
    pub const OLDEST_TARGET: PgVersion = PgVersion(13);
    /// The newest version whose system catalogs pgleap is tested with.
    pub const NEWEST_TESTED: PgVersion = PgVersion(19);

    /// Reads the start of a text such as `18.6 (Debian)` or `19rc1`.
    pub fn parse(server_version: &str) -> Option<PgVersion> {
        let mut numbers = server_version.split(|c: char| !c.is_ascii_digit());
        match (numbers.next()?.parse().ok()?, numbers.next()) {
            (9, Some(second)) if second != "6" => Some(PgVersion(0)),
            (major, _) => Some(PgVersion(major)),
        }
    }

    /// The major version of a `server_version_num`.
    pub fn of_number(version_num: u32) -> PgVersion {
        PgVersion(if version_num < 90_600 { 0 } else { version_num / 10_000 })
    }

    /// Whether this version has the feature.
    pub fn has(self, feature: Feature) -> bool {
        self.0 >= feature.since()
    }

    /// Whether this is 9.6, which has no publications and subscriptions.
    pub fn needs_pglogical(self) -> bool {
        self == PgVersion(9)
    }

    /// Why a cluster of this version cannot be upgraded, if it cannot.
    pub fn unsupported_source(self) -> Option<&'static str> {
        (self < PgVersion::OLDEST_SOURCE).then_some("versions before PostgreSQL 9.6 are not supported")
    }
}

impl std::fmt::Display for PgVersion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            9 => f.write_str("9.6"),
            major => write!(f, "{major}"),
        }
    }
}

/// A `server_version_num` as text: `15.18` or `9.6.24`.
pub fn release_name(version_num: u32) -> String {
    match (version_num / 10_000, version_num % 10_000) {
        (major @ 1..=9, rest) => format!("{major}.{}.{}", rest / 100, rest % 100),
        (major, minor) => format!("{major}.{minor}"),
    }
}

macro_rules! features {
    ($($since:literal: { $($name:ident: $what:literal,)* })*) => {
        /// A behavior that all versions have from a certain one on.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Feature {
            $($(#[doc = $what] $name,)*)*
        }

        impl Feature {
            /// The first major version that has it.
            pub const fn since(self) -> u32 {
                match self {
                    $($(Feature::$name)|* => $since,)*
                }
            }
        }
    };
}

features! {
    10: {
        CollationProviders: "ICU collations, and `pg_collation.collprovider` and `collversion`.",
        ConninfoLists: "libpq's `passfile`, `target_session_attrs` and lists of hosts.",
        ExtendedStatistics: "`CREATE STATISTICS`.",
        HbaRules: "The view `pg_hba_file_rules`.",
        IdentityColumns: "Identity columns.",
        Partitioning: "Partitioned tables.",
        RecoveryTargetLsn: "`recovery_target_lsn`.",
        RestrictivePolicies: "`CREATE POLICY … AS RESTRICTIVE`.",
        Scram: "SCRAM authentication.",
        SequenceCatalog: "`pg_sequence`, `pg_sequence_last_value` and `CREATE SEQUENCE … AS`.",
        TemporarySlots: "Temporary replication slots.",
        WalNames: "Functions, programs and directories say `wal`, `lsn` and `xact` instead of `xlog`, `location` and `clog`.",
    }
    11: {
        CoveringIndexes: "`CREATE INDEX … INCLUDE`, and `pg_index.indnkeyatts`.",
        ExtendedHashes: "`hashtextextended`.",
        FastDefaults: "`ADD COLUMN` stores its default in the catalog instead of rewriting the table.",
        Jit: "Just-in-time compilation, and the parameter `jit`.",
        PartitionedKeys: "Keys of partitioned tables, and `pg_constraint.conparentid`.",
        Procedures: "Procedures, `pg_proc.prokind`, `EXECUTE FUNCTION`, and transaction control in PL/pgSQL.",
        ReplicatedTruncate: "Logical replication of `TRUNCATE`.",
        RewindRole: "`pg_rewind` works with a role that is not a superuser.",
        SenderAddress: "`pg_stat_wal_receiver.sender_host` and `sender_port`.",
        Sha256: "The function `sha256`.",
        SlotAdvance: "`pg_replication_slot_advance`.",
        WorkerTypes: "Each kind of background worker has its own `backend_type`.",
    }
    12: {
        ExecuteFunction: "Triggers are printed with `EXECUTE FUNCTION` instead of `EXECUTE PROCEDURE`.",
        GeneratedColumns: "Generated columns.",
        InlinedCtes: "`WITH` queries are inlined unless they are `MATERIALIZED`.",
        NondeterministicCollations: "Nondeterministic collations.",
        OidColumns: "`oid` is an ordinary column, `pg_nextoid` exists, and no table is `WITH OIDS`.",
        PartitionFunctions: "`pg_partition_ancestors`.",
        EnableChecksums: "`pg_checksums --enable`.",
        PlanCacheMode: "`plan_cache_mode`.",
        RecoverySettings: "Recovery is configured with ordinary settings and `standby.signal`, instead of `recovery.conf`.",
        RoleSenderTimeout: "`wal_sender_timeout` can be set for a role.",
        ShortestFloats: "Floating-point numbers are printed in their shortest exact form.",
        SlotCopies: "Replication slots can be copied.",
        TableAccessMethods: "`CREATE TABLE … USING`.",
    }
    13: {
        BackupManifests: "`pg_basebackup` writes a manifest.",
        RecoveryConflictWaits: "`pg_stat_activity` shows when the replay of WAL waits for a snapshot.",
        ForcedDrop: "`DROP DATABASE … WITH (FORCE)`.",
        LeaderPid: "`pg_stat_activity.leader_pid`.",
        NullableSlotName: "`UPDATE` can set `pg_subscription.subslotname` to NULL.",
        PublishViaRoot: "`publish_via_partition_root`.",
        RandomUuid: "`gen_random_uuid` without an extension.",
        Regcollation: "The type `regcollation`.",
        TriggerParents: "`pg_trigger.tgparentid`. Before, a partition's copy of a trigger is internal.",
        WalKeepSize: "`wal_keep_size`, `max_slot_wal_keep_size` and `wal_status`.",
    }
    14: {
        ConnectionCheck: "`client_connection_check_interval`.",
        DatabaseOwnerRole: "The role `pg_database_owner`.",
        HbaContinuations: "A backslash continues a line of `pg_hba.conf`.",
        IdleSessionTimeout: "`idle_session_timeout`.",
        LongOptions: "`pg_ctl` does not truncate its command at 1024 bytes.",
        NamedPasswordEncryption: "`password_encryption` no longer accepts a Boolean.",
        PauseState: "`pg_get_wal_replay_pause_state`.",
        PortableContainers: "Binary arrays and records are accepted although their user-defined types have other OIDs.",
        QuietInitdb: "`initdb --no-instructions`.",
        ReadAllData: "The role `pg_read_all_data`.",
        SlotStatistics: "`pg_stat_replication_slots`.",
        Streaming: "Logical replication of transactions in progress.",
        TargetPrimary: "libpq's `target_session_attrs=primary`.",
        TidRangeScans: "A range of pages can be read without scanning the whole table.",
    }
    15: {
        ArchiveLibrary: "`archive_library`.",
        BackupStart: "`pg_backup_start` replaces `pg_start_backup`.",
        DatabaseCollations: "A database has a locale provider and a collation version.",
        EscapedChars: "The type `\"char\"` reads and writes a byte above 127 as an octal escape.",
        ParameterPrivileges: "`GRANT … ON PARAMETER`.",
        RestrictedPublicSchema: "Only the database owner can create objects in the schema `public`.",
        SeparatedNumbers: "A number or parameter must not touch the next word.",
        SubscriptionStatistics: "`pg_stat_subscription_stats`.",
    }
    16: {
        ApplyAsOwner: "Changes are applied as the table's owner.",
        GrantOptions: "A membership has the options `INHERIT` and `SET`.",
        HbaPatterns: "Regular expressions in `pg_hba.conf`.",
        IcuRules: "Custom ICU rules.",
        LogStandbySnapshot: "`pg_log_standby_snapshot`.",
        NoTriggerFile: "No trigger file promotes a standby.",
        OriginFilter: "A subscription's option `origin`.",
        PerSubscriptionRetry: "The launcher delays the restart of each worker separately.",
        ScramIterations: "`scram_iterations`, which is reported to clients.",
    }
    17: {
        BatchedRestore: "`pg_restore --transaction-size`.",
        BuiltinLocale: "The locale provider `builtin`, and `pg_database.datlocale`.",
        FailoverSlots: "Standbys can synchronize logical slots.",
        LoginTriggers: "Event triggers on `login`, and the setting `event_triggers`.",
        MaintainPrivilege: "The privilege `MAINTAIN`.",
        RestrictedRefresh: "`REFRESH MATERIALIZED VIEW` runs with a `search_path` of `pg_catalog` alone.",
        TransactionTimeout: "`transaction_timeout`.",
        WalSummaries: "`summarize_wal`.",
    }
    18: {
        AnalyzeOnly: "`ANALYZE ONLY`.",
        ChecksumsByDefault: "`initdb` enables data checksums by default.",
        DumpedStatistics: "Dumps and upgrades keep planner statistics.",
        IdleSlotTimeout: "`idle_replication_slot_timeout`.",
        NoUnloggedPartitioning: "A partitioned table cannot be unlogged.",
        OriginLimit: "`max_active_replication_origins`.",
        ProviderTextSearch: "Full-text search uses the database's locale provider.",
        SequenceData: "`pg_get_sequence_data`.",
        StrictGeneratedIdentity: "A replica identity must not contain unpublished generated columns.",
    }
    19: {
        DynamicWalLevel: "`wal_level = replica` allows logical decoding.",
        NoMuleEncoding: "The encoding `MULE_INTERNAL` is removed.",
        SenderShutdownTimeout: "`wal_sender_shutdown_timeout`.",
        SequenceReplication: "Subscriptions can synchronize sequences.",
        SmallerLockTable: "The same `max_locks_per_transaction` holds half as many locks.",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_version_before_10_is_a_source() {
        for (text, number, is_supported) in
            [("9.5.25", 90_525, false), ("9.6.3", 90_603, true), ("10.6", 100_006, true)]
        {
            let version = PgVersion::of_number(number);
            assert_eq!((PgVersion::parse(text), release_name(number).as_str()), (Some(version), text));
            assert_eq!(version.unsupported_source().is_none(), is_supported);
        }
        assert_eq!([9, 10].map(|major| PgVersion(major).to_string()), ["9.6", "10"]);
    }
}
