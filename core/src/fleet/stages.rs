//! The stages of an upgrade with borrowed members.

use pgleap_common::units::count;
use pgleap_proto::fleet::PlanStage;

use super::spec::ClusterSpec;

/// The redundancy and the rollback at each stage of an upgrade with borrowed members. Empty for other upgrades.
pub fn stages(cluster: &ClusterSpec) -> Vec<PlanStage> {
    if !cluster.borrows() {
        return Vec::new();
    }
    let (new, later) = (cluster.new.nodes.len(), cluster.new.later.len());
    let old = cluster.old.nodes.len() - new;
    let stage = |name: &str, nodes: usize, rollback: &str| PlanStage {
        name: name.to_owned(),
        standbys: u32::try_from(nodes - 1).unwrap_or(u32::MAX),
        rollback: rollback.to_owned(),
    };
    let reverse =
        |nodes: usize| format!("reverse, to a primary with {}", count(nodes - 1, "standby", "standbys"));
    let mut stages = vec![
        stage("until the switchover", old, "cancel, which returns the borrowed members"),
        stage("after the switchover", new, &reverse(old)),
    ];
    stages.extend(
        (1..=later.min(old - 1))
            .map(|done| stage(&format!("after conversion {done}"), new + done, &reverse(old - done))),
    );
    stages.push(stage("after finish", new + later, "none"));
    stages
}
