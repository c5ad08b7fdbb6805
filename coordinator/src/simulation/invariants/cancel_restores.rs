//! After `cancel` the old cluster is as it was before: no step has left anything, the old cluster takes
//! writes and holds every row, and poolers point to it. After `finish` the same holds for the write owner,
//! and everything that only two sides need is gone. Abandoned hosts are not checked.

use crate::simulation::world::{Cluster, Effect};
use pgleap_core::plan::Finish;
use pgleap_core::state::{Operation, Side, Status};

/// Checked when the log ends an operation.
pub(in crate::simulation) fn check(operation: &Operation, cluster: &Cluster) -> Result<(), String> {
    let id = &operation.id;
    let cancelled = operation.status == Status::Cancelled;
    let writer = if cancelled { Side::Old } else { operation.traffic.writer };
    let (state, other) = match writer {
        Side::Old => (&cluster.old, &cluster.new),
        Side::New => (&cluster.new, &cluster.old),
    };
    if !state.open || other.open {
        return Err(format!("{id} has ended, but the {writer} side is {state:?}, the other {other:?}"));
    }
    if state.row_count != cluster.rows {
        return Err(format!(
            "{id} has ended, but the {writer} side has {} of {} rows",
            state.row_count, cluster.rows
        ));
    }
    let misrouted = |pooler: &crate::simulation::world::PoolerState| pooler.paused || pooler.to != writer;
    if let Some((name, pooler)) = cluster.poolers.iter().find(|(_, pooler)| misrouted(pooler)) {
        return Err(format!("{id} has ended, but {name} is {pooler:?}"));
    }
    for step in &operation.plan.steps {
        let undone = cancelled
            || step.finish == Finish::TakeBack
            || step.finish == Finish::TakeBackWhenLeading && writer == Side::New;
        let effect = cluster.effect(id, &step.id);
        if undone && effect != Effect::Absent && !operation.abandoned.contains(&step.host) {
            return Err(format!("{id} has ended, but {effect:?} of step {} is left", step.id));
        }
    }
    Ok(())
}
