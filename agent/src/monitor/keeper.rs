//! Runs a task for each record on the disk. Steps write and remove these records, which is their only way to
//! start and stop the agent's own work.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use pgleap_common::statements::ddl::HAZARD;
use pgleap_common::tls::TlsIdentity;
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_proto::step::KeepTraffic;
use pgleap_proto::traffic::{Cluster, LeftDdl, SlotAt, StrayRows};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::apply::ApplyWatch;
use super::guard::guard;
use super::heartbeat::{Found, HeartbeatWriter};
use super::judge::Seen;
use super::leaders::Leaders;
use super::reads::balancer;
use super::reads::bounds::Bounds;
use super::sampler::{Sample, Sampler};
use super::stale_slots;
use super::{ddl_upkeep, globals, left_ddl, resync};
use crate::config::AgentConfig;
use crate::error::Result;
use crate::fence::hold;
use crate::pg::hazards::Hazard;
use crate::pg::sql;
use crate::pg::subscriptions::{self, Launcher};
use crate::state::records::{self, KeptBalancer};

/// Time between two scans of the records. Each node is sampled equally often.
const SCAN: Duration = Duration::from_millis(500);
const SAMPLE: Duration = Duration::from_millis(500);
/// Longest time for one sample of a node. If it takes longer, the previous sample grows old.
const LOOK: Duration = Duration::from_secs(2);
/// `BEAT`: time between two heartbeats of the leader that takes writes. `WAKE`: time until another leader is
/// checked again.
const BEAT: Duration = Duration::from_secs(1);
const WAKE: Duration = Duration::from_millis(250);
/// Time between two moves of the idle slots of a leader that follows. Moving them lets the server remove WAL,
/// and saves a switchover from waiting for it.
const IDLE: Duration = Duration::from_secs(5);

/// A node that the agent watches.
#[derive(Debug)]
pub struct MonitoredNode {
    /// The record of the node.
    pub record: KeepTraffic,
    /// The side that the node belongs to.
    pub side: Side,
    sample: Mutex<Option<Sample>>,
    strays: Mutex<Vec<StrayRows>>,
    ddl: Mutex<Vec<LeftDdl>>,
    globals: Mutex<Vec<LeftDdl>>,
    hazards: Mutex<Vec<LeftDdl>>,
    /// Those of the heartbeat, by database.
    sessions: Mutex<HashMap<String, Weak<sql::Session>>>,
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

    /// A session for quick questions, which saves a login: the heartbeat's, if it has one with this database.
    pub(super) async fn session(&self, node: &Node, database: &str) -> Result<Arc<sql::Session>> {
        let kept = self
            .sessions
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(database)
            .and_then(Weak::upgrade);
        match kept.filter(|session| !session.is_closed()) {
            Some(session) => Ok(session),
            None => sql::connect(node, database).await.map(Arc::new),
        }
    }

    /// Remembers rows that somebody wrote on this leader while it followed.
    fn found(&self, strays: Vec<StrayRows>) {
        let mut known = self.strays.lock().unwrap_or_else(PoisonError::into_inner);
        if *known != strays && !strays.is_empty() {
            tracing::error!(node = self.name(), ?strays, "rows were written on the side that follows");
        }
        *known = strays;
    }

    /// The remembered rows, as long as the slots still contain them at their present positions.
    pub fn strays(&self, slots: &[SlotAt]) -> Vec<StrayRows> {
        let known = self.strays.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let there =
            |stray: &StrayRows| slots.iter().any(|at| at.slot == stray.slot && at.lsn == stray.confirmed_lsn);
        known.into_iter().filter(there).collect()
    }

    /// Remembers DDL of the other side that did not run on this leader.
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
        known.retain(|hazard| hazard.database != database);
        known.extend(hazards.into_iter().map(|Hazard { message, fix }| LeftDdl {
            database: database.to_owned(),
            tag: HAZARD.to_owned(),
            object: message,
            reason: fix,
            only_told: true,
            ..LeftDdl::default()
        }));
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

    /// The node in the form that `judge` takes.
    pub fn seen<'a>(&'a self, sample: Option<&'a Sample>) -> Seen<'a> {
        Seen { node: self.name(), side: self.side, sample }
    }
}

/// Operation and name of a record.
type Key = (String, String);

/// All nodes that the agent watches now.
#[derive(Debug)]
pub struct NodeMonitors {
    config: Arc<AgentConfig>,
    tls: TlsIdentity,
    nodes: Mutex<BTreeMap<Key, (Arc<MonitoredNode>, DropGuard)>>,
    /// What is known of the leaders of each operation. The cluster goes with it, because another node may
    /// lead after a failover. The entry ends with the last node that uses it.
    leaders: Mutex<HashMap<String, (Cluster, Weak<Leaders>)>>,
}

impl NodeMonitors {
    /// Starts empty; [`NodeMonitors::run`] finds the nodes.
    pub fn new(config: Arc<AgentConfig>, tls: TlsIdentity) -> Arc<NodeMonitors> {
        Arc::new(NodeMonitors { config, tls, nodes: Mutex::default(), leaders: Mutex::default() })
    }

    /// The nodes that the agent watches now.
    pub fn nodes(&self) -> Vec<Arc<MonitoredNode>> {
        let nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        nodes.values().map(|(kept, _)| kept.clone()).collect()
    }

    /// One of these nodes.
    pub fn node(&self, operation: &str, name: &str) -> Option<Arc<MonitoredNode>> {
        let nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        nodes.get(&(operation.to_owned(), name.to_owned())).map(|(kept, _)| kept.clone())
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
                        let keeping = balancer::keep(&config.state_dir, &operation, &name);
                        let _ = ended.run_until_cancelled(keeping).await;
                    })
                });
            }
            let _ = ended.run_until_cancelled(tokio::time::sleep(SCAN)).await;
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
                Err(error) => problem = error.message,
            }
        }
        if problem != *unreadable && !problem.is_empty() {
            tracing::error!(reason = problem, "a record of what to keep cannot be used");
        }
        *unreadable = problem;
        let mut nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
        nodes.retain(|key, (kept, _)| wanted.get(key).is_some_and(|(_, record)| *record == kept.record));
        for (key, (side, record)) in wanted {
            let operation = key.0.clone();
            nodes.entry(key).or_insert_with(|| {
                let kept = Arc::new(MonitoredNode {
                    record,
                    side,
                    sample: Mutex::default(),
                    strays: Mutex::default(),
                    ddl: Mutex::default(),
                    globals: Mutex::default(),
                    hazards: Mutex::default(),
                    sessions: Mutex::default(),
                });
                let token = ended.child_token();
                self.begin(&operation, &kept, &token);
                (kept, token.drop_guard())
            });
        }
    }

    /// What is known of an operation's leaders. All nodes of the operation on this host share it.
    fn leaders(&self, operation: &str, kept: &MonitoredNode) -> Arc<Leaders> {
        let mut all = self.leaders.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, (_, leaders)| leaders.strong_count() > 0);
        let cluster = kept.record.cluster.clone().unwrap_or_default();
        let same = all.get(operation).filter(|(of, _)| *of == cluster);
        if let Some(leaders) = same.and_then(|(_, leaders)| leaders.upgrade()) {
            return leaders;
        }
        let leaders = Arc::new(Leaders::ask(&cluster, &self.config, &self.tls));
        all.insert(operation.to_owned(), (cluster, Arc::downgrade(&leaders)));
        leaders
    }

    fn begin(&self, operation: &str, kept: &Arc<MonitoredNode>, token: &CancellationToken) {
        let leaders = self.leaders(operation, kept);
        let (task, ended) = (kept.clone(), token.clone());
        tokio::spawn(async move { ended.run_until_cancelled(watch(task, leaders)).await });
        if kept.record.leader {
            let (task, ended) = (kept.clone(), token.clone());
            tokio::spawn(async move { ended.run_until_cancelled(lead_or_follow(task)).await });
            let (task, ended) = (left_ddl::watch(kept.clone(), self.tls.clone()), token.clone());
            tokio::spawn(async move { ended.run_until_cancelled(task).await });
            let (task, ended) =
                (globals::watch(kept.clone(), self.config.clone(), self.tls.clone()), token.clone());
            tokio::spawn(async move { ended.run_until_cancelled(task).await });
            let (task, ended) =
                (ddl_upkeep::watch(kept.clone(), self.config.clone(), self.tls.clone()), token.clone());
            tokio::spawn(async move { ended.run_until_cancelled(task).await });
            let (task, ended) =
                (resync::watch(kept.clone(), self.config.clone(), self.tls.clone()), token.clone());
            tokio::spawn(async move { ended.run_until_cancelled(task).await });
        } else {
            let guarding = guard(kept.clone(), operation.to_owned(), self.config.clone());
            let ended = token.clone();
            tokio::spawn(async move { ended.run_until_cancelled(guarding).await });
        }
        if kept.side == Side::Old && !kept.record.leader {
            let (task, ended) = (kept.clone(), token.clone());
            tokio::spawn(async move { ended.run_until_cancelled(stale_slots::keep_away(task)).await });
        }
    }
}

/// Takes samples of the node, one after the other.
async fn watch(kept: Arc<MonitoredNode>, leaders: Arc<Leaders>) {
    let mut sampler = Sampler::new(kept.record.clone(), kept.side);
    let mut workers = ApplyWatch::default();
    let mut ticks = interval(SAMPLE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let look = tokio::time::timeout(LOOK, sampler.look(&leaders)).await;
        match look {
            Ok(mut sample) => {
                if sample.server.as_ref().is_ok_and(|server| !server.in_recovery) {
                    match tokio::time::timeout(LOOK, sampler.apply(&mut workers)).await {
                        Ok(Ok(states)) => sample.apply = states,
                        Ok(Err(error)) => {
                            tracing::debug!(reason = error.message, "apply workers are unknown")
                        }
                        Err(_) => sampler = Sampler::new(kept.record.clone(), kept.side),
                    }
                }
                *kept.sample.lock().unwrap_or_else(PoisonError::into_inner) = Some(sample);
            }
            // A session may still wait for an answer that never comes.
            Err(_) => sampler = Sampler::new(kept.record.clone(), kept.side),
        }
    }
}

/// Reminds the launcher of a subscription without a worker. If a worker ends while the launcher waits for
/// another one to attach, the launcher forgets to restart it.
async fn see_to_workers(node: &Node, name: &str, launcher: &mut Launcher) -> Result<()> {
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

async fn forget_conflicts(node: &Node, name: &str) -> Result<()> {
    subscriptions::reset_counts(&sql::connect_any(node).await?, name).await
}

/// The leader's own work: it writes heartbeats while it takes writes, and moves its idle slots while it
/// follows.
async fn lead_or_follow(kept: Arc<MonitoredNode>) {
    let node = kept.record.node.clone().unwrap_or_default();
    let cluster = kept.record.cluster.clone().unwrap_or_default();
    let databases: Vec<String> = cluster.databases.iter().map(|database| database.database.clone()).collect();
    let mut heart = HeartbeatWriter::default();
    let (mut advanced, mut launcher) = (None::<Instant>, Launcher::asked());
    let name = if kept.side == Side::Old { &cluster.reverse_tag } else { &cluster.tag };
    let (mut told, mut writing) = (String::new(), false);
    loop {
        let mut problem = String::new();
        let mut pause = WAKE;
        let found = heart.beat_if_writing(&node, &cluster.tag, kept.side, &databases).await;
        *kept.sessions.lock().unwrap_or_else(PoisonError::into_inner) = heart.sessions();
        let wrote = std::mem::replace(&mut writing, matches!(found, Ok(Found::Writing)));
        match found {
            Ok(Found::Writing) => {
                pause = BEAT;
                // The operator moved the writes here although this side's subscriptions had met conflicts.
                // The conflicts are accepted thereby.
                if !wrote && let Err(error) = forget_conflicts(&node, name).await {
                    (problem, writing) = (error.message, false);
                }
            }
            Ok(Found::Fenced)
                if advanced.is_none_or(|at| at.elapsed() >= IDLE)
                    && !crate::switchover::rush::lasts(&node) =>
            {
                let moved = crate::switchover::advance_idle(&cluster, &node, kept.side.into()).await;
                let moved = moved.map(|idle| kept.found(idle.strays));
                let asked = see_to_workers(&node, name, &mut launcher).await;
                advanced = Some(Instant::now());
                problem = moved.err().or(asked.err()).map_or_else(String::new, |error| error.message);
            }
            // Between two moves of the slots the last problem remains.
            Ok(Found::Fenced) => problem.clone_from(&told),
            Ok(Found::Standby) => {}
            Err(error) => (problem, pause) = (error.message, BEAT),
        }
        if problem != told && !problem.is_empty() {
            tracing::warn!(node = node.name, reason = problem, "the leader's own work stands still");
        }
        told = problem;
        tokio::time::sleep(pause).await;
    }
}
