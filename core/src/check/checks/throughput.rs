//! Replication is likely to keep up with the writes.

use pgleap_common::statements::SPARE_SLOTS;
use pgleap_common::units::bytes;

use super::{Check, Method, Problem, Verdict, View, databases, few, in_databases, number};
use crate::check::estimate::ONE_WORKER_ROWS;

pub(super) const CHECK: Check = Check {
    name: "throughput",
    methods: Method::ALL,
    needs: &[],
    verifies: "Replication is likely to keep up with the writes.",
    why: "One worker applies the changes of a database. If it cannot keep up, the operation never becomes ready for switchover.",
    hint: "Run \"pgleap rehearse\" at a busy time to measure the apply rate.",
    run,
};

/// Rows a second from which the rate is worth a note.
const NOTABLE_ROWS: u64 = 100;

fn run(view: &View<'_>) -> Verdict {
    let slow = |subject, tables: &[String]| {
        Problem::note(
            subject,
            format!("changes of these tables are slow to apply: {}", few(tables)),
            "Add a primary key where it is missing, and drop unused indexes.",
        )
    };
    let (mut problems, server, databases) =
        (in_databases(view, |db| &db.slow_tables, slow)?, view.leader_server()?, databases(view)?);
    let (rate, streams) = (server.write_rate.clone().unwrap_or_default(), view.cluster.options.streams);
    for database in &databases {
        let Some(rows) = rate.rows_per_second.get(&database.oid).filter(|rows| **rows >= NOTABLE_ROWS) else {
            continue;
        };
        let message = format!(
            "{rows} rows change a second, and the cluster writes {} of WAL a second",
            bytes(rate.wal_bytes_per_second)
        );
        let advice = if *rows >= ONE_WORKER_ROWS
            && streams.is_none()
            && !view.cluster.old.is_remote()
            && !view.cluster.uses_pglogical()
        {
            "One worker may not keep up; set streams = \"auto\" in [cluster.options]. "
        } else {
            ""
        };
        problems.push(Problem::note(
            format!("database \"{}\"", database.name),
            message,
            [advice, CHECK.hint].concat(),
        ));
    }
    let Some(count) = streams.map(|streams| i64::from(streams.count)) else { return Some(problems) };
    let (subject, databases) = (format!("cluster {}", view.cluster.name), databases.len() as i64);
    // For one busy database, in either direction.
    let needs = [
        ("max_replication_slots", server.slots.len() as i64 + 2 * databases + count + SPARE_SLOTS),
        ("max_wal_senders", i64::from(server.senders) + databases + count + SPARE_SLOTS),
        ("max_logical_replication_workers", databases + count),
        ("max_worker_processes", databases + count + 1),
    ];
    for (name, needed) in
        needs.into_iter().filter(|(name, needed)| number(server, name).is_some_and(|value| value < *needed))
    {
        let hint = format!("Increase it to at least {needed} on the old nodes. This requires a restart.");
        problems.push(
            Problem::warning(&subject, format!("{name} is too low for {count} streams"), hint)
                .needing(name, needed),
        );
    }
    if !view.cluster.balancers.is_empty() {
        let message = "with several streams, readers may see parts of transactions in the seconds before a switchover or rollback, which moves reads first";
        problems.push(Problem::warning(
            subject,
            message,
            "If your readers cannot tolerate that, omit \"streams\".",
        ));
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Note, Warning};
    use pgleap_proto::traffic::Streams;

    #[test]
    fn slow_tables_are_named() {
        let mut case = healthy();
        case.database("app").slow_tables = vec!["public.log (12 indexes)".into()];
        case.expect("throughput", Note, "slow to apply: public.log (12 indexes)");
    }

    #[test]
    fn streams_need_workers() {
        let mut case = healthy();
        case.cluster.options.streams = Some(Streams { count: 4, is_automatic: false });
        case.set(0, "max_logical_replication_workers", "4");
        case.expect("throughput", Warning, "max_logical_replication_workers is too low for 4 streams");
    }
}
