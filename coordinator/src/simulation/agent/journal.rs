//! An agent's durable state: accepted fencing tokens with their outcomes, unsealed and sealed fences of
//! primaries, and pauses that it has to end. An older image of it may be restored later.

use std::collections::BTreeMap;

use pgleap_proto::agent::{AgentIdentity, Finished, finished};
use pgleap_proto::traffic::ArmPoolerRequest;

/// A fencing token: term and attempt.
pub(super) type Order = (u64, u64);

/// The contents of one agent's state directory.
#[derive(Clone)]
pub(super) struct Journal {
    id: String,
    /// Every start of the agent: the number of its incarnation, and the generation at which it started. The last one
    /// is the present incarnation.
    starts: Vec<(u64, u64)>,
    /// Counts the records written.
    generation: u64,
    /// The newest term of all fencing tokens.
    term: u64,
    steps: BTreeMap<(String, String), Record>,
    /// Fences of primaries, by operation.
    pub(super) fences: BTreeMap<String, FenceRecord>,
    /// Pauses that the agent has to end, by operation and pooler.
    pub(super) pending_pause: BTreeMap<(String, String), PendingPause>,
}

#[derive(Clone)]
struct Record {
    token: Order,
    undo: bool,
    ended: Option<Finished>,
}

/// A fence that a switchover has set on a primary.
#[derive(Clone)]
pub(super) struct FenceRecord {
    pub(super) token: Order,
    pub(super) sealed: bool,
    pub(super) side: pgleap_core::state::Side,
}

/// A pause that the agent has to end.
#[derive(Clone)]
pub(super) struct PendingPause {
    pub(super) id: u64,
    pub(super) armed: ArmPoolerRequest,
    /// When the pause has to end, by the host's wall clock, in milliseconds.
    pub(super) deadline: i64,
    pub(super) hold_ms: u64,
}

impl Journal {
    pub(super) fn new(host: &str) -> Journal {
        Journal {
            id: format!("journal of {host}"),
            starts: Vec::new(),
            generation: 0,
            term: 0,
            steps: BTreeMap::new(),
            fences: BTreeMap::new(),
            pending_pause: BTreeMap::new(),
        }
    }

    /// Records another start of the agent.
    pub(super) fn begin(&mut self, incarnation: u64) {
        self.generation += 1;
        self.starts.push((incarnation, self.generation));
    }

    /// The agent's present identity.
    pub(super) fn identity(&self) -> AgentIdentity {
        let incarnation =
            self.starts.last().map(|(incarnation, _)| incarnation.to_string()).unwrap_or_default();
        AgentIdentity { journal: self.id.clone(), incarnation, generation: self.generation }
    }

    /// Whether `known` is in the history of this journal.
    pub(super) fn remembers(&self, known: &AgentIdentity) -> bool {
        let at =
            self.starts.iter().rposition(|(incarnation, _)| incarnation.to_string() == known.incarnation);
        let line = at.map(|at| {
            let ended = self.starts.get(at + 1).map_or(self.generation, |(_, next)| next - 1);
            self.starts[at].1..=ended
        });
        known.journal == self.id && line.is_some_and(|line| line.contains(&known.generation))
    }

    /// Records the fencing token of an attempt, or rejects it. Returns the outcome if this attempt has
    /// already finished.
    pub(super) fn accept(
        &mut self,
        operation: &str,
        step: &str,
        token: Order,
        undo: bool,
    ) -> Result<Option<Finished>, String> {
        if token.0 < self.term {
            return Err(format!("term {} of {operation} is older than {}", token.0, self.term));
        }
        let key = (operation.to_owned(), step.to_owned());
        if let Some(known) = self.steps.get(&key) {
            if token.1 < known.token.1 {
                return Err(format!("attempt {} of {step} is older than {}", token.1, known.token.1));
            }
            if token.1 == known.token.1 && undo != known.undo {
                return Err(format!("attempt {} of {step} was accepted with the other verb", token.1));
            }
            if token == known.token
                && let Some(ended) = &known.ended
                && !matches!(ended.outcome, Some(finished::Outcome::Blocked(_)))
            {
                return Ok(Some(ended.clone()));
            }
        }
        self.term = token.0;
        self.generation += 1;
        self.steps.insert(key, Record { token, undo, ended: None });
        Ok(None)
    }

    /// Records the outcome of the latest accepted attempt.
    pub(super) fn finish(&mut self, operation: &str, step: &str, outcome: &Finished) {
        if let Some(record) = self.steps.get_mut(&(operation.to_owned(), step.to_owned())) {
            record.ended = Some(outcome.clone());
            self.generation += 1;
        }
    }
}
