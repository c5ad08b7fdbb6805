//! The slots retain their WAL until the subscriber has it, and something drops them before they fill the disk.
//! pgleap's WAL guard does the latter based on free space, so no server setting has to.

use super::{Check, Method, Problem, Verdict, View, number};

pub(super) const CHECK: Check = Check {
    name: "wal-retention",
    methods: Method::ALL,
    needs: &[],
    verifies: "No setting invalidates pgleap's slots, and something prevents them from filling the disk.",
    why: "If a slot loses its WAL or is invalidated, the upgrade must start over.",
    hint: "Increase max_slot_wal_keep_size, set idle_replication_slot_timeout to 0, and keep release_free above 0.",
    run,
};

/// Installers set such a limit. The check "forecast" warns if the measured WAL would reach it.
const GENEROUS_LIMIT_MB: i64 = 4096;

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
        if node.spec.remote.is_some()
            && limit.is_some_and(|limit| limit.unsigned_abs() << 20 >= view.cluster.guard.budget())
        {
            // It protects the server while the agent cannot.
        } else if let Some(limit) = limit {
            let hint = if release.is_never() {
                "Set it above the amount of WAL written during the upgrade, but keep a limit: release_free is 0, so nothing else protects the disk. A reload is sufficient."
                    .to_owned()
            } else if node.spec.remote.is_some() {
                "Set it above wal_budget at the provider.".to_owned()
            } else {
                format!(
                    "Set it above the amount of WAL written during the upgrade, or to -1 until then: pgleap drops its slots when only {release} of the disk is free. A reload is sufficient."
                )
            };
            let message =
                format!("max_slot_wal_keep_size = {limit} MB invalidates slots that fall further behind");
            let problem = if limit < GENEROUS_LIMIT_MB { Problem::warning } else { Problem::note };
            problems.push(problem(subject.clone(), message, hint));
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
    problems.extend(new_idle_timeouts(view));
    Some(problems)
}

/// What Patroni will set on the new nodes. Otherwise they inherit the setting from the old ones.
fn new_idle_timeouts(view: &View<'_>) -> Vec<Problem> {
    const NAME: &str = "idle_replication_slot_timeout";
    // Only the first member's file creates the dynamic configuration.
    let first = view.new.first().and_then(|node| node.node?.patroni_to_come.as_ref());
    let dynamic = first.and_then(|first| Some((first.parameters.get(NAME)?, &first.config)));
    let found = view.new.iter().filter_map(|node| {
        let member = node.node?.patroni_to_come.as_ref()?;
        let (value, file) = member.own_parameters.get(NAME).map(|value| (value, &member.config)).or(dynamic)?;
        // The value may have a unit.
        value.contains(|digit: char| ('1'..='9').contains(&digit)).then(|| {
            Problem::warning(
                format!("node {} on {}", node.spec.name, node.spec.host),
                format!("Patroni would set {NAME} = {value}, which invalidates the slots for a rollback if the agent or replication stops for that long"),
                format!("Set it to 0 in {file} until the upgrade is finished."),
            )
        })
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use crate::fleet::FreeSpace;
    use pgleap_proto::fleet::finding::Severity::{Note, Warning};

    #[test]
    fn limits_are_warned_of() {
        let mut case = healthy();
        case.set(0, "max_slot_wal_keep_size", "10240");
        case.expect("wal-retention", Note, "max_slot_wal_keep_size = 10240 MB");
        case.set(0, "max_slot_wal_keep_size", "4095");
        case.expect("wal-retention", Warning, "max_slot_wal_keep_size = 4095 MB");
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

    #[test]
    fn reports_the_idle_timeout_of_the_new_cluster() {
        let (mut case, name) = (healthy().handed_to_patroni(), "idle_replication_slot_timeout");
        case.patroni_to_come(0).parameters.insert(name.into(), "1h".into());
        case.patroni_to_come(0).own_parameters.insert(name.into(), "0s".into());
        case.expect("wal-retention", Warning, "on db4: Patroni would set idle_replication_slot_timeout = 1h");
        case.patroni_to_come(0).parameters.insert(name.into(), "0".into());
        case.expect_none("wal-retention");
    }
}
