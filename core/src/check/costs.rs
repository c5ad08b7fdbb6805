//! What accepting a finding costs, by the name of its check. `docs/consents.md` is generated from this.

use pgleap_proto::fleet::finding::Severity;

/// The checks that can warn. `--accept-warnings` or a waiver accepts that.
pub const WARNINGS: &[(&str, &str)] = &[
    ("adoption", "None, if the standby streams from a node of the old cluster"),
    ("attribute-options", "The restore of the schema may fail, before anything is changed"),
    ("borrowing", "During one stage, the primary that accepts writes has no standby"),
    ("cluster-managers", "Nothing fails the new cluster over until you register it"),
    (
        "collations",
        "Indexes are rebuilt, which takes time. A CHECK constraint that compares text may stop replication",
    ),
    ("connections", "Clients or pgleap may find no free connection"),
    (
        "conversion",
        "A row that only one encoding or locale accepts stops replication, or prevents the rollback",
    ),
    ("copy-forecast", "The copy may be stopped to protect the disk"),
    ("databases", "`CREATE DATABASE` fails with a template that is being replicated"),
    (
        "dependents",
        "Other standbys and foreign servers keep pointing to the old cluster, and `finish` refuses until that is changed",
    ),
    ("disk-space", "A new host may run out of space"),
    ("failover-slots", "After a failover, all tables may have to be compared before a switchover"),
    ("fence", "The operation or the switchover stops when it fences that node"),
    ("forecast", "The operation may be stopped to protect the disk, or never catch up"),
    ("large-objects", "A switchover needs `--accept large-objects`"),
    ("long-transactions", "The slots wait for that transaction"),
    ("minor-faults", "A switchover or rollback needs a validation from the last hour"),
    (
        "old-major",
        "Fewer safeguards. CVE-2020-25695, which that server has with or without pgleap, can also be used through replicated DDL",
    ),
    ("other-replication", "A subscription that is not connected now may stop at pgleap's tables"),
    ("patroni-members", "The operation stops if Patroni promotes that member"),
    ("patroni-mode", "No failover happens while Patroni is paused"),
    ("patroni-new", "The new cluster runs with another value of that setting"),
    ("patroni-seed", "The seed's keys share a namespace with other clusters"),
    ("pending-restart", "The new cluster starts with settings that the old one does not use yet"),
    ("pglogical", "DDL is refused, and a failover or a difference means starting again"),
    ("pooler-logins", "A switchover needs `--accept pooler-logins`"),
    (
        "poolers",
        "The phase `route` or the switchover is refused, or servers that the fleet file lacks keep their reads",
    ),
    ("prepared-transactions", "The slots wait for that transaction"),
    ("provider-objects", "A database that belongs to a superuser is left behind"),
    ("reach", "The operation stops when it first connects"),
    ("release-sets", "The restore of the schema may fail, before anything is changed"),
    ("remote-limits", "The [weaker guarantees](managed.md#what-is-weaker) of managed servers"),
    ("remote-objects", "Rows of extensions and user mappings are left behind; some statements are refused"),
    ("remote-roles", "Roles whose passwords are unknown cannot log in after a switchover"),
    ("remote-target", "The new server runs with other settings or privileges"),
    ("replica-lag", "The seed has to wait for that standby"),
    ("restrictions", "With PostgreSQL 9.6, only superusers can dump a whole database"),
    ("role-administration", "Until it is granted them, that role cannot manage the other roles"),
    ("schedulers", "Jobs may run on both clusters, or on neither"),
    (
        "search-path",
        "Replication may stop at a row that calls the function, and a refresh may fail or store other values",
    ),
    ("snapshot", "What the finding says about the provider's upgrade"),
    ("standby-minor", "That standby may exit or hang during replay"),
    ("statements", "A switchover needs `--accept statements:ID`, or a waiver with that subject"),
    ("subscriptions", "The switchover is refused unless the other cluster can connect to their publishers"),
    ("tablespaces", "None; the mapping has no effect"),
    (
        "throughput",
        "With `streams`, readers of the subscriber can see a part of a transaction. Too few workers stop the operation",
    ),
    ("unlogged-tables", "A switchover needs `--accept unlogged-tables`"),
    ("versions", "The new nodes run different minor releases"),
    (
        "wal-retention",
        "The operation may have to start again. With `release_free = 0`, the slots may fill the disk",
    ),
];

/// The checks with an error that only a waiver accepts.
pub const HARMS: &[(&str, &str)] = &[
    (
        "apply-privileges",
        "On a subscriber before version 16, the named code has the privileges of all owners of that database's tables; with 9.6, those of a superuser. On a remote subscriber, a change for which the table's owner lacks the privilege stops replication",
    ),
    ("certificates", "A man in the middle can read and change the replicated data"),
    ("collations", "Queries may miss rows that sort into another range partition"),
    ("constraints", "Replication stops at a row that fails the constraint on the subscriber"),
    (
        "event-triggers",
        "`ALWAYS` and `REPLICA` event triggers neither audit nor prevent DDL that runs in replica mode",
    ),
    ("old-major", "A byte above 127 in a `\"char\"` column stops replication, or comes back as a backslash"),
    (
        "pglogical",
        "An UPDATE of a row with a long key ends replication. With `csvlog`, the log can show the replication password",
    ),
    (
        "synchronous",
        "While Patroni in strict mode has no synchronous standby, commits succeed when the subscriber has them",
    ),
    ("unlogged-references", "With a remote node, `TRUNCATE` of the referenced tables is refused"),
    ("untested-major", "pgleap has not been tested with that major version"),
];

pub(super) fn of(check: &str, severity: Severity) -> Option<&'static str> {
    let table = if severity == Severity::Warning { WARNINGS } else { HARMS };
    table.iter().find(|(name, _)| *name == check).map(|(_, cost)| *cost)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cost_belongs_to_a_check() {
        for (name, _) in WARNINGS.iter().chain(HARMS) {
            assert!(crate::check::TABLE.iter().any(|check| check.name == *name), "{name}");
        }
    }
}
