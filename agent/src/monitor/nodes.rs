//! Runs a task for each record on the disk. Steps write and remove these records, which is their only way to
//! start and stop the agent's own work.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use pgleap_common::statements::ddl::{HAZARD, REPAIRED, SLOT};
use pgleap_common::tls::TlsIdentity;
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_proto::step::{DatabaseSlot, KeepTraffic};
use pgleap_proto::traffic::{Cluster, LeftDdl, SlotAt, StrayRows};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::guard::guard;
use super::health::NodeView;
use super::heartbeat::{HeartbeatWriter, PrimaryState};
use super::primaries::Primaries;
use super::reads::balancer;
use super::reads::bounds::Bounds;
use super::sampler::{Sample, Sampler};
use super::stale_slots;
use super::{counters, ddl_upkeep, gaps, globals, handover, left_ddl, own_slots, resync, schema_copies};
use crate::config::AgentConfig;
use crate::error::Result;
use crate::fence::hold;
use crate::pg::apply::ApplyWatch;
use crate::pg::hazards::Hazard;
use crate::pg::sql;
use crate::pg::subscriptions::{self, Launcher};
use crate::state::records::{self, KeptBalancer};

/// Interval between two scans of the records.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between two samples of a node.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of one sample, after which its sessions are closed. It is long, because reconnecting makes a busy
/// server slower still. The previous sample becomes stale much earlier.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval between two heartbeats of the primary that accepts writes.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which any other primary is checked.
const STATE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the subscriber's primary advances its idle slots. That lets the server remove WAL, and
/// saves a switchover from waiting for it.
const SLOT_ADVANCE_INTERVAL: Duration = Duration::from_secs(5);

/// A node that the agent watches.
#[derive(Debug)]
pub struct MonitoredNode {
    /// The record of the node.
    pub record: KeepTraffic,
    /// The cluster that the node belongs to.
    pub side: Side,
    sample: Mutex<Option<Sample>>,
    local_rows: Mutex<Vec<StrayRows>>,
    ddl: Mutex<Vec<LeftDdl>>,
    globals: Mutex<Vec<LeftDdl>>,
    hazards: Mutex<Vec<LeftDdl>>,
    /// Why missing idle slots are not recreated. Empty: no reason is known.
    pub(super) idle_slot_failure: Mutex<String>,
}

impl MonitoredNode {
    /// Name of the node.
    pub fn name(&self) -> &str {
        self.record.node.as_ref().map_or("", |node| node.name.as_str())
    }

    /// The newest sample of the node.
    pub fn sample(&self) -> Option<Sample> {
        self.sample.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether the newest sample found no fence.
    pub(super) fn is_open(&self) -> bool {
        self.sample
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .as_ref()
            .is_some_and(|sample| sample.fenced == Some(false) && !sample.read_only)
    }

    /// Records local writes on the subscriber.
    fn set_local_writes(&self, local_rows: Vec<StrayRows>) {
        let mut known = self.local_rows.lock().unwrap_or_else(PoisonError::into_inner);
        if *known != local_rows && !local_rows.is_empty() {
            tracing::error!(node = self.name(), rows = ?local_rows, "detected local writes on the subscriber");
        }
        *known = local_rows;
    }

    /// The local writes that the last advance of the slots found.
    pub(super) fn last_local_rows(&self) -> Vec<StrayRows> {
        self.local_rows.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The remembered rows, as long as the slots still contain them at their present positions.
    pub fn local_rows(&self, slots: &[SlotAt]) -> Vec<StrayRows> {
        let known = self.last_local_rows();
        let there =
            |stray: &StrayRows| slots.iter().any(|at| at.slot == stray.slot && at.lsn == stray.confirmed_lsn);
        known.into_iter().filter(there).collect()
    }

    /// Remembers DDL of the other cluster that did not run on this primary.
    pub(super) fn left(&self, ddl: Vec<LeftDdl>) {
        *self.ddl.lock().unwrap_or_else(PoisonError::into_inner) = ddl;
    }

    /// Remembers changes of roles and settings that this primary does not have.
    pub(super) fn left_globals(&self, changes: Vec<LeftDdl>) {
        *self.globals.lock().unwrap_or_else(PoisonError::into_inner) = changes;
    }

    /// Remembers the hazards of one database.
    pub(super) fn found_hazards(&self, database: &str, hazards: Vec<Hazard>) {
        let mut known = self.hazards.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|hazard| hazard.database != database || hazard.tag != HAZARD);
        known.extend(hazards.into_iter().map(|Hazard { message, fix }| LeftDdl {
            database: database.to_owned(),
            tag: HAZARD.to_owned(),
            object: message,
            reason: fix,
            only_told: true,
            ..LeftDdl::default()
        }));
    }

    /// Remembers the problem of one background task, or that it has none.
    pub(super) fn task_problem(&self, tag: &str, task: &str, reason: Option<String>) {
        let object = format!("{task} on {}", self.name());
        let mut known = self.hazards.lock().unwrap_or_else(PoisonError::into_inner);
        let before = known.extract_if(.., |notice| notice.tag == tag && notice.object == object).last();
        let Some(reason) = reason else { return };
        if before.is_none_or(|before| before.reason != reason) {
            tracing::warn!(reason, "{object}");
        }
        known.push(LeftDdl { tag: tag.to_owned(), object, reason, only_told: true, ..LeftDdl::default() });
    }

    /// Remembers that an idle slot was missing or invalid.
    pub(super) fn recreated_slot(&self, DatabaseSlot { database, slot, .. }: DatabaseSlot) {
        let notice =
            LeftDdl { database, tag: SLOT.to_owned(), object: slot, only_told: true, ..LeftDdl::default() };
        let mut known = self.hazards.lock().unwrap_or_else(PoisonError::into_inner);
        if !known.contains(&notice) {
            known.push(notice);
        }
    }

    /// Remembers what the latest repair of a gap in one database has done.
    pub(super) fn repaired_gap(&self, database: String, reason: String) {
        let mut known = self.hazards.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|notice| notice.database != database || notice.tag != REPAIRED);
        known.push(LeftDdl {
            database,
            tag: REPAIRED.to_owned(),
            reason,
            only_told: true,
            ..LeftDdl::default()
        });
    }

    /// The remembered DDL, changes of roles and settings, and hazards.
    pub fn left_ddl(&self) -> Vec<LeftDdl> {
        [&self.ddl, &self.globals, &self.hazards]
            .map(|list| list.lock().unwrap_or_else(PoisonError::into_inner).clone())
            .concat()
    }

    /// Bounds of reads, from the node's record.
    pub fn bounds(&self) -> Bounds {
        let bounded = |bound: u64| Some(bound).filter(|bound| *bound > 0);
        Bounds { bytes: bounded(self.record.max_lag_bytes), ms: bounded(self.record.max_lag_ms) }
    }

    /// The node as the health checks see it.
    pub fn view<'a>(&'a self, sample: Option<&'a Sample>) -> NodeView<'a> {
        NodeView { node: self.name(), side: self.side, sample }
    }
}

/// Operation and name of a record.
type Key = (String, String);

/// All nodes that the agent watches now.
#[derive(Debug)]
pub struct NodeMonitors {
    pub(super) throughput: super::throughput::Tasks,
    config: Arc<AgentConfig>,
    tls: TlsIdentity,
    nodes: Mutex<BTreeMap<Key, (Arc<MonitoredNode>, DropGuard)>>,
    /// What is known of the primaries of each operation. The cluster goes with it, because another node may
    /// lead after a failover. The entry ends with the last node that uses it.
    primaries: Mutex<HashMap<String, (Cluster, Weak<Primaries>)>>,
}

impl NodeMonitors {
    /// Starts empty; [`NodeMonitors::run`] finds the nodes.
    pub fn new(config: Arc<AgentConfig>, tls: TlsIdentity) -> Arc<NodeMonitors> {
        Arc::new(NodeMonitors {
            throughput: Default::default(),
            config,
            tls,
            nodes: Mutex::default(),
            primaries: Mutex::default(),
        })
    }

    /// The nodes that the agent watches now.
    pub fn nodes(&self) -> Vec<Arc<MonitoredNode>> {
        let nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        nodes.values().map(|(monitored, _)| monitored.clone()).collect()
    }

    /// One of these nodes.
    pub fn node(&self, operation: &str, name: &str) -> Option<Arc<MonitoredNode>> {
        let nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        nodes.get(&(operation.to_owned(), name.to_owned())).map(|(monitored, _)| monitored.clone())
    }

    /// Follows the records until it is cancelled.
    pub async fn run(self: Arc<NodeMonitors>, ended: CancellationToken) {
        let mut balancers: HashMap<Key, tokio::task::JoinHandle<()>> = HashMap::new();
        let mut unreadable = String::new();
        while !ended.is_cancelled() {
            self.scan_nodes(&ended, &mut unreadable);
            balancers.retain(|_, task| !task.is_finished());
            for key in records::list::<KeptBalancer>(&self.config.state_dir) {
                let config = self.config.clone();
                let (operation, name) = key.clone();
                let ended = ended.clone();
                balancers.entry(key).or_insert_with(|| {
                    tokio::spawn(async move {
                        let keeping = balancer::maintain(&config.state_dir, &operation, &name);
                        let _ = ended.run_until_cancelled(keeping).await;
                    })
                });
            }
            let _ = ended.run_until_cancelled(tokio::time::sleep(SCAN_INTERVAL)).await;
        }
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    fn scan_nodes(&self, ended: &CancellationToken, unreadable: &mut String) {
        let mut wanted = BTreeMap::new();
        let mut problem = String::new();
        for (operation, name) in records::list::<KeepTraffic>(&self.config.state_dir) {
            let loaded = records::load::<KeepTraffic>(&self.config.state_dir, &operation, &name);
            match loaded
                .and_then(|found| found.map(|record| Ok((super::side(record.side)?, record))).transpose())
            {
                Ok(Some(found)) => drop(wanted.insert((operation, name), found)),
                Ok(None) => {}
                Err(error) => problem = error.to_string(),
            }
        }
        if problem != *unreadable && !problem.is_empty() {
            tracing::error!(reason = problem, "could not load the record of a monitored node");
        }
        *unreadable = problem;
        self.throughput.update(&self.config.state_dir, &self.tls, wanted.iter());
        let mut nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        // The outdated ones end after their successors have started, which share what they know of the primaries.
        let (current, outdated) =
            std::mem::take(&mut *nodes).into_iter().partition(|(key, (monitored, _))| {
                wanted.get(key).is_some_and(|(_, record)| *record == monitored.record)
            });
        *nodes = current;
        for (key, (side, record)) in wanted {
            let (operation, earlier) = (key.0.clone(), outdated.get(&key).map(|(monitored, _)| monitored));
            nodes.entry(key).or_insert_with(|| {
                // A change of the databases must not fail the health checks.
                let earlier = earlier
                    .filter(|earlier| without_databases(&earlier.record) == without_databases(&record));
                let monitored = Arc::new(MonitoredNode {
                    record,
                    side,
                    sample: Mutex::new(earlier.and_then(|earlier| earlier.sample())),
                    local_rows: Mutex::new(
                        earlier.map(|earlier| earlier.last_local_rows()).unwrap_or_default(),
                    ),
                    ddl: Mutex::default(),
                    globals: Mutex::default(),
                    hazards: Mutex::default(),
                    idle_slot_failure: Mutex::default(),
                });
                let token = ended.child_token();
                self.begin(&operation, &monitored, &token);
                (monitored, token.drop_guard())
            });
        }
    }

    /// What is known of an operation's primaries. All nodes of the operation on this host share it.
    fn primaries(&self, operation: &str, monitored: &MonitoredNode) -> Arc<Primaries> {
        let mut all = self.primaries.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, (_, primaries)| primaries.strong_count() > 0);
        let cluster = without_databases(&monitored.record);
        let same = all.get(operation).filter(|(of, _)| *of == cluster);
        if let Some(primaries) = same.and_then(|(_, primaries)| primaries.upgrade()) {
            return primaries;
        }
        let primaries = Arc::new(Primaries::poll(&cluster, &self.config, &self.tls));
        all.insert(operation.to_owned(), (cluster, Arc::downgrade(&primaries)));
        primaries
    }

    fn begin(&self, operation: &str, monitored: &Arc<MonitoredNode>, token: &CancellationToken) {
        let primaries = self.primaries(operation, monitored);
        let (node, config, tls) = (|| monitored.clone(), || self.config.clone(), || self.tls.clone());
        spawn(token, watch(node(), primaries));
        spawn(token, handover::recover(node()));
        if monitored.record.leader {
            spawn(token, maintain_primary(node()));
            spawn(token, left_ddl::watch(node(), tls()));
            spawn(token, globals::watch(node(), config(), tls()));
            spawn(token, ddl_upkeep::watch(node(), config(), tls()));
            spawn(token, counters::watch(node(), tls()));
            spawn(token, handover::prepare(node(), config(), tls()));
            spawn(token, resync::watch(node(), config(), tls()));
            spawn(token, gaps::watch(node(), config(), tls()));
            spawn(token, own_slots::watch(node(), config()));
        } else {
            spawn(token, guard(node(), operation.to_owned(), config()));
            spawn(token, stale_slots::watch(node()));
            spawn(token, schema_copies::watch(node(), config(), tls()));
        }
    }
}

fn without_databases(record: &KeepTraffic) -> Cluster {
    Cluster { databases: Vec::new(), ..record.cluster.clone().unwrap_or_default() }
}

fn spawn(until: &CancellationToken, task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(until.clone().run_until_cancelled_owned(task));
}

/// Takes samples of the node, one after the other.
async fn watch(monitored: Arc<MonitoredNode>, primaries: Arc<Primaries>) {
    let mut sampler = Sampler::new(monitored.record.clone(), monitored.side);
    let mut workers = ApplyWatch::default();
    let mut ticks = interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let sampled = tokio::time::timeout(SAMPLE_TIMEOUT, sampler.sample(&primaries)).await;
        match sampled {
            Ok(mut sample) => {
                if sampler.is_write_owner && sample.fenced == Some(false) {
                    workers = ApplyWatch::default();
                } else if sample.server.as_ref().is_ok_and(|server| !server.in_recovery) {
                    match tokio::time::timeout(SAMPLE_TIMEOUT, sampler.apply(&mut workers)).await {
                        Ok(Ok(states)) => sample.apply = states,
                        Ok(Err(error)) => {
                            tracing::debug!(reason = %error, "could not check the apply workers")
                        }
                        Err(_) => sampler = Sampler::new(monitored.record.clone(), monitored.side),
                    }
                }
                // The write owner's primary has no lag to follow.
                if sampler.is_write_owner {
                    ticks.reset_after(2 * SAMPLE_INTERVAL);
                }
                *monitored.sample.lock().unwrap_or_else(PoisonError::into_inner) = Some(sample);
            }
            // A session may still be waiting for a response that never arrives.
            Err(_) => sampler = Sampler::new(monitored.record.clone(), monitored.side),
        }
    }
}

/// Reminds the launcher of a subscription without a worker. If a worker ends while the launcher waits for
/// another one to attach, the launcher forgets to restart it.
async fn wake_launcher(node: &Node, name: &str, launcher: &mut Launcher) -> Result<()> {
    let session = sql::connect_any(node).await?;
    if subscriptions::without_worker(&session, name).await?.is_none() {
        launcher.is_done();
    } else if launcher.is_due() {
        // A switchover disables subscriptions under this lock. The second check within the lock keeps the
        // agent from enabling one after that.
        let _held = hold(node).await;
        if let Some(database) = subscriptions::without_worker(&session, name).await? {
            launcher.remind(&sql::connect(node, &database).await?, name).await?;
        }
    }
    Ok(())
}

async fn reset_conflicts(node: &Node, name: &str) -> Result<()> {
    subscriptions::reset_counts(&sql::connect_any(node).await?, name).await
}

/// The primary's own work: it writes heartbeats while it accepts writes, and advances its idle slots while it
/// is the subscriber.
async fn maintain_primary(monitored: Arc<MonitoredNode>) {
    let node = monitored.record.node.clone().unwrap_or_default();
    let cluster = monitored.record.cluster.clone().unwrap_or_default();
    let databases: Vec<String> = cluster.databases.iter().map(|database| database.database.clone()).collect();
    let mut heart = HeartbeatWriter::default();
    let (mut advanced, mut launcher) = (None::<Instant>, Launcher::woken());
    let name = if monitored.side == Side::Old { &cluster.reverse_tag } else { &cluster.tag };
    let (mut last_logged, mut writing) = (String::new(), false);
    loop {
        let mut problem = String::new();
        let mut pause = STATE_POLL_INTERVAL;
        let found = heart.beat_if_writing(&node, &cluster.tag, monitored.side, &databases).await;
        let wrote = std::mem::replace(&mut writing, matches!(found, Ok(PrimaryState::Writing)));
        match found {
            Ok(PrimaryState::Writing) => {
                pause = HEARTBEAT_INTERVAL;
                // The operator switched over although this cluster's subscriptions had conflicts, which
                // acknowledges them.
                if !wrote && let Err(error) = reset_conflicts(&node, name).await {
                    (problem, writing) = (error.to_string(), false);
                }
            }
            Ok(PrimaryState::Fenced)
                if advanced.is_none_or(|at| at.elapsed() >= SLOT_ADVANCE_INTERVAL)
                    && !crate::fence::pause_window::is_active(&node) =>
            {
                let moved = crate::switchover::advance_idle(&cluster, &node, monitored.side.into()).await;
                let moved = moved.map(|idle| monitored.set_local_writes(idle.local_rows));
                let woken = wake_launcher(&node, name, &mut launcher).await;
                advanced = Some(Instant::now());
                problem = moved.err().or(woken.err()).map_or_else(String::new, |error| error.to_string());
            }
            // Between two moves of the slots the last problem remains.
            Ok(PrimaryState::Fenced) => problem.clone_from(&last_logged),
            Ok(PrimaryState::Standby) => {}
            Err(error) => (problem, pause) = (error.to_string(), HEARTBEAT_INTERVAL),
        }
        if problem != last_logged && !problem.is_empty() {
            tracing::warn!(
                node = node.name,
                reason = problem,
                "could not write heartbeats or advance idle slots"
            );
        }
        last_logged = problem;
        tokio::time::sleep(pause).await;
    }
}
