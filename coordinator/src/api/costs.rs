//! The values of `--accept`, and what each costs. The test generates `docs/consents.md`.

use pgleap_core::apply_health::{CONFLICTS, DDL, LAG, NO_QUORUM, NO_SYNCHRONOUS_STANDBY};
use pgleap_core::check::{APPLY_PRIVILEGES, DIRECT_CLIENTS};
use pgleap_core::state::READS;
use pgleap_proto::handover::{CONSUMERS, LARGE_OBJECTS, NEW_DATABASES, SUBSCRIPTIONS, UNLOGGED_TABLES};

use super::comparisons::{DIFFERING_ROWS, TYPES, UNVALIDATED};
use super::configuration::{AUTHENTICATION, PATRONI_SETTINGS, SETTINGS};
use super::consents::{NO_ARCHIVE, POOLER_LOGINS};
use super::unreplicated::MATERIALIZED_VIEWS;

/// Those of a switchover or rollback.
const SWITCHOVER: [(&str, &str); 23] = [
    (
        LARGE_OBJECTS,
        "Large objects written since the conversion or the latest switchover are missing or outdated",
    ),
    (UNLOGGED_TABLES, "Unlogged tables are empty or outdated"),
    (MATERIALIZED_VIEWS, "Materialized views are as old as their latest refresh on the target"),
    (NEW_DATABASES, "Databases that are not replicated are missing"),
    (CONSUMERS, "Slots with unread changes stay on the source"),
    (SUBSCRIPTIONS, "Subscriptions to other servers stay on the source"),
    (READS, "Only the writes move, and the load balancer has no server for reads"),
    (CONFLICTS, "Rows that replicated changes did not find stay missing"),
    (LAG, "Clients may wait up to `hold` for an attempt that is aborted"),
    (
        DDL,
        "Neither the schemas nor the OIDs of types are compared, and DDL that was not replayed stays missing. `ddl:NAME` accepts one object",
    ),
    (TYPES, "Clients that have cached the OID of such a type fail until they are restarted"),
    (
        APPLY_PRIVILEGES,
        "Until the operation ends, the owners of the named code can read and change the other owners' tables on the subscriber. `apply-privileges:ROLE` accepts the code of one role",
    ),
    (
        pgleap_workload::report::STATEMENTS,
        "The application is not [tried](application.md), so statements and functions may fail or mean something else. `statements:ID` accepts one finding",
    ),
    (DIFFERING_ROWS, "The rows that a validation found to differ stay so"),
    (UNVALIDATED, "Changes that a bug of that minor release has lost go unnoticed"),
    (
        DIRECT_CLIENTS,
        "Clients that bypass the poolers lose access. `direct-clients:ROLE` accepts those of one role",
    ),
    (POOLER_LOGINS, "Those logins of the poolers fail"),
    (NO_SYNCHRONOUS_STANDBY, "A failover of the target can lose commits"),
    (NO_ARCHIVE, "There is no point-in-time recovery for what the target writes"),
    (NO_QUORUM, "Commits wait until the target has enough synchronous standbys"),
    (AUTHENTICATION, "The target admits or rejects other clients"),
    (SETTINGS, "The target runs with other settings"),
    (PATRONI_SETTINGS, "The target's Patroni has another dynamic configuration"),
];

/// The values of `--accept` of a switchover or rollback.
pub fn acceptable() -> Vec<&'static str> {
    SWITCHOVER.map(|(value, _)| value).into()
}

#[cfg(test)]
mod tests {
    use pgleap_core::check::costs::{HARMS, WARNINGS};
    use pgleap_proto::states::LossKind;

    use super::*;

    /// The name that follows the kind, and what is lost. `None`: no command asks for it.
    fn loss(kind: LossKind) -> Option<(&'static str, &'static str)> {
        Some(match kind {
            LossKind::Database => (
                ":NAME",
                "A database that is not replicated, even if the publisher has one with the same name",
            ),
            LossKind::Table => (
                ":DATABASE.TABLE",
                "A table that could not be published, that differs after a gap, or that the publisher lacks after a switchover",
            ),
            LossKind::LargeObjects => (
                ":DATABASE",
                "The large objects that a switchover has left behind, or that a reader of a remote subscriber has written since the last copy",
            ),
            LossKind::UnloggedTables => (":DATABASE", "The unlogged rows that a switchover has left behind"),
            LossKind::Slot => {
                (":NAME", "Changes from before a switchover that the slot's consumer has not read")
            }
            LossKind::LocalWrites => (
                ":DATABASE",
                "Rows that were written on the subscriber. `pgleap retry --carry` copies inserted rows to the publisher",
            ),
            LossKind::LostCommits => (
                "[:DATABASE]",
                "Transactions that the publisher may have lost in a failover, until the [gap](failover.md#gaps-in-replication) is repaired. Also on a seed that is ahead of the new timeline, or is not running",
            ),
            LossKind::DifferingRows => {
                ("", "After a switchover: the subscriber's rows that `validate` has found to differ")
            }
            LossKind::Unvalidated => (
                "",
                "Rows written on the subscriber just before it failed over, until `validate` has compared everything and its differences are repaired",
            ),
            LossKind::Maintenance => (
                "",
                "For `resync`: the [maintenance](maintenance.md#what-happens-later) on its tables, except wider columns",
            ),
            LossKind::Uninspected => {
                (":NODE", "Anything, because a primary or its agent is down, or a slot is lost")
            }
            LossKind::Redundancy => {
                ("", "The only current replica: `finish` would keep a primary whose standbys are all missing")
            }
            LossKind::Saved => return None,
        })
    }

    #[test]
    fn the_manual_lists_every_warning_and_consent() {
        let mut text = "\
# Warnings and consents

<!-- Generated from core/src/check/costs.rs and coordinator/src/api/costs.rs; do not edit. -->

pgleap refuses until you accept each of these, and records your consent in the audit log. A [waiver](fleet-file.md#clusterwaiver)
accepts the findings of one check; it works for a warning too.

| command | finding | accepted by | cost |
| --- | --- | --- | --- |
"
        .to_owned();
        let mut row = |command: &str, name: &str, by: &str, cost: &str| {
            text += &format!("| {command} | `{name}` | {by} | {cost} |\n");
        };
        HARMS.iter().for_each(|(check, cost)| row("`start`", check, "a waiver only", cost));
        WARNINGS.iter().for_each(|(check, cost)| row("`start`", check, "`--accept-warnings`", cost));
        SWITCHOVER.iter().for_each(|(value, cost)| row("`switchover`, `reverse`", value, "`--accept`", cost));
        row(
            "`finish`",
            super::super::dependents::DEPENDENTS,
            "`--accept`",
            "Standbys, foreign servers and consumers keep using the retired cluster",
        );
        for (kind, (name, cost)) in LossKind::ALL.iter().filter_map(|kind| Some((kind, loss(*kind)?))) {
            row(
                "[any that deletes](deletions.md)",
                &format!("{}{name}", kind.consent("")),
                "`--accept`",
                cost,
            );
        }
        pgleap_core::golden::check("docs/consents.md", &text);
    }
}
