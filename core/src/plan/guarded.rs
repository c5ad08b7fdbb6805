//! The steps that involve slots whose WAL retention the agents guard.

use pgleap_proto::node::Node;
use pgleap_proto::step::Action;
use pgleap_proto::step::action::Kind;
use pgleap_proto::traffic::WalGuard;

use super::traffic::{OnHost, Side};
use super::types::{Plan, PlannedStep};

impl Plan {
    /// The guard's limits, for steps that create slots on a node or must precede them. `None` if the step
    /// needs none or the plan has no guard.
    pub fn guard_of(&self, action: &Action) -> Option<WalGuard> {
        let guard = self.guard.as_ref()?;
        let needs = match &action.kind {
            Some(Kind::Publish(_) | Kind::CreateSlots(_) | Kind::KeepTraffic(_)) => true,
            Some(Kind::CreatePhysicalSlot(create)) => self.is_old(create.node.as_ref()),
            Some(Kind::CloneNode(clone)) => clone.neighbor.is_some(),
            _ => false,
        };
        needs.then(|| guard.message())
    }

    /// The node on which the step creates guarded slots.
    pub fn guarded_node(&self, step: &PlannedStep) -> Option<OnHost<Node>> {
        self.guard.as_ref()?;
        let node = match &step.action.kind {
            Some(Kind::CreateSlots(create)) => create.node.clone()?,
            Some(Kind::CreatePhysicalSlot(create)) if self.is_old(create.node.as_ref()) => {
                create.node.clone()?
            }
            _ => return None,
        };
        Some(OnHost { host: step.host.clone(), agent: step.agent.clone(), what: node })
    }

    /// Whether this is a node of the old cluster. The physical slots of new nodes belong to the new cluster,
    /// whose standbys keep using them.
    fn is_old(&self, node: Option<&Node>) -> bool {
        let name = node.map(|node| node.name.as_str());
        self.steps.iter().any(|step| match &step.action.kind {
            Some(Kind::KeepTraffic(keep)) if keep.side == Side::Old.message() => {
                name.is_some() && keep.node.as_ref().map(|node| node.name.as_str()) == name
            }
            _ => false,
        })
    }
}
