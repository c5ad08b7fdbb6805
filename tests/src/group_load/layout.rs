//! The hosts and clusters of a fleet with a given number of agents, and its fleet file.
//!
//! Each ten hosts form three clusters: one with two old and two new nodes, and two with one old and two new
//! nodes. Beside them there is a small cluster with a balancer, the probe. It exists only to answer requests
//! while the others work.

use std::fmt::Write;
use std::net::{Ipv4Addr, SocketAddrV4};

/// Name of the cluster that answers requests while the others work.
pub const PROBE: &str = "probe";

/// A node with its host and its agent. Node and host have the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SwarmNode {
    /// Name of the node and of its host.
    pub name: String,
    /// Address at which its agent listens.
    pub agent: SocketAddrV4,
}

/// One cluster. The first node of each side is its primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SwarmCluster {
    /// Name of the cluster.
    pub name: String,
    /// Nodes of the old side.
    pub old: Vec<SwarmNode>,
    /// Nodes of the new side.
    pub new: Vec<SwarmNode>,
}

/// A whole fleet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// Number of agents, without the two agents of the probe.
    pub agents: usize,
    /// The clusters that make up the load.
    pub clusters: Vec<SwarmCluster>,
    /// The probe.
    pub probe: SwarmCluster,
}

impl Layout {
    /// Creates a fleet with this number of agents, which must be a multiple of ten. All agents listen on this
    /// port, each on its own loopback address.
    pub fn new(agents: usize, port: u16) -> Layout {
        let mut next = 0_u32;
        let mut cluster = |name: String, old: usize, new: usize| {
            let mut nodes = |side: &str, count: usize| -> Vec<SwarmNode> {
                let node = |number| {
                    let agent = SocketAddrV4::new(address(next), port);
                    next += 1;
                    SwarmNode { name: format!("{name}-{side}{number}"), agent }
                };
                (1..=count).map(node).collect()
            };
            let (old, new) = (nodes("o", old), nodes("n", new));
            SwarmCluster { name, old, new }
        };
        let probe = cluster(PROBE.to_owned(), 1, 1);
        let clusters = (0..agents / 10 * 3)
            .map(|number| cluster(format!("c{number:04}"), if number % 3 == 0 { 2 } else { 1 }, 2))
            .collect();
        Layout { agents: agents / 10 * 10, clusters, probe }
    }

    /// Returns all clusters, the probe first.
    pub fn all(&self) -> impl Iterator<Item = &SwarmCluster> {
        std::iter::once(&self.probe).chain(&self.clusters)
    }

    /// Returns the content of the fleet file.
    pub fn toml(&self) -> String {
        let mut out = "[fleet]\nname = \"swarm\"\n".to_owned();
        // Writing to a string cannot fail.
        let _ = self.write(&mut out);
        out
    }

    fn write(&self, out: &mut String) -> std::fmt::Result {
        for node in self.all().flat_map(SwarmCluster::nodes) {
            writeln!(out, "[[host]]\nname = \"{}\"\nagent = \"{}\"", node.name, node.agent)?;
        }
        self.all().try_for_each(|cluster| cluster.write(out))
    }
}

impl SwarmCluster {
    /// Returns all nodes, the old ones first.
    pub fn nodes(&self) -> impl Iterator<Item = &SwarmNode> {
        self.old.iter().chain(&self.new)
    }

    /// Whether this host's node is the old or the new primary.
    pub fn is_primary(&self, host: &str) -> bool {
        [&self.old, &self.new].iter().any(|side| side.first().is_some_and(|node| node.name == host))
    }

    fn write(&self, out: &mut String) -> std::fmt::Result {
        let SwarmCluster { name, old, new } = self;
        writeln!(
            out,
            "[[cluster]]\nname = \"{name}\"\n[cluster.old]\nversion = 15\nbin_dir = \"/usr/lib/postgresql/15/bin\"\n\
             replication = {{ user = \"replicator\", passfile = \"/var/lib/postgresql/.pgpass\" }}"
        )?;
        for SwarmNode { name: node, .. } in old {
            let data_dir = format!("/var/lib/postgresql/15/{name}");
            writeln!(
                out,
                "[[cluster.old.node]]\nname = \"{node}\"\nhost = \"{node}\"\ndata_dir = \"{data_dir}\""
            )?;
        }
        writeln!(out, "[cluster.new]\nversion = 18\nbin_dir = \"/usr/lib/postgresql/18/bin\"")?;
        for SwarmNode { name: node, .. } in new {
            writeln!(
                out,
                "[[cluster.new.node]]\nname = \"{node}\"\nhost = \"{node}\"\n\
                 seed_dir = \"/var/lib/postgresql/15/{name}\"\ndata_dir = \"/var/lib/postgresql/18/{name}\""
            )?;
        }
        if let (PROBE, [old, ..], [new, ..]) = (name.as_str(), &old[..], &new[..]) {
            let (old, new) = (&old.name, &new.name);
            writeln!(
                out,
                "[[cluster.balancer]]\nname = \"reads\"\nhost = \"{old}\"\nhaproxy = {{ socket = \"/run/haproxy/admin.sock\", \
                 backend = \"reads\", old_servers = [\"{old}\"], new_servers = [\"{new}\"] }}"
            )?;
        }
        Ok(())
    }
}

/// Returns the loopback address of host number `index`. Linux answers on all addresses of 127.0.0.0/8.
fn address(index: u32) -> Ipv4Addr {
    Ipv4Addr::from(u32::from(Ipv4Addr::new(127, 64, 0, 1)) + index)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_agent_belongs_to_one_cluster_and_has_an_address_of_its_own() {
        for (agents, clusters) in [(10, 3), (100, 30), (1000, 300)] {
            let layout = Layout::new(agents, 7432);
            assert_eq!(layout.clusters.len(), clusters);
            let nodes: Vec<&SwarmNode> = layout.all().flat_map(SwarmCluster::nodes).collect();
            assert_eq!(nodes.len(), agents + 2);
            assert_eq!(nodes.iter().map(|node| node.agent).collect::<BTreeSet<_>>().len(), agents + 2);
        }
    }

    #[test]
    fn fleet_file_is_valid() {
        let layout = Layout::new(20, 7432);
        let fleet = pgleap_core::fleet::parse(&layout.toml(), "swarm.toml").unwrap();
        assert_eq!((fleet.hosts.len(), fleet.clusters.len()), (22, 7));
        let probe = fleet.cluster(PROBE).unwrap();
        assert_eq!((probe.balancers.len(), probe.old.nodes.len()), (1, 1));
        assert_eq!(fleet.cluster("c0003").unwrap().old.nodes.len(), 2);
    }
}
