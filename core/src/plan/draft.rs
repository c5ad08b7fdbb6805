//! The input for a plan's steps: the declarations of the fleet file, completed from the facts.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::agent::{DatabaseFacts, ServerFacts};
use pgleap_proto::node::{Conninfo, Node, PinnedServer, SeedPatroni, TablespaceMap};
use pgleap_proto::snapshot::Instances;
use pgleap_proto::step::{DatabaseSlot, Durability, Moved};
use pgleap_proto::traffic::{Cluster, Leader, SideDatabase};

use crate::check::certificates::leaves_verification_open;
use crate::fleet::{ClusterSpec, NewNodeSpec, OldNodeSpec};
use crate::names::slot_of_node;

/// The name of reverse replication's publications and subscriptions.
pub(super) fn reverse_tag(tag: &str) -> String {
    format!("{tag}_r")
}

/// The input of `action` and `commands`.
pub(super) struct Draft<'a> {
    pub cluster: &'a ClusterSpec,
    /// The id by which agents know the operation.
    pub operation: &'a str,
    /// The object prefix: `pgleap_` and six hexadecimal digits.
    pub tag: &'a str,
    /// The old node that is not in recovery.
    pub old_leader: &'a OldNodeSpec,
    /// The old node that the new primary streams from.
    pub upstream: &'a OldNodeSpec,
    pub new_leader: &'a NewNodeSpec,
    /// A Patroni already runs the seed as a standby cluster.
    pub adopts_seed: bool,
    pub cloning: crate::check::Cloning,
    /// The old primary's server.
    pub server: &'a ServerFacts,
    /// The server of `upstream`. `None` if its agent did not report it.
    pub upstream_server: Option<&'a ServerFacts>,
    /// Each replicated database with its slot.
    pub slots: Vec<DatabaseSlot>,
    /// The same databases, with the slots on the new primary for reverse replication.
    pub reverse_slots: Vec<DatabaseSlot>,
    /// Every database that accepts connections, including templates.
    pub connectable: Vec<&'a DatabaseFacts>,
    /// The version of glibc on the old primary's host. `None` for a remote node.
    pub old_libc: Option<&'a str>,
    /// Whether the agents can vouch for the servers' certificates.
    pub pins_certificates: bool,
    /// Number of parallel jobs.
    pub jobs: u32,
    /// For a snapshot: both clusters, with the source's resource ID and the new version.
    pub instances: Instances,
}

impl Draft<'_> {
    pub fn old_leader_node(&self) -> Node {
        self.cluster.old_node(self.old_leader)
    }

    pub fn upstream_node(&self) -> Node {
        self.cluster.old_node(self.upstream)
    }

    /// Has the connecting agent verify the server, unless the login says how to.
    pub fn pinned(&self, login: Conninfo, node: Node, agent: &str) -> Conninfo {
        if !self.pins_certificates || !leaves_verification_open(&login) {
            return login;
        }
        let pinned = Some(Box::new(PinnedServer { node: Some(node), agent: agent.to_owned() }));
        Conninfo { sslmode: "verify-ca".to_owned(), pinned, ..login }
    }

    pub fn reach_old(&self, node: &OldNodeSpec) -> Conninfo {
        self.pinned(self.cluster.reach_old(node), self.cluster.old_node(node), &node.agent)
    }

    pub fn rehearse_old(&self, node: &OldNodeSpec) -> Conninfo {
        self.pinned(self.cluster.rehearse_old(node), self.cluster.old_node(node), &node.agent)
    }

    /// What remains after the operation must not depend on an agent's file, and a Patroni has its own settings.
    pub fn reach_seed(&self, node: &NewNodeSpec) -> Conninfo {
        let login = self.cluster.reach_new(node);
        if !self.cluster.has_separate_seed() || self.cluster.seed_patroni(node).is_some() {
            return login;
        }
        self.pinned(login, self.cluster.seed(node), &node.agent)
    }

    /// How the new cluster's subscriptions connect to the old primary. Since 17 a standby can serve slots, too.
    /// A former primary must not keep serving them after a failover, because it would then be unknown what the
    /// subscriptions have received.
    pub fn publisher(&self) -> Conninfo {
        let primary =
            if PgVersion(self.cluster.old.version).has(Feature::FailoverSlots) { "primary" } else { "" };
        Conninfo { target_session_attrs: primary.to_owned(), ..self.reach_old(self.old_leader) }
    }

    /// As [`Draft::publisher`], for reverse replication. The libpq of version 13 cannot ask for a primary.
    pub fn reverse_publisher(&self, node: &NewNodeSpec) -> Conninfo {
        let is_needed = PgVersion(self.cluster.new.version).has(Feature::FailoverSlots)
            && PgVersion(self.cluster.old.version).has(Feature::TargetPrimary);
        Conninfo {
            target_session_attrs: if is_needed { "primary" } else { "" }.to_owned(),
            // The port that it has whenever it publishes.
            port: if self.cluster.swaps_ports() { self.old_leader.port } else { node.port }.into(),
            ..self.pinned(self.cluster.reach_back(node), self.cluster.served_node(node), &node.agent)
        }
    }

    /// The old node on the host of a new node.
    pub fn neighbor(&self, node: &NewNodeSpec) -> Option<Node> {
        self.cluster.neighbor(node).map(|old| self.cluster.old_node(old))
    }

    pub fn leader_seed(&self) -> Node {
        self.cluster.seed(self.new_leader)
    }

    pub fn leader_node(&self) -> Node {
        self.cluster.new_node(self.new_leader)
    }

    /// The new primary after its handover to Patroni, if Patroni manages the new cluster.
    pub fn managed_primary(&self) -> Node {
        self.cluster.served_node(self.new_leader)
    }

    /// The node that a new node streams from before the upgrade.
    pub fn upstream_node_of(&self, node: &NewNodeSpec) -> Node {
        if node.name == self.new_leader.name { self.upstream_node() } else { self.leader_seed() }
    }

    /// How a new node connects to its upstream before the upgrade: the primary to the old cluster, standbys to
    /// the new primary.
    pub fn upstream_of(&self, node: &NewNodeSpec) -> Conninfo {
        if node.name == self.new_leader.name {
            self.reach_old(self.upstream)
        } else {
            self.reach_seed(self.new_leader)
        }
    }

    /// The standby that has to be cloned before this node.
    pub fn earlier_clone(&self, node: &NewNodeSpec) -> Option<&NewNodeSpec> {
        let mut remote =
            self.cluster.new.nodes.iter().skip(1).filter(|node| self.cluster.neighbor(node).is_none());
        let index = remote.clone().position(|other| other.name == node.name)?;
        remote.nth(self.cloning.earlier(index)?)
    }

    /// The standby that is cloned instead of this node's upstream.
    pub fn clone_source(&self, node: &NewNodeSpec) -> Option<&NewNodeSpec> {
        self.earlier_clone(node).filter(|_| self.cloning.is_tree)
    }

    pub fn enables_checksums_on_seed(&self, node: &NewNodeSpec) -> bool {
        self.cloning.has_early_checksums && node.name == self.new_leader.name
    }

    /// Each mapped tablespace with its path on the server that a new node is cloned from, and its path on the
    /// new node.
    ///
    /// The fleet file maps paths of the old primary, but a base backup needs the paths of the server that it
    /// reads. These differ if that server is the new primary, or an old standby that was itself cloned with a
    /// mapping.
    pub fn cloned_tablespaces(&self, node: &NewNodeSpec) -> Vec<TablespaceMap> {
        let is_leader = node.name == self.new_leader.name;
        let on_upstream = |from: &str| -> String {
            if !is_leader {
                let mapped = self.new_leader.tablespaces.iter().find(|other| other.from == from);
                return mapped.map_or(from, |other| &other.to).to_owned();
            }
            let oid =
                self.server.tablespaces.iter().find(|space| space.location == from).map(|space| space.oid);
            let tablespaces = self.upstream_server.into_iter().flat_map(|server| &server.tablespaces);
            let location =
                tablespaces.filter(|space| Some(space.oid) == oid).map(|space| space.location.clone()).next();
            location.unwrap_or_else(|| from.to_owned())
        };
        let maps = node.tablespaces.iter();
        maps.map(|map| TablespaceMap { from: on_upstream(&map.from), to: map.to.clone() }).collect()
    }

    /// The physical slot that a new node uses while it is built. It is dropped before the operation ends.
    pub fn physical_slot(&self, node: &NewNodeSpec) -> String {
        format!("{}_{}", self.tag, slot_of_node(&node.name))
    }

    /// The slot that a new standby uses on the started new primary. Patroni creates slots of its own.
    /// Without Patroni this slot remains after the operation, so it has the name of the node and no prefix of
    /// pgleap.
    pub fn permanent_slot(&self, node: &NewNodeSpec) -> String {
        if self.cluster.new.patroni.is_some() { self.physical_slot(node) } else { slot_of_node(&node.name) }
    }

    /// The Patroni that creates or has created the seed of a new node. If it creates the seed, its cluster gets
    /// a name that no other operation uses: Patroni's keys remain in the DCS, and a later operation would
    /// mistake them for its own.
    pub fn seed_patroni(&self, node: &NewNodeSpec) -> Option<SeedPatroni> {
        let mut patroni = self.cluster.seed_patroni(node)?;
        if !self.adopts_seed {
            let unique = self.tag.rsplit('_').next().unwrap_or_default();
            patroni.scope = format!("{}-{unique}", patroni.scope);
        }
        Some(patroni)
    }

    /// How the new cluster protects its data.
    pub fn durability(&self) -> Durability {
        let new = &self.cluster.new;
        Durability {
            synchronous_standbys: new.synchronous_standbys,
            nodes: new.nodes.iter().map(|node| node.name.clone()).collect(),
            archive: new.archive.clone(),
            slot_sync_database: self.slot_sync_database().unwrap_or_default().to_owned(),
        }
    }

    /// Whether the slots for reverse replication are failover slots.
    pub fn has_reverse_failover_slots(&self) -> bool {
        PgVersion(self.cluster.new.version).has(Feature::FailoverSlots) && !self.cluster.uses_pglogical()
    }

    /// The database in which the new standbys synchronize those slots. None: they do not.
    pub fn slot_sync_database(&self) -> Option<&str> {
        if !self.has_reverse_failover_slots() || self.cluster.new_replicas().is_empty() {
            return None;
        }
        let postgres = self.slots.iter().find(|slot| slot.database == "postgres");
        postgres.or(self.slots.first()).map(|slot| slot.database.as_str())
    }

    /// The part that is set when pgleap starts a new node. Patroni, if there is one, sets the rest.
    pub fn durability_at_start(&self) -> Durability {
        let all = self.durability();
        if self.cluster.new.patroni.is_some() {
            Durability { archive: all.archive, ..Durability::default() }
        } else {
            all
        }
    }

    /// What a move keeps on the new nodes. None: this is an upgrade.
    pub fn moved(&self) -> Option<Moved> {
        let databases = u32::try_from(self.slots.len()).unwrap_or(u32::MAX);
        self.cluster.is_move().then_some(Moved { databases })
    }

    /// The name of reverse replication's publications and subscriptions.
    pub fn reverse_tag(&self) -> String {
        reverse_tag(self.tag)
    }

    /// The node whose schema is dumped. A copy prefers the primary, where it need not wait for replay.
    pub fn schema_source(&self) -> &OldNodeSpec {
        if self.cluster.copy.is_some() { self.old_leader } else { self.upstream }
    }

    /// The logins by which the subscriptions of both directions connect.
    pub fn logins(&self) -> [&str; 2] {
        [&self.cluster.old.replication.user, &self.cluster.new.replication.user]
    }

    /// What the agents of both clusters need to move traffic.
    pub fn traffic_cluster(&self) -> Cluster {
        let pairs = self.slots.iter().zip(&self.reverse_slots);
        let databases = pairs.map(|(forward, reverse)| SideDatabase {
            database: forward.database.clone(),
            forward_slot: forward.slot.clone(),
            reverse_slot: reverse.slot.clone(),
        });
        Cluster {
            operation: self.operation.to_owned(),
            tag: self.tag.to_owned(),
            reverse_tag: self.reverse_tag(),
            databases: databases.collect(),
            old_leader: Some(self.old_primary_endpoint()),
            new_leader: Some(self.new_primary_endpoint()),
            old_login: self.cluster.new.replication.user.clone(),
            new_login: self.cluster.old.replication.user.clone(),
        }
    }

    pub fn old_primary_endpoint(&self) -> Leader {
        Leader { node: Some(self.old_leader_node()), agent: self.old_leader.agent.clone() }
    }

    pub fn new_primary_endpoint(&self) -> Leader {
        Leader { node: Some(self.managed_primary()), agent: self.new_leader.agent.clone() }
    }

    pub fn connectable_names(&self) -> Vec<String> {
        self.connectable.iter().map(|db| db.name.clone()).collect()
    }

    pub fn replicated_names(&self) -> Vec<String> {
        self.slots.iter().map(|slot| slot.database.clone()).collect()
    }
}
