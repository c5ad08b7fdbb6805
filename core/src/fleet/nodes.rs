//! Turns declared nodes into the `Node` messages that agents understand.

use pgleap_proto::node::{Conninfo, Node, Patroni, Remote, SeedPatroni, TablespaceMap};

use super::spec::{ClusterSpec, LoginSpec, NewNodeSpec, OldNodeSpec, PatroniSpec};

impl ClusterSpec {
    /// An old node, as its agent needs it.
    pub fn old_node(&self, node: &OldNodeSpec) -> Node {
        Node {
            name: node.name.clone(),
            host: node.host.clone(),
            address: node.address.clone(),
            port: node.port.into(),
            socket_dir: node.socket_dir.clone(),
            data_dir: node.data_dir.clone(),
            bin_dir: self.old.bin_dir.clone(),
            major: self.old.version,
            superuser: self.old.superuser.clone(),
            config_file: node.config_file.clone(),
            wal_dir: String::new(),
            swaps_port: self.swaps_ports(),
            pglogical: self.uses_pglogical(),
            remote: node
                .remote
                .as_ref()
                .map(|login| remote(login, &self.old.role_passwords, self.old.nodes.len())),
            tablespaces: Vec::new(),
            environment: self.old.environment.clone().into_iter().collect(),
            patroni: self
                .old
                .patroni
                .as_ref()
                .map(|patroni| Patroni { scope: patroni.scope.clone(), rest: node.rest.clone() }),
        }
    }

    /// The seed of a new node: the physical standby of the old major. In a move the seed and the new node are
    /// the same.
    pub fn seed(&self, node: &NewNodeSpec) -> Node {
        if !self.has_separate_seed() {
            return self.new_node(node);
        }
        Node {
            data_dir: node.seed_dir.clone(),
            wal_dir: String::new(),
            swaps_port: false,
            bin_dir: self.new.old_bin_dir.clone(),
            major: self.old.version,
            config_file: node.seed_config_file.clone(),
            environment: self.old.environment.clone().into_iter().collect(),
            ..self.new_node(node)
        }
    }

    /// A new node of the new major while pgleap runs it. If the cluster gets Patroni, that ends when Patroni
    /// takes the node over.
    pub fn new_node(&self, node: &NewNodeSpec) -> Node {
        let login = node.remote.as_ref().map(|login| &login.user);
        let map = |t: &super::spec::TablespaceSpec| TablespaceMap { from: t.from.clone(), to: t.to.clone() };
        Node {
            name: node.name.clone(),
            host: node.host.clone(),
            address: node.address.clone(),
            port: node.port.into(),
            socket_dir: node.socket_dir.clone(),
            data_dir: node.data_dir.clone(),
            bin_dir: self.new.bin_dir.clone(),
            major: self.new.version,
            superuser: login.or(self.new.superuser.as_ref()).unwrap_or(&self.old.superuser).clone(),
            config_file: node.config_file.clone(),
            tablespaces: node.tablespaces.iter().map(map).collect(),
            environment: self.new.environment.clone().into_iter().collect(),
            wal_dir: node.wal_dir.clone(),
            swaps_port: self.swaps_ports(),
            pglogical: self.uses_pglogical(),
            remote: node
                .remote
                .as_ref()
                .map(|login| remote(login, &self.old.role_passwords, self.new.nodes.len())),
            patroni: None,
        }
    }

    /// A new node after Patroni has taken it over. Without Patroni the same as [`ClusterSpec::new_node`].
    pub fn served_node(&self, node: &NewNodeSpec) -> Node {
        let run_by =
            |patroni: &PatroniSpec| Patroni { scope: patroni.scope.clone(), rest: node.rest.clone() };
        Node { patroni: self.new.patroni.as_ref().map(run_by), ..self.new_node(node) }
    }

    /// The Patroni that makes the seed of a new node, or has made it. None: pgleap clones the seed.
    pub fn seed_patroni(&self, node: &NewNodeSpec) -> Option<SeedPatroni> {
        let patroni = self.new.patroni.as_ref().filter(|patroni| !patroni.seed_scope.is_empty())?;
        Some(SeedPatroni {
            scope: patroni.seed_scope.clone(),
            rest: node.rest.clone(),
            entry: patroni.scope.clone(),
            leader: self.new_leader().is_some_and(|leader| leader.name == node.name),
        })
    }

    /// How new nodes connect to an old node.
    pub fn reach_old(&self, node: &OldNodeSpec) -> Conninfo {
        conninfo(&self.old.replication, &node.address, node.port)
    }

    /// How the rehearsal connects to an old node to dump its schema.
    pub fn rehearse_old(&self, node: &OldNodeSpec) -> Conninfo {
        conninfo(&self.old.rehearsal, &node.address, node.port)
    }

    /// How new nodes connect to each other. The physical copy contains the roles, so the login for the old
    /// cluster works here, too, unless that is remote.
    pub fn reach_new(&self, node: &NewNodeSpec) -> Conninfo {
        let login = if self.old.is_remote() { &self.new.replication } else { &self.old.replication };
        conninfo(login, &node.address, node.port)
    }
}

impl ClusterSpec {
    /// How the old primary connects to the new one.
    pub fn reach_back(&self, node: &NewNodeSpec) -> Conninfo {
        conninfo(&self.new.replication, &node.address, node.port)
    }
}

fn remote(login: &LoginSpec, role_passwords: &str, nodes: usize) -> Box<Remote> {
    let LoginSpec { passfile, sslmode, sslrootcert, .. } = login.clone();
    Box::new(Remote {
        passfile,
        sslmode,
        sslrootcert,
        role_passwords: role_passwords.to_owned(),
        serves_reads: nodes > 1,
    })
}

fn conninfo(login: &LoginSpec, address: &str, port: u16) -> Conninfo {
    Conninfo {
        host: address.to_owned(),
        port: port.into(),
        user: login.user.clone(),
        passfile: login.passfile.clone(),
        sslmode: login.sslmode.clone(),
        sslrootcert: login.sslrootcert.clone(),
        ..Conninfo::default()
    }
}
