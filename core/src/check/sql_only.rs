//! The checks that one login to the primary can answer, without agents or a fleet file.

use pgleap_proto::agent::{InspectReply, NodeFacts, ServerFacts};
use pgleap_proto::fleet::Finding;
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::node::ControlData;

use super::evaluate::{NOT_CHECKED, finding};
use super::owners::Owners;
use super::{Facts, Problem, TABLE, run_some};
use crate::fleet::{ClusterSpec, NewNodeSpec, OldNodeSpec};

/// These need only what every role can read.
const ANY_ROLE: &str = "old-major minor-faults reindex wal-level slots senders way-back wal-retention throughput databases replica-identity \
    generated-columns row-security search-path prepared-transactions restrictions column-types pg-upgrade unlogged-tables \
    unlogged-references large-objects materialized-views sequences key-ranges replica-triggers apply-privileges event-triggers locale untested-major";
const SUPERUSER: &str =
    "connections pending-restart long-transactions subscriptions other-replication schedulers";
/// These can find problems on the primary, but need other hosts to pass.
const PARTIAL: &str = "latest-minor synchronous replica-lag leftovers tablespaces checksums collations";

/// Checks an upgrade of the primary at `host` to the major version `to`. The last findings name every check that was not
/// run completely.
pub fn run_on_server(host: &str, server: ServerFacts, is_superuser: bool, to: u32) -> Vec<Finding> {
    let setting = |name: &str| server.settings.get(name).cloned();
    let mut cluster = ClusterSpec { name: host.to_owned(), ..ClusterSpec::default() };
    (cluster.old.version, cluster.new.version) = (server.version_num / 10_000, to);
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

    let is_in = |list: &str, name: &str| list.split_whitespace().any(|listed| listed == name);
    let lists = [ANY_ROLE, PARTIAL, if is_superuser { SUPERUSER } else { "" }];
    let mut findings = run_some(
        &cluster,
        &facts,
        &Owners::default(),
        &Vec::from_iter(lists.iter().flat_map(|list| list.split_whitespace())),
    );
    findings.retain(|found| {
        found.check != NOT_CHECKED
            && !(found.severity() == Severity::Ok && (!is_complete || is_in(PARTIAL, &found.check)))
    });
    for found in &mut findings {
        found.cure =
            found.cure.replace(&format!("pgleap check {host} "), &format!("pgleap check URI --to {to} "));
    }
    let unseen = TABLE
        .iter()
        .filter(|check| check.methods.contains(&cluster.method()))
        .map(|check| check.name)
        .filter(|name| is_in(PARTIAL, name) || findings.iter().all(|found| found.check != *name));
    let (privileged, of_hosts): (Vec<&str>, Vec<&str>) = unseen
        .chain(["rehearsal"])
        .partition(|name| (is_in(SUPERUSER, name) || !is_complete && is_in(ANY_ROLE, name)) && !is_superuser);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_checks_exist() {
        for name in [ANY_ROLE, SUPERUSER, PARTIAL].iter().flat_map(|list| list.split_whitespace()) {
            assert!(TABLE.iter().any(|check| check.name == name), "{name}");
        }
    }
}
