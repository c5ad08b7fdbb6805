//! What a plan says about new nodes on the hosts of old nodes.

use pgleap_proto::node::{Node, Patroni};
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, StagePooler, TakePort};
use pgleap_proto::traffic::Pooler;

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

    /// Whether an old and a new node may be on one host.
    pub fn may_have_neighbors(&self) -> bool {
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

    /// The poolers that belong to an old member.
    pub fn member_poolers(&self) -> impl Iterator<Item = &Pooler> {
        self.steps.iter().filter_map(|step| match &step.action.kind {
            Some(Kind::StagePooler(stage)) => {
                stage.pooler.as_ref().filter(|pooler| pooler.member().is_some())
            }
            _ => None,
        })
    }

    /// Whether `finish --take-port` moves the new nodes to the old Patroni's service.
    pub fn takes_service(&self) -> bool {
        self.steps.iter().any(|step| step.finish == Finish::TakeService)
    }

    /// Whether `finish --take-port` stops the old Patroni, and moves its REST ports and the members' poolers.
    pub fn replaces_members(&self) -> bool {
        self.takes_service() || self.member_poolers().next().is_some()
    }

    /// The action that gives the port of this old node to the new node beside it, with the old node's poolers.
    pub fn successor(&self, old: &str) -> Option<TakePort> {
        let take = self.steps.iter().find_map(|step| match &step.action.kind {
            Some(Kind::TakePort(take))
                if step.finish == Finish::TakePort && take.old.as_ref()?.name == old =>
            {
                Some(take)
            }
            _ => None,
        });
        Some(TakePort { poolers: self.poolers_of(old), ..take?.clone() })
    }

    fn poolers_of(&self, old: &str) -> Vec<Pooler> {
        self.member_poolers()
            .filter(|pooler| pooler.member().is_some_and(|(_, node)| node.name == old))
            .cloned()
            .collect()
    }

    /// The addresses of the members that move to the old Patroni's service.
    fn moving_members(&self) -> Vec<Patroni> {
        let members = self.steps.iter().find_map(|step| match &step.action.kind {
            Some(Kind::TakePort(take)) if !take.old_members.is_empty() => Some(take.old_members.clone()),
            _ => None,
        });
        members.unwrap_or_default()
    }

    /// The action that takes the place of a step's own when the new members replace the old ones.
    pub fn replacing(&self, step: &PlannedStep, action: &Action) -> Option<Action> {
        let kind = match action.kind.clone()? {
            Kind::StagePooler(stage) => Kind::StagePooler(StagePooler { keeps_original: true, ..stage }),
            Kind::TakePort(TakePort { old, primary_port, .. }) if step.finish == Finish::TakePort => {
                let mut take = self.successor(&old.as_ref()?.name)?;
                let (own, old) = (take.node.as_mut()?.patroni.as_mut()?, old?.patroni?);
                own.rest = old.rest;
                if self.takes_service() {
                    own.scope = old.scope;
                }
                Kind::TakePort(TakePort { primary_port, ..take })
            }
            Kind::TakePort(take) if take.rest_port => Kind::TakePort(TakePort {
                poolers: self.poolers_of(&take.old.as_ref()?.name),
                old_members: self.moving_members(),
                ..take
            }),
            Kind::ConvertMember(mut convert) => {
                // The new leader has an old member's REST port by then.
                let scope = convert.new_members.first()?.scope.clone();
                let moved = |old: &Patroni| Patroni { scope: scope.clone(), ..old.clone() };
                convert.new_members.extend(convert.old_members.iter().map(moved));
                convert.pauses_old = true;
                Kind::ConvertMember(convert)
            }
            _ if step.finish == Finish::StopOld => {
                let old = step.node()?;
                let alone = TakePort {
                    poolers: self.poolers_of(&old.name),
                    old: Some(old.clone()),
                    ..TakePort::default()
                };
                Kind::TakePort(TakePort {
                    rest_port: true,
                    old_members: self.moving_members(),
                    ..self.successor(&old.name).unwrap_or(alone)
                })
            }
            _ => return None,
        };
        Some(Action { kind: Some(kind) })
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
