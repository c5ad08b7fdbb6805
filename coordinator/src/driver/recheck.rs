//! Runs the checks that a phase relies on once more, before its first step. A copy takes hours, in which applications
//! deploy and packages are replaced.

use pgleap_proto::agent::{Failed, InspectRequest, NodeQuery};
use pgleap_proto::node::Node;
use pgleap_proto::{Code, Diagnostic};

use super::step::StepTask;
use pgleap_core::check::owners::Owners;
use pgleap_core::check::{queries, ready, run_some};
use pgleap_core::fleet::{self, ClusterSpec};
use pgleap_core::plan::Phase;
use pgleap_core::state::{StepState, Verb};

impl StepTask {
    /// Why the step may not start. None: it may. Unreachable hosts are no reason: their steps wait for them.
    pub(super) async fn recheck(&self) -> Option<Failed> {
        let phase = self.step.phase;
        if phase.repeated_checks().is_empty() || !self.begins_its_phase() {
            return None;
        }
        let _permit = self.context.agents.turn_to_inspect().await;
        let cluster = self.declaration()?;
        let requests = queries(&cluster).into_iter().map(|(host, request)| (host, narrowed(request, phase)));
        let requests = requests.filter(|(_, request)| !request.nodes.is_empty()).collect();
        let facts = self.context.agents.facts_by(&cluster, requests).await;
        let unready =
            ready(&run_some(&cluster, &facts, &Owners::default(), phase.repeated_checks()), true).err()?;
        let message = format!("the check before phase {phase} found {} since the start", unready.what);
        let hint = format!("Follow the hint of each finding, then run \"pgleap retry {}\".", cluster.name);
        Some(Failed::new(Diagnostic::new(Code::RecheckFailed, message).with_hint(hint), unready.lines))
    }

    /// Whether the step is the first of its phase, and no agent works on it.
    fn begins_its_phase(&self) -> bool {
        let Some(operation) =
            self.context.known().filter(|known| self.verb == Verb::Do && !known.has_adopted())
        else {
            return false;
        };
        let first = operation.plan.steps.iter().find(|step| step.phase == self.step.phase);
        let state = operation.steps.get(&self.step.id).map(|record| &record.state);
        first.is_some_and(|first| first.id == self.step.id)
            && matches!(state, Some(StepState::Pending | StepState::Failed { .. }))
    }

    fn declaration(&self) -> Option<ClusterSpec> {
        let state = self.context.raft.latest().state;
        let spec = fleet::parse_cached(&state.fleet.as_ref()?.toml).ok()?;
        spec.cluster(&self.context.known()?.plan.cluster).cloned()
    }
}

/// The part of a request that these checks need. After the conversion, new objects in the old primary's
/// databases do not reach `pg_upgrade`.
fn narrowed(request: InspectRequest, phase: Phase) -> InspectRequest {
    let nodes = request.nodes.into_iter().map(|query| NodeQuery {
        node: query.node.map(|node| Node { patroni: None, ..node }),
        expect_absent: query.expect_absent,
        without_contents: phase != Phase::Convert,
        ..NodeQuery::default()
    });
    InspectRequest { nodes: nodes.collect(), ..InspectRequest::default() }
}
