//! The standbys that matter are not far behind, and none stays behind on purpose.

use super::{Check, Problem, Verdict, View, bytes, number};

pub(super) const CHECK: Check = Check {
    name: "replica-lag",
    why: "Everything new is fed through the standby it is cloned from, and waits for it when the leader recovers to the slots.",
    run,
};

const MUCH: u64 = 1 << 30;

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let far = server.standbys.iter().filter(|standby| standby.replay_lag_bytes > MUCH);
    let problem = |standby: &pgleap_proto::agent::StandbyFacts| {
        Problem::warning(
            format!("standby {} at {}", standby.application_name, standby.client_addr),
            format!("it is {} behind the leader", bytes(standby.replay_lag_bytes)),
            "let it catch up first; see its disk, network, and queries that hold back replay",
        )
    };
    let replicas = view.old.iter().filter(|node| node.server().is_some_and(|server| server.in_recovery));
    let waits = replicas.filter_map(|node| {
        let server = node.server()?;
        let delay = number(server, "recovery_min_apply_delay").filter(|delay| *delay > 0);
        let (message, cure) = if server.replay_paused {
            ("its replay of WAL is paused".to_owned(), "SELECT pg_wal_replay_resume() on it".to_owned())
        } else {
            (
                format!("it replays WAL {} s late (recovery_min_apply_delay)", delay? / 1000),
                "set recovery_min_apply_delay to 0 until the upgrade is finished, or leave the node out of the fleet file"
                    .to_owned(),
            )
        };
        Some(Problem::warning(format!("node {} on {}", node.spec.name, node.spec.host), message, cure))
    });
    Some(far.map(problem).chain(waits).collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Warning;

    #[test]
    fn gigabytes_behind() {
        let mut case = healthy();
        case.server(0).standbys[0].replay_lag_bytes = 3 << 30;
        case.expect("replica-lag", Warning, "standby ledger-old-2 at 10.0.0.2: it is 3.0 GiB behind");
    }

    #[test]
    fn paused_or_delayed() {
        let mut case = healthy();
        case.server(1).settings.insert("recovery_min_apply_delay".into(), "3600000".into());
        case.expect("replica-lag", Warning, "node ledger-old-2 on db2: it replays WAL 3600 s late");
        case.server(1).replay_paused = true;
        case.expect("replica-lag", Warning, "node ledger-old-2 on db2: its replay of WAL is paused");
    }
}
