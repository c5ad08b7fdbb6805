//! The time until an operation is ready, and whether disks and transaction IDs last that long.

use pgleap_common::slot::RELEASE_XID_AGE;
use pgleap_common::units::seconds;
use pgleap_proto::agent::{NodeFacts, ServerFacts, WriteRate};

use super::{Check, Method, Need, Problem, Verdict, View, bytes, number};
use crate::check::estimate::{Estimate, busiest_rows, is_cloned};

pub(super) const CHECK: Check = Check {
    name: "forecast",
    methods: Method::ALL,
    needs: &[Need::Agents],
    verifies: "At the present write rate, disk space and transaction IDs last until the operation is ready for switchover.",
    why: "Slots retain WAL and hold back vacuum until replication catches up. If they are lost before, the upgrade must start over.",
    hint: "Start at a quieter time, or run \"pgleap rehearse\" to measure the times.",
    run,
};

/// A limit that is further away than this many seconds is not worth mentioning.
const HORIZON: f64 = 30.0 * 86_400.0;

/// Something that slots reach if nothing reads them for so many seconds.
struct Limit {
    name: String,
    seconds: f64,
    hint: &'static str,
    is_about_wal: bool,
}

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let rate = server.write_rate.as_ref()?;
    let estimate = Estimate::of(view, server, rate)?;
    let limits = limits(view, view.leader()?.facts?, server, rate);
    let subject = &format!("cluster {}", view.cluster.name);
    if view.cluster.snapshot.is_some() {
        return Some(vec![of_snapshot(subject, estimate.load, limits.first(), server, rate)]);
    }
    let mut problems = vec![summary(subject, &estimate, limits.first(), server, rate)];
    // The check "copy-forecast" covers the WAL of a copy.
    for limit in limits.iter().filter(|limit| !limit.is_about_wal || view.cluster.method() != Method::Copy) {
        if limit.seconds < estimate.standstill {
            let message = format!(
                "the slots would reach {} after {}, but nothing reads them for about {}",
                limit.name,
                seconds(limit.seconds),
                seconds(estimate.standstill)
            );
            problems.push(Problem::warning(subject, message, limit.hint));
        }
    }
    problems.extend(full_clones(view, server, during(estimate.clone, rate.wal_bytes_per_second)));
    Some(problems)
}

fn during(seconds: f64, per_second: u64) -> u64 {
    (seconds * per_second as f64) as u64
}

fn summary(
    subject: &str,
    estimate: &Estimate,
    nearest: Option<&Limit>,
    server: &ServerFacts,
    rate: &WriteRate,
) -> Problem {
    let xids = |seconds| during(seconds, rate.xids_per_second);
    let basis = format!(
        "Measured: {} of data; and each second, in a sample of a few seconds, {} of WAL, {} transaction IDs and {} rows \
         of the busiest database. Assumed: {}. \"pgleap rehearse\" measures the times.",
        bytes(server.size_bytes),
        bytes(rate.wal_bytes_per_second),
        xids(1.0),
        busiest_rows(server, rate),
        estimate.assumptions
    );
    let reserve = reserve(nearest);
    if estimate.load >= 1.0 {
        return overloaded(subject, estimate.load, &reserve, &basis);
    }
    let message = format!(
        "ready for switchover in about {} (seeding {}, without replication {}, catching up {}, validation {}); \
         the slots retain up to {} of WAL and reach an age of {} transactions{reserve}",
        seconds(estimate.total),
        seconds(estimate.seed),
        seconds(estimate.standstill),
        seconds(estimate.catch_up),
        if estimate.validation > 0.0 { seconds(estimate.validation) } else { "turned off".to_owned() },
        bytes(during(estimate.standstill, rate.wal_bytes_per_second)),
        xids(estimate.standstill)
    );
    Problem::note(subject, message, basis)
}

/// Only the provider knows how long it takes, so this has no durations but those that follow from the write rate.
fn of_snapshot(
    subject: &str,
    load: f64,
    nearest: Option<&Limit>,
    server: &ServerFacts,
    rate: &WriteRate,
) -> Problem {
    let basis = format!(
        "Measured: {} of data; and each second, in a sample of a few seconds, {} of WAL and {} rows of the busiest \
         database. \"pgleap rehearse\" measures the times.",
        bytes(server.size_bytes),
        bytes(rate.wal_bytes_per_second),
        busiest_rows(server, rate)
    );
    let reserve = reserve(nearest);
    if load >= 1.0 {
        return overloaded(subject, load, &reserve, &basis);
    }
    let message = format!(
        "the time until the operation is ready depends on the provider; meanwhile the slots retain {} of WAL an hour{reserve}",
        bytes(during(3600.0, rate.wal_bytes_per_second))
    );
    Problem::note(subject, message, basis)
}

fn reserve(nearest: Option<&Limit>) -> String {
    let near = nearest.filter(|limit| limit.seconds < HORIZON);
    near.map(|limit| {
        format!("; slots that nothing reads reach {} after {}", limit.name, seconds(limit.seconds))
    })
    .unwrap_or_default()
}

fn overloaded(subject: &str, load: f64, reserve: &str, basis: &str) -> Problem {
    Problem::warning(
        subject,
        format!(
            "the operation may never become ready: the write rate is {load:.1} times what replication is assumed to sustain{reserve}"
        ),
        format!("Start at a quieter time, or use more streams unless a node is remote. {basis}"),
    )
}

/// The limits of the old primary, the nearest first. They rest on measurements alone.
fn limits(view: &View<'_>, primary: &NodeFacts, server: &ServerFacts, rate: &WriteRate) -> Vec<Limit> {
    let time = |amount: u64, per_second: u64| (per_second > 0).then(|| amount as f64 / per_second as f64);
    let of_wal = |amount: Option<u64>, name: &str, hint| {
        let name = format!("{name} ({})", bytes(amount?));
        Some(Limit { name, seconds: time(amount?, rate.wal_bytes_per_second)?, hint, is_about_wal: true })
    };
    let disk = primary.pg_wal.as_ref();
    let usable =
        disk.map(|disk| disk.free_bytes.saturating_sub(view.cluster.guard.release_free.of(disk.total_bytes)));
    let megabytes = number(server, "max_slot_wal_keep_size").and_then(|size| u64::try_from(size).ok());
    let all = [
        of_wal(
            usable,
            "the limit of the old primary's disk",
            "Add disk space for WAL, or start at a quieter time.",
        ),
        of_wal(
            megabytes.map(|size| size << 20),
            "max_slot_wal_keep_size",
            "Raise it. A reload is sufficient.",
        ),
        of_wal(
            view.cluster.snapshot.as_ref().map(|_| view.cluster.guard.budget()),
            "wal_budget",
            "Raise it in [cluster.guard], and keep that much storage free.",
        ),
        time(RELEASE_XID_AGE.into(), rate.xids_per_second).map(|seconds| Limit {
            name: format!("the age limit ({RELEASE_XID_AGE} transactions)"),
            seconds,
            hint: CHECK.hint,
            is_about_wal: false,
        }),
    ];
    let mut limits = Vec::from_iter(all.into_iter().flatten());
    limits.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
    limits
}

/// A clone collects WAL in its data directory until it starts. The check "disk-space" covers the data.
fn full_clones(view: &View<'_>, server: &ServerFacts, wal: u64) -> Vec<Problem> {
    let data =
        server.size_bytes.saturating_sub(server.tablespaces.iter().map(|space| space.size_bytes).sum());
    let nodes = view.new.iter().skip((view.cluster.method() == Method::Copy).into());
    let found = nodes.filter(|node| is_cloned(node)).filter_map(|node| {
        let left = node.seed?.data_dir.as_ref()?.free_bytes.checked_sub(data).filter(|left| *left < wal)?;
        Some(Problem::warning(
            format!("node {} on {}", node.spec.name, node.spec.host),
            format!(
                "its clone collects about {} of WAL, but the data leaves only {} free",
                bytes(wal),
                bytes(left)
            ),
            "Add disk space, start at a quieter time, or create the standby yourself for pgleap to adopt.",
        ))
    });
    found.collect()
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::DirectoryFacts;

    use pgleap_proto::fleet::finding::Severity::{Note, Warning};
    use pgleap_proto::traffic::Streams;

    use super::*;
    use crate::check::testing::{Case, healthy};

    /// 20 TB, with 100 MB of WAL and 50,000 transactions a second.
    fn large() -> Case {
        let mut case = healthy();
        case.cluster.options.validate.parallel = 2;
        case.server(0).size_bytes = 20 << 40;
        case.server(0).write_rate = Some(WriteRate {
            wal_bytes_per_second: 100 << 20,
            xids_per_second: 50_000,
            ..WriteRate::default()
        });
        case
    }

    #[track_caller]
    fn expect_warning(case: &Case, text: &str) {
        let all = case.findings("forecast");
        assert!(all.iter().any(|one| one.severity() == Warning && one.message.contains(text)), "{all:#?}");
    }

    #[test]
    fn names_the_time_the_peaks_and_their_basis() {
        let mut case = large();
        for text in [
            "about 3d 04h",
            "up to 102.9 GB of WAL",
            "age of 52700000",
            "disk (450.0 GB) after 1h 1",
            "Assumed: 500.0 MB/s",
        ] {
            case.expect("forecast", Note, text);
        }
        case.adopt(0, 1);
        case.expect("forecast", Note, "seeding 23h");
        healthy().expect("forecast", Note, " 0 transaction IDs");
    }

    #[test]
    fn warns_of_each_limit() {
        let mut case = large();
        case.set(0, "max_slot_wal_keep_size", "1000");
        expect_warning(&case, "max_slot_wal_keep_size (1000.0 MB) after 10.0 s");
        case.old(0).pg_wal = Some(DirectoryFacts { free_bytes: 10 << 30, ..DirectoryFacts::default() });
        expect_warning(&case, "disk (10.0 GB)");
        case.database("app").tables = 2_000_000;
        expect_warning(&case, "transactions) after 8h 20m");
        case.seed(0).data_dir.as_mut().unwrap().free_bytes = 23 << 40;
        expect_warning(&case, "about 4.0 TB of WAL");
    }

    #[test]
    fn warns_if_replication_cannot_catch_up() {
        let mut case = large();
        let oid = case.database("app").oid;
        case.server(0).write_rate.as_mut().unwrap().rows_per_second.insert(oid, 45_000);
        case.expect("forecast", Warning, "3.0 times");
        case.cluster.options.streams = Some(Streams { count: 4, is_automatic: true });
        case.expect("forecast", Note, "catching up 52m");
    }
}
