//! Decides what a command deletes, and which losses need the operator's consent. `docs/deletions.md` has the rules.

use std::collections::{BTreeMap, BTreeSet};

use pgleap_proto::agent::OnlyCopy;
use pgleap_proto::node::Node;
use pgleap_proto::snapshot::Task;
use pgleap_proto::states::LossKind;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::output;
use pgleap_proto::traffic::ObserveReply;
use pgleap_proto::{Code, Diagnostic};

use crate::plan::{OnHost, Phase, PlannedStep, Resources, Side};
use crate::state::audit::shortened;
use crate::state::events::Event;
use crate::state::{Command, Operation, Status, StepState};

/// The most losses that one refusal names.
const MAX_NAMED: usize = 20;
const MAX_DESCRIPTION_BYTES: usize = 400;

/// After one of these, the subscriber may have rows of its own.
const SIGNS_OF_OWN_ROWS: [Code; 5] = [
    Code::LocalWrites,
    Code::AttemptLocalWrites,
    Code::FenceRestored,
    Code::SubscriberSchedulerEnabled,
    Code::SubscriberAhead,
];

/// What a command removes from the subscriber.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    /// Nothing, or nothing that could have data of its own.
    Nothing,
    /// Copies that have no data of their own, or whose loss has been accepted. The other cluster must still exist.
    Copies,
    /// What a stopped finish has not removed yet. Each remaining step checks that the new cluster runs.
    Remainder,
    /// Every node, after a finish has removed the means to compare it.
    Retired,
    /// One standby.
    Standby,
    /// The local writes, or the slots that are their only record.
    LocalWrites,
    /// Every node.
    Cluster,
}

/// The name of a command that can begin or resume a deletion.
pub fn verb(command: &Command) -> Option<&'static str> {
    match command {
        Command::Cancel { .. } => Some("cancel"),
        Command::Finish { .. } => Some("finish"),
        Command::ConvertMember { .. } => Some("convert"),
        Command::Retry { .. } => Some("retry"),
        Command::Abandon { .. } => Some("abandon"),
        _ => None,
    }
}

/// The extent of the command that leads to the state `after`.
pub fn extent(before: &Operation, after: &Operation) -> Extent {
    match after.status {
        Status::Ready
            if after
                .plan
                .steps
                .iter()
                .any(|step| after.is_converting(step) && !before.is_converting(step)) =>
        {
            Extent::Standby
        }
        Status::Cancelling if new_nodes(after).is_empty() => Extent::Nothing,
        Status::Cancelling if !before.is_upgrading() => Extent::Copies,
        Status::Cancelling
            if is_monitored(after)
                || has_started(after, |kind| {
                    matches!(kind, Kind::EnableSubscriptions(_) | Kind::CopyRows(_))
                }) =>
        {
            Extent::Cluster
        }
        Status::Cancelling if has_stopped_with(before, Code::SubscriberAhead) => Extent::Cluster,
        Status::Cancelling => Extent::Copies,
        Status::Finishing if before.status == Status::Finished => {
            if retired_nodes(after).is_empty() {
                Extent::Nothing
            } else {
                Extent::Retired
            }
        }
        Status::Finishing if !before.is_upgrading() => Extent::Remainder,
        Status::Finishing if retired_nodes(after).is_empty() => Extent::LocalWrites,
        Status::Finishing => Extent::Cluster,
        _ => Extent::Nothing,
    }
}

/// Whether the new cluster has got the idle slots that record its local writes.
pub fn is_monitored(operation: &Operation) -> bool {
    operation.traffic.count > 0
        || has_started(
            operation,
            |kind| matches!(kind, Kind::KeepTraffic(keep) if keep.side == Side::New.message()),
        )
}

fn has_started(operation: &Operation, is_wanted: impl Fn(&Kind) -> bool) -> bool {
    operation.touched().filter_map(|(id, _)| operation.plan.step(id)?.action.kind.as_ref()).any(is_wanted)
}

/// Whether the publisher has failed over, and the subscriber is ahead of it or has yet to check that.
pub fn may_be_ahead(operation: &Operation) -> bool {
    let is_unchecked = |step: &PlannedStep| {
        matches!(&step.action.kind, Some(Kind::Subscribe(subscribe))
            if subscribe.failover.as_ref().is_some_and(|failover| failover.subscribes && failover.fork_lsn != 0))
            && operation.steps.get(&step.id).is_none_or(|record| record.state != StepState::Done)
    };
    has_stopped_with(operation, Code::SubscriberAhead)
        || operation.is_upgrading() && operation.plan.steps.iter().any(is_unchecked)
}

/// The seeds that may have data of the old cluster, and the latest timeline that each is known to have reached.
pub fn seeds(operation: &Operation) -> Vec<(OnHost<Node>, u32)> {
    let mut seeds = BTreeMap::new();
    for (id, record) in operation.touched() {
        let Some(step) = operation.plan.step(id).filter(|step| step.phase == Phase::Seed) else { continue };
        let gets_data = matches!(
            step.action.kind,
            Some(Kind::SeedByPatroni(_) | Kind::BorrowMember(_) | Kind::CloneNode(_) | Kind::StartStandby(_))
        );
        let Some(what) = step.node().filter(|_| gets_data) else { continue };
        let at = OnHost { host: step.host.clone(), agent: step.agent.clone(), what };
        let (_, timeline) = seeds.entry(at.what.name.clone()).or_insert((at, operation.plan.old_timeline));
        if let Some(output::Kind::Standby(standby)) = record.output.as_ref().and_then(|it| it.kind.as_ref()) {
            *timeline = standby.timeline.max(*timeline);
        }
    }
    seeds.into_values().collect()
}

/// Whether a seed may have WAL of `timeline` that the old cluster's `primary` lacks.
pub fn is_seed_ahead(
    operation: &Operation,
    timeline: u32,
    primary: &ObserveReply,
    seed: Option<&ObserveReply>,
) -> bool {
    let Some(fork) = primary.forks.iter().find(|fork| fork.parent >= timeline) else {
        return primary.timeline > timeline.max(1);
    };
    let converted = operation.outputs().into_values().find_map(|output| match output.kind? {
        output::Kind::Recovered(recovered) => Some(recovered.lsn),
        _ => None,
    });
    match converted {
        Some(lsn) => lsn > fork.lsn,
        None => !seed.is_some_and(|seed| {
            seed.in_recovery && (seed.timeline == primary.timeline || seed.lsn <= fork.lsn)
        }),
    }
}

/// Whether clients have ever been able to write to the present subscriber.
pub fn has_accepted_writes(operation: &Operation) -> bool {
    let reverted = operation.events.iter().filter(|event| event.kind == "decision-taken-back").count();
    operation.traffic.count > reverted as u64
}

/// Whether the log has a sign that something other than replication has written to the subscriber.
pub fn may_have_own_rows(operation: &Operation) -> bool {
    operation.events.is_full() || operation.events.iter().any(|event| is_sign(operation, event))
}

fn is_sign(operation: &Operation, event: &Event) -> bool {
    operation.events.code(event).parse().is_ok_and(|code| SIGNS_OF_OWN_ROWS.contains(&code))
}

/// Counts the switchovers, failovers and signs of local writes. While it stays the same, the subscriber gets nothing
/// that the publisher lacks. `None`: events have been dropped.
pub fn epoch(operation: &Operation) -> Option<u64> {
    let events =
        operation.events.iter().filter(|event| event.kind == "redirected" || is_sign(operation, event));
    (!operation.events.is_full()).then(|| operation.traffic.count + events.count() as u64)
}

/// Whether the subscriber need not be inspected: it is still being built, belongs to a rehearsal or has been abandoned,
/// and the log has no sign of data of its own.
pub fn is_disposable(operation: &Operation, host: &str) -> bool {
    let was_ready = operation.events.iter().any(|event| event.kind == "waiting");
    (!was_ready || operation.rehearsal || operation.abandoned.contains(host))
        && !(has_accepted_writes(operation) || may_have_own_rows(operation) || has_failed_over(operation))
}

fn has_failed_over(operation: &Operation) -> bool {
    operation.events.iter().any(|event| event.kind == "redirected")
}

/// Whether the operation has stopped with this error.
pub fn has_stopped_with(operation: &Operation, code: Code) -> bool {
    let Status::Stopped(stop) = &operation.status else { return false };
    crate::codes::specific(crate::codes::Occasion::Operation, &stop.reason.diagnostic()) == Some(code)
}

/// Whether the cluster that accepts writes is meant to have a standby.
pub fn expects_standby(operation: &Operation) -> bool {
    let (plan, writer) = (&operation.plan, operation.traffic.writer);
    // Aurora's readers share the writer's storage, and do not stream from it.
    if plan.resources().is_some_and(|resources| resources.is_aurora()) {
        return false;
    }
    let nodes = plan.traffic_topology().map(|topology| topology.nodes).unwrap_or_default();
    nodes.iter().filter(|(side, _)| *side == writer).count() > 1
        || writer == Side::New && plan.steps.iter().any(|step| step.conversion().is_some())
}

fn retired_nodes(after: &Operation) -> Vec<Node> {
    let nodes = |step: &PlannedStep| match &step.action.kind {
        Some(Kind::RemoveOld(remove)) => remove.old.clone(),
        Some(Kind::ConvertMember(convert)) => Vec::from_iter(convert.member.clone()),
        Some(Kind::ProviderTask(_)) => {
            let all = after.plan.traffic_topology().into_iter().flat_map(|topology| topology.nodes);
            all.filter(|(side, _)| *side == Side::Old).map(|(_, at)| at.what).collect()
        }
        _ => Vec::new(),
    };
    after.to_retire().filter_map(|id| after.plan.step(id)).flat_map(nodes).collect()
}

/// What the `cancel`, `finish` or `convert` that leads to the state `after` deletes.
pub fn list(after: &Operation) -> Vec<String> {
    let (nodes, condition) = match after.status {
        Status::Ready | Status::Finishing => (retired_nodes(after), ""),
        Status::Cancelling => (new_nodes(after), ", if pgleap has created or converted it"),
        _ => return Vec::new(),
    };
    let directory = |node: &Node| {
        let Node { data_dir, wal_dir, name, host, .. } = node;
        if node.is_remote() {
            return format!(
                "the databases, roles and other objects that pgleap has created on node {name} at {}",
                node.address
            );
        }
        let wal = if wal_dir.is_empty() {
            "the target of a pg_wal link".to_owned()
        } else {
            format!("\"{wal_dir}\"")
        };
        format!(
            "data directory \"{data_dir}\" of node {name} on host {host}, with its files in tablespaces and in {wal}{condition}"
        )
    };
    let objects = (after.status == Status::Cancelling
        || after.status == Status::Finishing && after.to_finish().next().is_some())
    .then(|| {
        format!(
            "the slots, publications, subscriptions and schemas whose names start with {}",
            after.plan.tag
        )
    });
    let data = match after.plan.resources() {
        Some(resources) => at_provider(after, resources, &nodes),
        None => Vec::from_iter(BTreeSet::from_iter(nodes.iter().map(directory))),
    };
    data.into_iter().chain(objects).collect()
}

/// The provider's resources that go with these nodes.
fn at_provider(after: &Operation, resources: Resources<'_>, nodes: &[Node]) -> Vec<String> {
    let (members, temporary) = (resources.members(), resources.temporary());
    if after.status != Status::Cancelling {
        let names = Vec::from_iter(nodes.iter().map(|node| node.name.as_str())).join(", ");
        let text = format!(
            "{} with all {members}, also those that the fleet file does not list (it lists {names}); the final snapshot \"{}\" is kept",
            resources.source(),
            resources.final_snapshot()
        );
        return Vec::from_iter((!nodes.is_empty()).then_some(text));
    }
    let has_started = |task| {
        after.touched().any(|(id, _)| after.plan.step(id).and_then(PlannedStep::provider_task) == Some(task))
    };
    let has_temporary = !after.plan.step_of(Task::DropTemporary).is_some_and(|step| after.is_done(step));
    let all = [
        (
            has_started(Task::Restore),
            format!("{} with {members}, without a final snapshot", resources.target()),
        ),
        (has_started(Task::TakeSnapshot) && has_temporary, format!("the snapshot \"{temporary}\"")),
        (
            has_started(Task::CreateParameters) && has_temporary,
            format!("the parameter groups named \"{temporary}\""),
        ),
        (
            has_started(Task::CreateParameters),
            format!("the parameter groups named \"{}\"", resources.instances.target),
        ),
    ];
    all.into_iter().filter(|(is_there, _)| *is_there).map(|(_, text)| text).collect()
}

/// The seeds and new nodes on which a step has started.
fn new_nodes(operation: &Operation) -> Vec<Node> {
    let all = operation.plan.traffic_topology().map(|topology| topology.nodes).unwrap_or_default();
    let is_new = |node: &Node| all.iter().any(|(side, at)| *side == Side::New && at.what.name == node.name);
    let steps = operation.touched().filter_map(|(id, _)| operation.plan.step(id));
    steps.filter_map(|step| step.node().filter(|node| is_new(node) || step.conversion().is_some())).collect()
}

/// The error for the losses that are not accepted, if there are any. Its hint has no command that would lose them.
pub fn refusal(verb: &str, cluster: &str, losses: &[OnlyCopy], accepted: &[String]) -> Option<Diagnostic> {
    let open = Vec::from_iter(losses.iter().filter(|loss| !accepted.contains(&loss.accept)));
    let describe = |loss: &OnlyCopy| shortened(loss.description.clone(), MAX_DESCRIPTION_BYTES);
    let message = format!("cannot {verb} without consent to a loss: {}", describe(open.first()?));
    let lines = open
        .iter()
        .take(MAX_NAMED)
        .map(|loss| format!("  {}   (--accept {})\n", describe(loss), loss.accept));
    let more = (open.len() > MAX_NAMED).then(|| format!("  and {} more\n", open.len() - MAX_NAMED));
    let hints = BTreeSet::from_iter(open.iter().map(|loss| match loss.kind.parse() {
        Ok(LossKind::LocalWrites) => {
            format!("To copy inserted rows to the publisher, run \"pgleap retry {cluster} --carry\" (not with PostgreSQL 9.6).")
        }
        Ok(LossKind::Uninspected) => {
            "Unless the operation is finished, make sure that both primaries and their current agents are running.".to_owned()
        }
        Ok(LossKind::Unvalidated) => format!("To search for such rows, run \"pgleap validate {cluster}\"."),
        Ok(LossKind::Redundancy) => "Give the primary a streaming standby first.".to_owned(),
        _ => "Save the data that you need; see docs/deletions.md.".to_owned(),
    }));
    let error = Diagnostic::new(Code::OnlyCopy, message)
        .with_accept(open.iter().take(MAX_NAMED).map(|loss| &loss.accept))
        .with_detail(format!("Losses:\n{}Nothing was changed.", String::from_iter(lines.chain(more))));
    Some(
        hints
            .into_iter()
            .fold(error, Diagnostic::with_hint)
            .with_hint("To consent to a loss, add the option beside it."),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn database(name: &str) -> OnlyCopy {
        LossKind::Database.of(name, format!("database {name}"))
    }

    #[test]
    fn consent_covers_only_the_loss_that_it_names() {
        let losses = ["tenant", "ten ant", "ten,ant", "tenant.", "☃", "$(x)"].map(database);
        let values = losses.clone().map(|loss| loss.accept);
        assert_eq!(values[0], "loss:database:tenant");
        assert!(values.concat().chars().all(|c| c.is_ascii_alphanumeric() || "_-.:@".contains(c)));
        assert_eq!(refusal("cancel", "c", &losses, &values), None);
        for (at, loss) in losses.iter().enumerate() {
            let mut others = values.clone();
            others[at] = "new-databases".to_owned();
            let error = refusal("cancel", "c", &losses, &others).unwrap();
            assert!(error.detail.contains(&loss.accept) && !error.hint.contains("--accept"), "{error:?}");
        }
    }
}
