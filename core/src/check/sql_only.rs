//! The checks that one login to the primary can answer, without agents or a fleet file.

use pgleap_proto::agent::{InspectReply, NodeFacts, ServerFacts};
use pgleap_proto::fleet::Finding;
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::node::ControlData;

use super::evaluate::{NOT_CHECKED, Need, finding};
use super::owners::Owners;
use super::{Facts, Problem, TABLE, run_some};
use crate::fleet::{ClusterSpec, DdlSpec, NewNodeSpec, OldNodeSpec};

/// Checks an upgrade of the primary at `host` to the major version `to`. The last findings name every check that was not
/// run completely.
pub fn run_on_server(host: &str, server: ServerFacts, is_superuser: bool, to: u32) -> Vec<Finding> {
    let setting = |name: &str| server.settings.get(name).cloned();
    let mut cluster = ClusterSpec { name: host.to_owned(), ..ClusterSpec::default() };
    (cluster.old.version, cluster.new.version) = (server.version_num / 10_000, to);
    if cluster.uses_pglogical() {
        cluster.options.ddl = DdlSpec::Refuse;
    }
    let data_dir = setting("data_directory").unwrap_or_else(|| "unknown".to_owned());
    cluster.old.nodes.push(OldNodeSpec {
        name: "primary".into(),
        host: host.into(),
        data_dir,
        ..OldNodeSpec::default()
    });
    cluster.new.nodes.push(NewNodeSpec {
        name: "new-primary".into(),
        host: "the new host".into(),
        ..NewNodeSpec::default()
    });
    let control = ControlData {
        data_checksum_version: u32::from(setting("data_checksums").is_some_and(|value| value == "on")),
        ..ControlData::default()
    };
    let is_complete = server.databases.iter().all(|database| database.connect_error.is_empty());
    let node =
        NodeFacts { running: true, control: Some(control), server: Some(server), ..NodeFacts::default() };
    let facts = Facts {
        replies: [(host.to_owned(), InspectReply { nodes: vec![node], ..InspectReply::default() })].into(),
        ..Facts::default()
    };

    let needs =
        |name: &str, need: Need| TABLE.iter().any(|check| check.name == name && check.needs.contains(&need));
    let all = TABLE.iter().filter(|check| check.applies_to(&cluster)).map(|check| check.name);
    let can_run = |name: &&str| !needs(name, Need::Agents) && (is_superuser || !needs(name, Need::Monitor));
    let mut findings =
        run_some(&cluster, &facts, &Owners::default(), &Vec::from_iter(all.clone().filter(can_run)));
    findings.retain(|found| {
        found.check != NOT_CHECKED
            && !(found.severity() == Severity::Ok
                && (!is_complete || needs(&found.check, Need::AgentsToPass)))
    });
    for found in &mut findings {
        found.cure =
            found.cure.replace(&format!("pgleap check {host} "), &format!("pgleap check URI --to {to} "));
    }
    let unseen = all
        .filter(|name| needs(name, Need::AgentsToPass) || findings.iter().all(|found| found.check != *name));
    let (privileged, mut of_hosts): (Vec<&str>, Vec<&str>) = unseen.partition(|name| {
        let needs_hosts = needs(name, Need::Agents) || needs(name, Need::AgentsToPass);
        (needs(name, Need::Monitor) || !is_complete && !needs_hosts) && !is_superuser
    });
    of_hosts.push("rehearsal");
    let application = Problem::note(
        host,
        "statements, function bodies, new keywords, hidden functions and changed defaults need a server of the new version",
        "Install pgleap, and run \"pgleap check CLUSTER\".",
    );
    findings.push(finding(NOT_CHECKED, "A check that could not run may hide a problem.", application));
    for (names, need, hint) in [
        (privileged, "a superuser", "Connect as a superuser to include them."),
        (
            of_hosts,
            "the hosts, standbys, poolers or new binaries",
            "Install pgleap, and run \"pgleap check CLUSTER\".",
        ),
    ] {
        let problem = Problem::note(host, format!("these checks need {need}: {}", names.join(", ")), hint);
        findings.extend(
            (!names.is_empty())
                .then(|| finding(NOT_CHECKED, "A check that could not run may hide a problem.", problem)),
        );
    }
    findings
}
