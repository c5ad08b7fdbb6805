//! `switch-reads`, `switchover`, `reverse` and `finish`. A switchover is proposed only if it has no blockers.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{join, try_join};
use pgleap_common::pg_version::PgVersion;
use pgleap_common::tls::Peer;
use pgleap_core::state::audit::{CONSENT, DRY_RUN, Note};
use pgleap_proto::fleet::{
    FinishReply, FinishRequest, SwitchReadsReply, SwitchReadsRequest, SwitchoverReply, SwitchoverRequest,
    TrySwitchoverReply, TrySwitchoverRequest,
};
use pgleap_proto::{Code, Diagnostic};
use tokio::time::Instant;
use tonic::Status;

use super::blockers::{Source, refusal, validate_accept};
use super::dependents::DEPENDENTS;
use super::error::{UNCHANGED, find, internal, invalid, operation_of, precondition, refused};
use super::propose::Target;
use super::{Api, deletions};
use crate::driver::{DryRun, dry_run};
use pgleap_core::codes::{Occasion, shown};
use pgleap_core::plan::{Side, TrafficTopology};
use pgleap_core::state::{Command, Operation, Status as Lifecycle};

/// Longest time for aborting a dry run.
const ABORT_TIMEOUT: Duration = Duration::from_secs(20);

/// The blockers are checked again if prewarming has taken this much longer.
const MAX_CHECK_AGE: Duration = Duration::from_secs(5);

impl Api {
    pub(super) async fn move_reads(
        &self,
        peer: &Peer,
        request: SwitchReadsRequest,
    ) -> Result<SwitchReadsReply, Status> {
        let SwitchReadsRequest { name, percent, request_id, prewarm_seconds, accept_partial_transactions } =
            request;
        let percent = u8::try_from(percent).unwrap_or(u8::MAX);
        let (state, mut notes) = (self.raft.read().await.map_err(refused)?.state, Vec::new());
        // The log gives the reason for any other request that it refuses.
        if let Ok(found) = find(&state, &name)
            && found.status == Lifecycle::Ready
            && !found.rehearsal
            && percent <= 100
            && percent != found.traffic.reads
            && let Some(topology) =
                found.plan.traffic_topology().filter(|topology| !topology.balancers.is_empty())
        {
            let to = if percent > found.traffic.reads { Side::New } else { Side::Old };
            // Reads return to the write owner at once, because that may be urgent.
            if to != found.traffic.writer {
                if found.plan.has_streams() && !accept_partial_transactions {
                    let error = Diagnostic::new(
                        Code::ConfirmationRequired,
                        "cannot move reads to the subscriber without confirmation",
                    );
                    return Err(precondition(error.with_detail("It may apply changes in several streams, so readers can see parts of a transaction.").with_hint("Use --yes to confirm.")));
                }
                if found.plan.has_streams() {
                    let detail = "switch-reads --yes: readers may see parts of a transaction";
                    self.record(peer, Note::new(CONSENT, &found.plan.cluster, &found.id, detail)).await?;
                }
                notes = self.prewarm(found, &topology, to, prewarm_seconds).await;
            }
        }
        let operation = self
            .propose_for(peer, Target::Operation(&name), &request_id, |operation| Command::SetReads {
                operation,
                percent,
            })
            .await?;
        Ok(SwitchReadsReply { operation, notes })
    }

    pub(super) async fn switch_writes(
        &self,
        peer: &Peer,
        request: SwitchoverRequest,
    ) -> Result<SwitchoverReply, Status> {
        let to = target_side(request.to)?;
        let SwitchoverRequest { name, accept, request_id, prewarm_seconds, .. } = request;
        validate_accept(&accept).map_err(invalid)?;
        let state = self.raft.read().await.map_err(refused)?.state;
        let mut notes = Vec::new();
        // The request is repeated after it succeeded: return the same reply without calling the agents.
        if let Some(reply) = state.requests.get(&request_id) {
            return Ok(SwitchoverReply { operation: operation_of(reply.clone(), &request_id)?, notes });
        }
        let found = find(&state, &name)?;
        // If the log would refuse the request anyway, skip the checks and let the log give its reason.
        if found.traffic.writer != to
            && !found.rehearsal
            && found.status == Lifecycle::Ready
            && let Some(topology) = found.plan.traffic_topology()
            && ![&topology.old, &topology.new].iter().any(|at| found.abandoned.contains(&at.host))
        {
            // Without the boxes, a debug build overflows its stack.
            let check = async || {
                // The operation may change during a long prewarming.
                let state = self.raft.read().await.map_err(refused)?.state;
                let found = find(&state, &found.id)?;
                let topology = found.plan.traffic_topology().unwrap_or_else(|| topology.clone());
                let blockers = Box::pin(self.blockers(found, &topology, Source::Agents(&accept))).await;
                refusal(&found.plan.cluster, to, &blockers, &accept)
                    .map_or_else(|| Ok(Instant::now()), |error| Err(precondition(error)))
            };
            let prepare = Box::pin(join(
                self.unmoved(&topology, to),
                self.prewarm(found, &topology, to, prewarm_seconds),
            ));
            let (checked, (unmoved, cold)) = try_join(check(), prepare.map(Ok)).await?;
            if checked.elapsed() > MAX_CHECK_AGE {
                check().await?;
            }
            notes = [unmoved, cold].concat();
        }
        let accepted = accept.clone();
        let operation =
            self.propose_for(peer, Target::Operation(&name), &request_id, |operation| {
                Command::BeginSwitchover { operation, to, accepted }
            })
            .await?;
        Ok(SwitchoverReply { operation, notes })
    }

    /// Runs a switchover up to the pause, and aborts it.
    pub(super) async fn try_switch_writes(
        &self,
        peer: &Peer,
        request: TrySwitchoverRequest,
    ) -> Result<TrySwitchoverReply, Status> {
        let to = target_side(request.to)?;
        validate_accept(&request.accept).map_err(invalid)?;
        let state = self.raft.read().await.map_err(refused)?.state;
        let found = find(&state, &request.name)?.clone();
        let topology =
            found.plan.traffic_topology().filter(|_| found.traffic.writer != to).ok_or_else(|| {
                let error = Diagnostic::new(
                    Code::AlreadySwitched,
                    format!("the {to} cluster already accepts writes"),
                );
                precondition(error.with_detail(UNCHANGED))
            })?;
        let last = found.traffic.last.as_ref().filter(|last| last.decided);
        let mut reply = TrySwitchoverReply {
            operation: found.id.clone(),
            course: course(&topology, &found, to),
            measured_ms: last.and_then(|last| last.pause_us).map(|us| us as f64 / 1000.0),
            hold_ms: found.plan.traffic.hold_ms,
            ..TrySwitchoverReply::default()
        };
        if found.status == Lifecycle::Ready {
            let blockers = self.blockers(&found, &topology, Source::Agents(&request.accept)).await;
            if let Some(error) = refusal(&found.plan.cluster, to, &blockers, &request.accept) {
                if !request.list_blockers {
                    return Err(precondition(error));
                }
                (reply.reason, reply.code) = (error.to_string(), error.code.clone());
                return Ok(TrySwitchoverReply { diagnostic: Some(error), blockers, ..reply });
            }
        }
        let cluster = found.plan.cluster.clone();
        let parts = (self.raft.clone(), self.agents.clone(), self.live.clone());
        // The dry run has to abort what it prepared, even if the caller disconnects.
        let task =
            tokio::spawn(async move { dry_run(parts, &found, to, &request.accept, ABORT_TIMEOUT).await });
        let DryRun { reason, evidence, in_the_way, notes, expected } =
            task.await.map_err(internal)?.map_err(refused)?;
        reply.reason = reason.as_ref().map(Diagnostic::to_string).unwrap_or_default();
        (reply.diagnostic, reply.evidence, reply.in_the_way, reply.notes) =
            (reason, evidence, in_the_way, notes);
        reply.notes.extend(self.unmoved(&topology, to).await);
        reply.code = shown(Occasion::Attempt, &reply.diagnostic());
        reply.expected_ms = expected.iter().map(|part| part.us as f64 / 1000.0).reduce(|sum, ms| sum + ms);
        reply.expected_parts = expected;
        let result = match reply.expected_ms {
            _ if !reply.reason.is_empty() => format!("failed with {}", reply.code),
            Some(ms) => format!("expected pause {ms:.0} ms"),
            None => "succeeded".to_owned(),
        };
        self.record(
            peer,
            Note::new(DRY_RUN, &cluster, &reply.operation, format!("to the {to} cluster: {result}")),
        )
        .await?;
        Ok(reply)
    }

    pub(super) async fn finish_operation(
        &self,
        peer: &Peer,
        request: FinishRequest,
    ) -> Result<FinishReply, Status> {
        let FinishRequest { name, request_id, stay_on, accept, .. } = &request;
        deletions::validate_accept(accept, &[DEPENDENTS])?;
        let state = self.raft.read().await.map_err(refused)?.state;
        let mut switchovers = None;
        // The request is repeated after it succeeded: return the same reply, whatever the operation's state.
        if state.requests.get(request_id).is_none() {
            let found = find(&state, name)?;
            switchovers = Some(found.traffic.count);
            is_as_confirmed(found, request.switchovers).map_err(precondition)?;
            stays_on(found, *stay_on).map_err(precondition)?;
            if may_finish(found) {
                self.agents.require_one_release(found).await.map_err(precondition)?;
                self.check_dependents(found, accept, request.take_port).await.map_err(precondition)?;
                if accept.iter().any(|value| value == DEPENDENTS) {
                    let detail = format!("finish --accept {DEPENDENTS}");
                    self.record(peer, Note::new(CONSENT, &found.plan.cluster, &found.id, detail)).await?;
                }
            }
        }
        // The inspection takes time.
        is_as_confirmed(find(&self.raft.latest().state, name)?, switchovers).map_err(precondition)?;
        let command = |operation| finish_command(&state, operation, &request);
        Ok(FinishReply {
            operation: self
                .propose_accepting(peer, Target::Operation(name), (request_id, accept), command)
                .await?,
        })
    }
}

pub(super) fn finish_command(
    state: &pgleap_core::state::State,
    operation: String,
    request: &FinishRequest,
) -> Command {
    let &FinishRequest { decommission, take_port, remove_old, .. } = request;
    let is_late = (take_port || remove_old)
        && state.operations.get(&operation).is_some_and(|found| found.status == Lifecycle::Finished);
    Command::Finish {
        operation,
        decommission,
        takeover: pgleap_core::state::Takeover { take_port, remove_old, is_late },
    }
}

fn target_side(side: i32) -> Result<Side, Status> {
    Side::of_message(side).ok_or_else(|| {
        invalid(Diagnostic::unspecified("the request names no target cluster").with_hint("Update pgleap."))
    })
}

/// What a switchover does, in order.
fn course(topology: &TrafficTopology, operation: &Operation, to: Side) -> Vec<String> {
    let (from, there) = (&topology.leader(to.other()).what.name, &topology.leader(to).what.name);
    let acquire = operation.plan.traffic.acquire_ms;
    let mut course = Vec::new();
    let balancers: Vec<&str> = topology.balancers.iter().map(|at| at.what.name.as_str()).collect();
    if !balancers.is_empty() {
        course.push(format!("reads switch to the {to} cluster ({}) without a pause", balancers.join(", ")));
    }
    let poolers: Vec<&str> = topology.poolers.iter().map(|at| at.what.name.as_str()).collect();
    course.push(match poolers.is_empty() {
        true if topology.swaps_ports() => {
            "every client loses its connection, and the servers restart on each other's port".to_owned()
        }
        true => "no pooler is declared: every client loses its connection".to_owned(),
        false => {
            format!(
                "clients wait: {} wait for open transactions, for at most {acquire} ms",
                poolers.join(", ")
            )
        }
    });
    course.push(format!("{from} is fenced, and {there} applies the remaining changes"));
    course.push(format!("the {to} cluster accepts writes: {there} accepts connections"));
    course.push(format!("{from} replicates from {there}"));
    course
}

/// Otherwise the log refuses `finish` and says why.
fn may_finish(operation: &Operation) -> bool {
    let may_finish = match &operation.status {
        Lifecycle::Ready => true,
        Lifecycle::Stopped(stop) => stop.failover,
        Lifecycle::Switching => {
            operation.traffic.switchover.as_ref().is_some_and(|switchover| switchover.served)
        }
        _ => false,
    };
    may_finish && operation.held().is_none()
}

/// Refuses `finish` if writes have moved since the operation had this many switchovers.
fn is_as_confirmed(operation: &Operation, switchovers: Option<u64>) -> Result<(), Diagnostic> {
    if switchovers.is_none_or(|confirmed| confirmed == operation.traffic.count) {
        return Ok(());
    }
    let (cluster, writer) = (&operation.plan.cluster, operation.traffic.writer);
    Err(Diagnostic::new(Code::StayOnMismatch, "cannot finish: writes were switched meanwhile")
        .with_detail(format!("The {writer} cluster accepts writes now, and would be kept. {UNCHANGED}"))
        .with_hint(format!("Check \"pgleap status {cluster}\", and run the command again.")))
}

/// Refuses `finish` if another major version would stay than the operator meant. If writes were never switched
/// to the new cluster, `finish` abandons the upgrade, so the operator has to name the version that stays.
fn stays_on(operation: &Operation, stay_on: u32) -> Result<(), Diagnostic> {
    let (plan, writer) = (&operation.plan, operation.traffic.writer);
    if !may_finish(operation) {
        return Ok(());
    }
    let (stays, goes) = match writer {
        Side::Old => (PgVersion(plan.old_major), PgVersion(plan.new_major)),
        Side::New => (PgVersion(plan.new_major), PgVersion(plan.old_major)),
    };
    let (cluster, stay_on) = (&plan.cluster, PgVersion(stay_on));
    if operation.traffic.count == 0 && stay_on != stays {
        let message =
            format!("cannot finish: writes were never switched to the new cluster (PostgreSQL {goes})");
        return Err(Diagnostic::new(Code::NoSwitchoverYet, message)
            .with_detail(format!(
                "Cluster \"{cluster}\" would stay on PostgreSQL {stays} permanently, and the new servers would be \
                 left unused. {UNCHANGED}"
            ))
            .with_hint(format!(
                "Run \"pgleap switchover {cluster}\" first, or \"pgleap cancel {cluster}\" to undo everything. To \
                 stay on PostgreSQL {stays}, run \"pgleap finish {cluster} --stay-on {stays}\"."
            )));
    }
    if stay_on.0 != 0 && stay_on != stays {
        return Err(Diagnostic::new(Code::StayOnMismatch, format!("cannot finish on PostgreSQL {stay_on}"))
            .with_detail(format!(
                "The {writer} cluster accepts writes, so PostgreSQL {stays} would stay. {UNCHANGED}"
            ))
            .with_hint(format!(
                "Run \"pgleap finish {cluster} --stay-on {stays}\", or switch writes first."
            )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staying_on_the_old_major_needs_confirmation() {
        use pgleap_core::state::samples::{envelope, plan, step};
        use pgleap_core::state::{Position, State};
        let begin = Command::StartOperation {
            id: "c-1".into(),
            plan: plan("c", vec![step("a", "h", "h:1", &[])]),
            generation: 0,
        };
        let mut state = State::default();
        state.apply(Position { index: 1, term: 1 }, &envelope(1, begin)).unwrap();
        let mut operation = (*state.operations["c-1"]).clone();
        // Not ready for switchover yet: the log refuses that.
        assert_eq!(stays_on(&operation, 0), Ok(()));
        operation.status = Lifecycle::Ready;
        for stay_on in [0, 18] {
            let error = stays_on(&operation, stay_on).unwrap_err();
            assert!(error.is(Code::NoSwitchoverYet) && error.hint.contains("--stay-on 15"), "{error:?}");
        }
        assert_eq!(stays_on(&operation, 15), Ok(()));
        // After a rollback --stay-on is optional, but has to be correct.
        operation.traffic.count = 2;
        assert_eq!((stays_on(&operation, 0), stays_on(&operation, 15)), (Ok(()), Ok(())));
        let error = stays_on(&operation, 18).unwrap_err();
        assert!(error.is(Code::StayOnMismatch) && error.hint.contains("--stay-on 15"), "{error:?}");
        operation.traffic.writer = Side::New;
        assert_eq!((stays_on(&operation, 0), stays_on(&operation, 18)), (Ok(()), Ok(())));
        assert!(stays_on(&operation, 15).is_err());
    }
}
