//! What a plan says about new nodes on the hosts of old nodes.

use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;

use super::types::{Finish, Plan, PlannedStep};

impl PlannedStep {
    /// The old member and the new node, if the step converts one into the other.
    pub fn conversion(&self) -> Option<(&Node, &Node)> {
        let Some(Kind::ConvertMember(convert)) = &self.action.kind else { return None };
        convert.member.as_ref().zip(convert.node.as_ref())
    }

    /// The node that the step works on. Every action has it in the field `node`.
    pub fn node(&self) -> Option<Node> {
        let kind = serde_json::to_value(&self.action.kind).ok()?;
        serde_json::from_value(kind.as_object()?.values().next()?["node"].clone()).ok()
    }

    /// The name of [`PlannedStep::node`].
    pub fn node_name(&self) -> Option<String> {
        self.node().map(|node| node.name)
    }
}

impl Plan {
    /// Whether old members are borrowed.
    pub fn borrows(&self) -> bool {
        self.steps.iter().any(|step| matches!(step.action.kind, Some(Kind::BorrowMember(_))))
    }

    /// Whether it has steps that releases before storage format 10 do not know.
    pub fn needs_format_10(&self) -> bool {
        self.steps
            .iter()
            .any(|step| matches!(step.action.kind, Some(Kind::TakePort(_) | Kind::EnableChecksums(_))))
    }

    /// Whether every new node is on the host of an old node.
    pub fn is_on_same_hosts(&self) -> bool {
        let number = |finish| self.steps.iter().filter(|step| step.finish == finish).count();
        number(Finish::TakePort) > 0
            && number(Finish::TakePort) == number(Finish::StopNew) + number(Finish::Convert)
    }

    /// The port of the new primary after `finish --take-port`.
    pub fn final_primary_port(&self) -> u32 {
        let primary = self.traffic_topology().map(|topology| topology.new.what.name);
        let port = self.steps.iter().find_map(|step| match &step.action.kind {
            Some(Kind::TakePort(take)) if step.node_name() == primary => Some(take.old.as_ref()?.port),
            _ => None,
        });
        port.unwrap_or_default()
    }
}
