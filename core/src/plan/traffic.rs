//! The part of a plan that matters when traffic moves: which nodes, poolers and balancers take part, and
//! where they are.

use std::collections::BTreeMap;

use pgleap_proto::node::Node;
pub use pgleap_proto::side::Side;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, DdlPolicy};
use pgleap_proto::traffic::{Balancer, Cluster, Leader, Pooler};

use super::types::{Plan, PlannedStep};

/// A node, pooler or balancer on a host with an agent.
#[derive(Debug, Clone, PartialEq)]
pub struct OnHost<T> {
    /// Host name.
    pub host: String,
    /// Address of its agent, `host:port`.
    pub agent: String,
    /// The node, pooler or balancer.
    pub what: T,
}

/// Each host once, with the address of its agent and with what it has.
pub fn by_host<T: Clone>(all: &[OnHost<T>]) -> impl Iterator<Item = (&str, &str, Vec<T>)> {
    let mut hosts = BTreeMap::<_, Vec<T>>::new();
    for at in all {
        hosts.entry((at.host.as_str(), at.agent.as_str())).or_default().push(at.what.clone());
    }
    hosts.into_iter().map(|((host, agent), here)| (host, agent, here))
}

/// Everything that takes part when traffic moves.
#[derive(Debug, Clone, PartialEq)]
pub struct TrafficTopology {
    /// What the agents of both primaries know about the cluster.
    pub cluster: Cluster,
    /// The old primary.
    pub old: OnHost<Node>,
    /// The new primary.
    pub new: OnHost<Node>,
    /// Every node of both clusters, including the primaries.
    pub nodes: Vec<(Side, OnHost<Node>)>,
    /// Every pooler.
    pub poolers: Vec<OnHost<Pooler>>,
    /// Every balancer.
    pub balancers: Vec<OnHost<Balancer>>,
}

/// The node of an action that changes its cluster's catalogs, so that the result survives a failover. `None`
/// for other actions.
pub fn catalogs(action: &mut Action) -> Option<&mut Node> {
    match action.kind.as_mut()? {
        Kind::Publish(publish) => publish.node.as_mut(),
        Kind::CreateMarker(create) => create.node.as_mut(),
        Kind::Subscribe(subscribe) => subscribe.node.as_mut(),
        Kind::EnableSubscriptions(enable) => enable.node.as_mut(),
        // This changes the DCS, which all members share.
        Kind::ProtectFromPatroni(protect) => protect.node.as_mut(),
        _ => None,
    }
}

impl Plan {
    /// Whether DDL is replicated from the publisher to the subscriber.
    pub fn replicates_ddl(&self) -> bool {
        self.steps.iter().any(|step| {
            matches!(&step.action.kind, Some(Kind::CreateMarker(create)) if create.ddl() == DdlPolicy::Carry)
        })
    }

    /// Whether agents record the schema at the conversion. Without a DDL policy they do not.
    pub fn records_schema(&self) -> bool {
        self.steps.iter().any(|step| {
            matches!(&step.action.kind, Some(Kind::CreateMarker(create)) if create.ddl() != DdlPolicy::Unspecified)
        })
    }

    /// Whether gaps in replication can be repaired from the conversion on. A plan without trailing slots
    /// has the functions for that only once it is ready for switchover, if at all.
    pub fn repairs_gaps(&self) -> bool {
        self.steps
            .iter()
            .any(|step| matches!(&step.action.kind, Some(Kind::KeepTraffic(keep)) if keep.trailing_slots))
    }

    /// The cluster whose catalogs an action changes, if any.
    pub fn side_of_catalogs(&self, action: &Action) -> Option<Side> {
        let node = catalogs(&mut action.clone())?.name.clone();
        let topology = self.traffic_topology()?;
        [Side::Old, Side::New].into_iter().find(|side| topology.leader(*side).what.name == node)
    }

    /// Everything that takes part when traffic moves. `None` if the plan has no route phase.
    pub fn traffic_topology(&self) -> Option<TrafficTopology> {
        let mut nodes = Vec::new();
        let (mut poolers, mut balancers) = (Vec::new(), Vec::new());
        let mut cluster = None;
        let (mut old, mut new) = (None, None);
        for step in &self.steps {
            match &step.action.kind {
                Some(Kind::KeepTraffic(keep)) => {
                    let side = if keep.side == Side::New.message() { Side::New } else { Side::Old };
                    let node = placed(step, keep.node.clone()?);
                    cluster = cluster.or_else(|| keep.cluster.clone());
                    match (keep.leader, side) {
                        (true, Side::Old) => old = Some(node.clone()),
                        (true, Side::New) => new = Some(node.clone()),
                        (false, _) => {}
                    }
                    nodes.push((side, node));
                }
                Some(Kind::StagePooler(stage)) => poolers.push(placed(step, stage.pooler.clone()?)),
                Some(Kind::StageBalancer(stage)) => balancers.push(placed(step, stage.balancer.clone()?)),
                _ => {}
            }
        }
        Some(TrafficTopology { cluster: cluster?, old: old?, new: new?, nodes, poolers, balancers })
    }
}

impl TrafficTopology {
    /// The primary of a cluster, with its host.
    pub fn leader(&self, side: Side) -> &OnHost<Node> {
        match side {
            Side::Old => &self.old,
            Side::New => &self.new,
        }
    }

    /// The primary of a cluster, as agents of other hosts reach it.
    pub fn party(&self, side: Side) -> Option<Leader> {
        match side {
            Side::Old => self.cluster.old_leader.clone(),
            Side::New => self.cluster.new_leader.clone(),
        }
    }

    /// The standbys of a cluster that a validation may read, with their agents.
    pub fn standbys(&self, side: Side) -> Vec<Leader> {
        let standbys =
            self.nodes.iter().filter(|(of, at)| *of == side && at.what.name != self.leader(side).what.name);
        standbys
            .filter(|(_, at)| !at.what.is_remote())
            .map(|(_, at)| Leader { node: Some(at.what.clone()), agent: at.agent.clone() })
            .collect()
    }

    /// pgleap's logins if a cluster is remote. They have other attributes on each cluster.
    pub fn uncompared_roles(&self) -> Vec<String> {
        let Cluster { old_login, new_login, .. } = &self.cluster;
        let all = [&self.old.what.superuser, &self.new.what.superuser, old_login, new_login];
        all.into_iter().filter(|_| self.cluster.has_remote()).cloned().collect()
    }

    /// Whether each switchover exchanges the ports of the primaries.
    pub fn swaps_ports(&self) -> bool {
        self.old.what.swaps_port
    }

    /// The port of a node while the cluster `writer` accepts writes.
    pub fn port(&self, node: &Node, writer: Side) -> u32 {
        let other = [&self.old.what, &self.new.what].into_iter().find(|other| other.name != node.name);
        other.filter(|_| node.swaps_port && writer == Side::New).unwrap_or(node).port
    }

    /// Where clients reach the primary of a cluster while it accepts writes, as libpq parameters.
    pub fn address(&self, side: Side) -> String {
        let node = &self.leader(side).what;
        let (address, port) = (&node.address, self.port(node, side));
        format!("host={address} port={port}")
    }
}

fn placed<T>(step: &PlannedStep, what: T) -> OnHost<T> {
    OnHost { host: step.host.clone(), agent: step.agent.clone(), what }
}
