//! Monitors the new primary's server while steps rely on it, and starts it again after a retry. A step on
//! another host would only see that nothing arrives, and wait for minutes.

use std::time::Duration;

use pgleap_proto::agent::{Failed, FencingToken, Finished, InspectRequest, Outage, finished};
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::{Code, Diagnostic};

use super::step::StepTask;
use pgleap_core::plan::{Phase, PlannedStep};
use pgleap_core::state::{Operation, StepState, Verb};

/// Also the timeout of one poll.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

impl StepTask {
    /// Resolves when the server that the step relies on is down.
    pub(super) async fn until_outage(&self) -> Failed {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Some((_, outage)) = self.outage().await {
                return failure(outage);
            }
        }
    }

    /// Replaces an error with the outage that caused it.
    pub(super) async fn with_cause(&self, finished: Finished) -> Finished {
        let symptom = match &finished.outcome {
            Some(finished::Outcome::Failed(failed)) => &failed.message,
            Some(finished::Outcome::Blocked(blocked)) => &blocked.reason,
            Some(finished::Outcome::Done(_)) | None => return finished,
        };
        let Some((_, mut outage)) = self.outage().await else { return finished };
        outage.evidence.push(format!("first symptom: {symptom}"));
        Finished { outcome: Some(finished::Outcome::Failed(failure(outage))) }
    }

    /// If the operation was retried and the server has ended, repeats the step that started it, under this step's
    /// fencing token. Returns why that failed.
    pub(super) async fn start_server_again(&self, token: &FencingToken) -> Option<Failed> {
        self.context.known()?.events.iter().find(|event| event.kind == "retry")?;
        // Steps that run in parallel start it once, and continue when it is up.
        let turn = self
            .context
            .agents
            .turn(&format!("start of the new primary of {}", self.context.known()?.plan.cluster));
        let _turn = turn.lock().await;
        let (step, _) = self.outage().await.filter(|(_, outage)| outage.stopped)?;
        let starter = StepTask { step, ..self.clone() };
        let (finished, _) = starter.follow(starter.reach().await, token).await?;
        self.context.live.left(&self.context.operation, &starter.step.id);
        match finished.outcome? {
            finished::Outcome::Failed(failed) => Some(failed),
            finished::Outcome::Done(_) | finished::Outcome::Blocked(_) => None,
        }
    }

    /// What is wrong with the server, and the step that started it. None: nothing, or it is unknown.
    async fn outage(&self) -> Option<(PlannedStep, Outage)> {
        let (step, node) = {
            let operation = self.context.known().filter(|_| self.verb == Verb::Do)?;
            starter(&operation, self.step.phase).map(|(step, node)| (step.clone(), node.clone()))?
        };
        let request = InspectRequest { outage_of: Some(node), ..InspectRequest::default() };
        let ask = async {
            let mut client = self.context.agents.client(&step.host, &step.agent).await.ok()?;
            client.inspect(request).await.ok()?.into_inner().outage
        };
        let outage = tokio::time::timeout(POLL_INTERVAL, ask).await.ok()??;
        Some((step, outage))
    }
}

fn failure(outage: Outage) -> Failed {
    let error = outage.diagnostic.unwrap_or_else(|| Diagnostic::new(Code::ServerOutage, outage.message));
    Failed::new(error, outage.evidence)
}

/// The step that has started the new primary's server for this phase, and that server. None: it need not run,
/// Patroni runs it, its cluster has failed over, or writes may have moved, so that a repeated start would fence it.
fn starter(operation: &Operation, phase: Phase) -> Option<(&PlannedStep, &Node)> {
    let steps = &operation.plan.steps;
    let handed_over = steps.iter().any(|step| matches!(step.action.kind, Some(Kind::HandOver(_))));
    // The primary's step comes before those of its standbys.
    let (step, node) = steps.iter().find_map(|step| match (phase, step.action.kind.as_ref()?) {
        (Phase::Seed, Kind::StartStandby(start)) => Some((step, &start.node)),
        (Phase::Convert, Kind::RecoverTo(recover)) => Some((step, &recover.node)),
        (Phase::Upgrade | Phase::Replicate, Kind::StartLeader(start)) if !handed_over => {
            Some((step, &start.node))
        }
        _ => None,
    })?;
    let started = operation.steps.get(&step.id)?.state == StepState::Done;
    let unmoved = operation.traffic.count == 0 && operation.traffic.switchover.is_none();
    let topology = operation.plan.traffic_topology();
    let is_primary =
        topology.is_none_or(|topology| node.as_ref().is_some_and(|node| node.name == topology.new.what.name));
    (started && unmoved && is_primary && operation.is_upgrading()).then_some((step, node.as_ref()?))
}
