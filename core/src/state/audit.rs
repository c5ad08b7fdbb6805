//! The audit log: who requested what, when, and whether the coordinators accepted it. It is part of the
//! replicated state, so every member has it. No action lacks its audit entry, because an accepted command and
//! its audit entry are one entry of the replicated log.
//!
//! The audit log keeps the newest [`ACTIONS_KEPT`] accepted actions and the newest [`REFUSALS_KEPT`]
//! refusals. They are kept apart, so that a flood of refusals cannot push out an action.

use std::collections::VecDeque;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use pgleap_common::pg_version::PgVersion;

use super::command::Command;
use super::envelope::Envelope;
use super::{Rejection, State};
use crate::plan::Side;

/// Accepted actions kept.
pub const ACTIONS_KEPT: usize = 5000;
/// Refusals kept.
pub const REFUSALS_KEPT: usize = 1000;
/// Refusals of the same user and command within this time share one entry with a count.
pub const ONE_ENTRY: SignedDuration = SignedDuration::from_secs(60);
/// The verb of a consent that is not part of a command.
pub const CONSENT: &str = "consent";
/// The verb of the result of a validation or resynchronization.
pub const VALIDATED: &str = "validated";
/// The verb of the result of a dry run.
pub const DRY_RUN: &str = "dry run";
/// Longest text of an entry; longer ones are cut.
pub(crate) const TEXT_BYTES: usize = 400;
/// How many of the newest refusals are searched for an entry to add to.
const MERGE_SEARCH_DEPTH: usize = 200;

/// One request.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Entry {
    /// Index of the entry of the replicated log that caused it.
    pub index: u64,
    /// When it was made, by the leader's clock.
    pub at: Timestamp,
    /// When it was last made, if the entry counts several refusals.
    pub last: Timestamp,
    /// Role and name of the user who asked: `operator alice`.
    pub by: String,
    /// What the user requested, and the result.
    #[serde(flatten)]
    pub note: Note,
    /// The request's id. Empty: it had none.
    pub request_id: String,
}

/// What was requested, and the result.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Note {
    /// The command as typed: `switchover`, `members add`.
    pub verb: String,
    /// The cluster concerned. Empty: none.
    pub cluster: String,
    /// The thing concerned: an operation, a member, the fleet file.
    pub subject: String,
    /// Further arguments: a host, a share, an address.
    pub detail: String,
    /// Why it was refused. None: it was accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// How many requests the entry counts.
    pub count: u64,
}

impl Note {
    /// An accepted request.
    pub fn new(verb: &str, cluster: &str, subject: &str, detail: impl Into<String>) -> Note {
        let (verb, cluster, subject) = (verb.into(), cluster.into(), subject.into());
        Note { verb, cluster, subject, detail: detail.into(), refused: None, count: 1 }
    }

    /// The same request, refused.
    #[must_use]
    pub fn refused(self, why: impl Into<String>) -> Note {
        Note { refused: Some(why.into()), ..self }
    }

    /// The same with every text cut to the length that is kept.
    #[must_use]
    pub fn shortened(self) -> Note {
        let Note { verb, cluster, subject, detail, refused, count } = self;
        let short = |text: String| shortened(text, TEXT_BYTES);
        Note {
            verb: short(verb),
            cluster: short(cluster),
            subject: short(subject),
            detail: short(detail),
            refused: refused.map(short),
            count: count.max(1),
        }
    }
}

/// Cuts `text` to `most` bytes at the end of a character, and marks the cut with `…`.
pub fn shortened(mut text: String, most: usize) -> String {
    if text.len() > most {
        let end = (0..=most).rev().find(|at| text.is_char_boundary(*at));
        text.truncate(end.unwrap_or_default());
        text.push('…');
    }
    text
}

/// All entries, oldest first. Cheap to clone: the lists are shared until the next entry.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Audit {
    actions: Arc<VecDeque<Arc<Entry>>>,
    refusals: Arc<VecDeque<Arc<Entry>>>,
    /// How many entries were dropped to make room for newer ones.
    pub forgotten: u64,
}

impl Audit {
    /// All entries, in the order of the replicated log.
    pub fn entries(&self) -> impl Iterator<Item = &Arc<Entry>> {
        let mut all: Vec<&Arc<Entry>> = self.actions.iter().chain(self.refusals.iter()).collect();
        all.sort_by_key(|entry| entry.index);
        all.into_iter()
    }

    /// Adds an entry. A refusal that resembles a recent one only increases the count of that one.
    pub fn record(&mut self, index: u64, at: Timestamp, by: &str, request_id: &str, note: Note) {
        let note = note.shortened();
        let (list, kept) = match note.refused {
            None => (Arc::make_mut(&mut self.actions), ACTIONS_KEPT),
            Some(_) => (Arc::make_mut(&mut self.refusals), REFUSALS_KEPT),
        };
        let same = |entry: &&mut Arc<Entry>| {
            (entry.by == by && entry.note.verb == note.verb && entry.note.refused.is_some())
                && at.duration_since(entry.at) <= ONE_ENTRY
        };
        if note.refused.is_some()
            && let Some(entry) = list.iter_mut().rev().take(MERGE_SEARCH_DEPTH).find(same)
        {
            let entry = Arc::make_mut(entry);
            entry.note.count = entry.note.count.saturating_add(note.count);
            entry.last = at.max(entry.last);
            return;
        }
        let (by, request_id) = (shortened(by.into(), TEXT_BYTES), shortened(request_id.into(), TEXT_BYTES));
        list.push_back(Arc::new(Entry { index, at, last: at, by, note, request_id }));
        while list.len() > kept {
            list.pop_front();
            self.forgotten += 1;
        }
    }
}

impl State {
    /// The audit entry for a command. None for commands that coordinators propose on their own. The `match`
    /// is complete, so whoever adds a command has to decide here.
    pub(super) fn audited(&self, command: &Command) -> Option<Note> {
        let of = |verb: &str, operation: &String, detail: String| {
            let known = self.operations.get(operation);
            let cluster = known.map(|operation| operation.plan.cluster.as_str()).unwrap_or_default();
            Some(Note::new(verb, cluster, operation, detail))
        };
        match command {
            Command::ApplyFleet { generation, .. } => {
                Some(Note::new("fleet apply", "", "fleet file", format!("generation {generation}")))
            }
            Command::StartOperation { id, plan, .. } => {
                let detail = format!("from {} to {}", PgVersion(plan.old_major), plan.new_major);
                Some(Note::new("start", &plan.cluster, id, detail))
            }
            Command::StartRehearsal { id, plan, .. } => {
                let detail = format!("rehearsal from {} to {}", PgVersion(plan.old_major), plan.new_major);
                Some(Note::new("start", &plan.cluster, id, detail))
            }
            Command::ConvertRehearsal { operation } => of("start", operation, "--from-rehearsal".into()),
            Command::Cancel { operation } => of("cancel", operation, String::new()),
            Command::Retry { operation } => of("retry", operation, String::new()),
            Command::Abandon { operation, host } => of("abandon", operation, format!("host {host}")),
            Command::SetReads { operation, percent } => of("switch-reads", operation, format!("{percent} %")),
            Command::BeginSwitchover { operation, to, accepted } => {
                let verb = if *to == Side::Old { "reverse" } else { "switchover" };
                let detail = match accepted.as_slice() {
                    [] => String::new(),
                    accepted => format!("accepted: {}", accepted.join(", ")),
                };
                of(verb, operation, detail)
            }
            Command::Finish { operation, decommission, takeover } => {
                let options = [
                    (*decommission, "decommission"),
                    (takeover.take_port, "take-port"),
                    (takeover.remove_old, "remove-old"),
                ];
                of(
                    "finish",
                    operation,
                    Vec::from_iter(options.into_iter().filter_map(|(is_set, name)| is_set.then_some(name)))
                        .join(", "),
                )
            }
            Command::ChangeRoutes { operation, change } => {
                let limits = change.lag_limits.map(|limits| format!("; {limits}")).unwrap_or_default();
                of("routes", operation, format!("{} poolers and balancers{limits}", change.steps.len()))
            }
            Command::ConvertMember { operation, node } => of("convert", operation, node.clone()),
            Command::Queue { operations, rollout, .. } => {
                let clusters: Vec<&str> = operations.iter().map(|new| new.cluster.as_str()).collect();
                Some(match (rollout, operations.as_slice()) {
                    (None, [only]) if only.rehearsal => {
                        Note::new("start", &only.cluster, &only.id, "rehearsal, queued")
                    }
                    (None, [only]) => Note::new("start", &only.cluster, &only.id, "queued"),
                    (rollout, _) => {
                        let id = rollout.as_ref().map(|rollout| rollout.id.as_str()).unwrap_or_default();
                        let several = format!(
                            "{}: {}",
                            pgleap_common::units::count(clusters.len(), "cluster", "clusters"),
                            clusters.join(" ")
                        );
                        Note::new("start", "", id, several)
                    }
                })
            }
            Command::Hold { name, at } => {
                of("hold", name, at.map(|phase| format!("at {phase}")).unwrap_or_default())
            }
            Command::Proceed { name } => of("proceed", name, String::new()),
            Command::Audit { note } => Some(note.clone()),
            Command::Web { change } => change.note(),
            Command::Notified { .. }
            | Command::StepStarted { .. }
            | Command::StepFinished { .. }
            | Command::StepBlocked { .. }
            | Command::AgentActed { .. }
            | Command::SlotsReleased { .. }
            | Command::ChangeDatabase { .. }
            | Command::ExcludeDatabases { .. }
            | Command::TakeToken { .. }
            | Command::SwitchoverStarted { .. }
            | Command::Decide { .. }
            | Command::SwitchoverFailed { .. }
            | Command::SwitchoverUndone { .. }
            | Command::SwitchoverNoted { .. }
            | Command::SwitchoverLed { .. }
            | Command::TakeBack { .. }
            | Command::SwitchoverServed { .. }
            | Command::SwitchoverDone { .. }
            | Command::Disturbed { .. }
            | Command::FailoverAdopted { .. }
            | Command::Redirected { .. }
            | Command::Admit { .. }
            | Command::NotReady { .. }
            | Command::AgentSeen { .. } => None,
        }
    }

    /// Adds a command and its result to the audit log.
    pub(super) fn note(
        &mut self,
        index: u64,
        envelope: &Envelope,
        note: Option<Note>,
        refused: Option<&Rejection>,
    ) {
        let Some(note) = note else { return };
        let note = match refused {
            Some(why) => note.refused(why.to_string()),
            None => note,
        };
        let request_id = envelope.request_id.as_deref().unwrap_or_default();
        self.audit.record(index, envelope.at, &envelope.by, request_id, note);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Position;
    use crate::state::samples::envelope;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn apply(state: &mut State, seconds: i64, id: &str, command: Command) -> bool {
        let index = state.applied + 1;
        let request_id = (!id.is_empty()).then(|| id.to_owned());
        let by = "operator alice".to_owned();
        let envelope = Envelope { by, request_id, ..envelope(seconds.unsigned_abs(), command) };
        state.apply(Position { index, term: 1 }, &envelope).is_ok()
    }

    fn entries(state: &State) -> Vec<(u64, String, Option<String>, u64)> {
        let fields = |entry: &Arc<Entry>| {
            let Note { verb, refused, count, .. } = entry.note.clone();
            (entry.index, verb, refused, count)
        };
        state.audit.entries().map(fields).collect()
    }

    fn fleet(generation: u64) -> Command {
        Command::ApplyFleet { toml: String::new(), generation, keeps: Vec::new(), policy: Default::default() }
    }

    #[test]
    fn action_is_logged_atomically_and_a_repeated_request_once() {
        let mut state = State::default();
        assert!(apply(&mut state, 1, "r-1", fleet(1)));
        assert!(apply(&mut state, 2, "r-1", fleet(1)));
        assert!(!apply(&mut state, 3, "r-2", Command::Cancel { operation: "ledger-1".into() }));
        let entries: Vec<_> = state.audit.entries().cloned().collect();
        assert_eq!(entries.len(), 2, "{entries:?}");
        assert_eq!(
            (entries[0].index, entries[0].by.as_str(), entries[0].request_id.as_str()),
            (1, "operator alice", "r-1")
        );
        assert_eq!((entries[0].note.detail.as_str(), entries[0].at), ("generation 1", at(1)));
        assert_eq!((entries[1].index, entries[1].note.subject.as_str()), (3, "ledger-1"));
        let unknown = Rejection::UnknownOperation("ledger-1".into());
        assert_eq!(entries[1].note.refused, Some(unknown.to_string()));
        let restored = State::restore(&state.snapshot().unwrap()).unwrap();
        assert_eq!(restored, state);
    }

    #[test]
    fn refusals_within_a_minute_are_counted_and_push_no_action_out() {
        let mut state = State::default();
        assert!(apply(&mut state, 0, "", fleet(1)));
        let refusal = || Note::new("cancel", "", "x", "").refused("no");
        for second in [1, 2, 61, 62] {
            assert!(apply(&mut state, second, "", Command::Audit { note: Note { count: 2, ..refusal() } }));
        }
        let no = || Some("no".to_owned());
        let first = (1, "fleet apply".to_owned(), None, 1);
        assert_eq!(
            entries(&state),
            [first.clone(), (2, "cancel".into(), no(), 6), (5, "cancel".into(), no(), 2)]
        );
        for n in 0..REFUSALS_KEPT as i64 + 10 {
            apply(&mut state, 1000 + 100 * n, "", Command::Audit { note: refusal() });
        }
        assert_eq!((entries(&state).len(), entries(&state)[0].clone()), (REFUSALS_KEPT + 1, first));
        assert_eq!(state.audit.forgotten, 12);
    }

    #[test]
    fn long_text_is_truncated_at_a_character_boundary() {
        let mut audit = Audit::default();
        let note = Note::new("cancel", "", &"é".repeat(1 << 20), "");
        audit.record(1, at(0), "operator alice", &"x".repeat(1 << 20), note);
        let entry = audit.entries().next().unwrap();
        assert!(entry.note.subject.len() < TEXT_BYTES + 4 && entry.note.subject.ends_with("é…"));
        assert!(entry.request_id.len() < TEXT_BYTES + 4);
    }
}
