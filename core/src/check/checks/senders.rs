//! Enough WAL senders are free for subscriptions, base backups and standbys.

use super::{Check, Method, Problem, Verdict, View, databases, number};
use crate::check::OldView;
use pgleap_common::units::count;

pub(super) const CHECK: Check = Check {
    name: "senders",
    methods: Method::ALL,
    needs: &[],
    verifies: "Enough WAL senders are available.",
    why: "Each subscription permanently occupies a WAL sender of the old primary, and a base backup needs two on its source.",
    hint: "Increase max_wal_senders, on the standbys first. This requires a restart.",
    run,
};

/// pg_basebackup uses one for the files and one for the WAL. Afterwards the standby uses one of them.
const SENDERS_PER_BASE_BACKUP: i64 = 2;

/// Added to a proposed value, so that a backup or `check` during the operation needs no second restart.
const SPARE: i64 = 4;

fn run(view: &View<'_>) -> Verdict {
    let (leader, upstream) = (view.leader()?, view.upstream()?);
    let logical = databases(view)?.len() as i64;
    let mut problems = Vec::new();
    if view.cluster.old.is_remote() {
        return Some(Vec::from_iter(free(leader, logical + super::remote::TABLE_COPIES)));
    }
    // Until the ports are swapped, the test of the reverse connection reaches the old primary itself.
    let logical = logical + i64::from(view.cluster.swaps_ports());
    // Base backup and subscriptions do not run at the same time.
    let same = upstream.spec == leader.spec;
    problems.extend(free(leader, if same { logical.max(SENDERS_PER_BASE_BACKUP) } else { logical }));
    if !same {
        problems.extend(free(upstream, SENDERS_PER_BASE_BACKUP));
    }
    let replicas = view.new.len() as i64 - 1;
    let most = number(view.leader_server()?, "max_wal_senders")?;
    if replicas * SENDERS_PER_BASE_BACKUP > most {
        problems.push(
            Problem::error(
                format!("cluster {}", view.cluster.name),
                format!(
                    "max_wal_senders = {most} is too low to clone {} from the new primary",
                    count(replicas, "standby", "standbys")
                ),
                "Increase max_wal_senders on the old nodes. This requires a restart.",
            )
            .needing("max_wal_senders", replicas * SENDERS_PER_BASE_BACKUP),
        );
    }
    Some(problems)
}

fn free(node: &OldView<'_>, needed: i64) -> Option<Problem> {
    let server = node.server()?;
    let most = number(server, "max_wal_senders")?;
    let free = most - i64::from(server.senders);
    (free < needed).then(|| {
        Problem::error(
            format!("node {} on {}", node.spec.name, node.spec.host),
            format!(
                "{} required, but only {free} of max_wal_senders = {most} available",
                count(needed, "WAL sender", "WAL senders")
            ),
            CHECK.hint,
        )
        .needing("max_wal_senders", most - free + needed + SPARE)
    })
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn too_few() {
        let mut case = healthy();
        case.set(0, "max_wal_senders", "2");
        case.expect(
            "senders",
            Error,
            "node ledger-old-1 on db1: 2 WAL senders required, but only 1 of max_wal_senders = 2",
        );

        let mut case = healthy();
        case.set(1, "max_wal_senders", "2");
        case.expect("senders", Error, "node ledger-old-2 on db2");
    }

    #[test]
    fn swapped_ports_need_one_more() {
        let mut case = healthy();
        case.set(0, "max_wal_senders", "3");
        case.expect_none("senders");
        case.cluster.new.swap_ports = true;
        case.cluster.poolers.clear();
        case.cluster.balancers.clear();
        case.expect("senders", Error, "3 WAL senders required, but only 2");
    }
}
