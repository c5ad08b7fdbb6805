//! A node that the agent monitors, with what its tasks have found.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use pgleap_common::tls::TlsIdentity;
use pgleap_host::state::events;
use pgleap_host::task::{Role, Subject, lock};
use pgleap_postgres::shared;
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_proto::step::KeepTraffic;
use pgleap_proto::traffic::{Cluster, Condition, SlotAt, StrayRows};
use pgleap_system::clock::now_us;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::Result;

use super::health::NodeView;
use super::reads::bounds::Bounds;
use super::sampler::Sample;
use crate::replication::globals;

/// Who has found a condition, and in which database. Each source replaces its own.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Ddl,
    Globals,
    Consumers,
    Hazards(String),
    Migration(String),
    Ranges(String),
    Repair(String),
    Slot(String),
}

/// A node that the agent monitors.
#[derive(Debug)]
pub struct MonitoredNode {
    /// The record of the node.
    pub record: KeepTraffic,
    /// The cluster that the node belongs to.
    pub side: Side,
    /// The coordinator has sent the record, and no step has stored it yet.
    pub(super) is_early: bool,
    pub(super) node: Node,
    pub(super) cluster: Cluster,
    pub(super) config: Arc<AgentConfig>,
    pub(super) tls: TlsIdentity,
    pub(super) sample: Mutex<Option<Sample>>,
    pub(super) local_rows: Mutex<Vec<StrayRows>>,
    pub(super) conditions: Mutex<BTreeMap<Source, Vec<Condition>>>,
    /// Why missing idle slots are not recreated. Empty: no reason is known.
    pub(super) idle_slot_failure: Mutex<String>,
}

impl Subject for MonitoredNode {
    fn node(&self) -> &Node {
        &self.node
    }

    fn role(&self) -> Role {
        let is_fenced =
            lock(&self.sample).as_ref().is_some_and(|sample| sample.fenced == Some(true) || sample.read_only);
        match self.side {
            _ if !self.record.leader => Role::Standby,
            Side::Old if self.is_early => Role::EarlyPublisher,
            Side::New if self.is_early => Role::EarlySubscriber,
            _ if is_fenced => Role::Subscriber,
            _ => Role::Publisher,
        }
    }
}

impl MonitoredNode {
    /// Name of the node.
    pub fn name(&self) -> &str {
        &self.node.name
    }

    pub(super) fn databases(&self) -> impl Iterator<Item = &str> {
        self.cluster.databases.iter().map(|one| one.database.as_str())
    }

    /// The database for sessions that concern the whole server.
    pub(super) fn home(&self) -> &str {
        globals::home(self.databases()).unwrap_or("postgres")
    }

    /// The name of the subscriptions that the node has as the subscriber.
    pub(super) fn subscription(&self) -> &str {
        if self.side == Side::Old { &self.cluster.reverse_tag } else { &self.cluster.tag }
    }

    /// Asks the server whether it is the subscriber. Its role comes from a sample, which may be outdated.
    pub(super) async fn subscribes(&self) -> Result<bool> {
        globals::subscribes(&*shared::session(&self.node, self.home()).await?, &self.cluster, self.side).await
    }

    /// Records what a task has done to the node.
    pub(super) fn record_event(&self, action: &str) {
        events::record(
            &self.config.state_dir,
            &self.cluster.operation,
            format!("node {}: {action}", self.name()),
        );
    }

    /// The newest sample of the node.
    pub fn sample(&self) -> Option<Sample> {
        lock(&self.sample).clone()
    }

    /// Whether the newest sample found no fence.
    pub(super) fn is_open(&self) -> bool {
        lock(&self.sample).as_ref().is_some_and(|sample| sample.fenced == Some(false) && !sample.read_only)
    }

    /// Records local writes on the subscriber.
    pub(super) fn set_local_writes(&self, local_rows: Vec<StrayRows>) {
        let mut known = lock(&self.local_rows);
        if *known != local_rows && !local_rows.is_empty() {
            tracing::error!(node = self.name(), rows = ?local_rows, "detected local writes on the subscriber");
        }
        *known = local_rows;
    }

    /// The local writes that the last advance of the slots found.
    pub(super) fn last_local_rows(&self) -> Vec<StrayRows> {
        lock(&self.local_rows).clone()
    }

    /// The remembered rows, as long as the slots still contain them at their present positions.
    pub fn local_rows(&self, slots: &[SlotAt]) -> Vec<StrayRows> {
        let known = self.last_local_rows();
        let there =
            |stray: &StrayRows| slots.iter().any(|at| at.slot == stray.slot && at.lsn == stray.confirmed_lsn);
        known.into_iter().filter(there).collect()
    }

    /// Replaces the conditions of one source. Those that last keep their time.
    pub(super) fn set_conditions(&self, source: Source, found: impl IntoIterator<Item = Condition>) {
        let mut all = lock(&self.conditions);
        let known = all.entry(source).or_default();
        let dated = |condition: Condition| Condition {
            since_us: known
                .iter()
                .find(|known| known.is_same(&condition))
                .map_or_else(now_us, |known| known.since_us),
            ..condition
        };
        *known = found.into_iter().map(dated).collect();
    }

    /// The conditions of all sources.
    pub fn conditions(&self) -> Vec<Condition> {
        lock(&self.conditions).values().flatten().cloned().collect()
    }

    /// The node as the health checks see it.
    pub fn view(&self) -> NodeView {
        NodeView {
            node: self.name().to_owned(),
            port: self.node.port,
            side: self.side,
            bounds: Bounds::of(&self.record),
            sample: self.sample(),
        }
    }
}
