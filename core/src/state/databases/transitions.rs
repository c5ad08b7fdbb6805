//! Applies the log entries that concern pending databases.

use std::sync::Arc;

use pgleap_proto::handover::NEW_DATABASES;
use pgleap_proto::states::DatabaseState::{
    Copying, Creating, Excluded, Failed, Removing, Replicated, Suspending,
};
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{DatabaseSlot, output};
use pgleap_proto::traffic::SideDatabase;
use pgleap_proto::{Code, Diagnostic};

use super::{Change, Pending, Rename, refusal};
use crate::plan::slot_of;
use crate::state::switchover::new_token;
use crate::state::transition::{EntryContext, note};
use crate::state::{Operation, Status, StepState};

/// Also issues a fencing token, which invalidates the calls for earlier states.
pub(in crate::state) fn change(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    change: &Change,
    switchovers: u64,
) -> Result<(), Diagnostic> {
    let (Change { before, after }, slot) = (change, &change.after.database.forward_slot);
    let listed = operation.plan.databases().iter().find(|one| one.forward_slot == *slot).cloned();
    if operation.traffic.databases.get(slot) != before.as_ref()
        || switchovers != operation.traffic.count
        || listed.is_some() != (before.is_none() && matches!(after.state, Suspending | Removing))
    {
        return Err(
            refusal(format!("database \"{}\" has changed meanwhile", after.name())).with_hint("Try again.")
        );
    }
    check(operation, change, listed.is_some())?;
    if let Some(listed) = &listed {
        Arc::make_mut(&mut operation.plan).remove_database(&listed.database);
        operation.traffic.positions.retain(|position| position.database != listed.database);
        update_standbys(operation);
    } else if after.state == Replicated {
        join(operation, &after.database);
    }
    let databases = &mut operation.traffic.databases;
    let former = listed.as_ref().or(before.as_ref().map(|before| &before.database));
    if let Some(former) = former.filter(|former| former.database != after.name()) {
        databases.renames.push(Rename { slot: slot.clone(), from: former.database.clone(), switchovers });
    }
    databases.renames.retain(|rename| rename.slot != *slot || after.state != Excluded);
    databases.pending.retain(|one| one.database.forward_slot != *slot);
    databases.pending.extend((!matches!(after.state, Replicated | Excluded)).then(|| after.clone()));
    if before.as_ref() != Some(after) {
        note(operation, entry, "", "database", &format!("\"{}\": {}", after.name(), after.describe()));
    }
    new_token(operation, entry);
    Ok(())
}

fn check(
    operation: &Operation,
    Change { before, after }: &Change,
    is_listed: bool,
) -> Result<(), Diagnostic> {
    let (name, listed) = (after.name(), operation.plan.databases());
    let is_running = |step| {
        !operation.may_be_late(step)
            && operation
                .steps
                .get(&step.id)
                .is_some_and(|record| matches!(record.state, StepState::Started(_)))
    };
    let is_allowed = match operation.status {
        Status::Ready => true,
        Status::Switching => {
            before.as_ref().is_some_and(|before| before.state == Removing)
                && matches!(after.state, Removing | Failed | Excluded)
        }
        _ if after.state == Removing && is_listed && operation.plan.steps.iter().any(is_running) => {
            let message = format!("cannot exclude database \"{name}\" while a step is in progress");
            return Err(
                Diagnostic::new(Code::DatabaseInUseByStep, message).with_hint("Run \"pgleap hold\" first.")
            );
        }
        _ => after.state == Removing,
    };
    if !is_allowed {
        return Err(refusal(format!("cannot change the replication of database \"{name}\" now")).with_hint(
            "Wait until the operation is ready for switchover. Until then, a database can only be excluded.",
        ));
    }
    if is_listed && listed.len() == 1 {
        return Err(refusal(format!("database \"{name}\" is the only replicated one")));
    }
    if after.state == Replicated && listed.iter().any(|one| one.database == name) {
        return Err(refusal(format!("another database named \"{name}\" is still replicated")));
    }
    Ok(())
}

fn join(operation: &mut Operation, database: &SideDatabase) {
    Arc::make_mut(&mut operation.plan).add_database(database);
    // The steps that run again after a failover take their slots from these outputs, but not their positions.
    for step in &operation.plan.steps {
        let output = operation.steps.get_mut(&step.id).and_then(|record| record.output.as_mut());
        if let Some(output::Kind::Slots(output)) =
            output.and_then(|output| Arc::make_mut(output).kind.as_mut())
        {
            let lsn = output.slots.iter().map(|slot| slot.lsn).max().unwrap_or_default();
            let added = DatabaseSlot { lsn, ..slot_of(database, step.phase) };
            output.slots.retain(|slot| slot.slot != added.slot);
            output.slots.push(added);
        }
    }
    update_standbys(operation);
}

/// The agents of the primaries update their records themselves.
fn update_standbys(operation: &mut Operation) {
    operation.traffic.databases.has_changed = true;
    for step in &operation.plan.steps {
        if matches!(&step.action.kind, Some(Kind::KeepTraffic(keep)) if !keep.leader)
            && let Some(record) = operation.steps.get_mut(&step.id)
        {
            record.state = StepState::Pending;
        }
    }
}

/// Cancels the copies in progress. The first attempt waits until they are removed.
pub(in crate::state) fn before_switchover(
    operation: &mut Operation,
    accepted: &[String],
) -> Result<(), Diagnostic> {
    let databases = &mut operation.traffic.databases;
    databases.suspension().map_or(Ok(()), Err)?;
    for one in databases.pending.iter_mut().filter(|one| matches!(one.state, Creating | Copying)) {
        if !accepted.iter().any(|name| name == NEW_DATABASES) {
            return Err(refusal(format!("database \"{}\" is still being copied", one.name()))
                .with_hint(format!("Wait for it, or pass \"--accept {NEW_DATABASES}\"."))
                .with_accept([NEW_DATABASES]));
        }
        (one.state, one.error) = (Removing, None);
    }
    Ok(())
}

/// Nothing verifies the continuity of pending databases, so they are copied again.
pub(in crate::state) fn after_failover(operation: &mut Operation) {
    for Pending { state, .. } in &mut operation.traffic.databases.pending {
        if !matches!(state, Removing | Failed) {
            *state = Creating;
        }
    }
}
