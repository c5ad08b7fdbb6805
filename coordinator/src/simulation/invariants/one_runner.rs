//! At most one run of a step, or of its undo, is in progress at a time. A step runs only when its dependencies
//! are complete, and is undone only when no dependent step has an effect left. Only one step is undone at a
//! time.

use crate::simulation::world::{Cluster, Effect};
use pgleap_core::state::Verb;

/// Checked when a step starts.
pub(in crate::simulation) fn check(
    cluster: &Cluster,
    operation: &str,
    step: &str,
    verb: Verb,
) -> Result<(), String> {
    let key = (operation.to_owned(), step.to_owned());
    if let Some(other) = cluster.running.get(&key) {
        return Err(format!("{operation} {step}: {verb:?} begins while {other:?} runs"));
    }
    let Some(plan) = cluster.plans.get(operation) else {
        return Err(format!("{operation} has no plan"));
    };
    let planned = plan.step(step).ok_or_else(|| format!("{operation} has no step {step}"))?;
    let concurrent = |verb: Verb| {
        cluster.running.iter().filter(move |((of, _), other)| of == operation && **other == verb)
    };
    match verb {
        Verb::Do => {
            let open = planned.after.iter().find(|id| cluster.effect(operation, id) != Effect::Complete);
            if let Some(open) = open {
                return Err(format!("{operation} {step} runs before its dependency {open} is complete"));
            }
        }
        Verb::Undo => {
            let mut later = plan.steps.iter().filter(|other| other.after.iter().any(|id| id == step));
            let left = later.find(|other| {
                // Steps that `finish` keeps stay even if it undoes steps before them. And nothing is undone
                // on a lost host.
                let lost = cluster.lost.as_ref() == Some(&other.host);
                !lost
                    && other.finish == planned.finish
                    && cluster.effect(operation, &other.id) != Effect::Absent
            });
            if let Some(left) = left {
                return Err(format!("{operation} {step} is undone before its dependent {}", left.id));
            }
            if let Some(((_, other), _)) = concurrent(Verb::Undo).next() {
                return Err(format!("{operation} {step} is undone concurrently with {other}"));
            }
        }
    }
    Ok(())
}
