//! `events`: sends the stored events and, with `follow`, new ones. With `logs`, also the output of tools.

use pgleap_proto::fleet::{EventsRequest, OperationEvent};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::error::{find, refused, stopping};
use super::{Api, Events};
use crate::driver::LiveLine;
use crate::raft::View;
use pgleap_core::state::events::Event;
use pgleap_core::state::{Operation, State};

impl Api {
    /// The latest output of each step of an operation.
    pub(crate) fn output(&self, operation: &str) -> Vec<LiveLine> {
        self.live.lines(Some(operation)).0
    }

    pub(super) async fn stream_events(
        &self,
        request: EventsRequest,
    ) -> Result<Events<OperationEvent>, Status> {
        let EventsRequest { name, follow, logs } = request;
        let view = self.raft.read().await.map_err(refused)?;
        let only = match name.as_str() {
            "" => None,
            name => Some(find(&view.state, name)?.id.clone()),
        };
        let (out, events) = mpsc::channel(64);
        let (buffered, lines) = self.live.lines(only.as_deref());
        let buffered: Vec<OperationEvent> = match logs {
            true => buffered.iter().map(|line| from_line(line, &view.state)).collect(),
            false => Vec::new(),
        };
        let (view, stop) = (self.raft.watch(), self.stop.clone());
        let follower = Follower { only, logs, sent_index: 0, over: false, view, lines, stop, out };
        tokio::spawn(follower.run(buffered, follow));
        Ok(Box::pin(ReceiverStream::new(events)))
    }
}

struct Follower {
    only: Option<String>,
    logs: bool,
    /// Index of the log entry up to which events were sent.
    sent_index: u64,
    /// The one operation that is followed has ended, and its last event was sent.
    over: bool,
    view: watch::Receiver<View>,
    lines: broadcast::Receiver<LiveLine>,
    stop: CancellationToken,
    out: mpsc::Sender<Result<OperationEvent, Status>>,
}

/// The caller has disconnected.
struct Disconnected;

impl Follower {
    async fn run(mut self, buffered: Vec<OperationEvent>, follow: bool) {
        let _gone: Result<(), Disconnected> = async {
            let mut first = self.new_events();
            first.extend(buffered);
            // Sort by the parsed time: as text, times of different precision sort wrongly.
            first.sort_by_cached_key(|event| event.at.parse::<jiff::Timestamp>().ok());
            self.send(first).await?;
            while follow && !self.over {
                self.next().await?;
            }
            Ok(())
        }
        .await;
    }

    async fn next(&mut self) -> Result<(), Disconnected> {
        tokio::select! {
            biased;
            () = self.out.closed() => Err(Disconnected),
            () = self.stop.cancelled() => {
                let _ = self.out.send(Err(stopping())).await;
                Err(Disconnected)
            }
            line = self.lines.recv(), if self.logs => match line {
                Ok(line) if self.is_shown(&line.operation) => {
                    let state = self.view.borrow().state.clone();
                    self.send(vec![from_line(&line, &state)]).await
                }
                Ok(_) => Ok(()),
                Err(RecvError::Lagged(count)) => {
                    self.send(vec![skipped_lines(count)]).await
                }
                Err(RecvError::Closed) => Err(Disconnected),
            },
            changed = self.view.changed() => {
                changed.map_err(|_| Disconnected)?;
                let new_events = self.new_events();
                self.send(new_events).await
            }
        }
    }

    /// Returns the events after those already sent, in the order of the log.
    fn new_events(&mut self) -> Vec<OperationEvent> {
        let state = self.view.borrow_and_update().state.clone();
        let shown = state.operations.values().filter(|operation| self.is_shown(&operation.id));
        let mut new_events: Vec<OperationEvent> = shown
            .flat_map(|operation| {
                let after = operation.events.iter().filter(|event| event.index > self.sent_index);
                after.map(|event| from_event(event, operation)).collect::<Vec<_>>()
            })
            .collect();
        new_events.sort_by_key(|event| event.index);
        self.sent_index = state.applied;
        let active = |id: &String| state.operations.get(id).is_some_and(|operation| operation.is_active());
        self.over = self.only.as_ref().is_some_and(|id| !active(id));
        new_events
    }

    fn is_shown(&self, operation: &str) -> bool {
        self.only.as_ref().is_none_or(|only| only == operation)
    }

    async fn send(&self, events: Vec<OperationEvent>) -> Result<(), Disconnected> {
        for event in events {
            self.out.send(Ok(event)).await.map_err(|_| Disconnected)?;
        }
        Ok(())
    }
}

fn from_event(event: &Event, operation: &Operation) -> OperationEvent {
    OperationEvent {
        index: event.index,
        at: event.at.to_string(),
        operation: operation.id.clone(),
        step: event.step.clone(),
        host: host_of(operation, &event.step),
        kind: event.kind.clone(),
        message: event.message.clone(),
        by: event.by.clone(),
        code: operation.events.code(event),
        diagnostic: event.diagnostic(),
    }
}

fn from_line(line: &LiveLine, state: &State) -> OperationEvent {
    let operation = state.operations.get(&line.operation);
    OperationEvent {
        index: 0,
        at: line.at.to_string(),
        operation: line.operation.clone(),
        step: line.step.clone(),
        host: operation.map(|operation| host_of(operation, &line.step)).unwrap_or_default(),
        kind: "log".to_owned(),
        message: format!("{}: {}", line.log.source, line.log.line),
        by: String::new(),
        code: String::new(),
        diagnostic: None,
    }
}

fn skipped_lines(count: u64) -> OperationEvent {
    OperationEvent {
        at: jiff::Timestamp::now().to_string(),
        kind: "log".to_owned(),
        message: format!(
            "pgleap: skipped {} that arrived faster than the client read them",
            pgleap_common::units::count(count, "line", "lines")
        ),
        ..OperationEvent::default()
    }
}

fn host_of(operation: &Operation, step: &str) -> String {
    operation.plan.step(step).map(|step| step.host.clone()).unwrap_or_default()
}
