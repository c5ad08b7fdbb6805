//! Decides on changes, from the list of the write owner's databases. The list must be newer than the operation's state.

use jiff::Timestamp;
use pgleap_common::glob;
use pgleap_proto::Diagnostic;
use pgleap_proto::agent::ListedDatabase;
use pgleap_proto::states::DatabaseState::{
    self, Copying, Creating, Excluded, Failed, Removing, Resuming, Suspended, Suspending,
};
use pgleap_proto::traffic::SideDatabase;

use super::{Change, Pending, refusal};
use crate::state::{Operation, Side};

/// What an operator wants for a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// Start or resume its replication.
    Replicate,
    /// Leave it alone until this time.
    Suspend(Timestamp),
    /// End its replication.
    Exclude,
}

/// The next change that follows from a dropped or renamed database, or from the time.
pub fn observed_change(operation: &Operation, found: &[ListedDatabase], now: Timestamp) -> Option<Change> {
    let of_listed =
        operation.plan.databases().iter().find_map(|listed| match locate(operation, listed, found) {
            Some(actual) if actual.name == listed.database => None,
            Some(_) => Some(leave(operation, listed, found, Suspending, Some(now))),
            None => Some(leave(operation, listed, found, Removing, None)),
        });
    let of_pending = |one: &Pending| match (found.iter().find(|actual| actual.oid == one.oid), one.state) {
        (_, Removing) => None,
        (None, Failed) => Some(one.to(Excluded, None)),
        (None, _) => Some(one.to(Removing, None)),
        (Some(actual), state) if actual.name != one.name() => Some(named(one.to(state, None), &actual.name)),
        (_, Suspended) if one.until <= Some(now) => Some(one.to(Resuming, None)),
        _ => None,
    };
    operation.traffic.databases.pending.iter().find_map(of_pending).or(of_listed)
}

/// The databases whose copy could start automatically. One is copied at a time.
pub fn candidates(operation: &Operation, found: &[ListedDatabase]) -> Vec<Change> {
    let databases = &operation.traffic.databases;
    if databases.pending.iter().any(|one| matches!(one.state, Creating | Copying)) {
        return Vec::new();
    }
    let is_wanted = |actual: &&ListedDatabase| {
        actual.is_ordinary && !databases.excluded.iter().any(|pattern| glob::matches(pattern, &actual.name))
    };
    let start = |actual: &ListedDatabase| {
        requested_change(operation, found, &actual.name, Request::Replicate).ok()?
    };
    found.iter().filter(is_wanted).filter_map(start).filter(|change| change.after.state == Creating).collect()
}

/// The change for an operator's request. `None`: nothing has to change.
pub fn requested_change(
    operation: &Operation,
    found: &[ListedDatabase],
    name: &str,
    request: Request,
) -> Result<Option<Change>, Diagnostic> {
    let refuse = |why: &str| Err(refusal(format!("database \"{name}\" {why}")));
    let actual = found.iter().find(|actual| actual.name == name);
    let listed = operation.plan.databases().iter().find(|listed| match actual {
        Some(_) => locate(operation, listed, found) == actual,
        None => listed.database == name,
    });
    let mut pending = operation.traffic.databases.pending.iter();
    let pending = pending.find(|one| actual.map_or(one.name() == name, |actual| actual.oid == one.oid));
    let change = match (request, actual, listed, pending) {
        (Request::Replicate, Some(_), Some(_), _) => return Ok(None),
        (Request::Suspend(_), ..) if name == "postgres" => return refuse("is needed by pgleap's agents"),
        (Request::Exclude, ..) | (Request::Replicate, _, _, None)
            if ["postgres", "template0", "template1"].contains(&name) =>
        {
            return refuse("belongs to each cluster, and cannot be replaced");
        }
        (Request::Exclude, _, Some(listed), _) => {
            return Ok(Some(leave(operation, listed, found, Removing, None)));
        }
        (Request::Exclude, _, _, Some(one)) => {
            one.to(if one.state == Failed { Excluded } else { Removing }, None)
        }
        (Request::Exclude, ..) => return Ok(None),
        (_, None, ..) => {
            return refuse(&format!("does not exist on the {} cluster", operation.traffic.writer));
        }
        (Request::Suspend(until), _, Some(listed), _) => {
            leave(operation, listed, found, Suspending, Some(until))
        }
        (Request::Suspend(until), _, _, Some(one))
            if matches!(one.state, Suspending | Suspended | Resuming) =>
        {
            let mut change = one.to(Suspending, None);
            change.after.until = Some(until);
            change
        }
        (Request::Suspend(_), ..) => {
            let hint = "To keep pgleap away from it, run \"pgleap database exclude\".";
            return refuse("is not replicated yet").map_err(|error| error.with_hint(hint));
        }
        (Request::Replicate, _, _, Some(one)) => match one.state {
            Suspending | Suspended | Resuming => one.to(Resuming, None),
            Removing | Failed => one.to(Creating, None),
            _ => return Ok(None),
        },
        (Request::Replicate, Some(ListedDatabase { oid, .. }), ..) => {
            let database = operation.plan.new_database(name, *oid);
            Change {
                before: None,
                after: Pending { database, oid: *oid, state: Creating, until: None, error: None },
            }
        }
    };
    Ok(Some(named(change, name)))
}

/// Finds a database of the plan by its slot, which survives a rename, or else by its name.
fn locate<'a>(
    operation: &Operation,
    listed: &SideDatabase,
    found: &'a [ListedDatabase],
) -> Option<&'a ListedDatabase> {
    let slot =
        if operation.traffic.writer == Side::Old { &listed.forward_slot } else { &listed.reverse_slot };
    let by_name = || found.iter().find(|actual| actual.name == listed.database);
    found.iter().find(|actual| actual.slots.contains(slot)).or_else(by_name)
}

fn leave(
    operation: &Operation,
    listed: &SideDatabase,
    found: &[ListedDatabase],
    state: DatabaseState,
    until: Option<Timestamp>,
) -> Change {
    // Until the first switchover, a slot's name ends with the write owner's OID.
    let planned =
        || listed.forward_slot.rsplit('_').next()?.parse().ok().filter(|_| operation.traffic.count == 0);
    let oid = locate(operation, listed, found).map(|actual| actual.oid).or_else(planned).unwrap_or_default();
    Change { before: None, after: Pending { database: listed.clone(), oid, state, until, error: None } }
}

fn named(mut change: Change, name: &str) -> Change {
    name.clone_into(&mut change.after.database.database);
    change
}
