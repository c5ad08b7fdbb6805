//! `pgleap watch`: follows an operation. On a terminal it repaints the status screen; elsewhere it prints a
//! line for each change.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use pgleap_proto::fleet::{OperationStatus, StatusReply, StatusRequest};
use pgleap_proto::states::{OperationState, StepState};
use pgleap_proto::{Code, Diagnostic};

use super::output::{Out, Tone};
use super::screen::Screen;
use super::{Connection, Failure, Outcome, format, status};
use pgleap_core::codes::with_code;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const SWITCHOVER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Without a terminal, the tables that a copy is working on are printed this often.
const DETAILS_INTERVAL_SECONDS: f64 = 30.0;
/// How long the coordinators may be unreachable before `watch` exits.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub struct Watch {
    /// Cluster, operation or rollout [default: all]
    #[arg(value_parser = super::values::name)]
    name: Option<String>,
    /// Exit when nothing more happens automatically: the operation is ready for switchover or rollback,
    /// cancelled, held, stopped (exit code 5), or needs attention because of a replication problem or an
    /// unknown state (exit code 7)
    #[arg(long)]
    until_idle: bool,
}

impl Watch {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        follow(connection, out, &self.name.unwrap_or_default(), self.until_idle).await
    }
}

/// Follows an operation until interrupted or, with `until_idle`, until nothing more happens automatically.
pub(super) async fn follow(connection: &Connection, out: &mut Out, name: &str, until_idle: bool) -> Outcome {
    observe(connection, out, name, until_idle, Some(View::default())).await
}

/// Follows an operation until it is idle, for a subcommand that prints its own result. Unless `verbose`, only
/// phases and problems remain on the screen. With `--json`, nothing is printed.
pub(super) async fn until_idle(
    connection: &Connection,
    out: &mut Out,
    operation: &str,
    verbose: bool,
) -> Outcome {
    let view = (!out.json).then(|| View { terse: !verbose, ..View::default() });
    observe(connection, out, operation, true, view).await
}

/// The full status of one operation.
pub(super) async fn status_of(
    connection: &Connection,
    out: &mut Out,
    operation: &str,
) -> Result<OperationStatus, Failure> {
    Poller::new(connection).operation(out, operation).await
}

async fn observe(
    connection: &Connection,
    out: &mut Out,
    name: &str,
    until_idle: bool,
    mut view: Option<View>,
) -> Outcome {
    let mut poller = Poller { interval: POLL_INTERVAL, ..Poller::new(connection) };
    loop {
        let reply = poller.poll(out, StatusRequest { name: name.to_owned(), brief: !out.json }).await?;
        let is_last = until_idle && reply.operations.iter().all(|operation| operation.idle);
        if let Some(view) = &mut view {
            view.show(out, &reply, is_last)?;
        }
        if !until_idle && out.is_closed() {
            return Ok(());
        }
        if is_last {
            let stopped = reply.operations.iter().any(|operation| operation.is(OperationState::Stopped));
            let attention = reply.operations.iter().any(|operation| operation.needs_attention);
            return match (stopped, attention) {
                (true, _) => Err(Failure::Stopped),
                (false, true) => Err(Failure::NeedsAttention),
                (false, false) => Ok(()),
            };
        }
        poller.sleep().await;
    }
}

type Client = pgleap_proto::fleet::fleet_client::FleetClient<pgleap_coordinator::leading::Leading>;

/// Polls the status, and reconnects if the coordinators are temporarily unreachable.
pub(super) struct Poller<'c> {
    connection: &'c Connection,
    client: Option<Client>,
    interval: Duration,
}

impl<'c> Poller<'c> {
    /// Polls at the interval for a switchover.
    pub(super) fn new(connection: &'c Connection) -> Poller<'c> {
        Poller { connection, client: None, interval: SWITCHOVER_POLL_INTERVAL }
    }

    /// Waits until a coordinator returns the full status of one operation.
    pub(super) async fn operation(&mut self, out: &mut Out, name: &str) -> Result<OperationStatus, Failure> {
        let reply = self.poll(out, StatusRequest { name: name.to_owned(), brief: false }).await?;
        reply.operations.into_iter().next().ok_or_else(|| {
            Diagnostic::new(Code::NoSuchOperation, format!("operation \"{name}\" does not exist"))
                .with_hint("Run \"pgleap status\" to list the operations.")
                .into()
        })
    }

    /// Waits until a coordinator returns the status.
    pub(super) async fn poll(
        &mut self,
        out: &mut Out,
        request: StatusRequest,
    ) -> Result<StatusReply, Failure> {
        let mut unreachable_since: Option<tokio::time::Instant> = None;
        loop {
            match self.fetch(request.clone()).await {
                // The coordinator may be restarting; the operation continues without it.
                Err(Failure::Unreachable(error)) => {
                    self.client = None;
                    let since = *unreachable_since.get_or_insert_with(|| {
                        out.notice(&format!("{}; retrying", error.message));
                        tokio::time::Instant::now()
                    });
                    if since.elapsed() > RECONNECT_TIMEOUT {
                        return Err(Failure::Unreachable(error));
                    }
                }
                other => return other,
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the next request is due.
    pub(super) async fn sleep(&self) {
        tokio::time::sleep(self.interval).await;
    }

    async fn fetch(&mut self, request: StatusRequest) -> Result<StatusReply, Failure> {
        let mut client = match self.client.take() {
            Some(client) => client,
            None => self.connection.open().await?,
        };
        let reply = match request.brief {
            true => status::fetch(&mut client, request.name, false).await?,
            false => client.status(request).await?.into_inner(),
        };
        self.client = Some(client);
        Ok(reply)
    }
}

/// What was printed last, so that only changes are printed.
#[derive(Default)]
struct View {
    screen: Screen,
    /// Omit the steps that succeed, and the final status if there is no problem.
    terse: bool,
    phase: String,
    steps: BTreeMap<(String, String), String>,
    /// By operation, the interval of its step in which details were printed last.
    details: BTreeMap<String, u64>,
    states: BTreeMap<String, String>,
    last: Option<StatusReply>,
}

impl View {
    fn show(&mut self, out: &mut Out, reply: &StatusReply, is_last: bool) -> std::io::Result<()> {
        if out.json {
            if self.last.as_ref() != Some(reply) {
                out.value(reply)?;
                self.last = Some(reply.clone());
            }
            return Ok(());
        }
        if out.terminal {
            let is_cleared = self.terse && is_last && !reply.operations.iter().any(has_problem);
            let text = if is_cleared { String::new() } else { status::render(out, reply, false) };
            return out.repaint(&mut self.screen, &text, is_last);
        }
        reply.operations.iter().try_for_each(|operation| self.show_changes(out, operation))
    }

    fn show_changes(&mut self, out: &mut Out, operation: &OperationStatus) -> std::io::Result<()> {
        // If the operation is already ending when `watch` starts, omit the steps that were done before.
        let is_ending = matches!(
            operation.state(),
            Some(
                OperationState::Cancelling
                    | OperationState::Cancelled
                    | OperationState::Finishing
                    | OperationState::Finished
            )
        );
        let is_new = !self.states.contains_key(&operation.operation);
        if self.terse && !is_ending && self.phase != operation.phase {
            self.phase.clone_from(&operation.phase);
            out.line(&format!("{}  phase {}", operation.cluster, operation.phase))?;
        }
        for step in &operation.steps {
            let key = (operation.operation.clone(), step.id.clone());
            let before = self.steps.insert(key, step.state.clone());
            let is_old = is_new && is_ending && step.is(StepState::Done);
            let is_omitted =
                self.terse && !matches!(step.state(), Some(StepState::Failed | StepState::Blocked));
            if before.as_deref().unwrap_or(StepState::Pending.as_str()) == step.state || is_old || is_omitted
            {
                continue;
            }
            let took =
                if matches!(step.state(), Some(StepState::Done | StepState::Failed | StepState::Undone)) {
                    format!("  {}", format::seconds(step.seconds))
                } else {
                    String::new()
                };
            let is_finish =
                matches!(operation.state(), Some(OperationState::Finishing | OperationState::Finished));
            let state = match step.state() {
                Some(StepState::Undoing) if is_finish => "cleaning",
                Some(StepState::Undone) if is_finish => "cleaned",
                _ => &step.state,
            };
            let message = if step.message.is_empty() { String::new() } else { format!("  {}", step.message) };
            out.line(&format!(
                "{}  {:<8} {}  {}{took}{message}",
                operation.cluster,
                state,
                step.title,
                out.paint(Tone::Dim, &format!("on {}", step.host))
            ))?;
        }
        self.show_details(out, operation)?;
        let state = format!("{} {}", operation.state, operation.reason);
        let has_changed = self.states.insert(operation.operation.clone(), state.clone()) != Some(state);
        let is_omitted = self.terse
            && !has_problem(operation)
            && matches!(operation.state(), Some(OperationState::Waiting | OperationState::Cancelled));
        if has_changed && !is_omitted {
            let reason = if operation.reason.is_empty() {
                String::new()
            } else {
                format!(": {}", with_code(&operation.reason, &operation.code))
            };
            out.line(&format!("{}  {}{reason}", operation.cluster, operation.state))?;
            for line in &operation.evidence {
                out.line(&format!("    {line}"))?;
            }
            if !operation.over.is_empty() {
                out.line(&format!("    {}", operation.over))?;
            }
            for left in &operation.left {
                out.line(&format!("    to do: {left}"))?;
            }
            if !operation.next.is_empty()
                && !matches!(operation.state(), Some(OperationState::Running | OperationState::Switching))
            {
                out.line(&format!("    next: {}", operation.next))?;
            }
        }
        Ok(())
    }

    fn show_details(&mut self, out: &mut Out, operation: &OperationStatus) -> std::io::Result<()> {
        for step in operation.steps.iter().filter(|step| !self.terse && step.is(StepState::Running)) {
            let Some(progress) = step.progress.as_ref().filter(|progress| !progress.details.is_empty())
            else {
                continue;
            };
            let interval = (step.seconds / DETAILS_INTERVAL_SECONDS) as u64;
            if self.details.insert(operation.operation.clone(), interval) != Some(interval) {
                out.line(&format!(
                    "{}  {:<8} {}  {}",
                    operation.cluster, step.state, step.title, progress.message
                ))?;
                progress.details.iter().try_for_each(|line| out.line(&format!("    {line}")))?;
            }
        }
        Ok(())
    }
}

fn has_problem(operation: &OperationStatus) -> bool {
    operation.is(OperationState::Stopped) || operation.needs_attention || !operation.held.is_empty()
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::Progress;
    use pgleap_proto::fleet::StepStatus;

    use super::*;

    fn printed(terse: bool, states: &[(&str, [&str; 2])]) -> String {
        let mut view = View { terse, ..View::default() };
        let mut out = Out::captured(false);
        for (state, steps) in states {
            let step = |(title, state): (&str, &str)| StepStatus {
                id: title.into(),
                title: title.into(),
                state: state.into(),
                ..StepStatus::default()
            };
            let steps = ["first", "second"].into_iter().zip(steps.iter().copied()).map(step).collect();
            let operation = OperationStatus {
                state: (*state).into(),
                phase: "seed".into(),
                steps,
                ..OperationStatus::default()
            };
            view.show(
                &mut out,
                &StatusReply { operations: vec![operation], ..StatusReply::default() },
                false,
            )
            .unwrap();
        }
        out.data()
    }

    #[test]
    fn terse_view_prints_only_phases_and_problems() {
        let text = printed(true, &[("running", ["done", "running"]), ("waiting", ["done", "done"])]);
        assert_eq!(text, "  phase seed\n  running\n");
        let text = printed(true, &[("stopped", ["done", "failed"])]);
        assert!(
            text.contains("failed   second") && text.contains("stopped") && !text.contains("first"),
            "{text}"
        );
    }

    #[test]
    fn tables_of_a_copy_are_printed_once_in_each_interval() {
        let (mut view, mut out) = (View::default(), Out::captured(false));
        for seconds in [1.0, 2.0, 29.0, 31.0, 32.0] {
            let progress = Progress { details: vec![format!("orders at {seconds}")], ..Progress::default() };
            let step = StepStatus {
                state: "running".into(),
                progress: Some(progress),
                seconds,
                ..StepStatus::default()
            };
            view.show_changes(&mut out, &OperationStatus { steps: vec![step], ..OperationStatus::default() })
                .unwrap();
        }
        let text = out.data();
        let tables = Vec::from_iter(text.lines().filter(|line| line.contains("orders")));
        assert_eq!(tables, ["    orders at 1", "    orders at 31"]);
    }

    #[test]
    fn cancellation_omits_the_steps_done_before() {
        let text = printed(false, &[("cancelling", ["done", "undoing"]), ("cancelling", ["done", "undone"])]);
        assert!(!text.contains("done     first") && text.contains("undoing  second"), "{text}");
        assert!(text.contains("undone   second"), "{text}");
        // A running operation shows the steps done before.
        assert!(printed(false, &[("running", ["done", "running"])]).contains("done     first"));
    }
}
