//! Turns a run into the stream that a caller gets: the recent events, then every later event, and once, at
//! the end, the outcome.

use std::sync::Arc;

use pgleap_host::state::journal::Journal;
use pgleap_proto::agent::{Finished, StepEvent, step_event};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::ReplyStream;
use crate::run::{RunError, Watch};

/// Number of events that are buffered for a slow caller. If there are more, the oldest ones are dropped.
const BUFFERED_EVENTS: usize = 64;

/// The run's events. If there is a journal, the outcome also has the journal's generation. Dropping the
/// stream does not affect the run.
pub(super) fn stream(watch: Watch, journal: Option<Arc<Journal>>) -> ReplyStream<StepEvent> {
    let (sender, receiver) = mpsc::channel(BUFFERED_EVENTS);
    let Watch { recent, events, finished } = watch;
    tokio::spawn(async move {
        let sent = forward(&sender, recent, events, finished.clone()).await;
        if sent.is_some() {
            let generation = || journal.map(|journal| journal.identity().generation).unwrap_or_default();
            let last = last(finished).await.map(|event| StepEvent { generation: generation(), ..event });
            let _ = sender.send(last).await;
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

/// Sends everything but the outcome. Returns `None` if the caller has disconnected.
async fn forward(
    sender: &mpsc::Sender<Result<StepEvent, Status>>,
    recent: Vec<StepEvent>,
    mut events: broadcast::Receiver<StepEvent>,
    mut finished: watch::Receiver<Option<Finished>>,
) -> Option<()> {
    for event in recent {
        sender.send(Ok(event)).await.ok()?;
    }
    loop {
        tokio::select! {
            // Checks events first, so that every event that precedes the outcome is sent before it.
            biased;
            event = events.recv() => match event {
                Ok(event) => sender.send(Ok(event)).await.ok()?,
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return Some(()),
            },
            () = until_finished(&mut finished) => return Some(()),
            () = sender.closed() => return None,
        }
    }
}

/// Resolves when there is an outcome, or when there will never be one.
async fn until_finished(finished: &mut watch::Receiver<Option<Finished>>) {
    let _ = finished.wait_for(Option::is_some).await;
}

async fn last(mut finished: watch::Receiver<Option<Finished>>) -> Result<StepEvent, Status> {
    let outcome = match finished.wait_for(Option::is_some).await {
        Ok(outcome) => outcome.clone(),
        Err(_) => None,
    };
    let shutting_down = || RunError::ShuttingDown.diagnostic().into_status(tonic::Code::Unavailable);
    let outcome = outcome.ok_or_else(shutting_down)?;
    Ok(StepEvent { kind: Some(step_event::Kind::Finished(outcome)), generation: 0 })
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;
    use pgleap_system::report::Reporter;

    fn outcome(already: bool) -> Finished {
        use pgleap_proto::agent::{Done, finished};
        Finished { outcome: Some(finished::Outcome::Done(Done { output: None, already })) }
    }

    fn watch_of(report: &Reporter, finished: &watch::Sender<Option<Finished>>) -> Watch {
        let (recent, events) = report.watch();
        Watch { recent, events, finished: finished.subscribe() }
    }

    async fn kinds(stream: ReplyStream<StepEvent>) -> Vec<String> {
        let name = |event: Result<StepEvent, Status>| match event.map(|e| e.kind) {
            Ok(Some(step_event::Kind::Log(line))) => line.line,
            Ok(Some(step_event::Kind::Finished(_))) => "finished".to_owned(),
            Ok(other) => format!("{other:?}"),
            Err(status) => format!("{:?}", status.code()),
        };
        stream.map(name).collect().await
    }

    #[tokio::test]
    async fn outcome_is_sent_last_and_once() {
        let report = Reporter::default();
        let finished = watch::Sender::new(None);
        report.log("t", "before");
        let stream = stream(watch_of(&report, &finished), None);
        report.log("t", "after");
        finished.send_replace(Some(outcome(false)));
        assert_eq!(kinds(stream).await, ["before", "after", "finished"]);
        assert_eq!(
            kinds(super::stream(watch_of(&report, &finished), None)).await,
            ["before", "after", "finished"]
        );
    }

    #[tokio::test]
    async fn finished_run_sends_only_its_outcome() {
        let finished = watch::Sender::new(Some(outcome(true)));
        let watch = watch_of(&Reporter::default(), &finished);
        drop(finished);
        assert_eq!(kinds(stream(watch, None)).await, ["finished"]);
    }

    #[tokio::test]
    async fn abandoned_run_ends_with_retryable_error() {
        let report = Reporter::default();
        let finished = watch::Sender::new(None);
        let stream = stream(watch_of(&report, &finished), None);
        report.log("t", "line");
        drop(finished);
        assert_eq!(kinds(stream).await, ["line", "Unavailable"]);
    }
}
