//! A plan in the form that the command line shows.

use pgleap_proto::fleet::{PlanReply, PlanStep};

use super::types::{Plan, PlannedStep};

/// The reply to `pgleap plan`: the steps up to the switchover, without those of `finish --decommission`.
pub fn present(plan: &Plan) -> PlanReply {
    PlanReply {
        cluster: plan.cluster.clone(),
        old_major: plan.old_major,
        new_major: plan.new_major,
        stages: Vec::new(),
        is_copy: plan.is_copy(),
        steps: plan
            .steps
            .iter()
            .filter(|step| step.finish.ends().is_none() || step.conversion().is_some())
            .map(step)
            .collect(),
    }
}

fn step(step: &PlannedStep) -> PlanStep {
    PlanStep {
        id: step.id.clone(),
        phase: step.phase.to_string(),
        host: step.host.clone(),
        title: step.title.clone(),
        commands: step.commands.clone(),
        // Every step can be undone: clients write to the old cluster until the switchover, and `cancel`
        // undoes all steps. If `undo` is empty, the step leaves nothing to undo.
        undoable: true,
        undo: step.undo.clone().unwrap_or_default(),
        waits_for: step.waits_for.clone().unwrap_or_default(),
        after: step.after.clone(),
    }
}
