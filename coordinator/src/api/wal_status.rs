//! Adds the disk usage of the operation's replication slots to the status.

use pgleap_proto::fleet::{OperationStatus, WalStatus};
use pgleap_proto::traffic::KeptWal;
use pgleap_proto::{Code, Diagnostic};

use crate::driver::TrafficNow;
use pgleap_core::state::{Operation, Status as Lifecycle};
use pgleap_core::wal_health::{next, problems, retained_for, urgency};

/// Adds the figures of the node that is nearest to a full disk, and its problems. If the operation is ready for
/// switchover, the first problem becomes the reason for which it waits, unless there is one already.
pub(super) fn add(status: &mut OperationStatus, operation: &Operation, now: &TrafficNow) {
    let Some(guard) = operation.plan.guard.as_ref().filter(|_| operation.is_upgrading()) else { return };
    let (cluster, writer) = (&operation.plan.cluster, operation.traffic.writer);
    let has_problem = |kept: &KeptWal| !problems(cluster, writer, guard, kept).is_empty();
    // The idle slots of the subscriber normally retain next to nothing.
    let nodes = now
        .wal
        .values()
        .filter(|kept| !kept.closed || kept.released.is_some() || (kept.subscriber && has_problem(kept)));
    let Some(kept) = nodes.max_by_key(|kept| (has_problem(kept), urgency(kept))) else { return };
    let found = problems(cluster, writer, guard, kept);
    if let Some(first) = found.first() {
        if operation.status == Lifecycle::Ready && !status.needs_attention {
            status.reason.clone_from(&first.message);
            let (code, message) = (first.code.clone(), first.message.clone());
            status.diagnostic = Some(Diagnostic { code, message, ..Diagnostic::default() });
            status.evidence = vec![format!("hint: {}", first.cure)];
        }
        status.needs_attention = true;
    }
    if let Some(released) = &kept.released
        && matches!(operation.status, Lifecycle::Stopped(_))
    {
        status.suggest(next(cluster, writer, released));
        // Their hints promise that replication resumes, which it can only if the publisher has kept its slots.
        let consequences = [Code::ApplyFailed, Code::ReplicationGap].map(|code| code.to_string());
        status.problems.retain(|problem| released.subscriber || !consequences.contains(&problem.code));
    }
    status.problems.extend(found);
    status.wal = Some(WalStatus {
        kept_for: retained_for(writer, kept).to_string(),
        kept: Some(kept.clone()),
        age_seconds: None,
    });
}
