//! Polls the background tasks of an operation's agents, and moves their events into the log.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use pgleap_core::state::audit::shortened;
use pgleap_core::state::{Command, Operation, Readiness, Status};
use pgleap_proto::agent::{AgentEvent, TaskState, TasksRequest};
use pgleap_proto::step::KeepTraffic;
use pgleap_proto::step::action::Kind;
use pgleap_proto::traffic::Side;
use tokio::time::{sleep, timeout};

use super::offers;
use super::task::TaskContext;

const POLL_INTERVAL: Duration = Duration::from_secs(3);
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// The limits of one log entry.
const MAX_EVENTS: usize = 50;
const MAX_EVENT_BYTES: usize = 1000;

/// Runs until the driver aborts it.
pub(super) async fn run(context: TaskContext) {
    // By host and address of the agent, the events that it may forget.
    let mut agents = BTreeMap::<(String, String), Vec<i64>>::new();
    let mut reported = BTreeMap::<String, Vec<TaskState>>::new();
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(operation) = context.known().filter(|_| context.leads()) else { return };
        // Clients may be waiting for the log.
        if operation.status == Status::Switching {
            continue;
        }
        let has_tasks = |kind: &Kind| matches!(kind, Kind::KeepTraffic(_) | Kind::StageBalancer(_));
        for step in
            operation.plan.steps.iter().filter(|step| step.action.kind.as_ref().is_some_and(has_tasks))
        {
            agents.entry((step.host.clone(), step.agent.clone())).or_default();
        }
        agents.retain(|(host, _), _| !operation.abandoned.contains(host));
        if is_early(&operation, begins_replication) {
            for offered in offers::of_traffic(&operation) {
                // The tasks that need it report a failure.
                let _ = context.handshake().offer(&operation.id, &offered).await;
            }
        }
        let mut polls = Vec::new();
        for (agent, recorded) in &mut agents {
            polls.push(timeout(RPC_TIMEOUT, poll(&context, &operation, agent, recorded)));
        }
        // A failing task stays visible while its agent does not respond, which the status reports too.
        let replies = join_all(polls).await;
        for ((host, _), reply) in agents.keys().zip(replies) {
            if let Ok(Some(tasks)) = reply {
                reported.insert(host.clone(), tasks);
            }
        }
        reported.retain(|host, _| !operation.abandoned.contains(host));
        let tasks = reported.values().flatten().cloned().collect();
        context.live.traffic(&operation.id, |now| now.tasks = tasks);
    }
}

async fn poll(
    context: &TaskContext,
    operation: &Operation,
    (host, address): &(String, String),
    recorded: &mut Vec<i64>,
) -> Option<Vec<TaskState>> {
    // An agent that has had no step yet has no tasks.
    context.raft.latest().state.agents.get(host)?;
    let request = TasksRequest {
        operation: operation.id.clone(),
        early: early(operation, host),
        recorded: recorded.clone(),
    };
    let reply = match context.agents.tasks(host, address).await.ok()?.report(request).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => {
            context.handshake().again(host, address, &status).await;
            return None;
        }
    };
    recorded.clear();
    let short =
        |event: AgentEvent| AgentEvent { message: shortened(event.message, MAX_EVENT_BYTES), ..event };
    let events = Vec::from_iter(reply.events.into_iter().take(MAX_EVENTS).map(short));
    let times = Vec::from_iter(events.iter().map(|event| event.at_us));
    let command = Command::AgentActed { operation: operation.id.clone(), host: host.clone(), events };
    if !times.is_empty() && context.raft.propose(&context.by, None, command).await.is_ok() {
        *recorded = times;
    }
    Some(reply.tasks)
}

/// Whether such a step has started, and the operation has not been ready yet.
fn is_early(operation: &Operation, is_wanted: fn(&Kind) -> bool) -> bool {
    let mut wanted =
        operation.plan.steps.iter().filter(|step| step.action.kind.as_ref().is_some_and(is_wanted));
    operation.readiness() == Readiness::NotYet
        && wanted.any(|step| operation.steps.get(&step.id).is_some_and(|record| record.touched_at.is_some()))
}

fn begins_replication(kind: &Kind) -> bool {
    matches!(kind, Kind::EnableSubscriptions(_))
}

/// The host's primaries whose tasks are due before they have a record.
fn early(operation: &Operation, host: &str) -> Vec<KeepTraffic> {
    // A logical copy looks after its subscriber itself.
    let is_due = |side| {
        is_early(operation, begins_replication)
            || side == Side::Old && is_early(operation, |kind| matches!(kind, Kind::CopyRows(_)))
    };
    let own = operation.plan.steps.iter().filter(|step| step.host == host);
    own.filter_map(|step| match &step.action.kind {
        Some(Kind::KeepTraffic(keep)) if keep.leader && is_due(keep.side()) => Some(keep.clone()),
        _ => None,
    })
    .collect()
}
