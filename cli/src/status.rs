//! `pgleap status`: a screen for each operation, or one screen for many.

use clap::Args;
use jiff::{SignedDuration, Timestamp};
use pgleap_common::pg_version::PgVersion;
use pgleap_common::tls::EXPIRY_WARNING_PERIOD;
use pgleap_common::units::bytes;
use pgleap_proto::Code;
use pgleap_proto::fleet::fleet_client::FleetClient;
use pgleap_proto::fleet::{CoordinatorStatus, OperationStatus, StatusReply, StatusRequest, StepStatus};
use pgleap_proto::states::{DatabaseState, OperationState, StepState};

use super::format;
use super::output::{Out, Tone};
use super::{Connection, Failure, Outcome, members, summary, traffic};
use pgleap_coordinator::leading::Leading;
use pgleap_core::codes::with_code;

#[derive(Debug, Args)]
pub struct Status {
    /// Cluster, operation or rollout [default: all]
    #[arg(value_parser = super::values::name)]
    name: Option<String>,
    /// Show all steps, not only those in progress
    #[arg(long, short)]
    steps: bool,
    /// Omit steps, phases, lag and traffic. Text output does this automatically if there are many operations
    #[arg(long, conflicts_with = "steps")]
    brief: bool,
}

impl Status {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let name = self.name.unwrap_or_default();
        if out.json {
            let request = StatusRequest { name, brief: self.brief };
            return Ok(out.value(&connection.open().await?.status(request).await?.into_inner())?);
        }
        let reply = match fetch(&mut connection.open().await?, name.clone(), self.brief).await {
            // Not an error for a person. With --json it remains one, because scripts tell this case by its code.
            Err(Failure::Refused(error)) if error.is(Code::NoOperationStarted) => {
                let next =
                    out.paint(Tone::Strong, &format!("pgleap check {name}   (then: pgleap start {name})"));
                let cluster = out.paint(Tone::Strong, &name);
                return Ok(out.line(&format!("{cluster}  not started\n  {} {next}", label(out, "next")))?);
            }
            reply => reply?,
        };
        let text = render(out, &reply, self.steps);
        Ok(out.print_wrapped(&text)?)
    }
}

/// Fetches as much as fits on a screen: with many operations, only their brief status.
pub(super) async fn fetch(
    client: &mut FleetClient<Leading>,
    name: String,
    brief_only: bool,
) -> Result<StatusReply, Failure> {
    let brief = client.status(StatusRequest { name: name.clone(), brief: true }).await?.into_inner();
    if brief_only || brief.operations.len() > summary::MAX_DETAILED_OPERATIONS {
        return Ok(brief);
    }
    Ok(client.status(StatusRequest { name, brief: false }).await?.into_inner())
}

/// The text of the screen, for `status` and `watch`.
pub(super) fn render(out: &Out, reply: &StatusReply, all_steps: bool) -> String {
    let mut lines: Vec<String> = members::summary(out, reply.coordinator.as_ref()).into_iter().collect();
    lines.extend(reply.coordinator.as_ref().and_then(|coordinator| certificate(out, coordinator)));
    if reply.operations.len() > summary::MAX_DETAILED_OPERATIONS {
        summary::render(out, reply, &mut lines);
        return lines.join("\n");
    }
    for operation in &reply.operations {
        if !lines.is_empty() {
            lines.push(String::new());
        }
        render_operation(out, operation, all_steps, &mut lines);
    }
    if reply.operations.is_empty() {
        lines.push("no operations; next: pgleap check CLUSTER, then pgleap start CLUSTER".to_owned());
    }
    lines.join("\n")
}

/// A warning if the coordinator's certificate should be renewed soon.
fn certificate(out: &Out, coordinator: &CoordinatorStatus) -> Option<String> {
    let expires: Timestamp = coordinator.certificate_ends.parse().ok()?;
    let left = expires.duration_since(Timestamp::now());
    let soon = SignedDuration::try_from(EXPIRY_WARNING_PERIOD).is_ok_and(|soon| left < soon);
    let member = coordinator.member;
    soon.then(|| {
        let left = format::seconds(left.as_secs_f64());
        let text = format!(
            "the certificate of coordinator {member} expires in {left}: renew it with \"pgleap pki issue\"; no \
             restart is needed"
        );
        out.paint(Tone::Warn, &text)
    })
}

fn render_operation(out: &Out, operation: &OperationStatus, all_steps: bool, lines: &mut Vec<String>) {
    let tone = match operation.state() {
        Some(OperationState::Stopped) => Tone::Bad,
        Some(OperationState::Queued) => Tone::Dim,
        Some(OperationState::Cancelling | OperationState::Cancelled | OperationState::Switching) => {
            Tone::Warn
        }
        _ if operation.needs_attention => Tone::Bad,
        // Its health is not known yet.
        Some(OperationState::Waiting) if !operation.idle => Tone::Warn,
        _ => Tone::Good,
    };
    if !operation.headline.is_empty() {
        let headline = operation.headline.lines().next().unwrap_or_default();
        lines.push(out.paint(Tone::Bad, &format!("{}: {headline}", operation.cluster)));
    }
    let attention = if operation.needs_attention { ", needs attention" } else { "" };
    lines.push(format!(
        "{}  {} → {}  {}  {}  since {} by {}",
        out.paint(Tone::Strong, &pgleap_core::format::labelled(&operation.cluster, operation.rehearsal)),
        PgVersion(operation.old_major),
        operation.new_major,
        operation.operation,
        out.paint(tone, &format!("{}{attention}", operation.state)),
        operation.started_at.split('.').next().unwrap_or_default(),
        operation.started_by,
    ));
    if !operation.over.is_empty() {
        return render_end(out, operation, all_steps, lines);
    }
    if !operation.rollout.is_empty() {
        let text = format!("{}, wave {}", operation.rollout, operation.wave);
        lines.push(format!("  {} {text}", label(out, "rollout")));
    }
    if operation.steps_total > 0 {
        lines.push(format!(
            "  {} {}, {} of {} steps done",
            label(out, "phase"),
            operation.phase,
            operation.steps_done,
            operation.steps_total
        ));
    }
    let phases = operation.phases.iter().filter(|p| p.seconds > 0.0 || p.complete);
    let phases: Vec<String> = phases
        .map(|p| format!("{}{} {}", if p.complete { "✓ " } else { "▸ " }, p.name, format::seconds(p.seconds)))
        .collect();
    if !phases.is_empty() {
        lines.push(format!("  {} {}", label(out, "timing"), phases.join("   ")));
    }
    if let Some(left) = pgleap_coordinator::api::seconds_left(operation) {
        let left = format::seconds(left);
        lines.push(format!(
            "  {} about {left} until ready for switchover, based on the previous operation",
            label(out, "eta")
        ));
    }
    for step in &operation.steps {
        let in_progress =
            !matches!(step.state(), Some(StepState::Pending | StepState::Done | StepState::Undone));
        if all_steps || in_progress {
            lines.push(render_step(out, step));
        }
    }
    // After a switchover the old cluster is the subscriber, and the node lines show its lag.
    let moved = traffic::writes_on_new(operation);
    let lag: Vec<String> = operation
        .lag
        .iter()
        .filter(|_| !moved)
        .map(|l| match (l.active, l.bytes) {
            (_, ..0) => format!("{} unknown", l.database),
            (true, b) => format!("{} {}", l.database, bytes(b.unsigned_abs())),
            (false, b) => format!("{} {} (not streaming)", l.database, bytes(b.unsigned_abs())),
        })
        .collect();
    if !lag.is_empty() {
        lines.push(format!("  {} {}", label(out, "lag"), lag.join(", ")));
    }
    render_apply_rates(out, operation, lines);
    if let Some(wal) = &operation.wal {
        let age = format::observed(wal.age_seconds);
        lines.push(format!("  {} {}{age}", label(out, "wal"), format::kept_wal(wal)));
    }
    if let Some(traffic) = &operation.traffic {
        traffic::render(out, traffic, lines);
    }
    if let Some(backup) = &operation.backup {
        let text = match (backup.age_seconds, backup.error.as_str()) {
            (Some(age), _) => format!("the last one of {} ended {} ago", backup.node, format::seconds(age)),
            (None, "") => out.paint(Tone::Warn, &format!("none in the repository of {}", backup.node)),
            (None, error) => out.paint(Tone::Warn, error),
        };
        lines.push(format!("  {} {text}", label(out, "backup")));
    }
    render_application(out, operation, lines);
    for one in operation.databases.iter().filter(|one| !one.is(DatabaseState::Replicated)) {
        let text = format!("{:?}: {}", one.name, one.description);
        lines.push(format!("  {} {}", label(out, "database"), out.paint(Tone::Warn, &text)));
    }
    if !operation.held.is_empty() && !operation.reason.contains(&operation.held) {
        lines.push(format!("  {} {}", label(out, "hold"), out.paint(Tone::Warn, &operation.held)));
    }
    if !operation.reason.is_empty() {
        let name = if operation.is(OperationState::Stopped) { "stopped" } else { "waiting" };
        lines.push(format!(
            "  {} {}",
            label(out, name),
            out.paint(tone, &with_code(&operation.reason, &operation.code))
        ));
    }
    lines.extend(operation.evidence.iter().map(|line| format!("           {}", out.paint(Tone::Dim, line))));
    render_problems(out, operation, lines);
    render_restrictions(out, operation, lines);
    if !operation.next.is_empty() {
        lines.push(format!("  {} {}", label(out, "next"), out.paint(Tone::Strong, &operation.next)));
    }
}

fn render_application(out: &Out, operation: &OperationStatus, lines: &mut Vec<String>) {
    let Some(application) = &operation.application else { return };
    if let Some(review) = &application.review {
        let age = format::seconds(application.age_seconds);
        lines.push(format!(
            "  {} {}, {age} ago",
            label(out, "app"),
            pgleap_workload::report::summary(review)
        ));
        lines.extend(review.gaps.iter().map(|gap| format!("           {}", out.paint(Tone::Dim, gap))));
    }
    if !application.error.is_empty() {
        let text = format!("the latest review failed: {}", application.error);
        lines.push(format!("  {} {}", label(out, "app"), out.paint(Tone::Warn, &text)));
    }
}

pub(super) fn render_apply_rates(out: &Out, operation: &OperationStatus, lines: &mut Vec<String>) {
    for (first, rest) in
        format::apply_rates(&operation.apply_rates).iter().filter_map(|rate| rate.split_first())
    {
        lines.push(format!("  {} {first}", label(out, "apply")));
        lines.extend(rest.iter().map(|line| format!("           {}", out.paint(Tone::Dim, line))));
    }
}

/// Shows every blocker of the next switchover, then the problems and reminders that are not among them.
fn render_problems(out: &Out, operation: &OperationStatus, lines: &mut Vec<String>) {
    let mut show = |name: &str, tone: Option<Tone>, text: &str| {
        let mut text = text.lines();
        let first = text.next().unwrap_or_default();
        let first = tone.map_or_else(|| first.to_owned(), |tone| out.paint(tone, first));
        lines.push(format!("  {} {first}", label(out, name)));
        lines.extend(text.map(|line| format!("           {}", out.paint(Tone::Dim, line))));
    };
    for blocker in &operation.blockers {
        show("blocker", Some(Tone::Warn), &format::blocker_lines(blocker).join("\n"));
    }
    for copy in &operation.only_copies {
        show("note", Some(Tone::Warn), &format!("only copy: {}", copy.description));
    }
    if let Some(ages) = format::check_ages(operation) {
        show("checked", None, &ages);
    }
    if !operation.deferred_checks.is_empty() {
        let checks = operation.deferred_checks.join(", ");
        show("note", None, &format!("checked only by a switchover or dry run: {checks}"));
    }
    let blocking: Vec<_> =
        operation.blockers.iter().filter_map(|blocker| blocker.diagnostic.as_ref()).collect();
    for problem in &operation.problems {
        // The first problem that needs attention is already shown as the reason.
        let is_shown = operation.reason.starts_with(&problem.message)
            || blocking.iter().any(|blocker| blocker.message == problem.message);
        if !is_shown {
            let mut text = vec![with_code(&problem.message, &problem.code)];
            text.extend(problem.evidence.iter().cloned().chain([format!("hint: {}", problem.cure)]));
            show("problem", Some(Tone::Warn), &text.join("\n"));
        }
    }
    // The other reminders repeat blockers.
    for reminder in operation.reminders.iter().filter(|reminder| reminder.accept.is_empty()) {
        show("to do", None, &reminder.message);
    }
}

/// PostgreSQL's errors for these statements do not say how to proceed.
fn render_restrictions(out: &Out, operation: &OperationStatus, lines: &mut Vec<String>) {
    let verb = match operation.is(OperationState::Waiting) {
        _ if PgVersion(operation.old_major).needs_pglogical() => return,
        true => "suspend",
        false if operation.is(OperationState::Running) && !operation.lag.is_empty() => "exclude",
        false => return,
    };
    let cluster = &operation.cluster;
    let databases =
        format!("before you drop, rename or clone a database: pgleap database {verb} {cluster} NAME");
    lines.push(format!("  {} {}", label(out, "note"), out.paint(Tone::Dim, &databases)));
    let tables =
        "leave out the schemas pgleap_* when you restore a dump or change all tables; see docs/neighbors.md";
    lines.push(format!("           {}", out.paint(Tone::Dim, tables)));
}

/// The screen for an operation that has ended: which cluster serves clients, and what remains to be done.
fn render_end(out: &Out, operation: &OperationStatus, all_steps: bool, lines: &mut Vec<String>) {
    if all_steps {
        lines.extend(operation.steps.iter().map(|step| render_step(out, step)));
    }
    lines.push(format!("  {} {}", label(out, "result"), operation.over));
    for (index, left) in operation.left.iter().enumerate() {
        let name = if index == 0 { "to do" } else { "" };
        lines.push(format!("  {} {left}", label(out, name)));
    }
    if !operation.next.is_empty() {
        lines.push(format!("  {} {}", label(out, "next"), out.paint(Tone::Strong, &operation.next)));
    }
}

pub(super) fn label(out: &Out, name: &str) -> String {
    out.paint(Tone::Dim, &format!("{name:<8}"))
}

fn render_step(out: &Out, step: &StepStatus) -> String {
    let (icon, tone) = match step.state() {
        Some(StepState::Done) => ("✓", Tone::Good),
        Some(StepState::Failed) => ("✗", Tone::Bad),
        Some(StepState::Running | StepState::Undoing) => ("▸", Tone::Strong),
        Some(StepState::Blocked) => ("…", Tone::Warn),
        Some(StepState::Undone) => ("↶", Tone::Dim),
        _ => ("·", Tone::Dim),
    };
    let mut text = format!(
        "  {} {} {}",
        label(out, if step.is(StepState::Undoing) { "undo" } else { "step" }),
        out.paint(tone, icon),
        step.title
    );
    text.push_str(&out.paint(Tone::Dim, &format!("  on {}", step.host)));
    if !step.is(StepState::Pending) {
        text.push_str(&format!("  {}", format::seconds(step.seconds)));
    }
    if step.is(StepState::Running)
        && let Some(progress) = &step.progress
    {
        if progress.total > 0 {
            let percent = progress.done.min(progress.total) as f64 * 100.0 / progress.total as f64;
            text.push_str(&format!("  {percent:.0}%"));
        }
        let amount = format::amount(progress.done, progress.total, &progress.unit);
        if !amount.is_empty() {
            text.push_str(&format!("  ({amount})"));
        }
        if step.remaining_seconds >= 0.0 {
            text.push_str(&format!("  about {} left", format::seconds(step.remaining_seconds)));
        }
        if !progress.message.is_empty() {
            text.push_str(&format!("  {}", progress.message));
        }
        text.extend(progress.details.iter().map(|line| format!("\n             {line}")));
    }
    if !step.message.is_empty() {
        text.push_str(&format!("\n           {}", out.paint(Tone::Warn, &step.message)));
    }
    text
}

#[cfg(test)]
mod tests {
    use pgleap_proto::Diagnostic;
    use pgleap_proto::fleet::{Blocker, FollowerProblem, Reminder};

    use super::*;

    #[test]
    fn shows_every_blocker_once() {
        let blocker = |code, message: &str, accept: &str| Blocker {
            diagnostic: Some(Diagnostic::new(code, message)),
            accept: vec![accept.into()],
            items: Vec::new(),
        };
        let operation = OperationStatus {
            blockers: vec![
                blocker(Code::DataNotReplicated, "first", "unlogged-tables"),
                blocker(Code::DirectClients, "second", "direct-clients"),
            ],
            deferred_checks: vec!["schemas".into()],
            problems: vec![FollowerProblem { message: "first".into(), ..FollowerProblem::default() }],
            reminders: vec![
                Reminder { accept: "direct-clients".into(), message: "second".into() },
                Reminder { accept: String::new(), message: "third".into() },
            ],
            ..OperationStatus::default()
        };
        let count_in = |operation: &OperationStatus, words: &str| {
            let mut lines = Vec::new();
            render_problems(&Out::captured(false), operation, &mut lines);
            lines.join("\n").matches(words).count()
        };
        for words in ["first", "second", "third", "PGL-4001", "--accept direct-clients", "schemas"] {
            assert_eq!(count_in(&operation, words), 1, "{words}");
        }
    }
}
