//! The status as metrics for Prometheus. The Raft leader reports all operations, and each member reports itself,
//! so that no series has two sources.

use std::collections::BTreeMap;

use jiff::Timestamp;
use pgleap_common::metrics::Page;
use pgleap_common::pg_version::PgVersion;
use pgleap_proto::fleet::{CoordinatorStatus, OperationStatus, StatusReply, TrafficStatus};
use pgleap_proto::states::{OperationState, StepState};

/// The whole page. Only the leader knows the operations.
pub(crate) fn page(status: &StatusReply, now: Timestamp) -> Page {
    let mut page = Page::default();
    if let Some(coordinator) = &status.coordinator {
        add_coordinator(&mut page, coordinator);
        let member = coordinator.member.to_string();
        page.set(
            "pgleap_coordinator_reports_operations",
            &[("member", member.as_str())],
            flag(status.summary.is_some()),
        );
    }
    for operation in &status.operations {
        add_operation(&mut page, operation, now);
    }
    page
}

fn add_coordinator(page: &mut Page, status: &CoordinatorStatus) {
    let member = status.member.to_string();
    let own = [("member", member.as_str())];
    page.set("pgleap_coordinator_info", &[own[0], ("version", &status.version)], 1.0);
    if let Some(ends) = timestamp(&status.certificate_ends) {
        page.set("pgleap_coordinator_certificate_expiry_timestamp_seconds", &own, ends);
    }
    page.set("pgleap_raft_is_leader", &own, flag(status.leader == status.member));
    page.set("pgleap_raft_term", &own, status.term as f64);
    page.set("pgleap_raft_applied_entries", &own, status.applied as f64);
    for other in status.members.iter().filter(|other| other.seconds_since_contact >= 0.0) {
        let labels = [("member", &*other.id.to_string())];
        page.set("pgleap_raft_member_silent_seconds", &labels, other.seconds_since_contact);
    }
}

fn add_operation(page: &mut Page, operation: &OperationStatus, now: Timestamp) {
    let cluster = ("cluster", operation.cluster.as_str());
    let (old, new) = (PgVersion(operation.old_major).to_string(), operation.new_major.to_string());
    let info = [
        cluster,
        ("operation", &operation.operation),
        ("old_major", &old),
        ("new_major", &new),
        ("phase", &operation.phase),
        ("scope", &operation.scope),
    ];
    page.set("pgleap_operation_info", &info, 1.0);
    page.set("pgleap_operation_is_rehearsal", &[cluster], flag(operation.rehearsal));
    page.set("pgleap_operation_state", &[cluster, ("state", &operation.state)], 1.0);
    let attention = operation.needs_attention || operation.is(OperationState::Stopped);
    page.set("pgleap_operation_needs_attention", &[cluster], flag(attention));
    let codes = operation.problems.iter().map(|problem| &problem.code).chain([&operation.code]);
    for code in codes.filter(|code| !code.is_empty()) {
        page.set("pgleap_operation_code", &[cluster, ("code", code)], 1.0);
    }
    if let Some(began) = timestamp(&operation.started_at) {
        page.set("pgleap_operation_start_timestamp_seconds", &[cluster], began.min(now.as_second() as f64));
    }
    page.set("pgleap_operation_steps", &[cluster], f64::from(operation.steps_total));
    page.set("pgleap_operation_steps_done", &[cluster], f64::from(operation.steps_done));
    let idle = [StepState::Pending, StepState::Done, StepState::Undone];
    for step in operation.steps.iter().filter(|step| !idle.iter().any(|&state| step.is(state))) {
        page.set("pgleap_operation_step", &[cluster, ("step", &step.id), ("state", &step.state)], 1.0);
    }
    for phase in &operation.phases {
        let labels = [cluster, ("phase", phase.name.as_str())];
        page.set("pgleap_operation_phase_duration_seconds", &labels, phase.seconds);
    }
    let mut problems: BTreeMap<&str, f64> = BTreeMap::new();
    for problem in &operation.problems {
        *problems.entry(&problem.kind).or_default() += 1.0;
    }
    for (kind, number) in problems {
        page.set("pgleap_operation_problems", &[cluster, ("kind", kind)], number);
    }
    for task in &operation.tasks {
        let labels = [cluster, ("host", &task.host), ("subject", &task.subject), ("task", &task.name)];
        page.set("pgleap_task_failures", &labels, f64::from(task.failures));
        if let Some(at) = timestamp(&task.last_success) {
            page.set("pgleap_task_last_success_timestamp_seconds", &labels, at);
        }
        if let Some(at) = timestamp(&task.last_error_at) {
            page.set("pgleap_task_last_error_timestamp_seconds", &labels, at);
        }
    }
    if let Some(traffic) = &operation.traffic {
        add_traffic(page, cluster, traffic);
    }
    if let Some(wal) = &operation.wal
        && let (Some(kept), Some(age)) = (&wal.kept, wal.age_seconds)
    {
        page.set("pgleap_wal_observation_age_seconds", &[cluster, ("node", kept.node.as_str())], age);
    }
    if let Some(kept) =
        operation.wal.as_ref().and_then(|wal| wal.kept.as_ref()).filter(|kept| kept.unknown.is_empty())
    {
        let labels = [cluster, ("node", kept.node.as_str())];
        page.set("pgleap_wal_kept_bytes", &labels, kept.bytes as f64);
        page.set("pgleap_slot_age_transactions", &labels, f64::from(kept.vacuum_held_transactions));
        page.set("pgleap_wal_disk_free_bytes", &labels, kept.free_bytes as f64);
        page.set("pgleap_wal_disk_size_bytes", &labels, kept.size_bytes as f64);
        if let Some(seconds) = kept.full_in_seconds {
            page.set("pgleap_wal_disk_full_seconds", &labels, seconds as f64);
        }
    }
}

fn add_traffic(page: &mut Page, cluster: (&str, &str), traffic: &TrafficStatus) {
    page.set("pgleap_write_owner", &[cluster, ("side", &traffic.writer)], 1.0);
    page.set("pgleap_reads_new_side_ratio", &[cluster], f64::from(traffic.reads) / 100.0);
    page.set("pgleap_switchovers", &[cluster], traffic.switchovers as f64);
    if let Some(switchover) = &traffic.switchover {
        page.set("pgleap_switchover_stage", &[cluster, ("stage", &switchover.stage)], 1.0);
        for held in &switchover.clients {
            page.set(
                "pgleap_pooler_waiting_clients",
                &[cluster, ("pooler", &held.pooler)],
                f64::from(held.waiting),
            );
        }
    }
    if let Some(last) = traffic.last.as_ref().filter(|last| last.pause_ms >= 0.0) {
        page.set("pgleap_switchover_last_pause_seconds", &[cluster], last.pause_ms / 1000.0);
        for part in &last.timings {
            let labels = [cluster, ("part", part.name.as_str())];
            page.set("pgleap_switchover_last_part_seconds", &labels, part.us as f64 / 1e6);
        }
    }
    for node in &traffic.nodes {
        let labels =
            [cluster, ("node", node.name.as_str()), ("side", node.side.as_str()), ("scope", &node.scope)];
        if node.lag_bytes >= 0 {
            page.set("pgleap_node_lag_bytes", &labels, node.lag_bytes as f64);
        }
        if node.lag_ms >= 0 {
            page.set("pgleap_node_lag_seconds", &labels, node.lag_ms as f64 / 1000.0);
        }
        page.set(
            "pgleap_node_role",
            &[labels[0], labels[1], labels[2], labels[3], ("role", &node.role)],
            1.0,
        );
        if let Some(age) = node.age_seconds {
            page.set("pgleap_node_observation_age_seconds", &labels, age);
        }
        if !node.fence_unknown {
            page.set("pgleap_node_closed", &labels, flag(node.fenced));
        }
        if matches!(node.role.as_str(), "leader" | "standby") || !node.strays.is_empty() {
            page.set("pgleap_node_has_strays", &labels, flag(!node.strays.is_empty()));
        }
    }
    for balancer in &traffic.balancers {
        let labels = [cluster, ("balancer", balancer.name.as_str())];
        if let Some(age) = balancer.age_seconds {
            page.set("pgleap_balancer_observation_age_seconds", &labels, age);
        }
        if balancer.effective >= 0 && !balancer.being_looked_at {
            page.set("pgleap_balancer_is_fine", &labels, flag(balancer.reason.is_empty()));
        }
    }
    // A validation that was turned off leaves a result without tables.
    if let Some(last) = traffic.comparisons.iter().find(|one| one.tables > 0 || one.differing > 0) {
        page.set("pgleap_comparison_age_seconds", &[cluster], last.seconds_ago as f64);
        page.set("pgleap_comparison_differing_tables", &[cluster], last.differing as f64);
    }
}

fn flag(is: bool) -> f64 {
    f64::from(u8::from(is))
}

fn timestamp(text: &str) -> Option<f64> {
    Some(text.parse::<Timestamp>().ok()?.as_second() as f64)
}

#[cfg(test)]
mod tests {
    use pgleap_common::metrics::{AGENT, COORDINATOR};
    use pgleap_proto::fleet::{
        FollowerProblem, HeldClients, LastSwitchover, NodeStatus, PhaseTime, StepStatus, SwitchoverStatus,
        WalStatus,
    };
    use pgleap_proto::raft::MemberStatus;
    use pgleap_proto::traffic::{Comparison, KeptWal, Timing};

    use super::*;

    #[test]
    fn the_page_has_what_the_status_has() {
        let node = |name: &str, lag_bytes| NodeStatus {
            name: name.into(),
            side: "new".into(),
            role: "leader".into(),
            fenced: true,
            scope: "ledger18".into(),
            lag_bytes,
            lag_ms: lag_bytes,
            ..NodeStatus::default()
        };
        let traffic = TrafficStatus {
            writer: "old".into(),
            switchovers: 2,
            reads: 25,
            switchover: Some(SwitchoverStatus {
                clients: vec![HeldClients { pooler: "p1".into(), waiting: 9 }],
                ..SwitchoverStatus::default()
            }),
            last: Some(LastSwitchover {
                pause_ms: 118.5,
                timings: vec![Timing { name: "settle.mark".into(), us: 2500 }],
                ..LastSwitchover::default()
            }),
            nodes: vec![node("n1", 4096), node("n2", -1)],
            comparisons: vec![Comparison::default()],
            ..TrafficStatus::default()
        };
        let kept = KeptWal {
            node: "o1".into(),
            bytes: 1 << 20,
            full_in_seconds: Some(3600),
            vacuum_held_transactions: 7,
            ..KeptWal::default()
        };
        let operation = OperationStatus {
            operation: "led\"ger-1".into(),
            cluster: "led\"ger".into(),
            old_major: 15,
            new_major: 18,
            state: OperationState::Stopped.into(),
            code: "PGL-2302".into(),
            phases: vec![PhaseTime { name: "seed".into(), seconds: 1.5, complete: true }],
            problems: vec![FollowerProblem { kind: "disk".into(), ..FollowerProblem::default() }; 2],
            steps: vec![StepStatus {
                id: "seed.init_new".into(),
                state: StepState::Failed.into(),
                ..StepStatus::default()
            }],
            traffic: Some(traffic),
            wal: Some(WalStatus { kept: Some(kept), ..WalStatus::default() }),
            ..OperationStatus::default()
        };
        let coordinator = CoordinatorStatus {
            member: 1,
            leader: 1,
            term: 7,
            version: "0.1.0".into(),
            members: vec![MemberStatus { id: 2, seconds_since_contact: 0.5, ..MemberStatus::default() }],
            certificate_ends: "2027-01-01T00:00:00Z".into(),
            ..CoordinatorStatus::default()
        };
        let status =
            StatusReply { coordinator: Some(coordinator), operations: vec![operation], summary: None };
        let text = page(&status, Timestamp::UNIX_EPOCH).print();
        for line in [
            "pgleap_operation_code{cluster=\"led\\\"ger\",code=\"PGL-2302\"} 1.0",
            "pgleap_pooler_waiting_clients{cluster=\"led\\\"ger\",pooler=\"p1\"} 9.0",
            "pgleap_raft_is_leader{member=\"1\"} 1.0",
            "pgleap_raft_member_silent_seconds{member=\"2\"} 0.5",
            "pgleap_coordinator_certificate_expiry_timestamp_seconds{member=\"1\"} 1798761600.0",
            "pgleap_operation_needs_attention{cluster=\"led\\\"ger\"} 1.0",
            "pgleap_operation_problems{cluster=\"led\\\"ger\",kind=\"disk\"} 2.0",
            "pgleap_operation_step{cluster=\"led\\\"ger\",step=\"seed.init_new\",state=\"failed\"} 1.0",
            "pgleap_reads_new_side_ratio{cluster=\"led\\\"ger\"} 0.25",
            "pgleap_switchover_last_pause_seconds{cluster=\"led\\\"ger\"} 0.1185",
            "pgleap_switchover_last_part_seconds{cluster=\"led\\\"ger\",part=\"settle.mark\"} 0.0025",
            "pgleap_node_lag_seconds{cluster=\"led\\\"ger\",node=\"n1\",side=\"new\",scope=\"ledger18\"} 4.096",
            "pgleap_wal_disk_full_seconds{cluster=\"led\\\"ger\",node=\"o1\"} 3600.0",
            "pgleap_slot_age_transactions{cluster=\"led\\\"ger\",node=\"o1\"} 7.0",
        ] {
            assert!(text.lines().any(|one| one == line), "{line} is not in\n{text}");
        }
        assert!(
            !text.contains("pgleap_node_lag_bytes{cluster=\"led\\\"ger\",node=\"n2\""),
            "unknown is absent"
        );
        assert!(!text.contains("pgleap_comparison_age_seconds{"), "no table was compared");
    }

    #[test]
    fn the_documentation_is_the_table() {
        let mut text = String::from(
            "# Metrics\n\n\
             A coordinator serves Prometheus metrics if you give it an address: set `PGLEAP_METRICS=0.0.0.0:7431` in\n\
             `/etc/pgleap/coordinator.conf` (`coordinator_settings` in the Ansible role), or use `pgleap serve --metrics`.\n\
             The endpoint is `http://HOST:7431/metrics`. It uses plain HTTP, so allow only Prometheus to reach the port.\n\
             It exposes cluster, host and node names and measurements, but none of your data.\n\n\
             List all coordinators as targets. Only the Raft leader reports operations, so no series is duplicated.\n\
             Agents serve `pgleap_agent_…` at `/metrics` on `health_listen` (in `agent.toml`), even without a Raft leader.\n\
             The `scope` label is Patroni's cluster name, as in Patroni's own metrics. For an operation, it is the scope of\n\
             the cluster that accepts writes.\n\n\
             ```\n\
             scrape_configs:\n  - job_name: pgleap\n    static_configs:\n      - targets: [coord1:7431, coord2:7431, coord3:7431]\n\
             rule_files:\n  - /usr/share/pgleap/prometheus-rules.yml\n\
             ```\n\
             The package includes these alert rules. They fire when an operation needs attention, a disk is filling up,\n\
             a node lags, rows differ, the subscriber has local writes, no Raft leader reports, or a certificate is about\n\
             to expire. The same directory contains `grafana-dashboard.json`, which you can import into Grafana.\n\n\
             This page is generated from `common/src/metrics/catalogue.rs`; a test fails if it is out of date.\n\n\
             | metric | labels | meaning |\n| --- | --- | --- |\n",
        );
        for (name, labels, help) in COORDINATOR.iter().chain(AGENT) {
            text.push_str(&format!("| `{name}` | {labels} | {help} |\n"));
        }
        pgleap_core::golden::check("docs/metrics.md", &text);
    }

    #[test]
    fn rules_and_dashboard_name_metrics_that_exist() {
        let dashboard = include_str!("../../../packaging/coordinator/grafana-dashboard.json");
        assert!(serde_json::from_str::<serde_json::Value>(dashboard).unwrap()["panels"].is_array());
        for file in [include_str!("../../../packaging/coordinator/prometheus-rules.yml"), dashboard] {
            let words = file.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let named: Vec<&str> = words.filter(|word| word.starts_with("pgleap_")).collect();
            assert!(named.len() > 5);
            for name in named {
                assert!(COORDINATOR.iter().chain(AGENT).any(|(known, ..)| *known == name), "{name}");
            }
        }
    }
}
