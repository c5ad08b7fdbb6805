//! What the agents reported, and how to find the part about one node.

use std::collections::BTreeMap;

use pgleap_proto::Diagnostic;
use pgleap_proto::agent::{
    DatabaseFacts, HostFacts, InspectReply, InspectRequest, NodeFacts, NodeQuery, PatroniSeed, ServerFacts,
};
use pgleap_proto::snapshot::SnapshotFacts;
use serde::{Deserialize, Serialize};

use super::logins::Logins;
use super::owners::Owners;
use crate::fleet::{ClusterSpec, NewNodeSpec, OldNodeSpec};

/// Responses to the requests of [`queries`], gathered from all hosts of a cluster.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Facts {
    /// By host name.
    pub replies: BTreeMap<String, InspectReply>,
    /// Host name -> why its agent is unreachable.
    pub unreachable: BTreeMap<String, String>,
    /// Of those hosts, the ones whose agent is of another release, with that error.
    #[serde(default)]
    pub mismatches: BTreeMap<String, Diagnostic>,
    /// How the poolers log in to the old primary, and would to the new one.
    #[serde(default)]
    pub logins: Logins,
}

/// The request for each host's agent (by host name) about this cluster.
///
/// [`View`] relies on the order of nodes in a request: first the old nodes, then for each new node its seed
/// and the node itself, then the nodes that replace old members.
pub fn queries(cluster: &ClusterSpec) -> BTreeMap<String, InspectRequest> {
    requests(cluster, false)
}

/// As [`queries`], for a cluster that has an operation. Remote nodes are not probed, and their provider is not asked.
pub fn operation_queries(cluster: &ClusterSpec) -> BTreeMap<String, InspectRequest> {
    requests(cluster, true)
}

fn requests(cluster: &ClusterSpec, has_operation: bool) -> BTreeMap<String, InspectRequest> {
    let mut requests: BTreeMap<String, InspectRequest> = BTreeMap::new();
    for host in cluster.agents().into_keys() {
        requests.entry(host).or_default();
    }
    let is_snapshot = cluster.snapshot.is_some();
    if let Some(node) = cluster.new_leader().filter(|_| !has_operation) {
        requests.entry(node.host.clone()).or_default().instances = cluster.instances();
    }
    for pooler in &cluster.poolers {
        let request = requests.entry(pooler.host.clone()).or_default();
        request.poolers.push(pooler.message(cluster));
        request.pooler_sources = cluster.old.nodes.iter().map(|node| cluster.old_node(node)).collect();
        request.pooler_target = cluster.new_leader().map(|node| cluster.served_node(node));
        request.refuse_session_pools = cluster.traffic.refuse_session_pools;
    }
    for balancer in &cluster.balancers {
        requests.entry(balancer.host.clone()).or_default().balancers.push(balancer.message());
    }
    let mut add_query = |host: &str, query: NodeQuery| {
        requests.entry(host.to_owned()).or_default().nodes.push(query);
    };
    for node in &cluster.old.nodes {
        // Reverse replication connects to the new primary, which usually is not running yet. A refused
        // connection proves that the network allows it. A snapshot's has no address yet, but it will connect to the
        // old primary as that connects to itself.
        let reach = match is_snapshot {
            true => vec![cluster.reach_old(node)],
            false => Vec::from_iter(cluster.new_leader().map(|leader| cluster.reach_back(leader))),
        };
        let mut fence_logins = vec![cluster.old.replication.user.clone()];
        let is_inherited = is_snapshot && cluster.new.replication.user != cluster.old.replication.user;
        fence_logins
            .extend((is_inherited || !cluster.new.is_remote()).then(|| cluster.new.replication.user.clone()));
        let query = NodeQuery {
            node: Some(cluster.old_node(node)),
            reach,
            fence_logins,
            measure_writes: true,
            probe: node.remote.is_some() && !has_operation,
            reaches_remote: node.remote.is_some(),
            copy: cluster.copy.clone(),
            ..NodeQuery::default()
        };
        add_query(&node.host, query);
    }
    for (index, node) in cluster.new.nodes.iter().enumerate() {
        let mut reach: Vec<_> = cluster.old.nodes.iter().map(|old| cluster.reach_old(old)).collect();
        if node.remote.is_some() {
            // It has no seed.
            add_query(&node.host, NodeQuery::default());
            let query = NodeQuery {
                node: Some(cluster.new_node(node)),
                reach,
                fence_logins: vec![cluster.new.replication.user.clone()],
                expect_absent: true,
                probe: !has_operation,
                reaches_remote: true,
                ..NodeQuery::default()
            };
            // The operation creates the nodes of a snapshot.
            add_query(&node.host, if is_snapshot && !has_operation { NodeQuery::default() } else { query });
            continue;
        }
        // Standbys will stream from the new primary, which usually is not running yet. Any response from
        // its address, even a refusal, proves that the network allows it.
        reach.extend(cluster.new_leader().filter(|_| index > 0).map(|leader| cluster.reach_new(leader)));
        let seed = NodeQuery {
            node: Some(cluster.seed(node)),
            reach,
            expect_absent: true,
            seed_patroni: cluster.seed_patroni(node),
            reaches_remote: cluster.old.is_remote(),
            ..NodeQuery::default()
        };
        let new =
            NodeQuery { node: Some(cluster.served_node(node)), expect_absent: true, ..NodeQuery::default() };
        add_query(&node.host, seed);
        add_query(&node.host, new);
    }
    for node in &cluster.new.later {
        add_query(
            &node.host,
            NodeQuery { node: Some(cluster.served_node(node)), expect_absent: true, ..NodeQuery::default() },
        );
    }
    requests
}

/// A cluster's declaration, with the facts about each of its nodes.
pub struct View<'a> {
    /// The declaration.
    pub cluster: &'a ClusterSpec,
    /// All facts.
    pub facts: &'a Facts,
    /// The old nodes in the order of the fleet file.
    pub old: Vec<OldView<'a>>,
    /// The new nodes in the order of the fleet file. The first becomes the new primary.
    pub new: Vec<NewView<'a>>,
    /// The nodes that replace old members. They have no seed.
    pub later: Vec<NewView<'a>>,
    /// Which operation or cluster needs what is on the hosts.
    pub owners: &'a Owners,
}

/// For views that only look up where things are.
static NO_OWNERS: Owners = Owners { operations: Vec::new(), clusters: Vec::new() };

/// An old node.
pub struct OldView<'a> {
    /// The declaration.
    pub spec: &'a OldNodeSpec,
    /// The node's facts. None: its agent is unreachable.
    pub facts: Option<&'a NodeFacts>,
}

/// A new node.
pub struct NewView<'a> {
    /// The declaration.
    pub spec: &'a NewNodeSpec,
    /// Facts about the seed, the standby of the old major. None: its agent is unreachable.
    pub seed: Option<&'a NodeFacts>,
    /// Facts about the new node itself. None: its agent is unreachable.
    pub node: Option<&'a NodeFacts>,
}

impl<'a> View<'a> {
    /// Combines declaration and facts.
    pub fn new(cluster: &'a ClusterSpec, facts: &'a Facts) -> View<'a> {
        let mut next: BTreeMap<&str, usize> = BTreeMap::new();
        let mut take = |host: &'a str| {
            let index = next.entry(host).or_default();
            let found = facts.replies.get(host).and_then(|reply| reply.nodes.get(*index));
            *index += 1;
            found
        };
        let old = cluster.old.nodes.iter().map(|spec| OldView { spec, facts: take(&spec.host) }).collect();
        let mut new = Vec::new();
        for spec in &cluster.new.nodes {
            let (seed, node) = (take(&spec.host), take(&spec.host));
            new.push(NewView { spec, seed, node });
        }
        let later = cluster
            .new
            .later
            .iter()
            .map(|spec| NewView { spec, seed: None, node: take(&spec.host) })
            .collect();
        View { cluster, facts, old, new, later, owners: &NO_OWNERS }
    }

    /// The old node that runs and is not in recovery. None: there is no such node, or more than one.
    pub fn leader(&self) -> Option<&OldView<'a>> {
        let mut leaders = self.old.iter().filter(|node| node.server().is_some_and(|s| !s.in_recovery));
        leaders.next().filter(|_| leaders.next().is_none())
    }

    /// The server of [`View::leader`].
    pub fn leader_server(&self) -> Option<&'a ServerFacts> {
        self.leader().and_then(OldView::server)
    }

    /// The old node that the new primary is cloned from: the one from which its seed already streams, else the one on its host, else the
    /// first replica that streams, else the primary.
    pub fn upstream(&self) -> Option<&OldView<'a>> {
        let leader = self.leader()?;
        if self.cluster.borrows() || self.cluster.old.is_remote() {
            return Some(leader);
        }
        let adopted = self.new.first().and_then(NewView::seed_server).and_then(|server| {
            self.old.iter().find(|old| {
                server.upstream_host == old.spec.address && server.upstream_port == u32::from(old.spec.port)
            })
        });
        let identity = leader.server().map(|server| server.system_identifier);
        let usable = |s: &ServerFacts| {
            s.in_recovery && !s.upstream_host.is_empty() && Some(s.system_identifier) == identity
        };
        let replica = || self.old.iter().find(|old| old.server().is_some_and(usable));
        let neighbor = self
            .cluster
            .new_leader()
            .and_then(|node| self.cluster.neighbor(node))
            .filter(|_| self.cluster.copy.is_none());
        let neighbor = self.old.iter().find(|old| {
            Some(old.spec) == neighbor && (old.spec == leader.spec || old.server().is_some_and(usable))
        });
        Some(adopted.or(neighbor).or_else(replica).unwrap_or(leader))
    }

    /// Whether Patroni already runs the seed as a standby cluster, so that pgleap does not create one.
    pub fn adopts_seed(&self) -> bool {
        let scope = self.cluster.new.patroni.as_ref().map(|patroni| patroni.seed_scope.as_str());
        let leader = self.new.first().and_then(NewView::seed_patroni);
        leader.is_some_and(|facts| !facts.scope.is_empty() && Some(facts.scope.as_str()) == scope)
    }

    /// What the provider says about a snapshot. None: the agent is unreachable.
    pub fn snapshot(&self) -> Option<&'a SnapshotFacts> {
        self.facts.replies.get(&self.cluster.new_leader()?.host)?.snapshot.as_ref()
    }

    /// Facts of a host.
    pub fn host(&self, name: &str) -> Option<&'a HostFacts> {
        self.facts.replies.get(name).and_then(|reply| reply.host.as_ref())
    }
}

impl<'a> OldView<'a> {
    /// The running server.
    pub fn server(&self) -> Option<&'a ServerFacts> {
        self.facts.filter(|facts| facts.running).and_then(|facts| facts.server.as_ref())
    }
}

impl<'a> NewView<'a> {
    /// The Patroni of the seed. None: Patroni does not run the seed, or the agent is unreachable.
    pub fn seed_patroni(&self) -> Option<&'a PatroniSeed> {
        self.seed.and_then(|facts| facts.patroni_seed.as_ref())
    }

    /// The running server of a remote node.
    pub fn remote_server(&self) -> Option<&'a ServerFacts> {
        self.node.filter(|_| self.spec.remote.is_some())?.server.as_ref()
    }

    /// The running server of the seed.
    pub fn seed_server(&self) -> Option<&'a ServerFacts> {
        self.seed.filter(|facts| facts.running).and_then(|facts| facts.server.as_ref())
    }
}

/// The databases that get a publication, a slot and a subscription: all that accept connections. Templates
/// get them only if they hold tables, because a logical walsender on `template1` would block `CREATE
/// DATABASE`. For that reason, `template1` also needs data.
pub fn replicated(server: &ServerFacts) -> impl Iterator<Item = &DatabaseFacts> {
    server
        .databases
        .iter()
        .filter(|db| db.allow_connections && (!db.is_template || db.tables > 0 && db.empty_tables.is_empty()))
}
