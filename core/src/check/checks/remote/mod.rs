//! The checks of clusters whose nodes are connection strings.

use pgleap_common::statements::SPARE_SLOTS;
use pgleap_proto::agent::{NodeFacts, RemoteFacts, ServerFacts};
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;

use super::{View, databases};

pub(super) mod access;
pub(super) mod limits;
pub(super) mod objects;
pub(super) mod privileges;
pub(super) mod provider_objects;
pub(super) mod roles;
pub(super) mod target;
#[cfg(test)]
mod tests;

pub(super) const CONNECTION_HINT: &str = "Check the node's connection string, the files that it names on the agent's host, and the provider's firewall.";
pub(super) const NO_HANDOVER_HINT: &str = "They cannot be moved to or from a remote node. Create them on the other cluster yourself; a switchover requires --accept.";

/// The default of `max_sync_workers_per_subscription`. Each such worker needs a slot and a WAL sender.
pub(super) const TABLE_COPIES: i64 = 2;

/// The slots of a remote publisher: each database has a trailing slot too.
pub(super) fn slots(view: &View<'_>) -> Option<i64> {
    Some(2 * databases(view)?.len() as i64 + SPARE_SLOTS.max(TABLE_COPIES))
}

/// A remote primary that has been probed.
struct Primary<'a> {
    side: Side,
    node: Node,
    facts: &'a NodeFacts,
    server: &'a ServerFacts,
    remote: &'a RemoteFacts,
}

impl<'a> Primary<'a> {
    fn of(view: &View<'a>, side: Side) -> Option<Primary<'a>> {
        let (node, facts) = match side {
            Side::Old => view.leader().map(|old| (view.cluster.old_node(old.spec), old.facts))?,
            Side::New => view.new.first().map(|new| (view.cluster.new_node(new.spec), new.node))?,
        };
        let facts = facts?;
        Some(Primary { side, node, facts, server: facts.server.as_ref()?, remote: facts.remote.as_ref()? })
    }

    /// None if there is none. The checks "roles" and "remote-target" report one that is missing.
    fn all(view: &View<'a>) -> Option<Vec<Primary<'a>>> {
        let all =
            Vec::from_iter([Side::Old, Side::New].into_iter().filter_map(|side| Primary::of(view, side)));
        (!all.is_empty()).then_some(all)
    }

    fn subject(&self) -> String {
        format!("node {}", self.node.name)
    }
}
