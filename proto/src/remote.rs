//! What distinguishes a server without an agent of its own.

use crate::node::{Capability, Conninfo, Node};
use crate::traffic::Cluster;

impl Node {
    /// Whether the agent reaches the server only by SQL, and does not act as a superuser.
    pub fn is_remote(&self) -> bool {
        self.remote.is_some()
    }

    /// Whether no grant can give the node one of these. `check` probes the other capabilities.
    pub fn lacks(&self, needs: &[Capability]) -> bool {
        needs.iter().any(|need| match need {
            Capability::Host | Capability::Superuser => self.is_remote(),
            Capability::Publications | Capability::Subscriptions => self.pglogical,
            _ => false,
        })
    }

    /// How the agent connects to a remote node. The server's certificate is always verified.
    pub fn remote_login(&self) -> Option<Conninfo> {
        self.remote.as_ref().map(|remote| Conninfo {
            host: self.address.clone(),
            port: self.port,
            user: self.superuser.clone(),
            passfile: remote.passfile.clone(),
            sslmode: if remote.sslmode == "verify-ca" { "verify-ca" } else { "verify-full" }.to_owned(),
            sslrootcert: remote.sslrootcert.clone(),
            ..Conninfo::default()
        })
    }
}

impl Cluster {
    /// Whether either primary is [remote](Node::is_remote).
    pub fn has_remote(&self) -> bool {
        self.old_leader.iter().chain(&self.new_leader).flat_map(|leader| &leader.node).any(Node::is_remote)
    }
}
