//! The step table: which steps an operation has, for which nodes, where they run, what they wait for and
//! depend on, and how they are undone. Plans, dry runs, progress and `docs/steps.md` are generated from it.

use pgleap_proto::node::Capability;
use pgleap_proto::step::Action;

use super::subject::Builder;
use super::traffic::Side;
use super::types::{Finish, Phase};
use crate::fleet::{ClusterSpec, Method};

mod check;
mod convert;
mod replicate;
mod retire;
mod route;
mod seed;
mod upgrade;

/// One kind of step.
pub struct Row {
    /// The phase it belongs to.
    pub phase: Phase,
    /// Name of the step. Phase and name are unique, except for steps for which primary and standbys have
    /// separate rows.
    pub name: &'static str,
    /// For which nodes, poolers or balancers there is such a step.
    pub each: Each,
    /// The host on which it runs.
    pub at: At,
    /// The title. `{node}` is the node, pooler or balancer that the step is for, `{upstream}` the old node that
    /// the new primary streams from, `{old}` the old primary, and `{leader}` the new primary.
    pub title: &'static str,
    /// How it is undone. None: there is nothing to undo.
    pub undo: Option<&'static str>,
    /// What it may wait for. None: nothing.
    pub waits_for: Option<&'static str>,
    /// The steps that must be done before it starts.
    pub after: &'static [After],
    /// What `finish` does with it.
    pub finish: Finish,
    /// The methods that have this step. In the others, the steps after it follow those that it would have followed.
    pub methods: &'static [Method],
    /// What it needs of the node on which it runs. A remote node has no step that needs its host, and `check` probes
    /// the other capabilities.
    pub needs: &'static [Capability],
    pub(super) action: Builder<Action>,
    pub(super) commands: Builder<Vec<String>>,
}

/// The nodes for which a row generates a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Each {
    /// One step, for the new primary.
    Leader,
    /// One step for the new primary, only if it is restored from the snapshot of an RDS instance.
    LeaderOnRds,
    /// One step for each new standby.
    Replica,
    /// One step for each new node, including the primary.
    New,
    /// One step for each old node that is not borrowed.
    Old,
    /// One step for each old node that is neither borrowed nor replaced.
    Retired,
    /// One step for the new primary, only if it is borrowed.
    BorrowedLeader,
    /// One step for each new standby that is borrowed.
    BorrowedReplica,
    /// One step for each new node that replaces an old member.
    Replacing,
    /// One step for each new node on the host of an old node.
    BesideOld,
    /// Each new node, if it takes over the old Patroni's service.
    WithTakeover,
    /// The same, if members are borrowed.
    BorrowedWithTakeover,
    /// One step for each new node, only if data checksums are to be enabled.
    WithChecksums,
    /// One step, only if Patroni manages the old cluster.
    UnderPatroni,
    /// One step for the new primary, only if Patroni will manage the new cluster.
    LeaderToPatroni,
    /// One step for each new standby, only if Patroni will manage the new cluster.
    ReplicaToPatroni,
    /// One step for the new primary, only if Patroni creates or has created the seed.
    LeaderByPatroni,
    /// One step for each new standby, only if Patroni creates or has created the seed.
    ReplicaByPatroni,
    /// One step for each pooler.
    Pooler,
    /// One step for each balancer.
    Balancer,
}

/// The host on which a step runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum At {
    /// The old primary.
    OldLeader,
    /// The old node that the new primary streams from: a standby, or the old primary if there is none.
    Upstream,
    /// The new primary.
    NewLeader,
    /// The host of the node, pooler or balancer that the step is for.
    Node,
}

/// The steps that a step depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum After {
    /// All steps of this name, for the primary and for every standby.
    All(Phase, &'static str),
    /// The primary's step of this name.
    Leader(Phase, &'static str),
    /// The step of this name for the same node.
    Same(Phase, &'static str),
}

/// The rows of each phase. Steps run in this order where `after` leaves a choice.
static PHASES: [&[Row]; 7] =
    [check::ROWS, seed::ROWS, convert::ROWS, upgrade::ROWS, replicate::ROWS, route::ROWS, retire::ROWS];

/// The whole table, in the same order.
pub fn rows() -> impl DoubleEndedIterator<Item = &'static Row> + Clone {
    PHASES.iter().flat_map(|rows| rows.iter())
}

impl Row {
    /// The cluster on whose node it runs. None: it runs on a pooler or balancer.
    pub fn side(&self) -> Option<Side> {
        match (self.at, self.each) {
            (At::OldLeader | At::Upstream, _) | (At::Node, Each::Old | Each::Retired) => Some(Side::Old),
            (At::Node, Each::Pooler | Each::Balancer) => None,
            (At::NewLeader | At::Node, _) => Some(Side::New),
        }
    }

    /// Whether it would run on a remote node.
    pub(super) fn is_remote(&self, cluster: &ClusterSpec) -> bool {
        self.side().is_some_and(|side| {
            if side == Side::Old { cluster.old.is_remote() } else { cluster.new.is_remote() }
        })
    }

    /// Whether the cluster's method and kind of nodes allow the step.
    pub fn applies_to(&self, cluster: &ClusterSpec) -> bool {
        self.methods.contains(&cluster.method())
            && !(self.is_remote(cluster) && self.needs.contains(&Capability::Host))
    }

    /// Whether several nodes have steps of this name, so that ids need the node's name.
    pub fn is_per_node(&self) -> bool {
        !matches!(self.each, Each::Leader | Each::LeaderOnRds | Each::UnderPatroni | Each::LeaderToPatroni)
            || rows().any(|row| row.phase == self.phase && row.name == self.name && row.each == Each::Replica)
    }

    /// Id of this row's step for a node.
    pub fn id(&self, node: &str) -> String {
        let Row { phase, name, .. } = self;
        if self.is_per_node() { format!("{phase}.{name}/{node}") } else { format!("{phase}.{name}") }
    }

    /// The row with this phase and name that generates a step for the new primary, either always or if Patroni
    /// creates the seed.
    pub fn of_leader(phase: Phase, name: &str) -> Option<&'static Row> {
        let is_for_primary =
            |row: &&Row| matches!(row.each, Each::Leader | Each::LeaderByPatroni | Each::BorrowedLeader);
        rows().filter(is_for_primary).find(|row| row.phase == phase && row.name == name)
    }

    /// The row with this phase and name for these nodes.
    pub fn find(phase: Phase, name: &str, each: Each) -> Option<&'static Row> {
        rows().find(|row| row.phase == phase && row.name == name && row.each == each)
    }
}
