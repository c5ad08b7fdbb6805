//! `status`: combines the replicated state with what running steps report, for one screen.

use std::time::Duration;

use futures::future::{join_all, join3};
use jiff::Timestamp;
use pgleap_proto::Diagnostic;
use pgleap_proto::agent::OnlyCopy;
use pgleap_proto::fleet::suggestion::Subcommand;
use pgleap_proto::fleet::{
    Blocker, CoordinatorStatus, LagStatus, OperationStatus, PhaseTime, Reminder, StatusReply, StatusRequest,
    StepStatus,
};
use pgleap_proto::raft::MemberStatus;
use pgleap_proto::states::StepState as ShownState;
use tokio::time::Instant;
use tonic::Status;

use super::blockers::Source;
use super::error::{find, refused};
use super::over::over;
use super::unknown_status::{self, Times};
use super::{
    Api, client_path, failover_status, fleet_status, follower_status, forecast, next, traffic_status,
    wal_status,
};
use crate::driver::{LiveStatus, Mismatches, TrafficNow};
use crate::raft::View;
use pgleap_core::codes::{Occasion, shown, specific};
use pgleap_core::plan::PlannedStep;
use pgleap_core::state::operation::StepRecord;
use pgleap_core::state::{Admission, Operation, Side, Stage, State, Status as Lifecycle, StepState, Verb};

/// Longest wait for the status. It has to be shorter than Prometheus's scrape timeout.
const METRICS_TIMEOUT: Duration = Duration::from_secs(3);

/// How much of the status is requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// A line for each operation.
    Brief,
    /// What this coordinator knows, and how many clients wait in a switchover.
    Known,
    /// Everything.
    Whole,
}

/// What the status shows about the next switchover.
#[derive(Debug, Clone, Default)]
struct Readiness {
    blockers: Vec<Blocker>,
    deferred_checks: Vec<String>,
    reminders: Vec<Reminder>,
    only_copies: Vec<OnlyCopy>,
    client_path: Vec<pgleap_proto::fleet::FollowerProblem>,
    backup: Option<pgleap_proto::fleet::BackupStatus>,
    schema_age: Option<Duration>,
    inspection_age: Option<Duration>,
}

impl Api {
    pub(super) async fn show_status(&self, request: StatusRequest) -> Result<StatusReply, Status> {
        self.status_of(&request.name, if request.brief { Extent::Brief } else { Extent::Whole }).await
    }

    /// The status as metrics. A Raft follower reports only itself.
    pub(crate) async fn metrics(&self) -> pgleap_common::metrics::Page {
        let status = match tokio::time::timeout(METRICS_TIMEOUT, self.status_of("", Extent::Known)).await {
            Ok(Ok(status)) => status,
            Ok(Err(_)) | Err(_) => {
                let view = self.raft.latest();
                StatusReply {
                    coordinator: Some(self.coordinator(&view, Vec::new())),
                    ..StatusReply::default()
                }
            }
        };
        let mut page = super::metrics::page(&status, Timestamp::now());
        page.durations("pgleap_raft_commit_duration_seconds", &self.raft.commits);
        page.durations("pgleap_switchover_pause_seconds", &self.live.pauses);
        page
    }

    pub(crate) async fn status_of(&self, name: &str, extent: Extent) -> Result<StatusReply, Status> {
        let view = self.raft.read().await.map_err(refused)?;
        let selected: Vec<&Operation> = match name {
            "" => current(&view.state),
            name if view.state.rollouts.contains_key(name) => of_rollout(&view.state, name),
            name => vec![find(&view.state, name)?],
        };
        // Read once, so that the blockers and the problems of a reply agree.
        let mismatches = Vec::from_iter(selected.iter().map(|one| self.agents.known_mismatches(one)));
        let details = match extent {
            Extent::Brief | Extent::Known => vec![Default::default(); selected.len()],
            Extent::Whole => {
                let details = selected.iter().zip(&mismatches).map(|(operation, mismatches)| {
                    join3(
                        self.lag(operation),
                        self.readiness(operation, mismatches),
                        self.apply_rates(operation),
                    )
                });
                join_all(details).await
            }
        };
        let now = Timestamp::now();
        let live = |operation: &str, step: &str| self.live.status(operation, step);
        let admission = Admission::of(&view.state, now);
        let facts = details.into_iter().zip(mismatches);
        let operations = selected.iter().zip(facts).map(|(operation, (details, mismatches))| {
            let (lag, readiness, apply_rates) = details;
            let Readiness {
                blockers,
                deferred_checks,
                reminders,
                only_copies,
                client_path,
                backup,
                schema_age,
                inspection_age,
            } = readiness;
            let mut status = OperationStatus {
                apply_rates,
                backup,
                blockers,
                deferred_checks,
                reminders,
                only_copies,
                schema_comparison_age_seconds: schema_age.map(|age| age.as_secs_f64()),
                inspection_age_seconds: inspection_age.map(|age| age.as_secs_f64()),
                ..present(operation, lag, &live, now)
            };
            if !status.blockers.is_empty() && status.next_subcommand() == Some(Subcommand::Switchover) {
                status.suggest(next::when_blocked(operation));
            }
            if !name.is_empty() && !status.over.is_empty() {
                status.left.extend(super::deletions::saved_tasks(&view.state, operation));
            }
            let instant = Instant::now();
            let traffic = self.live.traffic_now(&operation.id).without_stale(instant);
            let times = Times {
                now: instant,
                monitored: traffic.freshness.monitored_for((view.term, operation.status_since), instant),
                in_state: now.duration_since(operation.status_since).unsigned_abs(),
            };
            follower_status::add(&mut status, operation, &traffic);
            wal_status::add(&mut status, operation, &traffic);
            status.databases = super::databases::present(operation);
            failover_status::add(&mut status, operation, &traffic);
            let is_pending = unknown_status::add(&mut status, operation, &traffic, times);
            super::release_status::add(&mut status, operation, mismatches);
            client_path::add(&mut status, client_path);
            client_path::add_outage(&mut status, operation, &traffic);
            super::task_status::add(&mut status, operation, &traffic);
            self.add_application(&mut status, operation, extent);
            super::headline::add(&mut status, operation, &traffic);
            let about = (self.live.status(&operation.id, ""), now);
            fleet_status::place(&mut status, &view.state, operation, &admission, about);
            status.idle &= !is_pending;
            status.code = code_of(operation, &status, &traffic);
            if extent == Extent::Brief {
                (status.steps, status.phases) = (Vec::new(), Vec::new());
                status.tasks.clear();
            } else {
                if extent == Extent::Whole || operation.status == Lifecycle::Running {
                    status.last_time = forecast::last_time(&view.state, operation);
                }
                status.traffic = traffic_status::present(operation, &traffic, times.monitored);
                if let Some(topology) = operation.plan.traffic_topology() {
                    status.scope = traffic_status::scope(&topology.leader(operation.traffic.writer).what);
                }
            }
            unknown_status::add_ages(&mut status, &traffic.freshness, instant);
            status
        });
        let mut operations: Vec<OperationStatus> = operations.collect();
        join_all(operations.iter_mut().zip(&selected).map(|(status, operation)| async move {
            self.add_held_clients(status, operation).await;
            if extent == Extent::Whole {
                self.add_acceptance(status, operation).await;
            }
        }))
        .await;
        let members = self.raft.members().await.map_err(refused)?;
        Ok(StatusReply {
            coordinator: Some(self.coordinator(&view, members)),
            summary: Some(fleet_status::summary(&view.state, &operations, &admission, now)),
            operations,
        })
    }

    /// Empty unless the operation is ready for switchover.
    async fn readiness(&self, operation: &Operation, mismatches: &Mismatches) -> Readiness {
        let topology = operation.plan.traffic_topology().filter(|_| operation.status == Lifecycle::Ready);
        let Some(topology) = topology else { return Readiness::default() };
        // An inspection would only report the consequences.
        if !mismatches.is_empty() {
            let blockers = self.blockers(operation, &topology, Source::Cached(None, mismatches)).await;
            return Readiness { blockers, ..Readiness::default() };
        }
        let (inspection, ()) =
            tokio::join!(self.cached_inspection(operation, &topology), self.expect_review(operation));
        let source = Source::Cached(inspection.as_ref(), mismatches);
        Readiness {
            blockers: self.blockers(operation, &topology, source).await,
            deferred_checks: source.deferred_checks(),
            schema_age: self.schema_comparison_age(operation),
            inspection_age: inspection
                .as_ref()
                .filter(|one| one.blockers.is_ok())
                .map(|one| one.at.elapsed()),
            only_copies: inspection.iter().flat_map(|inspection| inspection.only_copies.clone()).collect(),
            client_path: inspection.iter().flat_map(|inspection| inspection.client_path.clone()).collect(),
            backup: inspection.as_ref().and_then(|inspection| inspection.backup.clone()),
            reminders: inspection.and_then(|inspection| inspection.reminders).unwrap_or_default(),
        }
    }

    fn coordinator(&self, view: &View, members: Vec<MemberStatus>) -> CoordinatorStatus {
        CoordinatorStatus {
            member: view.member,
            leader: view.leader.unwrap_or_default(),
            term: view.term,
            applied: view.state.applied,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            members,
            certificate_ends: self.certificate_ends(),
        }
    }

    fn certificate_ends(&self) -> String {
        let ends = self.agents.identity().and_then(|identity| Timestamp::try_from(identity.ends()).ok());
        ends.map(|ends| ends.to_string()).unwrap_or_default()
    }
}

/// The newest operation of each cluster, by cluster.
fn current(state: &State) -> Vec<&Operation> {
    let mut clusters: Vec<&str> = state.operations.values().map(|op| op.plan.cluster.as_str()).collect();
    clusters.sort_unstable();
    clusters.dedup();
    clusters.into_iter().filter_map(|cluster| state.find(cluster).map(AsRef::as_ref)).collect()
}

/// The operations of a rollout, in its order.
fn of_rollout<'s>(state: &'s State, name: &str) -> Vec<&'s Operation> {
    let rollout = state.rollouts.get(name).into_iter();
    let ids = rollout.flat_map(|rollout| rollout.waves.iter().flat_map(|wave| &wave.operations));
    ids.filter_map(|id| state.operations.get(id).map(AsRef::as_ref)).collect()
}

/// The status of one operation. `live` returns what a running step reports.
fn present(
    operation: &Operation,
    lag: Vec<LagStatus>,
    live: &dyn Fn(&str, &str) -> LiveStatus,
    now: Timestamp,
) -> OperationStatus {
    let wanted = operation.plan.steps.iter().filter(|step| operation.wants(step));
    let steps: Vec<StepStatus> = wanted.map(|step| present_step(operation, step, live, now)).collect();
    let done = steps.iter().filter(|step| step.is(ShownState::Done)).count();
    let diagnostic = diagnostic(operation, &steps);
    let (reason, evidence) = reason(operation, diagnostic.as_ref());
    let (over, left) = over(operation);
    let mut status = OperationStatus {
        operation: operation.id.clone(),
        cluster: operation.plan.cluster.clone(),
        old_major: operation.plan.old_major,
        new_major: operation.plan.new_major,
        state: operation.status_name().to_owned(),
        phase: operation.phase().map(|phase| phase.to_string()).unwrap_or_default(),
        started_at: operation.started_at.to_string(),
        started_by: operation.started_by.clone(),
        rehearsal: operation.rehearsal,
        steps_done: count(done),
        steps_total: count(steps.len()),
        steps,
        reason,
        diagnostic,
        evidence,
        lag,
        phases: phases(operation, now),
        over,
        left,
        ..OperationStatus::default()
    };
    status.suggest(next::of(operation));
    status
}

fn present_step(
    operation: &Operation,
    step: &PlannedStep,
    live: &dyn Fn(&str, &str) -> LiveStatus,
    now: Timestamp,
) -> StepStatus {
    let record = operation.steps.get(&step.id).cloned().unwrap_or_default();
    let in_progress =
        matches!(operation.status, Lifecycle::Running | Lifecycle::Cancelling | Lifecycle::Finishing)
            || matches!(record.state, StepState::Started(_));
    let live = if in_progress { live(&operation.id, &step.id) } else { LiveStatus::default() };
    let started = matches!(record.state, StepState::Started(_));
    let (state, diagnostic) = step_state(&record, live.waiting);
    let message = match state {
        ShownState::Done => record.remark(),
        _ => diagnostic.as_ref().map(Diagnostic::to_string).unwrap_or_default(),
    };
    StepStatus {
        id: step.id.clone(),
        phase: step.phase.to_string(),
        host: step.host.clone(),
        title: step.title.clone(),
        state: state.into(),
        progress: live.progress.filter(|_| started),
        seconds: seconds(&record, now),
        remaining_seconds: live.remaining.filter(|_| started).unwrap_or(-1.0),
        output: record.output.map(std::sync::Arc::unwrap_or_clone),
        message,
        diagnostic,
    }
}

/// The state of a step, and why it waits or has failed. An unreachable agent takes precedence.
fn step_state(record: &StepRecord, waiting: Option<Diagnostic>) -> (ShownState, Option<Diagnostic>) {
    match (&record.state, waiting) {
        (StepState::Done, _) => (ShownState::Done, None),
        (StepState::Undone, None) => (ShownState::Undone, None),
        (StepState::Failed { message, .. }, None) => (ShownState::Failed, Some(message.diagnostic())),
        (StepState::Pending, None) => (ShownState::Pending, None),
        (StepState::Started(run), None) => match (&run.blocked, run.verb) {
            (Some(reason), _) => (ShownState::Blocked, Some(reason.diagnostic())),
            (None, Verb::Do) => (ShownState::Running, None),
            (None, Verb::Undo) => (ShownState::Undoing, None),
        },
        (_, Some(waiting)) => (ShownState::Blocked, Some(waiting)),
    }
}

fn seconds(record: &StepRecord, now: Timestamp) -> f64 {
    let Some(from) = record.started_at else { return 0.0 };
    let to = match record.state {
        StepState::Started(_) => Some(now),
        _ => record.finished_at,
    };
    to.map_or(0.0, |to| between(from, to))
}

/// The error that has stopped the operation or blocks one of its steps.
fn diagnostic(operation: &Operation, steps: &[StepStatus]) -> Option<Diagnostic> {
    match &operation.status {
        Lifecycle::Stopped(stop) => {
            Some(stop.step.iter().fold(stop.reason.diagnostic(), Diagnostic::context))
        }
        Lifecycle::Running | Lifecycle::Cancelling | Lifecycle::Finishing => {
            let blocked = steps.iter().find(|step| step.is(ShownState::Blocked))?;
            Some(blocked.diagnostic().context(&blocked.id))
        }
        _ => None,
    }
}

/// Why the operation waits or has stopped, and the evidence.
fn reason(operation: &Operation, diagnostic: Option<&Diagnostic>) -> (String, Vec<String>) {
    let text = diagnostic.map(Diagnostic::to_string).unwrap_or_default();
    match &operation.status {
        Lifecycle::Stopped(stop) => (text, stop.evidence.clone()),
        Lifecycle::Ready => {
            let text = match operation.traffic.writer {
                Side::Old if operation.rehearsal => {
                    "every step of the rehearsal is done; it moves no traffic"
                }
                Side::Old => "ready for switchover: the new cluster replicates from the old one",
                Side::New => "the new cluster accepts writes, and the old one replicates from it",
            };
            (text.to_owned(), Vec::new())
        }
        Lifecycle::Switching => traffic_status::reason(operation),
        _ => (text, Vec::new()),
    }
}

/// The code of the reason.
fn code_of(operation: &Operation, status: &OperationStatus, traffic: &TrafficNow) -> String {
    let blocked = status.steps.iter().find(|step| step.is(ShownState::Blocked));
    let in_context = |occasion| specific(occasion, status.diagnostic.as_ref()?);
    let code = match (&operation.status, &operation.traffic.switchover) {
        (Lifecycle::Stopped(stop), _) => {
            let occasion = match &stop.step {
                _ if stop.cancelling || stop.finishing => Occasion::Ending,
                Some(step) => Occasion::Step(step),
                None => Occasion::Operation,
            };
            return shown(occasion, &stop.reason.diagnostic());
        }
        (Lifecycle::Switching, Some(switchover)) => {
            return match (switchover.stage, traffic.waiting.values().next()) {
                (Stage::Undoing, Some(wait)) => shown(Occasion::Undoing, &wait.why),
                (Stage::Decided, Some(wait)) => shown(Occasion::Decided, &wait.why),
                (Stage::Decided, None) => String::new(),
                _ => shown(Occasion::Attempt, &switchover.reason.diagnostic()),
            };
        }
        (Lifecycle::Cancelling | Lifecycle::Finishing, _) => in_context(Occasion::Ending),
        // A hold or the maintenance window may have replaced the reason of a blocked step.
        _ => blocked
            .and_then(|step| in_context(Occasion::Step(&step.id)))
            .or_else(|| in_context(Occasion::Operation)),
    };
    code.map(String::from).unwrap_or_default()
}

fn phases(operation: &Operation, now: Timestamp) -> Vec<PhaseTime> {
    // The time of a finished or cancelled operation stops at its end.
    let until = match operation.status {
        Lifecycle::Cancelled | Lifecycle::Finished => operation.status_since,
        _ => now,
    };
    let times = operation.phase_times().into_iter().map(|(phase, begun, ended)| PhaseTime {
        name: phase.to_string(),
        seconds: between(begun, ended.unwrap_or(until)),
        complete: ended.is_some(),
    });
    times.collect()
}

/// Seconds between two times, never negative: the clocks of two leaders may differ.
pub(super) fn between(from: Timestamp, to: Timestamp) -> f64 {
    to.duration_since(from).as_secs_f64().max(0.0)
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pgleap_proto::Code;
    use pgleap_proto::agent::Progress;
    use pgleap_proto::states::OperationState;

    use super::*;
    use pgleap_core::state::samples::{done, end_step, envelope, failed, plan, start_step, step};
    use pgleap_core::state::{Command, Position};

    /// The status after these commands, which are a second apart, ten seconds after the last one.
    fn after(commands: Vec<Command>, live: LiveStatus) -> OperationStatus {
        let steps = vec![step("seed.a", "h1", "h1:1", &[]), step("seed.b/n2", "h2", "h2:1", &["seed.a"])];
        let begin = Command::StartOperation { id: "c-1".into(), plan: plan("c", steps), generation: 0 };
        let mut state = State::default();
        let mut index = 0;
        for command in std::iter::once(begin).chain(commands) {
            index += 1;
            state.apply(Position { index, term: 1 }, &envelope(index, command)).unwrap();
        }
        let now = Timestamp::from_second(10).unwrap() + Duration::from_secs(index);
        present(&state.operations["c-1"], Vec::new(), &move |_, _| live.clone(), now)
    }

    fn start(step: &str) -> Command {
        start_step("c-1", step, Verb::Do)
    }

    fn finish(step: &str, attempt: u64, failure: Option<&str>) -> Command {
        end_step("c-1", step, attempt, failure.map_or_else(done, failed))
    }

    #[test]
    fn a_running_step_shows_progress_and_estimate() {
        let progress = Progress { done: 1, total: 4, ..Progress::default() };
        let live = LiveStatus { progress: Some(progress.clone()), remaining: Some(3.0), waiting: None };
        let status = after(vec![start("seed.a")], live);
        let step = &status.steps[0];
        assert_eq!(
            (step.state(), step.seconds, step.remaining_seconds),
            (Some(ShownState::Running), 10.0, 3.0)
        );
        assert_eq!(step.progress, Some(progress));
        // A step that has not started shows neither, whatever was reported before.
        assert_eq!((status.steps[1].remaining_seconds, &status.steps[1].progress), (-1.0, &None));
        assert_eq!((status.state(), status.phase.as_str()), (Some(OperationState::Running), "seed"));
        assert_eq!((status.phases[0].seconds, status.phases[0].complete), (10.0, false));
    }

    #[test]
    fn unreachable_agent_is_the_reason() {
        let waiting = Some(Diagnostic::new(Code::StepAgentUnreachable, "h1 is unreachable"));
        let status = after(vec![start("seed.a")], LiveStatus { waiting, ..LiveStatus::default() });
        assert!(
            status.steps[0].is(ShownState::Blocked) && status.diagnostic().is(Code::StepAgentUnreachable)
        );
        assert_eq!(status.reason, "seed.a: h1 is unreachable");
    }

    #[test]
    fn stopped_operation_shows_reason_evidence_and_next_command() {
        let commands = vec![start("seed.a"), finish("seed.a", 1, Some("disk full"))];
        let status = after(commands, LiveStatus::default());
        assert_eq!((status.state(), &*status.reason), (Some(OperationState::Stopped), "seed.a: disk full"));
        assert_eq!(status.evidence, ["line"]);
        assert!(status.next.starts_with("pgleap retry c-1"), "{}", status.next);
        assert_eq!((status.steps[0].state(), status.steps[0].seconds), (Some(ShownState::Failed), 1.0));
    }

    #[test]
    fn ready_for_switchover_when_all_steps_are_done() {
        let commands = vec![
            start("seed.a"),
            finish("seed.a", 1, None),
            start("seed.b/n2"),
            finish("seed.b/n2", 2, None),
        ];
        let status = after(commands, LiveStatus::default());
        assert_eq!(
            (status.state(), status.steps_done, status.steps_total),
            (Some(OperationState::Waiting), 2, 2)
        );
        assert_eq!((status.phases[0].seconds, status.phases[0].complete), (3.0, true));
        assert!(status.diagnostic.is_none() && !status.reason.is_empty());
    }
}
