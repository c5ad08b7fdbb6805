//! The rehearsal that a full check runs: the restore of the schema into the new major.

use pgleap_proto::step::Rehearse;

use super::facts::{Facts, View};
use crate::fleet::ClusterSpec;

/// The new primary's host and the request for its agent. None: the facts do not show exactly one old primary.
pub fn rehearsal(cluster: &ClusterSpec, facts: &Facts) -> Option<(String, Rehearse)> {
    let view = View::new(cluster, facts);
    let node = cluster.new_leader()?;
    let server = view.leader_server()?;
    let databases = server.databases.iter();
    let (primary, upstream) = (view.leader()?.spec, view.upstream()?.spec);
    let rehearse = Rehearse {
        remote_source: Some(cluster.old_node(view.leader()?.spec)).filter(|node| node.is_remote()),
        copy: cluster.copy.clone(),
        trial: None,
        node: Some(cluster.new_node(node)),
        seed: Some(cluster.seed(node)),
        upstream: Some(cluster.rehearse_old(upstream)),
        primary: (cluster.copy.is_some() && upstream != primary).then(|| cluster.rehearse_old(primary)),
        databases: databases.filter(|db| db.allow_connections).map(|db| db.name.clone()).collect(),
        libraries: server.settings.get("shared_preload_libraries").cloned().unwrap_or_default(),
    };
    Some((node.host.clone(), rehearse))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::healthy;

    #[test]
    fn matches_the_plan_and_reads_from_the_standby() {
        let case = healthy();
        let (host, rehearse) = rehearsal(&case.cluster, &case.facts).unwrap();
        assert_eq!(host, "db3");
        assert_eq!(rehearse.upstream.as_ref().unwrap().host, "10.0.0.2");
        assert_eq!(rehearse.databases, ["app", "postgres", "template1"]);
        let plan = crate::plan::build(&case.cluster, &case.facts, "ledger-0123ab", "pgleap_0123ab").unwrap();
        let planned = plan.step("check.rehearse").unwrap().action.kind.clone();
        assert_eq!(planned, Some(pgleap_proto::step::action::Kind::Rehearse(rehearse)));
    }

    #[test]
    fn needs_a_primary() {
        let mut case = healthy();
        case.server(0).in_recovery = true;
        assert_eq!(rehearsal(&case.cluster, &case.facts), None);
    }
}
