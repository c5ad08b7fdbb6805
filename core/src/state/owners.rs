//! Which cluster or operation needs which data directory and port, according to the log and the fleet file.

use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;

use super::operation::{Operation, Status};
use super::{Side, State};
use crate::check::owners::{Instance, Maker, Owners};
use crate::fleet::FleetSpec;

impl State {
    /// Lists every operation with what it made, and every node on which a cluster runs.
    pub fn owners(&self, fleet: &FleetSpec) -> Owners {
        let declared = fleet.clusters.iter().flat_map(|cluster| {
            cluster.old.nodes.iter().map(|node| {
                let place = Instance {
                    node: node.name.clone(),
                    host: if node.remote.is_some() { &node.address } else { &node.host }.clone(),
                    port: node.port,
                    data_dir: node.data_dir.clone(),
                };
                (cluster.name.clone(), place)
            })
        });
        // The fleet file may name the old nodes of a moved cluster for a long time. So add the new nodes of
        // finished operations.
        let newest = |operation: &&Operation| {
            self.find(&operation.plan.cluster).is_some_and(|newest| newest.id == operation.id)
        };
        let operations = || self.operations.values().map(AsRef::as_ref);
        let moved = operations().filter(newest).filter(|operation| {
            operation.status == Status::Finished && operation.traffic.writer == Side::New
        });
        let moved = moved.flat_map(|operation| {
            new_nodes(operation).into_iter().map(|place| (operation.plan.cluster.clone(), place))
        });
        Owners { clusters: declared.chain(moved).collect(), operations: operations().map(maker).collect() }
    }
}

fn maker(operation: &Operation) -> Maker {
    Maker {
        operation: operation.id.clone(),
        cluster: operation.plan.cluster.clone(),
        status: match operation.status {
            Status::Ready => "ready for switchover".to_owned(),
            _ => operation.status_name().to_owned(),
        },
        over: !operation.is_active(),
        tag: operation.plan.tag.clone(),
        nodes: seeds(operation).into_iter().chain(new_nodes(operation)).collect(),
    }
}

/// The new nodes as they are after the upgrade.
fn new_nodes(operation: &Operation) -> Vec<Instance> {
    let nodes = operation.plan.traffic_topology().map(|topology| topology.nodes).unwrap_or_default();
    nodes
        .into_iter()
        .filter(|(side, _)| *side == Side::New)
        .map(|(_, at)| place(&at.host, &at.what))
        .collect()
}

/// The same nodes before the upgrade: the standbys from which they are made.
fn seeds(operation: &Operation) -> Vec<Instance> {
    let seed = |step: &crate::plan::PlannedStep| match &step.action.kind {
        Some(Kind::StartStandby(start)) => Some(place(&step.host, start.node.as_ref()?)),
        _ => None,
    };
    operation.plan.steps.iter().filter_map(seed).collect()
}

fn place(host: &str, node: &Node) -> Instance {
    Instance {
        node: node.name.clone(),
        host: if node.is_remote() { node.address.as_str() } else { host }.to_owned(),
        port: u16::try_from(node.port).unwrap_or_default(),
        data_dir: node.data_dir.clone(),
    }
}
