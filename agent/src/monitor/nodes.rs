//! Starts the tasks of each node that has a record, and ends them with it.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use pgleap_common::tls::TlsIdentity;
use pgleap_host::state::records;
use pgleap_host::task::{Scope, lock, table};
use pgleap_proto::side::Side;
use pgleap_proto::step::KeepTraffic;
use pgleap_proto::traffic::Cluster;
use pgleap_system::error::{Result, required};
use tokio::time::{Instant, interval};
use tokio_util::sync::DropGuard;

use super::health::NodeView;
use super::node::MonitoredNode;
use super::primaries::Primaries;
use super::tasks;
use crate::replication::continuity;
use crate::replication::wal_guard::GuardedSlots;

/// How long the health checks keep their last results when the agent restarts. HAProxy's usual checks of Patroni need as
/// long to notice a change.
pub(super) const RESTART_LIMIT: Duration = Duration::from_secs(10);

/// Operation and name of a record.
type Key = (String, String);

/// All nodes that the agent monitors now.
#[derive(Debug)]
pub struct NodeMonitors {
    pub(super) throughput: super::throughput::Tasks,
    /// By operation, the primaries whose tasks the coordinator has requested before they have a record.
    pub(super) early: Mutex<BTreeMap<String, Vec<KeepTraffic>>>,
    host: Scope,
    tls: TlsIdentity,
    nodes: Mutex<BTreeMap<Key, (Arc<MonitoredNode>, DropGuard)>>,
    /// What is known of the primaries of each operation. The cluster goes with it, because another node may
    /// lead after a failover. The entry ends with the last node that uses it.
    primaries: Mutex<HashMap<String, (Cluster, Weak<Primaries>)>>,
}

impl NodeMonitors {
    /// Follows the records from now on.
    pub fn start(host: &Scope, tls: TlsIdentity) -> Arc<NodeMonitors> {
        let monitors = Arc::new(NodeMonitors {
            throughput: Default::default(),
            early: Mutex::default(),
            host: host.clone(),
            tls,
            nodes: Mutex::default(),
            primaries: Mutex::default(),
        });
        let own = monitors.clone();
        host.repeat(&table::NODE_RECORDS, move |_| std::future::ready(own.scan()));
        monitors
    }

    /// The nodes that have a record, and can therefore serve clients.
    pub fn nodes(&self) -> Vec<Arc<MonitoredNode>> {
        lock(&self.nodes)
            .values()
            .map(|(monitored, _)| monitored.clone())
            .filter(|one| !one.is_early)
            .collect()
    }

    /// The cluster that accepts writes, on a host that has one operation.
    pub(super) fn writer(&self) -> Option<Side> {
        let primaries = lock(&self.primaries).values().find_map(|(_, primaries)| primaries.upgrade())?;
        primaries.writer(pgleap_system::clock::now_us()).ok().map(|writer| writer.side)
    }

    /// These nodes as the health checks see them.
    pub(super) fn views(&self) -> Vec<NodeView> {
        self.nodes().iter().map(|monitored| monitored.view()).collect()
    }

    /// Waits until a starting agent knows the lag of each running node, at most for [`RESTART_LIMIT`].
    pub(super) async fn until_sampled(&self) {
        let recorded = records::list::<KeepTraffic>(&self.host.config.state_dir);
        let is_sampled = |(operation, name): &Key| {
            let sample = self.node(operation, name).and_then(|monitored| monitored.sample());
            sample.is_some_and(|sample| sample.server.is_err() || sample.lag.is_ok())
        };
        let (started, mut period) = (Instant::now(), interval(Duration::from_millis(50)));
        while !recorded.iter().all(is_sampled) && started.elapsed() < RESTART_LIMIT {
            period.tick().await;
        }
    }

    /// One of these nodes.
    pub fn node(&self, operation: &str, name: &str) -> Option<Arc<MonitoredNode>> {
        let key = (operation.to_owned(), name.to_owned());
        lock(&self.nodes).get(&key).map(|(monitored, _)| monitored.clone()).filter(|one| !one.is_early)
    }

    /// A node whose record cannot be read keeps its tasks.
    fn scan(&self) -> Result<()> {
        let state_dir = &self.host.config.state_dir;
        let (keys, mut result) = records::scan::<KeepTraffic>(state_dir);
        let mut nodes = lock(&self.nodes);
        let mut wanted: Vec<Key> = nodes.keys().filter(|_| result.is_err()).cloned().collect();
        for key in &keys {
            let loaded = records::load(state_dir, &key.0, &key.1).transpose();
            result = result.and(loaded.map_or(Ok(()), |record| self.update(&mut nodes, key, record?, false)));
        }
        lock(&self.early).retain(|operation, early| {
            early.retain(|record| {
                let key = (
                    operation.clone(),
                    record.node.as_ref().map(|node| node.name.clone()).unwrap_or_default(),
                );
                let is_due = !keys.contains(&key)
                    && self.replicates(operation, record).unwrap_or_else(|error| {
                        result = Err(error);
                        true
                    });
                if is_due {
                    result = result.clone().and(self.update(&mut nodes, &key, record.clone(), true));
                    wanted.push(key);
                }
                is_due
            });
            !early.is_empty()
        });
        nodes.retain(|key, _| keys.contains(key) || wanted.contains(key));
        let recorded =
            nodes.iter().map(|(key, (monitored, _))| (key, &**monitored)).filter(|(_, one)| !one.is_early);
        self.throughput.update(&self.host, &self.tls, recorded);
        result
    }

    /// Whether the node still has its subscriptions or slots. A cancel removes them, and so ends the early tasks.
    fn replicates(&self, operation: &str, record: &KeepTraffic) -> Result<bool> {
        let state_dir = &self.host.config.state_dir;
        let Some(node) = &record.node else { return Ok(false) };
        if record.side == Side::New.message() {
            return Ok(continuity::request(state_dir, operation, node)?.is_some());
        }
        let guarded = records::load::<GuardedSlots>(state_dir, operation, &node.name)?;
        Ok(guarded.is_some_and(|guarded| guarded.slots.iter().any(|slot| !slot.database.is_empty())))
    }

    fn update(
        &self,
        nodes: &mut BTreeMap<Key, (Arc<MonitoredNode>, DropGuard)>,
        key: &Key,
        record: KeepTraffic,
        is_early: bool,
    ) -> Result<()> {
        let earlier = nodes.get(key).map(|(monitored, _)| monitored);
        if earlier.is_some_and(|earlier| earlier.record == record && earlier.is_early == is_early) {
            return Ok(());
        }
        // A change of the databases must not fail the health checks.
        let earlier =
            earlier.filter(|earlier| without_databases(&earlier.record) == without_databases(&record));
        let monitored = Arc::new(MonitoredNode {
            side: super::side(record.side)?,
            is_early,
            node: required(&record.node, "node")?.clone(),
            cluster: required(&record.cluster, "cluster")?.clone(),
            record,
            config: self.host.config.clone(),
            tls: self.tls.clone(),
            sample: Mutex::new(earlier.and_then(|earlier| earlier.sample())),
            local_rows: Mutex::new(earlier.map(|earlier| earlier.last_local_rows()).unwrap_or_default()),
            conditions: Mutex::default(),
            idle_slot_failure: Mutex::default(),
        });
        let (scope, guard) = self.host.child(&key.0, &key.1, Some(monitored.clone()));
        // The earlier tasks end after these have started, which share what they know of the primaries.
        tasks::start(&scope, &monitored, (!is_early).then(|| self.primaries(&key.0, &monitored)));
        nodes.insert(key.clone(), (monitored, guard));
        Ok(())
    }

    /// What is known of an operation's primaries. All nodes of the operation on this host share it.
    fn primaries(&self, operation: &str, monitored: &MonitoredNode) -> Arc<Primaries> {
        let mut all = lock(&self.primaries);
        all.retain(|_, (_, primaries)| primaries.strong_count() > 0);
        let cluster = without_databases(&monitored.record);
        let same = all.get(operation).filter(|(of, _)| *of == cluster);
        if let Some(primaries) = same.and_then(|(_, primaries)| primaries.upgrade()) {
            return primaries;
        }
        let primaries = Arc::new(Primaries::poll(&cluster, &self.host, &self.tls));
        all.insert(operation.to_owned(), (cluster, Arc::downgrade(&primaries)));
        primaries
    }
}

fn without_databases(record: &KeepTraffic) -> Cluster {
    Cluster { databases: Vec::new(), ..record.cluster.clone().unwrap_or_default() }
}
