//! Reverse replication has the workers, origins, slots and senders that it needs, on the old primary and on
//! the new one.

use super::{Check, Method, Problem, Verdict, View, databases, number};

pub(super) const CHECK: Check = Check {
    name: "way-back",
    methods: Method::ALL,
    needs: &[],
    verifies: "Both primaries have enough workers, origins, slots and WAL senders for reverse replication.",
    why: "After the switchover, the old cluster replicates each database from the new one, so that a rollback is possible.",
    hint: "Increase the reported setting on the old nodes. This requires a restart.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (leader, server) = (view.leader()?, view.leader_server()?);
    // A remote subscriber needs another worker to copy a new table.
    let needed = databases(view)?.len() as i64 + i64::from(view.cluster.old.is_remote());
    let replicas = view.new.len() as i64 - 1;
    let old = format!("node {} on {}", leader.spec.name, leader.spec.host);
    // The new cluster gets the old one's settings.
    let new = format!("cluster {}", view.cluster.name);
    let origins = i64::from(server.replication_origins);
    let rules = [
        (&old, "max_logical_replication_workers", needed, "subscriptions, each with a worker"),
        // The launcher of these workers needs a process, too.
        (&old, "max_worker_processes", needed + 1, "background workers of subscriptions"),
        // Before 18 this setting also limits origins; since 18 max_active_replication_origins does.
        (&old, "max_replication_slots", needed + origins, "replication origins"),
        (&new, "max_replication_slots", needed + replicas, "slots of the new primary"),
        (&new, "max_wal_senders", needed + replicas, "WAL senders of the new primary"),
    ];
    let too_few = rules.into_iter().filter_map(|(subject, setting, needed, what)| {
        let most = number(server, setting)?;
        (most < needed).then(|| {
            Problem::error(
                subject.clone(),
                format!("{setting} = {most} is too low for reverse replication: {needed} required ({what})"),
                format!("Increase {setting} on the old nodes. This requires a restart."),
            )
            .needing(setting, needed)
        })
    });
    Some(too_few.collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn workers_origins_slots_and_senders_are_counted() {
        healthy().expect_none("way-back");
        let mut case = healthy();
        case.set(0, "max_logical_replication_workers", "1");
        case.expect(
            "way-back",
            Error,
            "node ledger-old-1 on db1: max_logical_replication_workers = 1 is too low for reverse replication: 2 required",
        );
        let mut case = healthy();
        case.set(0, "max_worker_processes", "2");
        case.expect(
            "way-back",
            Error,
            "max_worker_processes = 2 is too low for reverse replication: 3 required",
        );
        let mut case = healthy();
        case.server(0).replication_origins = 19;
        case.expect(
            "way-back",
            Error,
            "max_replication_slots = 20 is too low for reverse replication: 21 required",
        );
        let mut case = healthy();
        case.set(0, "max_wal_senders", "2");
        case.expect("way-back", Error, "cluster ledger: max_wal_senders = 2 is too low");
    }
}
