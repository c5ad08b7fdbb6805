//! An operation as seen from one of its two primaries: which publication, subscription, slots and login
//! belong to that cluster.

use pgleap_host::fence::{self, State};
use pgleap_postgres::Server;
use pgleap_postgres::sql::Session;
use pgleap_postgres::subscription_owner;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Cluster, Leader, Side, SideDatabase};
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError};

/// The old or the new cluster, whose primary is on this host.
#[derive(Debug, Clone)]
pub(crate) struct View {
    pub cluster: Cluster,
    pub side: Side,
    node: Node,
    other: Leader,
}

/// The error for a request that lacks a required field.
pub(crate) fn missing_field(name: &str) -> StepError {
    StepError::new(Code::IncompatibleRequest, format!("the request has no field \"{name}\""))
        .with_hint("Report this as a bug.")
}

impl View {
    /// Takes the cluster from a request. Its node must be on this host, and below the agent's roots.
    pub fn of(config: &AgentConfig, cluster: Option<Cluster>, side: i32) -> Result<View> {
        let view = View::new(cluster.ok_or_else(|| missing_field("cluster"))?, side)?;
        let node = view.node();
        if node.host != config.host {
            return Err(StepError::new(
                Code::Internal,
                format!(
                    "node {} is on host {}, but this is the agent of host {}",
                    node.name, node.host, config.host
                ),
            )
            .with_detail("This is a bug in pgleap."));
        }
        if node.is_remote() {
            return Ok(view);
        }
        let data_dir = node.local_host()?.data_dir();
        if !config.allows(data_dir) {
            return Err(StepError::new(
                Code::DirectoryNotPermitted,
                format!(
                    "data directory \"{}\" of node {} is outside the directories that the agent of host {} \
                     may access",
                    data_dir.display(),
                    node.name,
                    config.host
                ),
            )
            .with_hint(
                "Add its parent directory to \"roots\" in agent.toml, restart the agent, then retry.",
            ));
        }
        Ok(view)
    }

    pub fn new(cluster: Cluster, side: i32) -> Result<View> {
        let side = Side::try_from(side).ok().filter(|side| *side != Side::Unspecified);
        let side = side.ok_or_else(|| missing_field("side"))?;
        let old = cluster.old_leader.clone().ok_or_else(|| missing_field("old_leader"))?;
        let new = cluster.new_leader.clone().ok_or_else(|| missing_field("new_leader"))?;
        let is_empty = [
            ("databases", cluster.databases.is_empty()),
            ("tag", cluster.tag.is_empty()),
            ("reverse_tag", cluster.reverse_tag.is_empty()),
        ];
        if let Some((name, _)) = is_empty.into_iter().find(|(_, is_empty)| *is_empty) {
            return Err(missing_field(name));
        }
        let (own, other) = if side == Side::Old { (old, new) } else { (new, old) };
        Ok(View { cluster, side, node: own.node.ok_or_else(|| missing_field("node"))?, other })
    }

    /// This cluster's primary.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// The other cluster's primary.
    pub fn other(&self) -> &Leader {
        &self.other
    }

    /// The port of this cluster's primary while it accepts writes.
    pub fn port_for_writes(&self) -> u32 {
        self.other
            .node
            .as_ref()
            .filter(|old| old.swaps_port && self.side == Side::New)
            .unwrap_or(&self.node)
            .port
    }

    fn pick<'a>(&self, old: &'a str, new: &'a str) -> &'a str {
        if self.side == Side::Old { old } else { new }
    }

    /// Name of this cluster's row in the marker table.
    pub fn row(&self) -> &'static str {
        self.pick("old", "new")
    }

    /// Name of the other cluster's row.
    pub fn other_row(&self) -> &'static str {
        self.pick("new", "old")
    }

    /// The publication of this cluster.
    pub fn publication(&self) -> &str {
        self.pick(&self.cluster.tag, &self.cluster.reverse_tag)
    }

    /// The subscription by which this cluster replicates from the other.
    pub fn subscription(&self) -> &str {
        self.pick(&self.cluster.reverse_tag, &self.cluster.tag)
    }

    /// The slot on this primary from which the other cluster replicates.
    pub fn own_slot<'a>(&self, database: &'a SideDatabase) -> &'a str {
        self.pick(&database.forward_slot, &database.reverse_slot)
    }

    /// The slot on the other primary from which this cluster replicates.
    pub fn upstream_slot<'a>(&self, database: &'a SideDatabase) -> &'a str {
        self.pick(&database.reverse_slot, &database.forward_slot)
    }

    /// Returns the state of this cluster's primary, which is the subscriber. If its fence has only the client
    /// authentication file, this first closes the databases, after it has made sure that the apply workers can continue.
    pub async fn close_databases(&self, session: &Session) -> Result<State> {
        let state = fence::state_by(session).await?;
        let operation = &self.cluster.operation;
        if state.writable().is_none() || state.operation() != Some(operation.as_str()) {
            return Ok(state);
        }
        subscription_owner::bring_over(&self.node, session, self.subscription()).await?;
        fence::close_databases(&self.node, operation).await?;
        fence::state_by(session).await
    }

    /// The role by which the other cluster's subscriptions log in to this primary.
    pub fn logins(&self) -> Vec<String> {
        vec![self.pick(&self.cluster.new_login, &self.cluster.old_login).to_owned()]
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub fn cluster() -> Cluster {
        let leader = |name: &str| {
            Some(Leader { node: Some(Node { name: name.into(), ..Node::default() }), agent: "a:1".into() })
        };
        Cluster {
            operation: "app-1".into(),
            tag: "t".into(),
            reverse_tag: "t_r".into(),
            databases: vec![SideDatabase {
                database: "app".into(),
                forward_slot: "t_5".into(),
                reverse_slot: "t_r_5".into(),
            }],
            old_leader: leader("old"),
            new_leader: leader("new"),
            old_login: "old_in".into(),
            new_login: "new_in".into(),
        }
    }

    #[test]
    fn each_cluster_has_its_own_names() {
        let old = View::new(cluster(), Side::Old.into()).unwrap();
        let new = View::new(cluster(), Side::New.into()).unwrap();
        let database = &cluster().databases[0];
        assert_eq!((old.node().name.as_str(), new.node().name.as_str()), ("old", "new"));
        assert_eq!((old.publication(), old.subscription()), ("t", "t_r"));
        assert_eq!((new.publication(), new.subscription()), ("t_r", "t"));
        assert_eq!((old.own_slot(database), old.upstream_slot(database)), ("t_5", "t_r_5"));
        assert_eq!((new.own_slot(database), new.upstream_slot(database)), ("t_r_5", "t_5"));
        assert_eq!((old.logins(), new.logins()), (vec!["new_in".to_owned()], vec!["old_in".to_owned()]));
        assert!(View::new(cluster(), 0).unwrap_err().is(Code::IncompatibleRequest));
        let no_databases = Cluster { databases: vec![], ..cluster() };
        assert!(View::new(no_databases, 1).unwrap_err().is(Code::IncompatibleRequest));
    }
}
