//! No switchover is decided without continuity: replication has resumed since the latest failover, and the rows
//! that it skipped, or that the publisher lost, are repaired.

use crate::simulation::failovers::Replication;

/// Checked when the log accepts a decision, unless the failover came after the target had caught up in that attempt.
///
/// No coordinator can rule out such a failover, and it has the same effect as one just after the decision: the
/// source is fenced, and the target has every acknowledged row. A promoted standby that lacks some is never opened
/// (`switchover_positions`), so the source keeps them. [`super::nothing_lost`] still checks every later write.
pub(in crate::simulation) fn check(replication: &Replication) -> Result<(), String> {
    if replication.interrupted_at.is_some() || replication.differs {
        return Err(format!("replication has not recovered from a failover: {replication:?}"));
    }
    Ok(())
}
