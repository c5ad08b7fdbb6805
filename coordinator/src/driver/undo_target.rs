//! Chooses the node on which a step is undone. Publications, markers and subscriptions are in the catalogs, so
//! they are undone on the current primary of their cluster. After a failover that is not the node of the plan,
//! which may be gone or, as a standby, refuses. Slots belong to one server and are undone there. Slots of
//! which standbys keep copies are undone on the current primary, too.

use futures::future::join_all;
use pgleap_proto::agent::LogLine;
use pgleap_proto::node::Node;
use pgleap_proto::step::CreateSlots;
use pgleap_proto::step::action::Kind;
use pgleap_proto::traffic::{ObserveReply, ObserveRequest};

use super::step::StepTask;
use pgleap_core::plan::{OnHost, Phase, PlannedStep, Side, catalogs};
use pgleap_core::state::Verb;

/// The primary. None: there is none, or more than one.
fn leader<'n>(observations: &[(&'n OnHost<Node>, Option<ObserveReply>)]) -> Option<&'n OnHost<Node>> {
    let leads = |reply: &ObserveReply| reply.running && !reply.in_recovery;
    let mut leading =
        observations.iter().filter(|(_, reply)| reply.as_ref().is_some_and(leads)).map(|(at, _)| *at);
    leading.next().filter(|_| leading.next().is_none())
}

impl StepTask {
    /// Returns the step as it has to be undone: on the node of the plan, unless another node is the primary.
    pub(super) async fn undo_target(&self, planned: &PlannedStep) -> PlannedStep {
        let mut step = planned.clone();
        let Some(at) = self.leads_instead(&step).await else { return step };
        let line = format!(
            "undoing on node \"{}\" of host \"{}\", the primary since a failover, instead of on host \"{}\"",
            at.what.name, at.host, step.host
        );
        tracing::warn!(operation = self.context.operation, step = step.id, "{line}");
        self.context.live.line(
            &self.context.operation,
            &self.step.id,
            LogLine { source: "pgleap".into(), line },
        );
        if let Some(node) = catalogs(&mut step.action) {
            *node = at.what;
        }
        (step.host, step.agent) = (at.host, at.agent);
        step
    }

    /// Returns the step for a second node, if slots have to be undone there, too: a promoted node owns the
    /// copies of the slots that it had as a standby.
    pub(super) async fn second_undo_target(&self, planned: &PlannedStep) -> Option<PlannedStep> {
        let Some(Kind::CreateSlots(create)) = &planned.action.kind else { return None };
        if self.verb != Verb::Undo || !create.failover {
            return None;
        }
        let at =
            self.leader_instead(if planned.phase == Phase::Route { Side::New } else { Side::Old }).await?;
        let mut step = planned.clone();
        step.action.kind = Some(Kind::CreateSlots(CreateSlots { node: Some(at.what), ..create.clone() }));
        (step.host, step.agent) = (at.host, at.agent);
        Some(step)
    }

    /// The primary of the cluster that the step's node belongs to, if it is not the plan's primary.
    async fn leads_instead(&self, step: &PlannedStep) -> Option<OnHost<Node>> {
        let side = self.context.known()?.plan.side_of_catalogs(&step.action)?;
        self.leader_instead(side).await
    }

    /// The primary of `side`, if it is not the plan's primary.
    async fn leader_instead(&self, side: Side) -> Option<OnHost<Node>> {
        let operation = self.context.known()?;
        let topology = operation.plan.traffic_topology()?;
        let planned = topology.leader(side);
        let abandoned = operation.abandoned.contains(&planned.host);
        if !abandoned && leader(&[(planned, self.observed(planned).await)]).is_some() {
            return None;
        }
        let others =
            topology.nodes.iter().filter(|(of, at)| *of == side && at.what.name != planned.what.name);
        let observations = join_all(others.map(async |(_, at)| (at, self.observed(at).await))).await;
        leader(&observations).cloned()
    }

    async fn observed(&self, at: &OnHost<Node>) -> Option<ObserveReply> {
        let (operation, node) = (self.context.operation.clone(), Some(at.what.clone()));
        let request = ObserveRequest { operation, node, ..ObserveRequest::default() };
        self.context.handshake().observe(at, request).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn primary_is_found_only_if_there_is_exactly_one() {
        let node = |name: &str| OnHost {
            host: name.into(),
            agent: String::new(),
            what: Node { name: name.into(), ..Node::default() },
        };
        let (a, b) = (node("a"), node("b"));
        let observed =
            |running, in_recovery| Some(ObserveReply { running, in_recovery, ..ObserveReply::default() });
        assert_eq!(leader(&[(&a, observed(true, true)), (&b, observed(true, false))]), Some(&b));
        assert_eq!(leader(&[(&a, observed(true, false)), (&b, observed(true, false))]), None, "two");
        assert_eq!(leader(&[(&a, observed(false, false)), (&b, None)]), None, "no primary");
    }
}
