//! Which notifications are due. An *event* has an index in the log; a *condition* lasts for a while.

use jiff::{SignedDuration, Timestamp};
use pgleap_common::tls::EXPIRY_WARNING_PERIOD;
use pgleap_proto::Code;
use pgleap_proto::fleet::StatusReply;
use pgleap_proto::states::OperationState;
use serde::Serialize;

use pgleap_core::codes::with_code;
use pgleap_core::format::labelled;
use pgleap_core::state::{Sent, State};

/// Older events are not notified.
const MAX_EVENT_AGE: SignedDuration = SignedDuration::from_hours(24);
/// The prefix of the id of an expiring certificate. Only its holder sees that condition, so other Raft leaders
/// must not treat it as resolved.
pub(super) const CERTIFICATE: &str = "certificate/";

/// The body of a notification. Evidence is left out: it has lines of logs and statements.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Notification {
    /// The same in every attempt.
    pub id: String,
    pub event: &'static str,
    pub fleet: String,
    pub cluster: String,
    pub operation: String,
    pub rehearsal: bool,
    pub at: Timestamp,
    /// For `pgleap explain`. Empty: nothing is wrong.
    pub code: String,
    /// The human-readable text.
    pub text: String,
    /// The next command to type, if the operator has to act.
    pub next: String,
    /// The event's place in the log. None: it is a condition.
    #[serde(skip)]
    pub index: Option<u64>,
}

/// Moves the index past those of the first events that have been sent.
pub(super) fn advance(sent: &mut Sent, due: &[Notification]) {
    for (id, index) in due.iter().filter_map(|one| Some((&one.id, one.index?))) {
        if index > sent.index && !sent.conditions.remove(id) {
            return;
        }
        sent.index = sent.index.max(index);
    }
}

/// The events after an index, in their order.
pub(super) fn events(fleet: &str, state: &State, after: u64, now: Timestamp) -> Vec<Notification> {
    let mut due = Vec::new();
    for operation in state.operations.values() {
        let recent = operation
            .events
            .iter()
            .rev()
            .take_while(|one| one.index > after && now.duration_since(one.at) < MAX_EVENT_AGE);
        for one in recent {
            let event = match one.kind.as_str() {
                "waiting" => "gate-reached",
                "switched" => "switched",
                "switchover-undone" => "taken-back",
                // One entry cancels all queued operations of a rollout, and they have touched nothing.
                "cancelled" if !operation.plan.steps.is_empty() => "cancelled",
                "finished" => "finished",
                _ => continue,
            };
            let code = operation.events.code(one);
            due.push(Notification {
                id: format!("{}/{}", operation.id, one.index),
                event,
                fleet: fleet.to_owned(),
                cluster: operation.plan.cluster.clone(),
                operation: operation.id.clone(),
                rehearsal: operation.rehearsal,
                at: one.at,
                text: format!(
                    "{}: {}: {}",
                    labelled(&operation.plan.cluster, operation.rehearsal),
                    title(event),
                    with_code(&one.message, &code)
                ),
                code,
                next: String::new(),
                index: Some(one.index),
            });
        }
    }
    due.sort_by_key(|one| one.index);
    due
}

/// How the text of a notification names its event.
fn title(event: &str) -> &str {
    match event {
        "gate-reached" => "ready",
        "taken-back" => "switchover aborted",
        "disk-in-danger" => "low disk space",
        "needs-attention" => "needs attention",
        other => other,
    }
}

/// The current conditions.
pub(super) fn conditions(
    fleet: &str,
    state: &State,
    status: &StatusReply,
    now: Timestamp,
) -> Vec<Notification> {
    let plain = Notification { fleet: fleet.to_owned(), at: now, ..Notification::default() };
    let mut conditions = Vec::new();
    for operation in &status.operations {
        let mut add = |event, which: &str, message: &str, code: &str| {
            let id = format!("{}/{which}", operation.operation);
            if conditions.iter().all(|known: &Notification| known.id != id) {
                conditions.push(Notification {
                    id,
                    event,
                    cluster: operation.cluster.clone(),
                    operation: operation.operation.clone(),
                    rehearsal: operation.rehearsal,
                    text: format!(
                        "{}: {}: {}",
                        labelled(&operation.cluster, operation.rehearsal),
                        title(event),
                        with_code(message, code)
                    ),
                    code: code.to_owned(),
                    next: operation.next.clone(),
                    ..plain.clone()
                });
            }
        };
        let known = state.operations.get(&operation.operation).filter(|known| operation.is(known.state()));
        if let Some(known) = known.filter(|_| operation.is(OperationState::Stopped)) {
            add(
                "stopped",
                &format!("stopped-{}", known.status_since.as_millisecond()),
                &operation.reason,
                &operation.code,
            );
        }
        let level = operation.wal.as_ref().and_then(|wal| wal.kept.as_ref()).map_or("", |kept| &kept.level);
        for problem in &operation.problems {
            match problem.kind.as_str() {
                "disk" => add("disk-in-danger", &format!("disk-{level}"), &problem.message, &problem.code),
                "slots-released" => add("disk-in-danger", &problem.kind, &problem.message, &problem.code),
                kind if problem.needs_attention => {
                    add("needs-attention", kind, &problem.message, &problem.code)
                }
                _ => {}
            }
        }
    }
    if let Some(own) = &status.coordinator
        && let Ok(ends) = own.certificate_ends.parse::<Timestamp>()
        && ends < now + EXPIRY_WARNING_PERIOD
    {
        let text = format!(
            "the certificate of coordinator {} expires at {ends}; renew it, and those issued with it",
            own.member
        );
        let (id, next) = (format!("{CERTIFICATE}{}", ends.as_second()), "pgleap pki issue".to_owned());
        let code = Code::CoordinatorCertificateExpires.to_string();
        conditions.push(Notification {
            id,
            event: "certificate-ending",
            text: with_code(&text, &code),
            code,
            next,
            ..plain
        });
    }
    conditions
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::{CoordinatorStatus, FollowerProblem, OperationStatus};

    use super::*;

    #[test]
    fn each_kind_of_problem_is_one_condition() {
        let problem = |kind: &str, needs_attention| FollowerProblem {
            kind: kind.into(),
            needs_attention,
            ..Default::default()
        };
        let problems = vec![
            problem("conflicts", true),
            problem("conflicts", true),
            problem("apply-slow", false),
            problem("disk", true),
        ];
        let status = StatusReply {
            operations: vec![OperationStatus { problems, ..Default::default() }],
            coordinator: Some(CoordinatorStatus {
                certificate_ends: "2027-01-20T00:00:00Z".into(),
                ..Default::default()
            }),
            summary: None,
        };
        let at = |now: &str| -> Vec<&str> {
            conditions("f", &State::default(), &status, now.parse().unwrap())
                .iter()
                .map(|one| one.event)
                .collect()
        };
        assert_eq!(at("2027-01-01T00:00:00Z"), ["needs-attention", "disk-in-danger"]);
        assert_eq!(at("2027-01-10T00:00:00Z"), ["needs-attention", "disk-in-danger", "certificate-ending"]);
    }
}
