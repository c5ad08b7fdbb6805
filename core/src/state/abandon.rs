//! PURE: hosts that never come back. pgleap undoes no step on such a host, and a switchover does not wait for
//! it. One kind of step is undone all the same: those that left something in the catalogs of the side that
//! stays. They are undone on that side's present leader.

use std::collections::BTreeSet;

use super::Reply;
use super::operation::{Operation, Status, Stop};
use super::rejection::Rejection;
use super::switchover::refused;
use super::traffic::{Side, Stage};
use super::transition::{EntryContext, enter, note};
use crate::plan::PlannedStep;

impl Operation {
    /// The side that is left in the end, as far as that is decided.
    fn stays(&self) -> Side {
        if self.traffic.finish.is_some() { self.traffic.writer } else { Side::Old }
    }

    /// Whether a started step is left as it is, because its host never comes back.
    pub(super) fn is_abandoned(&self, step: &PlannedStep) -> bool {
        self.abandoned.contains(&step.host)
            && self.plan.side_of_catalogs(&step.action).is_none_or(|side| side != self.stays())
    }
}

/// The steps still to undo and, if the operation is being finished, those that stop the servers of the side
/// that goes away.
fn open(operation: &Operation) -> impl Iterator<Item = &str> {
    let finishing = operation.traffic.finish.is_some();
    operation.touched().map(|(id, _)| id).chain(operation.to_retire().filter(move |_| finishing))
}

/// Gives up a host of an operation that is being cancelled or finished: no further step is undone there. A
/// stopped operation continues.
pub(super) fn abandon(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    host: &str,
) -> Result<Reply, Rejection> {
    let id = operation.id.clone();
    let left = give_up_steps(operation, host)?;
    note(operation, entry, "", "abandoned", &format!("host {host}; not taken back there: {left}"));
    let next = match &operation.status {
        Status::Stopped(Stop { finishing: true, .. }) => Some(Status::Finishing),
        Status::Stopped(_) => Some(Status::Cancelling),
        _ => None,
    };
    if let Some(next) = next {
        enter(operation, entry, next);
    }
    Ok(Reply::Operation { id })
}

/// Gives up a host while both sides exist. A switchover that cannot end continues without the host; the
/// driver checks whether to revert a decision for it. At the gate only hosts of poolers and balancers can be
/// given up, because writes can be moved without those, but not without a node.
pub(super) fn give_up(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    host: &str,
) -> Result<Reply, Rejection> {
    let id = operation.id.clone();
    let Some(topology) = operation.plan.traffic_topology() else {
        return Err(refused(operation, "its plan was made by an older pgleap, which could not move traffic"));
    };
    let leads = |side: Side| topology.leader(side).host == host;
    let serves = topology.poolers.iter().any(|at| at.host == host)
        || topology.balancers.iter().any(|at| at.host == host);
    let stage = operation.traffic.switchover.as_ref().map(|switchover| switchover.stage);
    match stage {
        None if topology.nodes.iter().any(|(_, at)| at.host == host) => {
            let why = format!(
                "host {host} has a node of it, and can be abandoned once the operation is being cancelled or finished"
            );
            return Err(refused(operation, &why));
        }
        Some(Stage::Waiting | Stage::Trying) => {
            let why = "the switchover is not decided, and a try ends by itself; `pgleap cancel` between two tries gives it up";
            return Err(refused(operation, why));
        }
        _ if !serves && !leads(Side::Old) && !leads(Side::New) => {
            return Err(refused(operation, &format!("nothing waits for host {host}")));
        }
        _ => {}
    }
    let left = give_up_steps(operation, host)?;
    let message = format!("host {host}; it is not waited for any more; not taken back there: {left}");
    note(operation, entry, "", "abandoned", &message);
    Ok(Reply::Operation { id })
}

/// Marks the host as given up: no further step is undone there. Returns a text that lists what stays on the
/// host.
fn give_up_steps(operation: &mut Operation, host: &str) -> Result<String, Rejection> {
    let before: BTreeSet<String> = open(operation).map(str::to_owned).collect();
    let news = operation.abandoned.insert(host.to_owned());
    let after: BTreeSet<&str> = open(operation).collect();
    let left =
        operation.plan.steps.iter().filter(|s| before.contains(&s.id) && !after.contains(s.id.as_str()));
    let left: Vec<&PlannedStep> = left.collect();
    if left.is_empty() {
        if news {
            operation.abandoned.remove(host);
        }
        return Err(refused(operation, &format!("there is nothing to be taken back on host {host}")));
    }
    let left = left.iter().filter_map(|step| match &step.undo {
        _ if step.finish.ends().is_some() => Some(format!("{} (its server is not stopped)", step.id)),
        undo => Some(format!("{} ({})", step.id, undo.as_ref()?)),
    });
    let left: Vec<String> = left.collect();
    Ok(if left.is_empty() { "nothing".to_owned() } else { left.join("; ") })
}
