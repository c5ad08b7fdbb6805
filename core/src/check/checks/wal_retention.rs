//! The slots retain their WAL until the subscriber has it, and something drops them before they fill the disk.
//! pgleap's WAL guard does the latter based on free space, so no server setting has to.

use super::{Check, Problem, Verdict, View, number};

pub(super) const CHECK: Check = Check {
    name: "wal-retention",
    verifies: "No setting invalidates pgleap's slots, and something prevents them from filling the disk.",
    why: "If a slot loses its WAL or is invalidated, the upgrade must start over.",
    hint: "Increase max_slot_wal_keep_size, set idle_replication_slot_timeout to 0, and keep release_free above 0.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let upstream = view.upstream()?;
    let leader = view.leader()?;
    let release = view.cluster.guard.release_free;
    let mut problems = Vec::new();
    for node in &view.old {
        if node.spec != leader.spec && node.spec != upstream.spec {
            continue;
        }
        let Some(server) = node.server() else { continue };
        let subject = format!("node {} on {}", node.spec.name, node.spec.host);
        // The value is in MB; -1 means no limit.
        let limit = number(server, "max_slot_wal_keep_size").filter(|limit| *limit >= 0);
        if let Some(limit) = limit {
            let hint = if release.is_never() {
                "Set it above the amount of WAL written during the upgrade, but keep a limit: release_free is 0, so nothing else protects the disk. A reload is sufficient."
                    .to_owned()
            } else {
                format!(
                    "Set it above the amount of WAL written during the upgrade, or to -1 until then: pgleap drops its slots when only {release} of the disk is free. A reload is sufficient."
                )
            };
            let message =
                format!("max_slot_wal_keep_size = {limit} MB invalidates slots that fall further behind");
            problems.push(Problem::warning(subject.clone(), message, hint));
        } else if release.is_never() && node.spec == leader.spec {
            problems.push(Problem::warning(
                subject.clone(),
                "nothing prevents pgleap's slots from filling the disk: release_free is 0, and max_slot_wal_keep_size is -1",
                "Omit release_free from [cluster.guard], or set max_slot_wal_keep_size. A reload is sufficient.",
            ));
        }
        if let Some(limit) = number(server, "idle_replication_slot_timeout").filter(|limit| *limit > 0) {
            problems.push(Problem::warning(
                subject,
                format!("idle_replication_slot_timeout = {limit} s invalidates slots that are inactive for that long"),
                "Set it to 0 until the upgrade is finished. A reload is sufficient.",
            ));
        }
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use crate::fleet::FreeSpace;
    use pgleap_proto::fleet::finding::Severity::Warning;

    #[test]
    fn limits_are_warned_of() {
        let mut case = healthy();
        case.set(0, "max_slot_wal_keep_size", "10240");
        case.expect("wal-retention", Warning, "max_slot_wal_keep_size = 10240 MB");
        case.expect("wal-retention", Warning, "or to -1 until then: pgleap drops its slots when only 5%");
        // Without the guard, the hint must not advise removing the limit.
        case.cluster.guard.release_free = FreeSpace::Percent(0);
        case.expect("wal-retention", Warning, "but keep a limit");

        let mut case = healthy();
        case.set(1, "idle_replication_slot_timeout", "3600");
        case.expect("wal-retention", Warning, "node ledger-old-2 on db2");
    }

    #[test]
    fn a_disk_that_nothing_protects_is_warned_of() {
        let mut case = healthy();
        case.cluster.guard.release_free = FreeSpace::Percent(0);
        case.expect("wal-retention", Warning, "release_free is 0, and max_slot_wal_keep_size is -1");
    }
}
