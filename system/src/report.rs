//! Passes the progress of a running step and the output of its programs on to everyone who watches it.

use std::sync::{Arc, Mutex, PoisonError};

use pgleap_proto::agent::{LogLine, Progress, StepEvent, step_event};
use tokio::sync::broadcast;

use crate::error::StepError;
use crate::error::redact::redacted;

/// Lines to keep for watchers that join late, and for the evidence of a failure.
const RECENT: usize = 200;

/// Sends a step's events to every stream that watches it. Cheap to clone. Never blocks the step: a watcher
/// that is too slow loses the oldest events.
#[derive(Clone, Debug)]
pub struct Reporter {
    sender: broadcast::Sender<StepEvent>,
    recent: Arc<Mutex<Recent>>,
}

#[derive(Debug, Default)]
struct Recent {
    lines: std::collections::VecDeque<LogLine>,
    progress: Option<Progress>,
}

impl Default for Reporter {
    fn default() -> Self {
        Reporter { sender: broadcast::Sender::new(1024), recent: Arc::default() }
    }
}

impl Reporter {
    /// Reports the step's progress. A `total` of 0 means unknown.
    pub fn progress(&self, done: u64, total: u64, unit: &str, message: impl Into<String>) {
        let (unit, message) = (unit.to_owned(), message.into());
        self.publish(Progress { done, total, unit, message, ..Progress::default() });
    }

    /// Reports the step's progress together with the condition that delays it.
    pub fn delayed(&self, done: u64, total: u64, unit: &str, cause: StepError) {
        let (unit, message) = (unit.to_owned(), cause.to_string());
        self.publish(Progress {
            done,
            total,
            unit,
            message,
            diagnostic: Some(cause.diagnostic),
            details: Vec::new(),
        });
    }

    /// Reports the progress with all its fields.
    pub fn publish(&self, progress: Progress) {
        // Sends while it holds the lock. So a new watcher gets the event either among the recent ones or as
        // the next one.
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.progress = Some(progress.clone());
        self.send(step_event::Kind::Progress(progress));
    }

    /// Reports what the step is waiting for, with its latest figures.
    pub fn waiting(&self, message: String) {
        let latest = self.recent.lock().unwrap_or_else(PoisonError::into_inner).progress.clone();
        self.publish(Progress { message, ..latest.unwrap_or_default() });
    }

    /// Reports a line that a program printed, or a message of the step itself (source `pgleap`). Masks
    /// secrets in it.
    pub fn log(&self, source: &str, line: impl Into<String>) {
        let line = LogLine { source: source.to_owned(), line: redacted(line) };
        tracing::info!(source, "{}", line.line);
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        if recent.lines.len() == RECENT {
            recent.lines.pop_front();
        }
        recent.lines.push_back(line.clone());
        self.send(step_event::Kind::Log(line));
    }

    /// The newest events so far, and a receiver of the later ones. There is neither a gap nor an overlap
    /// between them.
    pub fn watch(&self) -> (Vec<StepEvent>, broadcast::Receiver<StepEvent>) {
        let recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        let receiver = self.sender.subscribe();
        let lines = recent.lines.iter().cloned().map(step_event::Kind::Log);
        let progress = recent.progress.iter().cloned().map(step_event::Kind::Progress);
        (lines.chain(progress).map(|kind| StepEvent { kind: Some(kind), generation: 0 }).collect(), receiver)
    }

    /// The last `count` lines, as evidence.
    pub fn last_lines(&self, count: usize) -> Vec<String> {
        let recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        let skip = recent.lines.len().saturating_sub(count);
        recent.lines.iter().skip(skip).map(|l| format!("{}: {}", l.source, l.line)).collect()
    }

    fn send(&self, kind: step_event::Kind) {
        // Fails only if there is no receiver, which does not matter to the step.
        let _ = self.sender.send(StepEvent { kind: Some(kind), generation: 0 });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_watcher_gets_recent_events_once_and_then_new_ones() {
        let report = Reporter::default();
        for n in 0..RECENT + 5 {
            report.log("tool", format!("line {n}"));
        }
        report.progress(1, 2, "files", "");
        report.progress(2, 2, "files", "");
        let (recent, mut receiver) = report.watch();
        assert_eq!(recent.len(), RECENT + 1);
        let first = LogLine { source: "tool".into(), line: "line 5".into() };
        assert_eq!(recent[0].kind, Some(step_event::Kind::Log(first)));
        assert!(matches!(&recent[RECENT].kind, Some(step_event::Kind::Progress(p)) if p.done == 2));
        assert!(receiver.try_recv().is_err());
        report.log("tool", "new");
        assert!(
            matches!(receiver.try_recv().unwrap().kind, Some(step_event::Kind::Log(l)) if l.line == "new")
        );
        assert_eq!(report.last_lines(1), ["tool: new"]);
    }

    #[test]
    fn delay_carries_its_diagnostic_until_the_next_progress() {
        let report = Reporter::default();
        let latest = || match report.watch().0.remove(0).kind {
            Some(step_event::Kind::Progress(progress)) => progress,
            other => panic!("{other:?}"),
        };
        let cause = StepError::new(crate::error::Code::SlotWaitsForTransactions, "a").with_hint("B.");
        report.delayed(1, 2, "slots", cause.clone());
        assert_eq!((latest().message, latest().diagnostic), (cause.to_string(), Some(cause.diagnostic)));
        report.progress(2, 2, "slots", "");
        assert_eq!(latest().diagnostic, None);
    }
}
