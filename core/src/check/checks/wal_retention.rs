//! The slots keep their WAL until the other side has it, and something gives them up before it fills the disk.
//! pgleap's guard does the second by the free space, so no setting of the server has to.

use super::{Check, Problem, Verdict, View, number};

pub(super) const CHECK: Check = Check {
    name: "wal-retention",
    why: "A slot that loses its WAL or is invalidated takes the upgrade back to its beginning.",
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
            let cure = if release.is_never() {
                "make it more than the WAL written while the new cluster is upgraded, but keep a limit: release_free is 0, so nothing \
                 else protects the disk; it needs only a reload"
                    .to_owned()
            } else {
                format!(
                    "make it more than the WAL written while the new cluster is upgraded, or -1 until then: pgleap itself drops its slots \
                     when only {release} of the disk is free; it needs only a reload"
                )
            };
            let message =
                format!("max_slot_wal_keep_size = {limit} MB invalidates slots that fall further behind");
            problems.push(Problem::warning(subject.clone(), message, cure));
        } else if release.is_never() && node.spec == leader.spec {
            problems.push(Problem::warning(
                subject.clone(),
                "nothing keeps the upgrade's slots from filling its disk: release_free is 0, and max_slot_wal_keep_size is -1",
                "leave release_free out of [cluster.guard], or set max_slot_wal_keep_size; that needs only a reload",
            ));
        }
        if let Some(limit) = number(server, "idle_replication_slot_timeout").filter(|limit| *limit > 0) {
            problems.push(Problem::warning(
                subject,
                format!("idle_replication_slot_timeout = {limit} s invalidates slots that nobody reads for so long"),
                "set it to 0 until the upgrade is finished; it needs only a reload",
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
        case.expect("wal-retention", Warning, "or -1 until then: pgleap itself drops its slots when only 5%");
        // Without the guard nobody is told to remove the limit.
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
        case.expect("wal-retention", Warning, "nothing keeps the upgrade's slots from filling its disk");
    }
}
