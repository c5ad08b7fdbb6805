//! Hosts that are permanently lost. pgleap undoes no step on such a host, and a switchover does not wait for
//! it. The exception is steps that left something in the catalogs of the remaining cluster: they are undone
//! on its current primary.

use std::collections::BTreeSet;

use pgleap_proto::{Code, Diagnostic};

use super::Reply;
use super::operation::{Operation, Status, Stop};
use super::rejection::Rejection;
use super::switchover::{rejected, topology};
use super::traffic::{Side, Stage};
use super::transition::{EntryContext, enter, note};
use crate::plan::{Phase, PlannedStep};

impl Operation {
    /// The cluster that remains in the end, as far as that is decided.
    fn stays(&self) -> Side {
        if self.traffic.finish.is_some() { self.traffic.writer } else { Side::Old }
    }

    /// Whether the operation continues after a failover without this step, because its host is abandoned.
    pub(super) fn skips(&self, step: &PlannedStep) -> bool {
        self.traffic.adopted.is_some() && self.abandoned.contains(&step.host)
    }

    /// Whether a started step is not undone, because its host is abandoned.
    pub fn is_abandoned(&self, step: &PlannedStep) -> bool {
        // A node can be lost while another one on its host runs.
        let is_lost_node = || {
            !self.abandoned.is_empty()
                && self.plan.may_have_neighbors()
                && step
                    .node_name()
                    .is_some_and(|name| self.abandoned.contains(&format!("{}/{name}", step.host)))
        };
        (self.abandoned.contains(&step.host) || is_lost_node())
            && self.plan.side_of_catalogs(&step.action).is_none_or(|side| side != self.stays())
    }
}

/// The steps still to undo and, if the operation is being finished, those that stop the servers of the
/// retired cluster.
fn open(operation: &Operation) -> impl Iterator<Item = &str> {
    let finishing = operation.traffic.finish.is_some();
    operation.touched().map(|(id, _)| id).chain(operation.to_retire().filter(move |_| finishing))
}

/// Abandons a host of an operation that is being cancelled or finished: no further step is undone there. A
/// stopped operation continues.
pub(super) fn abandon(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    host: &str,
) -> Result<Reply, Rejection> {
    let id = operation.id.clone();
    let left = abandon_steps(operation, host)?;
    note(operation, entry, "", "abandoned", &format!("host {host}; not undone there: {left}"));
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

/// Abandons a host while both clusters exist. A switchover that cannot complete continues without the host;
/// the driver checks whether to revert its decision. Outside a switchover only hosts of poolers and balancers
/// can be abandoned, because a switchover is possible without those. After a failover they may also have a standby.
pub(super) fn abandon_in_service(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    host: &str,
) -> Result<Reply, Rejection> {
    let id = operation.id.clone();
    let topology = topology(operation)?;
    let leads = |side: Side| topology.leader(side).host == host;
    let serves = topology.poolers.iter().any(|at| at.host == host)
        || topology.balancers.iter().any(|at| at.host == host);
    let stage = operation.traffic.switchover.as_ref().map(|switchover| switchover.stage);
    let mut setup = operation.plan.steps.iter().filter(|step| step.host == host && step.phase < Phase::Route);
    let is_dispensable = operation.traffic.adopted.is_some() && setup.all(|step| operation.is_done(step));
    match stage {
        None if is_dispensable && serves && !leads(Side::Old) && !leads(Side::New) => {}
        None if topology.nodes.iter().any(|(_, at)| at.host == host) => {
            let why = Diagnostic::new(Code::HostStillNeeded, format!("host \"{host}\" has one of its nodes"))
                .with_hint("The host can be abandoned once the operation is being cancelled or finished.");
            return Err(rejected(operation, why));
        }
        Some(Stage::Waiting | Stage::Trying) => {
            let why = Diagnostic::new(
                Code::AbandonDuringAttempt,
                "cannot abandon a host before the switchover is decided",
            )
            .with_detail("An attempt ends automatically.")
            .with_hint("To abort the switchover, run \"pgleap cancel\" between two attempts.");
            return Err(rejected(operation, why));
        }
        _ if !serves && !leads(Side::Old) && !leads(Side::New) => {
            let why = Diagnostic::new(Code::NothingToAbandon, format!("nothing waits for host \"{host}\""));
            return Err(rejected(operation, why));
        }
        _ => {}
    }
    let left = abandon_steps(operation, host)?;
    let message = format!("host {host} is no longer waited for; not undone there: {left}");
    note(operation, entry, "", "abandoned", &message);
    Ok(Reply::Operation { id })
}

/// Marks the host as abandoned: no further step is undone there. Returns a list of what remains on the host.
fn abandon_steps(operation: &mut Operation, host: &str) -> Result<String, Rejection> {
    let before: BTreeSet<String> = open(operation).map(str::to_owned).collect();
    let inserted = operation.abandoned.insert(host.to_owned());
    let after: BTreeSet<&str> = open(operation).collect();
    let left =
        operation.plan.steps.iter().filter(|s| before.contains(&s.id) && !after.contains(s.id.as_str()));
    let left: Vec<&PlannedStep> = left.collect();
    if left.is_empty() {
        if inserted {
            operation.abandoned.remove(host);
        }
        let why = format!("there is nothing to undo on host \"{host}\"");
        return Err(rejected(operation, Diagnostic::new(Code::NothingToAbandon, why)));
    }
    let left = left.iter().filter_map(|step| match &step.undo {
        _ if step.finish.ends().is_some() => Some(format!("{} (its server is not stopped)", step.id)),
        undo => Some(format!("{} ({})", step.id, undo.as_ref()?)),
    });
    let left: Vec<String> = left.collect();
    Ok(if left.is_empty() { "nothing".to_owned() } else { left.join("; ") })
}
