//! `pgleap watch`: follows an operation. On a terminal it repaints the status screen; elsewhere it prints a
//! line for each change.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use pgleap_proto::fleet::{OperationStatus, StatusReply, StatusRequest};

use super::output::{Out, Tone};
use super::screen::Screen;
use super::{Connection, Failure, Outcome, format, status};
use pgleap_core::codes::with_code;

/// Time between two requests for the status.
const INTERVAL: Duration = Duration::from_millis(500);
/// The same during a switchover.
const SOON: Duration = Duration::from_millis(100);
/// How long a coordinator may be unreachable before `watch` gives up.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub struct Watch {
    /// Cluster, operation or rollout [default: all]
    name: Option<String>,
    /// Exit when nothing more happens automatically: the operation is ready for switchover or rollback,
    /// cancelled, held, stopped (exit code 5), or needs attention because of a replication problem (exit code
    /// 7)
    #[arg(long)]
    until_idle: bool,
}

impl Watch {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        follow(connection, out, &self.name.unwrap_or_default(), self.until_idle).await
    }
}

/// Follows an operation until interrupted. With `until_idle`, only until nothing continues by itself.
pub(super) async fn follow(connection: &Connection, out: &mut Out, name: &str, until_idle: bool) -> Outcome {
    observe(connection, out, name, until_idle, true).await
}

/// Follows an operation until nothing continues by itself, for a verb that has more to say. JSON gets nothing of it.
pub(super) async fn settle(connection: &Connection, out: &mut Out, operation: &str) -> Outcome {
    let shown = !out.json;
    observe(connection, out, operation, true, shown).await
}

/// The whole status of one operation.
pub(super) async fn status_of(
    connection: &Connection,
    out: &mut Out,
    operation: &str,
) -> Result<OperationStatus, Failure> {
    let request = StatusRequest { name: operation.to_owned(), brief: false };
    let reply = Look::new(connection).at(out, request).await?;
    let found = reply.operations.into_iter().next();
    found.ok_or_else(|| Failure::Refused(format!("operation {operation} is gone; see `pgleap status`")))
}

async fn observe(
    connection: &Connection,
    out: &mut Out,
    name: &str,
    until_idle: bool,
    shown: bool,
) -> Outcome {
    let mut view = View::default();
    let mut look = Look { interval: INTERVAL, ..Look::new(connection) };
    loop {
        let reply = look.at(out, StatusRequest { name: name.to_owned(), brief: !out.json }).await?;
        view.ends = until_idle && reply.operations.iter().all(|operation| operation.idle);
        if shown {
            view.show(out, &reply)?;
        }
        if !until_idle && out.is_closed() {
            return Ok(());
        }
        if view.ends {
            let stopped = reply.operations.iter().any(|o| o.state == "stopped");
            let attention = reply.operations.iter().any(|operation| operation.needs_attention);
            return match (stopped, attention) {
                (true, _) => Err(Failure::Stopped),
                (false, true) => Err(Failure::NeedsAttention),
                (false, false) => Ok(()),
            };
        }
        look.pause().await;
    }
}

type Client = pgleap_proto::fleet::fleet_client::FleetClient<pgleap_coordinator::leading::Leading>;

/// Asks for the status again and again, and tolerates a coordinator that is unreachable for a while.
pub(super) struct Look<'c> {
    connection: &'c Connection,
    client: Option<Client>,
    interval: Duration,
}

impl<'c> Look<'c> {
    /// Asks as often as a switchover needs.
    pub(super) fn new(connection: &'c Connection) -> Look<'c> {
        Look { connection, client: None, interval: SOON }
    }

    /// Waits until a coordinator returns the status.
    pub(super) async fn at(&mut self, out: &mut Out, request: StatusRequest) -> Result<StatusReply, Failure> {
        let mut away_since: Option<tokio::time::Instant> = None;
        loop {
            match self.ask(request.clone()).await {
                // The coordinator may be restarting; the operation continues without it.
                Err(Failure::Unreachable(why)) => {
                    self.client = None;
                    let since = *away_since.get_or_insert_with(|| {
                        out.talk(&format!("{why}; trying again"));
                        tokio::time::Instant::now()
                    });
                    if since.elapsed() > PATIENCE {
                        return Err(Failure::Unreachable(why));
                    }
                }
                other => return other,
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Waits until the next request is due.
    pub(super) async fn pause(&self) {
        tokio::time::sleep(self.interval).await;
    }

    async fn ask(&mut self, request: StatusRequest) -> Result<StatusReply, Failure> {
        let mut client = match self.client.take() {
            Some(client) => client,
            None => self.connection.open().await?,
        };
        let reply = match request.brief {
            true => status::ask(&mut client, request.name, false).await?,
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
    /// No other status follows.
    ends: bool,
    steps: BTreeMap<(String, String), String>,
    states: BTreeMap<String, String>,
    last: Option<StatusReply>,
}

impl View {
    fn show(&mut self, out: &mut Out, reply: &StatusReply) -> std::io::Result<()> {
        if out.json {
            if self.last.as_ref() != Some(reply) {
                out.value(reply)?;
                self.last = Some(reply.clone());
            }
            return Ok(());
        }
        if out.terminal {
            let text = status::render(out, reply, false);
            return out.repaint(&mut self.screen, &text, self.ends);
        }
        reply.operations.iter().try_for_each(|operation| self.show_changes(out, operation))
    }

    fn show_changes(&mut self, out: &mut Out, operation: &OperationStatus) -> std::io::Result<()> {
        // If the operation is already ending when `watch` begins, steps that are done are no news.
        let is_ending =
            matches!(operation.state.as_str(), "cancelling" | "cancelled" | "finishing" | "finished");
        let is_new = !self.states.contains_key(&operation.operation);
        for step in &operation.steps {
            let key = (operation.operation.clone(), step.id.clone());
            let before = self.steps.insert(key, step.state.clone());
            let is_old = is_new && is_ending && step.state == "done";
            if before.as_deref().unwrap_or("pending") == step.state || is_old {
                continue;
            }
            let took = if matches!(step.state.as_str(), "done" | "failed" | "undone") {
                format!("  {}", format::seconds(step.seconds))
            } else {
                String::new()
            };
            let message = if step.message.is_empty() { String::new() } else { format!("  {}", step.message) };
            out.line(&format!(
                "{}  {:<8} {}  {}{took}{message}",
                operation.cluster,
                step.state,
                step.title,
                out.paint(Tone::Dim, &format!("on {}", step.host))
            ))?;
        }
        let state = format!("{} {}", operation.state, operation.reason);
        if self.states.insert(operation.operation.clone(), state.clone()) != Some(state) {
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
            if !operation.next.is_empty() && !matches!(operation.state.as_str(), "running" | "switching") {
                out.line(&format!("    next: {}", operation.next))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::StepStatus;

    use super::*;

    fn printed(states: &[(&str, [&str; 2])]) -> String {
        let mut view = View::default();
        let mut out = Out::kept(false);
        for (state, steps) in states {
            let step = |(title, state): (&str, &str)| StepStatus {
                id: title.into(),
                title: title.into(),
                state: state.into(),
                ..StepStatus::default()
            };
            let steps = ["first", "second"].into_iter().zip(steps.iter().copied()).map(step).collect();
            let operation = OperationStatus { state: (*state).into(), steps, ..OperationStatus::default() };
            view.show(&mut out, &StatusReply { operations: vec![operation], ..StatusReply::default() })
                .unwrap();
        }
        out.data()
    }

    #[test]
    fn of_a_cancel_it_tells_what_happens_from_now_on() {
        let text = printed(&[("cancelling", ["done", "undoing"]), ("cancelling", ["done", "undone"])]);
        assert!(!text.contains("done     first") && text.contains("undoing  second"), "{text}");
        assert!(text.contains("undone   second"), "{text}");
        // On the way forward it says what there was.
        assert!(printed(&[("running", ["done", "running"])]).contains("done     first"));
    }
}
