//! Adds to the status the hosts whose agents are of another release.

use pgleap_core::state::{Operation, Status};
use pgleap_proto::fleet::suggestion::Subcommand;
use pgleap_proto::fleet::{FollowerProblem, OperationStatus};
use pgleap_proto::{Code, Next};

use crate::driver::Mismatches;

/// Adds a problem for each host, in every state of an active operation; the playbook `upgrade` reads their code. They
/// replace the problems about unknown facts, which they explain.
pub(super) fn add(status: &mut OperationStatus, operation: &Operation, mismatches: Mismatches) {
    let Some(first) = mismatches.values().next().filter(|_| operation.is_active()) else { return };
    status.problems.retain(|problem| problem.code.parse() != Ok(Code::StateUnknown));
    if operation.status == Status::Ready {
        // A problem that the other agents report remains the reason.
        if status.diagnostic.as_ref().is_none_or(|error| error.is(Code::StateUnknown)) {
            status.reason.clone_from(&first.message);
            status.diagnostic = Some(first.clone());
            status.evidence = vec![first.detail.clone(), format!("hint: {}", first.hint)];
        }
        status.needs_attention = true;
        status.suggest(
            Next::run(Subcommand::Status, &operation.plan.cluster).remark("after updating those hosts"),
        );
    }
    let needs_attention = status.needs_attention;
    status.problems.extend(mismatches.into_iter().map(|(host, error)| FollowerProblem {
        kind: "unknown".to_owned(),
        code: error.code,
        subject: host,
        message: error.message,
        cure: error.hint,
        needs_attention,
        ..FollowerProblem::default()
    }));
}
