//! The WAL that a logical copy retains. The check "forecast" names the time.

use super::{Check, Method, Need, Problem, Verdict, View, bytes, number};
use crate::check::estimate::LogicalCopy;

pub(super) const CHECK: Check = Check {
    name: "copy-forecast",
    methods: &[Method::Copy],
    needs: &[Need::Agents],
    verifies: "The old primary can retain the WAL of the longest wave of a logical copy.",
    why: "Replication pauses during each wave. If the slots then lose their WAL, the copy has to start again.",
    hint: "Free disk space, raise max_slot_wal_keep_size, max_rate or jobs, or lower wave_time.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (primary, server) = (view.leader()?.facts?, view.leader_server()?);
    let LogicalCopy { longest_wave, seconds, .. } = LogicalCopy::of(view)?;
    // A remote target has no waves.
    let longest_wave = if view.cluster.new.is_remote() { seconds } else { longest_wave };
    let wal = server.write_rate.as_ref()?.wal_bytes_per_second.saturating_mul(longest_wave);
    let subject = &format!("cluster {}", view.cluster.name);
    let mut problems = Vec::new();
    let kept = number(server, "max_slot_wal_keep_size")
        .and_then(|megabytes| u64::try_from(megabytes).ok())
        .map(|megabytes| megabytes << 20);
    for (limit, name) in [
        (kept, "max_slot_wal_keep_size"),
        (view.cluster.old.is_remote().then(|| view.cluster.guard.budget()), "wal_budget in [cluster.guard]"),
        (
            primary.data_dir.as_ref().map(|directory| directory.free_bytes / 2),
            "half of the old primary's free disk space",
        ),
    ] {
        if limit.is_some_and(|limit| wal > limit) {
            problems.push(Problem::warning(
                subject,
                format!("one wave may retain {} of WAL, which exceeds {name}", bytes(wal)),
                CHECK.hint,
            ));
        }
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::finding::Severity::{Note, Warning};
    use pgleap_proto::traffic::{CopyFacts, CopyOptions};

    #[test]
    fn a_slow_wave_exceeds_the_limit_of_the_slots() {
        let mut case = crate::check::testing::healthy();
        case.cluster.copy =
            Some(CopyOptions { max_rate: 1 << 20, range_size: 1 << 30, ..CopyOptions::default() });
        case.old(0).copy = vec![CopyFacts {
            table_bytes: 6000 << 20,
            largest_table_bytes: 2048 << 20,
            ..CopyFacts::default()
        }];
        case.server(0).write_rate.get_or_insert_default().wal_bytes_per_second = 1 << 20;
        case.expect_none("copy-forecast");
        case.expect("forecast", Note, "1.0 MB/s for copying 5.9 GB of tables (101 min)");
        case.set(0, "max_slot_wal_keep_size", "2047");
        assert!(
            case.findings("copy-forecast")
                .iter()
                .any(|one| one.severity() == Warning && one.message.ends_with("max_slot_wal_keep_size"))
        );
    }
}
