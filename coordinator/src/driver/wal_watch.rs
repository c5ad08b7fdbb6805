//! From the first slot on: polls how much WAL the operation's slots retain on their nodes, for the status.
//! Stops the operation if an agent has dropped slots to protect its disk.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::Code;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{KeptWal, ObserveRequest, ReleasedSlots};
use tokio::time::Instant;

use super::freshness::Fact;
use super::task::TaskContext;
use pgleap_core::plan::{OnHost, Side};
use pgleap_core::state::{Command, Operation, Outcome, Status, StepState, Verb};
use pgleap_core::wal_health;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The first and the longest wait while the log has no room.
const PROPOSE_RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(5));

/// The watch over one operation.
pub(super) struct WalTask {
    pub(super) context: TaskContext,
}

/// The nodes that have slots of this operation, each once.
pub(crate) fn guarded_nodes(operation: &Operation) -> Vec<OnHost<Node>> {
    let mut nodes: BTreeMap<String, OnHost<Node>> = BTreeMap::new();
    for step in &operation.plan.steps {
        let record = operation.steps.get(&step.id);
        let made =
            record.is_some_and(|record| record.touched_at.is_some() && record.state != StepState::Undone);
        if let Some(at) = operation.plan.guarded_node(step).filter(|_| made) {
            nodes.insert(at.what.name.clone(), at);
        }
    }
    nodes.into_values().collect()
}

impl WalTask {
    /// Runs until the driver aborts it, because the operation has ended or is being cancelled.
    pub(super) async fn run(self) {
        let id = &self.context.operation;
        while self.context.leads() {
            let Some(operation) = self.context.known() else { return };
            let mut retained = BTreeMap::new();
            // Concurrently, so that unreachable agents do not make the figures of the others stale.
            let nodes = guarded_nodes(&operation);
            let reports = join_all(nodes.iter().map(|at| self.poll(&operation, at))).await;
            for (at, report) in nodes.into_iter().zip(reports) {
                if let Some(kept) = report {
                    retained.insert(at.what.name, kept);
                }
            }
            let released = retained.values().find_map(|kept| Some((kept.clone(), kept.released.clone()?)));
            self.context.live.traffic(id, |now| now.wal = retained);
            if let Some((kept, released)) = released {
                self.stop(&kept, &released).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn poll(&self, operation: &Operation, at: &OnHost<Node>) -> Option<KeptWal> {
        // Once every step is done, another task polls every node once a second.
        let known = self.context.live.traffic_now(&operation.id).nodes.remove(&at.what.name);
        if let Some(known) = known.filter(|_| operation.status == Status::Ready) {
            return known.ok()?.wal;
        }
        let request = ObserveRequest {
            operation: operation.id.clone(),
            node: Some(at.what.clone()),
            ..ObserveRequest::default()
        };
        let reply = self.context.handshake().observe(at, request).await;
        let reply = reply.ok_or_else(|| "the agent did not respond".to_owned());
        self.context
            .live
            .traffic(&operation.id, |now| now.record_fact(Fact::Wal, &at.what.name, &reply, Instant::now()));
        reply.ok()?.wal
    }

    /// Stops the operation if it is running or ready for switchover. During a switchover the attempt ends first.
    async fn stop(&self, kept: &KeptWal, released: &ReleasedSlots) {
        let Some(known) = self.context.known() else { return };
        let writer = known.traffic.writer;
        let reason = wal_health::slots_released(&known.plan.cluster, writer, kept, released).into();
        let evidence = vec![format!("slots: {}", released.slots.join(", "))];
        let operation = known.id.clone();
        let command = match &known.status {
            // Then `finish` has to be possible, as after a failover.
            Status::Ready => {
                Command::Disturbed { operation, reason, evidence, failover: writer == Side::New }
            }
            // The agent continues with the step. Its result comes too late to matter.
            Status::Running => {
                let mut running = known.steps.iter().filter_map(|(step, record)| match &record.state {
                    StepState::Started(run) if run.verb == Verb::Do => Some((step, run.attempt)),
                    _ => None,
                });
                let Some((step, attempt)) = running.next() else { return };
                let (step, outcome) = (step.clone(), Outcome::Failed { message: reason, evidence });
                Command::StepFinished { operation, step, attempt, outcome, agent: None }
            }
            // The local writes that held the slots back have usually stopped it already.
            Status::Stopped(stop) if released.subscriber && !stop.reason.is(Code::SlotsReleased) => {
                Command::SlotsReleased { operation, reason }
            }
            _ => return,
        };
        // The log rejects this if the operation has moved on. The next poll then finds it as it is.
        drop(self.context.propose(command, PROPOSE_RETRY_DELAY).await);
    }
}

#[cfg(test)]
#[path = "wal_watch_tests.rs"]
mod tests;
