//! The actual state of the simulated clusters: which of the old and the new cluster accepts clients, where
//! poolers point, the effects of steps, and the rows on each side. Only agents and failovers change it, every
//! change is checked, and it is independent of the log.

use std::collections::BTreeMap;
use std::sync::Arc;

use pgleap_proto::agent::InspectReply;
use pgleap_proto::step::action::Kind;

use super::failovers::Replication;
use super::invariants::{nothing_lost, one_runner, one_writer};
use super::sim::Sim;
use pgleap_core::check::testing::{self, Case};
use pgleap_core::fleet::{ClusterSpec, FleetSpec, TrafficSpec};
use pgleap_core::plan::{Phase, Plan, PlannedStep, build};
use pgleap_core::state::{Side, Verb};

/// All clusters, by name.
pub(super) struct World {
    pub(super) clusters: BTreeMap<String, Cluster>,
}

/// How much of its work a step has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Effect {
    #[default]
    Absent,
    Partial,
    Complete,
}

/// The old or the new cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct SideState {
    /// Clients can connect.
    pub(super) open: bool,
    /// Its subscriptions exist.
    pub(super) subscribed: bool,
    /// Its subscriptions are enabled.
    pub(super) applying: bool,
    /// How many rows it holds. They are always a prefix of all rows.
    pub(super) row_count: u64,
    /// The row count of the promoted node at each failover.
    pub(super) forks: Vec<u64>,
    /// The promoted node has read-only databases, but its client authentication file is open.
    pub(super) is_half_open: bool,
    /// The former primary cannot abort an attempt.
    pub(super) is_former_lost: bool,
}

impl SideState {
    pub(super) fn timeline(&self) -> u32 {
        self.forks.len() as u32 + 1
    }

    /// Whether this name of one of its two nodes, or of the node's host, is the primary's. They take turns.
    pub(super) fn is_primary(&self, name: &str) -> bool {
        name.ends_with(['0', '1'][self.forks.len() % 2])
    }
}

/// A pooler.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct PoolerState {
    pub(super) to: Side,
    pub(super) paused: bool,
}

/// One cluster, through all its operations.
pub(super) struct Cluster {
    case: Case,
    pub(super) old: SideState,
    pub(super) new: SideState,
    pub(super) replication: Replication,
    pub(super) poolers: BTreeMap<String, PoolerState>,
    /// How many rows clients know to be committed.
    pub(super) rows: u64,
    /// The effect of each step, by operation and step.
    pub(super) effects: BTreeMap<(String, String), Effect>,
    /// Steps that are being run or undone.
    pub(super) running: BTreeMap<(String, String), Verb>,
    /// Plans, by operation.
    pub(super) plans: BTreeMap<String, Arc<Plan>>,
    /// A permanently lost host.
    pub(super) lost: Option<String>,
}

/// The name of an operation's cluster.
pub(super) fn cluster_of(operation: &str) -> &str {
    operation.split('-').next().unwrap_or_default()
}

impl World {
    pub(super) fn new(fleet: &FleetSpec) -> World {
        let clusters = fleet.clusters.iter().map(|spec| (spec.name.clone(), Cluster::new(spec)));
        World { clusters: clusters.collect() }
    }

    /// Every host of every cluster.
    pub(super) fn hosts(&self) -> Vec<String> {
        self.clusters.values().flat_map(Cluster::hosts).collect()
    }

    pub(super) fn of(&mut self, operation: &str) -> &mut Cluster {
        self.clusters.get_mut(cluster_of(operation)).expect("operations are of clusters that exist")
    }
}

impl Cluster {
    /// The state before any upgrade: the old cluster is the write owner.
    fn new(cluster: &ClusterSpec) -> Cluster {
        let poolers = cluster.poolers.iter().map(|pooler| pooler.name.clone());
        let poolers = poolers.map(|name| (name, PoolerState { to: Side::Old, paused: false })).collect();
        Cluster {
            case: testing::of(cluster.clone()),
            old: SideState { open: true, ..SideState::default() },
            new: SideState::default(),
            replication: Replication::default(),
            poolers,
            rows: 0,
            effects: BTreeMap::new(),
            running: BTreeMap::new(),
            plans: BTreeMap::new(),
            lost: None,
        }
    }

    pub(super) fn has_host(&self, host: &str) -> bool {
        self.hosts().iter().any(|known| known == host)
    }

    fn hosts(&self) -> Vec<String> {
        let cluster = &self.case.cluster;
        let old = cluster.old.nodes.iter().map(|node| node.host.clone());
        let new = cluster.new.nodes.iter().map(|node| node.host.clone());
        old.chain(new).chain(cluster.poolers.iter().map(|pooler| pooler.host.clone())).collect()
    }

    /// What the agent of a host reports about it.
    pub(super) fn facts(&self, host: &str) -> Option<InspectReply> {
        self.case.facts.replies.get(host).cloned()
    }

    /// The host of a standby of the old or the new cluster. Operations do not wait for it once they are ready.
    pub(super) fn standby(&self, new: bool) -> String {
        let cluster = &self.case.cluster;
        if new { cluster.new.nodes[1].host.clone() } else { cluster.old.nodes[1].host.clone() }
    }

    /// Builds the plan of the cluster's next operation.
    pub(super) fn plan(&mut self, operation: &str, hold_ms: u64) -> Arc<Plan> {
        self.case.cluster.traffic =
            TrafficSpec { acquire_ms: 500, hold_ms, tries: 3, ..TrafficSpec::default() };
        let prefix = format!("pgleap_{}", operation.rsplit('-').next().unwrap_or_default());
        let plan = Arc::new(build(&self.case.cluster, &self.case.facts, operation, &prefix).unwrap());
        self.plans.insert(operation.to_owned(), plan.clone());
        plan
    }

    pub(super) fn side(&mut self, side: Side) -> &mut SideState {
        match side {
            Side::Old => &mut self.old,
            Side::New => &mut self.new,
        }
    }

    /// Unfences or fences a cluster.
    pub(super) fn open(&mut self, sim: &Sim, side: Side, open: bool) {
        sim.note(format_args!("the {side} side: open {open}"));
        self.side(side).open = open;
        self.side(side).is_half_open = false;
        self.check_one_writer(sim);
    }

    /// Enables or disables a cluster's subscriptions.
    pub(super) fn enable_subscriptions(&mut self, sim: &Sim, side: Side, applying: bool) {
        self.side(side).applying = applying;
        self.check_one_writer(sim);
    }

    fn check_one_writer(&self, sim: &Sim) {
        sim.check("one writer", one_writer::check(&self.old, &self.new));
    }

    /// A client writes to this cluster unless it is fenced.
    pub(super) fn write(&mut self, sim: &Sim, side: Side) {
        if !self.side(side).open {
            return;
        }
        let (rows, has) = (self.rows, self.side(side).row_count);
        sim.check("nothing is lost", nothing_lost::check(side, rows, has));
        self.rows += 1;
        self.side(side).row_count = self.rows;
    }

    /// Each subscriber receives some of its missing rows.
    pub(super) fn replicate(&mut self) {
        if self.replication.interrupted_at.is_some() {
            return;
        }
        self.replication.repair();
        let (rows, old, new) = (self.rows, self.old.applying, self.new.applying);
        for (side, _) in [(Side::Old, old), (Side::New, new)].into_iter().filter(|(_, applying)| *applying) {
            let side = self.side(side);
            side.row_count = rows.min(side.row_count + 1 + (rows - side.row_count) / 2);
        }
    }

    pub(super) fn effect(&self, operation: &str, step: &str) -> Effect {
        self.effects.get(&(operation.to_owned(), step.to_owned())).copied().unwrap_or_default()
    }

    pub(super) fn set_effect(&mut self, sim: &Sim, operation: &str, step: &str, effect: Effect) {
        self.effects.insert((operation.to_owned(), step.to_owned()), effect);
        let Some(planned) = self.plans.get(operation).and_then(|plan| plan.step(step)).cloned() else {
            return;
        };
        self.subscriptions(sim, &planned, effect);
    }

    /// Applies the steps that create or drop subscriptions.
    fn subscriptions(&mut self, sim: &Sim, step: &PlannedStep, effect: Effect) {
        match (&step.action.kind, step.phase, effect) {
            (Some(Kind::EnableSubscriptions(_)), Phase::Replicate, Effect::Complete) => {
                self.new.subscribed = true;
                self.enable_subscriptions(sim, Side::New, true);
            }
            (Some(Kind::EnableSubscriptions(_)), Phase::Replicate, Effect::Absent) => {
                self.new.subscribed = false;
                self.enable_subscriptions(sim, Side::New, false);
            }
            (Some(Kind::Subscribe(_)), Phase::Route, Effect::Complete) => self.old.subscribed = true,
            (Some(Kind::Subscribe(_)), Phase::Route, Effect::Absent) => {
                self.old.subscribed = false;
                self.enable_subscriptions(sim, Side::Old, false);
            }
            // The new cluster is made from the old one, so it has the same rows.
            (Some(Kind::RecoverTo(_)), _, Effect::Complete) => self.new.row_count = self.rows,
            _ => {}
        }
    }

    pub(super) fn begin(&mut self, sim: &Sim, operation: &str, step: &str, verb: Verb) {
        let key = (operation.to_owned(), step.to_owned());
        sim.check("one runner", one_runner::check(self, operation, step, verb));
        self.running.insert(key, verb);
    }

    pub(super) fn end(&mut self, operation: &str, step: &str) {
        self.running.remove(&(operation.to_owned(), step.to_owned()));
    }
}
