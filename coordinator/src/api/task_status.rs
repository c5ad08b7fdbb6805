//! Adds the agents' background tasks to the status, and a problem for those that keep failing.

use std::collections::BTreeMap;

use pgleap_core::state::{Operation, Status};
use pgleap_proto::agent::TaskState;
use pgleap_proto::fleet::{FollowerProblem, OperationStatus};
use pgleap_proto::{Code, Diagnostic};

use crate::driver::TrafficNow;

/// Comes after the other problems, which may be the cause.
pub(super) fn add(status: &mut OperationStatus, operation: &Operation, now: &TrafficNow) {
    if !(operation.is_upgrading() || operation.is_taking_ports()) || operation.status == Status::Switching {
        return;
    }
    status.tasks = now.tasks.to_vec();
    let is_ready = operation.status == Status::Ready;
    // Steps stop servers on purpose, and report those that they need.
    let is_outage =
        |one: &FollowerProblem| matches!(one.code.parse(), Ok(Code::StateUnknown | Code::AgentTooOld));
    let has_outage = !is_ready || status.problems.iter().any(is_outage);
    let is_down = |task: &TaskState| matches!(now.nodes.get(&task.subject), Some(Ok(node)) if !node.running);
    let waits_for_update =
        |task: &TaskState| task.last_error.as_ref().is_some_and(|error| error.is(Code::AgentTooOld));
    let is_consequence =
        |task: &TaskState| has_outage && (task.is_transient || is_down(task) || waits_for_update(task));
    let found = problems(now.tasks.iter().filter(|task| !is_consequence(task)));
    if let Some(first) = found.iter().find(|one| one.needs_attention) {
        if is_ready && !status.needs_attention {
            status.reason.clone_from(&first.message);
            status.diagnostic =
                Some(Diagnostic { code: first.code.clone(), ..Diagnostic::unspecified(&first.message) });
            status.evidence =
                first.evidence.iter().cloned().chain([format!("hint: {}", first.cure)]).collect();
            status.suggest(super::next::after_fixing(&status.cluster));
        }
        status.needs_attention = true;
    }
    status.problems.extend(found);
}

/// The tasks of a host that have the same error share a problem. A task with a code of its own is shown earlier.
fn problems<'a>(tasks: impl Iterator<Item = &'a TaskState>) -> Vec<FollowerProblem> {
    let mut groups = BTreeMap::<_, (&TaskState, &Diagnostic, Vec<&str>)>::new();
    for task in tasks.filter(|task| {
        task.needs_attention
            || task.failures > 1 && !task.is_transient && task.code.parse() != Ok(Code::TaskFailing)
    }) {
        let Some(error) = &task.last_error else { continue };
        let key = (&task.host, &task.code, &error.message, task.needs_attention);
        groups.entry(key).or_insert((task, error, Vec::new())).2.push(&task.name);
    }
    let problem = |(task, error, mut names): (&TaskState, &Diagnostic, Vec<&str>)| {
        names.sort_unstable();
        names.dedup();
        let subject = names.join(", ");
        FollowerProblem {
            kind: if task.needs_attention { "task" } else { "hazard" }.to_owned(),
            code: task.code.clone(),
            message: format!(
                "background work on host {} is failing ({subject}): {}",
                task.host, error.message
            ),
            evidence: error.detail.lines().map(str::to_owned).collect(),
            cure: format!(
                "{} The agent keeps trying.",
                if error.hint.is_empty() { "Fix the cause." } else { &error.hint }
            ),
            needs_attention: task.needs_attention,
            subject,
            since: task.failing_since.clone(),
            ..FollowerProblem::default()
        }
    };
    groups.into_values().map(problem).collect()
}
