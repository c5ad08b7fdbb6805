//! Fills in the fields of an action that need the outputs of earlier steps. The driver calls this at every
//! start of a step: the same outputs give the same action.

use std::collections::BTreeMap;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::node::ControlData;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::output::Kind as OutputKind;
use pgleap_proto::step::{Action, DatabaseSlot, Output, StoppedOutput, Subscribe};
use pgleap_proto::{Code, Diagnostic};

use super::table::{Each, Row};
use super::traffic::Side;
use super::types::{Phase, Plan, PlannedStep};

/// A step cannot start because an earlier one did not report what it needs. With a plan from this planner,
/// that is a bug in the driver or in an agent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub struct BindError {
    /// The step to start.
    pub step: String,
    /// The step that should have reported.
    pub source_step: String,
    /// What is wrong with its output.
    pub reason: String,
}

impl BindError {
    /// The error with its code and hint.
    pub fn diagnostic(&self) -> Diagnostic {
        let BindError { step, source_step, reason } = self;
        Diagnostic::new(
            Code::StepOutputMissing,
            format!("step {step} needs the output of step {source_step}: {reason}"),
        )
        .with_hint("Cancel the operation, and start it again.")
        .with_hint("If the error recurs, report it as a bug.")
    }
}

/// Returns the action of a step with everything filled in. `outputs` holds the outputs of the steps that are
/// done, by step id.
pub fn bind(
    plan: &Plan,
    step: &PlannedStep,
    outputs: &BTreeMap<String, Output>,
) -> Result<Action, BindError> {
    let sources = Sources { plan, step, outputs };
    let mut action = step.action.clone();
    match &mut action.kind {
        Some(Kind::CheckUpgrade(check)) => check.rehearsed = sources.rehearsed()?,
        Some(Kind::RecoverTo(recover)) => recover.target_lsn = sources.target_lsn()?,
        // Standbys must follow the promoted primary to its timeline. In the seed phase no particular timeline
        // is required.
        Some(Kind::StartStandby(start)) if step.phase == Phase::Convert => {
            start.timeline = sources.timeline()?
        }
        Some(Kind::StopReplica(stop)) => stop.leader = Some(sources.leader_control()?),
        Some(Kind::Relink(relink)) => relink.same_checkpoint = sources.stopped_replica()?.same_checkpoint,
        Some(Kind::VerifyRelink(verify)) => {
            verify.same_checkpoint = sources.stopped_replica()?.same_checkpoint
        }
        Some(Kind::CloneNode(clone)) if clone.only_if_unverified => clone.verified = sources.verified()?,
        // A move or a copy relinks nothing, so there is no comparison.
        Some(Kind::StartReplica(start)) if start.moved.is_none() && !plan.is_copy() => {
            start.verified = sources.verified()?
        }
        Some(Kind::FindPosition(find)) => find.slots = sources.slots()?,
        Some(Kind::Subscribe(subscribe)) => {
            subscribe.target_lsn = sources.start_lsn()?;
            subscribe.slots = sources.slots()?;
        }
        // Step `subscribe` has enabled them, possibly at a position before the target.
        Some(Kind::EnableSubscriptions(enable)) if plan.steps.iter().any(follows_early_failover) => {
            enable.slots.clear()
        }
        Some(Kind::EnableSubscriptions(enable)) => {
            enable.target_lsn = sources.start_lsn()?;
            enable.slots = sources.slots()?;
        }
        Some(Kind::EnableChecksums(enable))
            if sources.id(Phase::Upgrade, "verify_relink", Each::Replica).is_ok() =>
        {
            enable.is_replaced = !sources.verified()?
        }
        Some(Kind::TakePort(take)) => take.primary_port = plan.final_primary_port(),
        Some(Kind::CatchUp(catch_up)) => catch_up.slots = sources.slots()?,
        Some(Kind::Validate(validate)) => {
            validate.slots = sources.slots()?;
            validate.standbys =
                plan.traffic_topology().map(|all| all.standbys(Side::Old)).unwrap_or_default();
        }
        _ => {}
    }
    Ok(action)
}

fn follows_early_failover(step: &PlannedStep) -> bool {
    matches!(&step.action.kind, Some(Kind::Subscribe(Subscribe { failover: Some(failover), .. })) if failover.create)
}

fn stops_at_restore_point(step: &PlannedStep) -> bool {
    let Some(Kind::RecoverTo(recover)) = &step.action.kind else { return false };
    recover.node.as_ref().is_some_and(|node| !PgVersion(node.major).has(Feature::RecoveryTargetLsn))
}

/// Adapts an action that `finish` undoes, so that the cluster that is kept continues to be served.
pub fn for_finish(action: Action, writer: Side) -> Action {
    let mut action = action;
    match &mut action.kind {
        Some(Kind::StagePooler(stage)) => stage.stays = writer.message(),
        Some(Kind::KeepTraffic(keep)) => keep.stays = writer.message(),
        Some(Kind::ProtectFromPatroni(protect)) => protect.stays = writer.message(),
        Some(Kind::StageBalancer(stage)) => stage.weights_stay = true,
        _ => {}
    }
    action
}

struct Sources<'a> {
    plan: &'a Plan,
    step: &'a PlannedStep,
    outputs: &'a BTreeMap<String, Output>,
}

impl Sources<'_> {
    fn slots_step(&self) -> Result<String, BindError> {
        // Reverse replication has its own slots, on the new primary.
        let phase = if self.step.phase == Phase::Route { Phase::Route } else { Phase::Convert };
        self.id(phase, "create_slots", Each::Leader)
    }

    /// The slots with the positions at which they became consistent.
    fn slots(&self) -> Result<Vec<DatabaseSlot>, BindError> {
        let source = self.slots_step()?;
        let Some(OutputKind::Slots(output)) = self.output(&source)? else {
            return Err(self.error(&source, "the output has no slots"));
        };
        let requested = self.plan.step(&source).and_then(|step| match &step.action.kind {
            Some(Kind::CreateSlots(create)) => Some(&create.slots),
            _ => None,
        });
        let reported = |wanted: &DatabaseSlot| output.slots.iter().find(|slot| slot.slot == wanted.slot);
        let mut slots = Vec::new();
        for wanted in requested.into_iter().flatten() {
            match reported(wanted) {
                Some(slot) if slot.lsn > 0 && slot.database == wanted.database => slots.push(slot.clone()),
                _ => {
                    let reason = format!(
                        "the output has no LSN for slot \"{}\" in database \"{}\"",
                        wanted.slot, wanted.database
                    );
                    return Err(self.error(&source, &reason));
                }
            }
        }
        Ok(slots)
    }

    /// The highest position of all slots. A server recovered to it has everything that the slots will not
    /// send.
    fn target_lsn(&self) -> Result<u64, BindError> {
        let mut slots = self.slots()?;
        // It must not change when a database is excluded.
        if let Some(OutputKind::Slots(output)) = self.output(&self.slots_step()?)? {
            slots.clone_from(&output.slots);
        }
        Ok(slots.iter().map(|slot| slot.lsn).max().unwrap_or_default())
    }

    /// The position from which subscriptions replicate. A snapshot or a restore point is later than the slots.
    fn start_lsn(&self) -> Result<u64, BindError> {
        let name = match self.step.phase {
            Phase::Replicate if self.plan.is_snapshot() => "find_position",
            Phase::Replicate if self.plan.steps.iter().any(stops_at_restore_point) => "recover_to",
            _ => return self.target_lsn(),
        };
        let source = self.id(Phase::Convert, name, Each::Leader)?;
        match self.output(&source)? {
            Some(OutputKind::Recovered(output)) if output.lsn > 0 => Ok(output.lsn),
            _ => Err(self.error(&source, "the output has no LSN")),
        }
    }

    /// Fingerprint of the rehearsed schema. Empty: the rehearsal reported none.
    fn rehearsed(&self) -> Result<String, BindError> {
        let source = self.id(Phase::Check, "rehearse", Each::Leader)?;
        Ok(match self.outputs.get(&source).and_then(|output| output.kind.as_ref()) {
            Some(OutputKind::Rehearsed(output)) => output.fingerprint.clone(),
            _ => String::new(),
        })
    }

    fn timeline(&self) -> Result<u32, BindError> {
        let source = self.id(Phase::Convert, "recover_to", Each::Leader)?;
        match self.output(&source)? {
            Some(OutputKind::Recovered(output)) if output.timeline > 0 => Ok(output.timeline),
            _ => Err(self.error(&source, "the output has no timeline")),
        }
    }

    fn leader_control(&self) -> Result<ControlData, BindError> {
        let source = self.id(Phase::Upgrade, "stop_leader", Each::Leader)?;
        match self.output(&source)? {
            Some(OutputKind::Stopped(StoppedOutput { control: Some(control), .. })) => Ok(control.clone()),
            _ => Err(self.error(&source, "the output has no control data")),
        }
    }

    fn stopped_replica(&self) -> Result<&StoppedOutput, BindError> {
        let source = self.id(Phase::Upgrade, "stop_replica", Each::Replica)?;
        match self.output(&source)? {
            Some(OutputKind::Stopped(stopped)) => Ok(stopped),
            _ => Err(self.error(&source, "the output has no control data")),
        }
    }

    fn verified(&self) -> Result<bool, BindError> {
        let source = self.id(Phase::Upgrade, "verify_relink", Each::Replica)?;
        match self.output(&source)? {
            Some(OutputKind::Verified(verified)) => Ok(verified.equal),
            _ => Err(self.error(&source, "the output has no comparison result")),
        }
    }

    /// Finds the id of the step with this phase and name for the same node.
    fn id(&self, phase: Phase, name: &str, each: Each) -> Result<String, BindError> {
        let node = self.step.id.rsplit_once('/').map_or("", |(_, node)| node);
        let id = Row::find(phase, name, each).map(|row| row.id(node)).unwrap_or_default();
        if self.plan.step(&id).is_some() {
            return Ok(id);
        }
        Err(self.error(&format!("{phase}.{name}"), "the plan has no such step"))
    }

    fn output(&self, source: &str) -> Result<Option<&OutputKind>, BindError> {
        let output = self.outputs.get(source).ok_or_else(|| self.error(source, "there is no output yet"))?;
        Ok(output.kind.as_ref())
    }

    fn error(&self, source: &str, reason: &str) -> BindError {
        BindError { step: self.step.id.clone(), source_step: source.to_owned(), reason: reason.to_owned() }
    }
}
