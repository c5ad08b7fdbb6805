//! The standbys that matter are not far behind, and none stays behind on purpose.

use pgleap_common::pg_version::{Feature, PgVersion};

use super::{Check, Method, Need, Problem, Verdict, View, bytes, number};

pub(super) const CHECK: Check = Check {
    name: "replica-lag",
    methods: Method::ALL,
    needs: &[Need::AgentsToPass],
    verifies: "No standby of the old cluster is far behind, paused or delayed.",
    why: "The new nodes receive WAL through the standby they are cloned from, and wait for it when the new primary recovers to the position of the slots.",
    hint: "Let the standby catch up, resume its replay, or set recovery_min_apply_delay to 0.",
    run,
};

const MAX_LAG_BYTES: u64 = 1 << 30;

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let far = server.standbys.iter().filter(|standby| standby.replay_lag_bytes > MAX_LAG_BYTES);
    let problem = |standby: &pgleap_proto::agent::StandbyFacts| {
        Problem::warning(
            format!("standby {} at {}", standby.application_name, standby.client_addr),
            format!("the standby is {} behind the primary", bytes(standby.replay_lag_bytes)),
            "Let it catch up first. Check its disk, its network, and queries that delay replay.",
        )
    };
    let replicas = view.old.iter().filter(|node| node.server().is_some_and(|server| server.in_recovery));
    let waits = replicas.filter_map(|node| {
        let server = node.server()?;
        let delay = number(server, "recovery_min_apply_delay").filter(|delay| *delay > 0);
        let (message, hint) = if server.replay_paused {
            let wal = if PgVersion::of_number(server.version_num).has(Feature::WalNames) { "wal" } else { "xlog" };
            ("WAL replay is paused".to_owned(), format!("Run on that node: SELECT pg_{wal}_replay_resume();"))
        } else {
            (
                format!("WAL replay is delayed by {} s (recovery_min_apply_delay)", delay? / 1000),
                "Set recovery_min_apply_delay to 0 until the upgrade is finished, or omit the node from the fleet file."
                    .to_owned(),
            )
        };
        Some(Problem::warning(format!("node {} on {}", node.spec.name, node.spec.host), message, hint))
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
        case.expect("replica-lag", Warning, "standby ledger-old-2 at 10.0.0.2: the standby is 3.0 GB behind");
    }

    #[test]
    fn paused_or_delayed() {
        let mut case = healthy();
        case.server(1).settings.insert("recovery_min_apply_delay".into(), "3600000".into());
        case.expect("replica-lag", Warning, "node ledger-old-2 on db2: WAL replay is delayed by 3600 s");
        case.server(1).replay_paused = true;
        case.expect("replica-lag", Warning, "node ledger-old-2 on db2: WAL replay is paused");
    }
}
