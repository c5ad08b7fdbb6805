//! The status of an operation that has ended: which cluster serves clients, and what the operator still has to do.

use std::collections::BTreeSet;

use pgleap_common::pg_version::PgVersion;
use pgleap_core::plan::{Finish, Resources, TrafficTopology};
use pgleap_core::state::{Operation, Side, Status};
use pgleap_proto::node::Node;
use pgleap_proto::snapshot::Task;

/// Returns which cluster serves clients, and the remaining manual tasks. Both are empty before the operation ends.
pub(super) fn over(operation: &Operation) -> (String, Vec<String>) {
    let (old, new) = (PgVersion(operation.plan.old_major), operation.plan.new_major);
    let topology = operation.plan.traffic_topology();
    let nodes = |side: Side| topology.as_ref().map(|topology| names(topology, side)).unwrap_or_default();
    match (&operation.status, operation.traffic.writer) {
        (Status::Cancelled, _) => {
            let hosts: Vec<&str> = operation.abandoned.iter().map(String::as_str).collect();
            let left = (!hosts.is_empty()).then(|| {
                let cluster = &operation.plan.cluster;
                format!(
                    "clean up the steps that were not undone on {} (abandoned): see pgleap events {cluster}",
                    list(&hosts)
                )
            });
            let text = format!("all steps are undone, and PostgreSQL {old} serves clients as before");
            (text, left.into_iter().collect())
        }
        (Status::Finished, Side::New) => {
            let is_taken = operation.traffic.finish.as_ref().is_some_and(|order| !order.takeover.is_none());
            let end = if is_source_removed(operation) {
                "deleted"
            } else if is_taken && !operation.plan.is_snapshot() {
                "stopped"
            } else {
                "permanently fenced"
            };
            let text = format!(
                "PostgreSQL {new} serves clients on {}; the old cluster (PostgreSQL {old}) is {end}",
                topology.as_ref().map(|topology| new_names(operation, topology)).unwrap_or_default()
            );
            let has_port = operation.traffic.finish.as_ref().is_some_and(|order| order.takeover.take_port);
            let text = if has_port {
                format!("{text}; the primary now uses port {}", operation.plan.final_primary_port())
            } else {
                text
            };
            let mut tasks = manual_tasks(operation, topology.as_ref());
            tasks.extend(operation.plan.uses_pglogical().then(|| PASSWORDS_AFTER_9_6.to_owned()));
            (text, tasks)
        }
        (Status::Finished, Side::Old) => {
            let text = format!(
                "PostgreSQL {old} serves clients on {} as before; the new cluster (PostgreSQL {new}) is abandoned",
                nodes(Side::Old)
            );
            (text, vec![servers(operation, &nodes(Side::New), "new")])
        }
        _ => (String::new(), Vec::new()),
    }
}

const PASSWORDS_AFTER_9_6: &str = "passwords: set password_encryption = scram-sha-256, and change the replication \
    role's password, which backups of the old cluster may contain";

/// The manual tasks if the new cluster stays.
fn manual_tasks(operation: &Operation, topology: Option<&TrafficTopology>) -> Vec<String> {
    let Some(topology) = topology else { return Vec::new() };
    let new = new_names(operation, topology);
    if operation.replaces_members() && operation.plan.takes_service() {
        return after_takeover(operation, &topology.new.what);
    }
    let mut left = match operation.plan.resources() {
        Some(resources) => vec![
            format!(
                "job schedulers: if you use pg_cron or pg_partman_bgw, enable it in the parameter group \"{}\"",
                resources.instances.target
            ),
            format!(
                "backups, deletion protection and alarms: check those of {}, and add it to your configuration management",
                resources.target()
            ),
        ],
        None => vec![
            "backups and WAL archive: set them up for the new cluster (never use the archive of the old one)"
                .to_owned(),
        ],
    };
    let (leader, major) = (&topology.new.what, operation.plan.new_major);
    left.push(if leader.is_remote() {
        format!("failover: check at the provider that {} has a standby", leader.name)
    } else if leader.patroni.is_some() {
        format!("start at boot: enable Patroni's unit on the hosts of {new}")
    } else if leader.config_file.starts_with(&format!("/etc/postgresql/{major}/")) {
        format!(
            "failover: set it up for {new}; they start at boot if start.conf in their configuration directory \
             says auto"
        )
    } else if leader.data_dir == format!("/var/lib/pgsql/{major}/data") {
        format!("start at boot: run systemctl enable postgresql-{major} on the hosts of {new}, and set up failover")
    } else {
        format!("start at boot and failover: set up both for {new}")
    });
    if let Some(patroni) = leader.patroni.as_ref().filter(|_| operation.replaces_members()) {
        left.push(format!(
            "configuration management: use the new Patroni's unit and file, with version {major}, scope {}, data_dir {} and \
             bin_dir {}; the old files are renamed to *.pgleap-disabled",
            patroni.scope, leader.data_dir, leader.bin_dir
        ));
        left.push(format!(
            "backup tool: change the new cluster's port to {}",
            operation.plan.final_primary_port()
        ));
    } else {
        left.extend(poolers(topology));
    }
    if !topology.balancers.is_empty() {
        left.push(
            "HAProxy: write the current weights into its configuration, and replace pgleap's health checks"
                .to_owned(),
        );
    }
    left.push(servers(operation, &names(topology, Side::Old), "old"));
    left.extend(old_data(operation));
    left.extend(operation.plan.has_remote().then(|| {
        let has_file =
            topology.old.what.remote.as_ref().is_some_and(|remote| !remote.role_passwords.is_empty());
        let file = if has_file { ", and remove the file role_passwords" } else { "" };
        format!("passwords: change those of pgleap's logins{file}")
    }));
    let has_port = operation.traffic.finish.as_ref().is_some_and(|order| order.takeover.take_port);
    if !has_port && topology.swaps_ports() {
        left.push(format!(
            "configuration: \"pgleap finish {} --take-port\" gives it the old one's layout, with one restart",
            operation.plan.cluster
        ));
    } else if !has_port
        && operation.plan.is_on_same_hosts()
        && topology.poolers.len() + topology.balancers.len() == 0
    {
        left.push(format!(
            "port: clients need {} until \"pgleap finish {} --take-port\"",
            leader.port, operation.plan.cluster
        ));
    }
    left
}

/// The manual tasks if the new cluster has the old Patroni's service.
fn after_takeover(operation: &Operation, node: &Node) -> Vec<String> {
    let Node { major, data_dir, bin_dir, config_file, .. } = node;
    let config_dir = config_file.rsplit_once('/').map_or(data_dir.as_str(), |(directory, _)| directory);
    let variables = format!(
        "configuration management: set version {major}, data_dir {data_dir}, config_dir {config_dir} and bin_dir {bin_dir}, \
         and with pgBackRest, the pg1-path, repo1-path and spool-path that its configuration has now"
    );
    let hosts = operation
        .abandoned
        .iter()
        .map(|host| format!("host {host}: if it returns, set it up as a new member"));
    let retired = operation.plan.steps.iter().filter(|step| step.finish == Finish::StopOld);
    let retired = retired.filter(|step| step.node_name().and_then(|old| operation.plan.successor(&old)).is_none()).map(|step| {
        format!("host {}: it is no member now, and its data remains; never start its Patroni, and move its DCS and load balancer before you remove it", step.host)
    });
    [variables].into_iter().chain(retired).chain(hosts).chain(old_data(operation)).collect()
}

/// The seeds share their files with the new nodes, and keep the space of dropped tables.
fn old_data(operation: &Operation) -> Option<String> {
    let is_removed = operation.traffic.finish.as_ref().is_some_and(|order| order.takeover.remove_old);
    (operation.plan.is_on_same_hosts() && !is_removed).then(|| {
        format!(
            "disk space: \"pgleap finish {} --remove-old\" deletes the old data and the seeds",
            operation.plan.cluster
        )
    })
}

/// What to do so that the poolers follow the new cluster's failovers.
fn poolers(topology: &TrafficTopology) -> Vec<String> {
    let (members, others): (Vec<_>, Vec<_>) =
        topology.poolers.iter().partition(|at| at.what.member().is_some());
    let members = (!members.is_empty()).then(|| {
        "poolers of the members: they follow no failover; give each new member a pooler, and have the load balancer \
         check the new Patroni before you stop the old one"
            .to_owned()
    });
    let mut endpoints: BTreeSet<&str> = others.iter().map(|at| at.what.endpoints()[1]).collect();
    let direct = endpoints.remove("").then(|| {
        let which = if endpoints.is_empty() { "they" } else { "those without new_endpoint" };
        let leader = &topology.new.what.name;
        format!(
            "poolers: {which} point to {leader}, even after a failover; configure them to follow the primary"
        )
    });
    let by_endpoint = (!endpoints.is_empty()).then(|| {
        format!("endpoints of poolers: keep {} pointing to the primary", list(&Vec::from_iter(endpoints)))
    });
    direct.into_iter().chain(by_endpoint).chain(members).collect()
}

/// What to do about the servers of the retired cluster.
fn servers(operation: &Operation, nodes: &str, side: &str) -> String {
    let stopped = operation.traffic.finish.as_ref().is_some_and(|order| order.decommission);
    let retired = operation.traffic.writer.other();
    if let Some(resources) = operation.plan.resources() {
        retired_instance(operation, resources)
    } else if operation
        .plan
        .traffic_topology()
        .is_some_and(|topology| topology.leader(retired).what.is_remote())
    {
        format!(
            "the {side} servers ({nodes}) are still running: take a final snapshot, and delete them at the provider"
        )
    } else if operation.plan.borrows()
        || operation.traffic.finish.as_ref().is_some_and(|order| order.takeover.remove_old)
    {
        "the old data is removed from the hosts of the new nodes: remove the old services and their configuration".to_owned()
    } else if stopped {
        format!(
            "the {side} servers ({nodes}) are stopped: disable their automatic start; their data directories remain"
        )
    } else {
        format!(
            "the {side} servers ({nodes}) are still running: stop them, standbys first, and disable their \
             automatic start"
        )
    }
}

/// What the provider still charges for.
fn retired_instance(operation: &Operation, resources: Resources<'_>) -> String {
    let (cluster, members) = (&operation.plan.cluster, resources.members());
    if operation.traffic.writer == Side::Old {
        format!(
            "{} is still running and billed: delete it at the provider, with {members} and the parameter groups named \"{}\"",
            resources.target(),
            resources.instances.target
        )
    } else if is_source_removed(operation) {
        format!(
            "the final snapshot \"{}\" is billed: delete it when you no longer need it, and the old parameter groups",
            resources.final_snapshot()
        )
    } else if operation.abandoned.is_empty() {
        format!(
            "{} is still running and billed: \"pgleap finish {cluster} --remove-old --accept loss:uninspected:{}\" deletes it with {members}, and keeps a final snapshot",
            resources.source(),
            operation
                .plan
                .traffic_topology()
                .map(|topology| topology.leader(Side::Old).what.name.clone())
                .unwrap_or_default()
        )
    } else {
        format!(
            "{} may still be running and billed: delete it at the provider, with {members}",
            resources.source()
        )
    }
}

fn is_source_removed(operation: &Operation) -> bool {
    operation.plan.step_of(Task::RemoveSource).is_some_and(|step| operation.is_done(step))
}

fn names(topology: &TrafficTopology, side: Side) -> String {
    let nodes = topology.nodes.iter().filter(|(of, _)| *of == side).map(|(_, at)| at.what.name.as_str());
    list(&nodes.collect::<Vec<_>>())
}

/// The topology lacks the members that `finish` has converted.
fn new_names(operation: &Operation, topology: &TrafficTopology) -> String {
    let mut names = Vec::from_iter(
        topology.nodes.iter().filter(|(side, _)| *side == Side::New).map(|(_, at)| at.what.name.as_str()),
    );
    for (_, node) in operation
        .plan
        .steps
        .iter()
        .filter(|step| operation.is_done(step))
        .filter_map(|step| step.conversion())
    {
        if !names.contains(&node.name.as_str()) {
            names.push(&node.name);
        }
    }
    list(&names)
}

/// `a, b and c`
fn list(names: &[&str]) -> String {
    match names {
        [] => "its nodes".to_owned(),
        [one] => (*one).to_owned(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgleap_core::check::testing::movable;
    use pgleap_core::plan::build;
    use pgleap_core::state::samples::envelope;
    use pgleap_core::state::traffic::FinishOrder;
    use pgleap_core::state::{Command, Position, State};

    #[test]
    fn reports_the_serving_cluster_and_remaining_tasks() {
        let case = movable();
        let plan = build(&case.cluster, &case.facts, "ledger-1", "pgleap_aaaaaa").unwrap();
        let begin = Command::StartOperation { id: "ledger-1".into(), plan: plan.into(), generation: 0 };
        let mut state = State::default();
        state.apply(Position { index: 1, term: 1 }, &envelope(1, begin)).unwrap();
        let mut operation = (*state.operations["ledger-1"]).clone();
        assert_eq!(over(&operation), (String::new(), Vec::new()));
        let mut report = String::new();
        let mut add = |what: &str, operation: &Operation| {
            let (text, left) = over(operation);
            report.push_str(&format!("{what}: {text}\n"));
            report.extend(left.iter().map(|line| format!("  {line}\n")));
        };
        operation.status = Status::Cancelled;
        add("cancelled", &operation);
        operation.abandoned.insert("db4".into());
        add("without a host", &operation);
        operation.status = Status::Finished;
        operation.traffic.finish =
            Some(FinishOrder { takeover: Default::default(), decommission: false, by: "alice".into() });
        add("finished on the old cluster", &operation);
        operation.traffic.writer = Side::New;
        add("finished on the new cluster", &operation);
        operation.traffic.finish =
            Some(FinishOrder { takeover: Default::default(), decommission: true, by: "alice".into() });
        add("with --decommission", &operation);
        pgleap_core::golden::check("coordinator/src/api/golden/over.txt", &report);
    }

    #[test]
    fn reports_what_the_provider_still_charges_for() {
        let case = pgleap_core::check::testing::of_file(pgleap_core::fleet::samples::SNAPSHOT);
        let plan = build(&case.cluster, &case.facts, "shop-1", "pgleap_aaaaaa").unwrap();
        let begin = Command::StartOperation { id: "shop-1".into(), plan: plan.into(), generation: 0 };
        let mut state = State::default();
        state.apply(Position { index: 1, term: 1 }, &envelope(1, begin)).unwrap();
        let mut operation = (*state.operations["shop-1"]).clone();
        let report = |operation: &Operation| {
            let (text, left) = over(operation);
            format!("{text}\n  {}\n", left.join("\n  "))
        };
        operation.status = Status::Finished;
        let mut text = report(&operation);
        operation.traffic.writer = Side::New;
        text += &report(&operation);
        operation.steps.get_mut("retire.remove_instance").unwrap().state =
            pgleap_core::state::StepState::Done;
        text += &report(&operation);
        pgleap_core::golden::check("coordinator/src/api/golden/over_snapshot.txt", &text);
    }

    #[test]
    fn only_poolers_without_an_endpoint_need_reconfiguration() {
        let case = movable();
        let plan = build(&case.cluster, &case.facts, "ledger-1", "pgleap_aaaaaa").unwrap();
        let all = plan.traffic_topology().unwrap();
        for (by_endpoint, advice) in
            [(false, "poolers: they point to ledger-new-1"), (true, "endpoints of poolers")]
        {
            let mut topology = all.clone();
            topology.poolers.retain(|at| at.what.endpoints()[1].is_empty() != by_endpoint);
            let report = poolers(&topology);
            assert!(report.len() == 1 && report[0].starts_with(advice), "{report:?}");
        }
    }
}
