//! What happened in an operation, for `pgleap events`. The number of events is limited; the oldest are
//! dropped first.

use std::collections::VecDeque;
use std::sync::Arc;

use jiff::Timestamp;
use pgleap_proto::Diagnostic;
use pgleap_proto::agent::AgentEvent;
use serde::{Deserialize, Serialize};

use crate::codes::{Occasion, shown, specific};

/// Events kept for one operation.
pub const EVENTS_KEPT: usize = 2000;
/// Of those, the events of agents. An application can cause any number, which must not displace the others.
pub const AGENT_EVENTS_KEPT: usize = 500;
/// The kind of these events.
pub const OF_AGENT: &str = "agent";

/// One thing that happened.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// Index of the log entry that caused it.
    pub index: u64,
    /// When, by the clock of the coordinator that proposed the entry, or of the agent that acted.
    pub at: Timestamp,
    /// Who caused it.
    pub by: String,
    /// Step id. Empty: the event concerns the whole operation.
    pub step: String,
    /// "started", "done", "failed", ...
    pub kind: String,
    /// The whole text.
    pub message: String,
    /// The error that the text reports. None: there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diagnostic: Option<Box<Diagnostic>>,
    /// What the operator accepted for the switchover that the event starts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub accepted: Vec<String>,
    /// Whether the step whose completion it records has reported something besides.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_remark: bool,
}

impl Event {
    /// The error that the event reports, if any.
    pub fn diagnostic(&self) -> Option<Diagnostic> {
        self.diagnostic.as_deref().cloned()
    }
}

/// The newest events, oldest first. Every change copies the operation, because readers may still hold the old
/// one. Sharing the events with `Arc` keeps that copy cheap.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Events(VecDeque<Arc<Event>>);

impl Events {
    /// Appends an event and drops the oldest one when full.
    pub fn push(&mut self, event: Event) {
        if self.is_full() {
            self.0.pop_front();
        }
        self.0.push_back(Arc::new(event));
    }

    /// Appends the event of an agent, which repeats it until it learns that the log has it.
    pub(super) fn push_of_agent(&mut self, index: u64, host: &str, event: &AgentEvent) {
        let by = format!("agent {host}");
        let at = Timestamp::from_microsecond(event.at_us).unwrap_or_default();
        if self.iter().any(|known| known.at == at && known.by == by) {
            return;
        }
        let mut own = self.0.iter().enumerate().rev().filter(|(_, known)| known.kind == OF_AGENT);
        if let Some((oldest, _)) = own.nth(AGENT_EVENTS_KEPT - 1) {
            self.0.remove(oldest);
        }
        let message = event.message.clone();
        self.push(Event {
            index,
            at,
            by,
            step: String::new(),
            kind: OF_AGENT.to_owned(),
            message,
            diagnostic: None,
            accepted: Vec::new(),
            has_remark: false,
        });
    }

    /// Whether events may have been dropped.
    pub fn is_full(&self) -> bool {
        self.0.len() >= EVENTS_KEPT
    }

    /// The code of one of these events. Empty: it reports no problem.
    pub fn code(&self, event: &Event) -> String {
        let Some(diagnostic) = event.diagnostic.as_deref() else { return String::new() };
        let step = || {
            let ends = |one: &Event| {
                one.index < event.index && matches!(one.kind.as_str(), "cancelling" | "finishing")
            };
            if self.iter().any(ends) { Occasion::Ending } else { Occasion::Step(&event.step) }
        };
        let occasion = match event.kind.as_str() {
            "blocked" => return specific(step(), diagnostic).map(String::from).unwrap_or_default(),
            "failed" => step(),
            "try-failed" | "switchover-undone" => Occasion::Attempt,
            "disturbed" | "not-ready" | "journal-lost" | "agent-forked" | "decision-taken-back" => {
                Occasion::Operation
            }
            _ => return String::new(),
        };
        shown(occasion, diagnostic)
    }

    /// All events, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Event> {
        self.0.iter().map(Arc::as_ref)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_of_agents_are_recorded_once_and_displace_no_others() {
        let stored = r#"[{"index":1,"at":"2026-01-01T00:00:00Z","by":"a","step":"","kind":"switchover","message":""}]"#;
        let mut events: Events = serde_json::from_str(stored).unwrap();
        for at_us in (0..600).chain(590..600) {
            events.push_of_agent(2, "n1", &AgentEvent { at_us, message: String::new() });
        }
        assert_eq!(events.iter().next().unwrap().kind, "switchover");
        assert!(events.iter().skip(1).map(|event| event.at.as_microsecond()).eq(100..600));
    }
}
