//! What each command changes in an operation's traffic. The `match` in `transition` decides which
//! command is allowed when.

use pgleap_proto::traffic::{SlotAt, Timing};
use pgleap_proto::{Code, Diagnostic};

use super::Reply;
use super::events::Event;
use super::operation::{Operation, Status};
use super::reason::Reason;
use super::rejection::Rejection;
use super::traffic::{FencingToken, FinishOrder, LastSwitchover, Side, Stage, Switchover};
use super::transition::{EntryContext, enter, event, note, note_error};
use crate::plan::TrafficTopology;

/// The name under which an operator accepts that reads stay where they are, for as long as no server of the
/// cluster that accepts writes can serve them.
pub const READS: &str = "reads";

/// Changes the share of reads. It also takes a new token, so that no call sent before can take effect
/// afterwards.
pub(super) fn set_reads(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    percent: u8,
) -> Result<Reply, Rejection> {
    let balancers = operation.plan.traffic_topology().map_or(0, |topology| topology.balancers.len());
    if balancers == 0 {
        return Err(wrong_state(
            operation,
            "cannot switch reads because the plan has no [[cluster.balancer]]",
        ));
    }
    if percent > 100 {
        return Err(wrong_state(operation, "the share of reads must be a percentage from 0 to 100"));
    }
    let before = operation.traffic.reads;
    operation.traffic.reads = percent;
    new_token(operation, entry);
    note(operation, entry, "", "reads", &format!("{before}% -> {percent}% on the new cluster"));
    Ok(Reply::Operation { id: operation.id.clone() })
}

/// Gives this leader a new token for calls outside a switchover.
pub(super) fn take_token(operation: &mut Operation, entry: EntryContext<'_>) -> Reply {
    let FencingToken { term, attempt } = new_token(operation, entry);
    Reply::Started { attempt, term }
}

pub(super) fn begin(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    to: Side,
    accepted: &[String],
) -> Result<Reply, Rejection> {
    let topology = topology(operation)?;
    if operation.traffic.writer == to {
        let why = Diagnostic::new(Code::AlreadySwitched, format!("the {to} cluster already accepts writes"));
        return Err(rejected(operation, why));
    }
    if let Some(at) =
        [&topology.old, &topology.new].into_iter().find(|at| operation.abandoned.contains(&at.host))
    {
        let why = Diagnostic::new(
            Code::PrimaryHostAbandoned,
            format!(
                "cannot switch over because host \"{}\" of node \"{}\" was abandoned",
                at.host, at.what.name
            ),
        )
        .with_detail("After \"pgleap abandon\", traffic cannot move between the two clusters.")
        .with_hint(match operation.traffic.writer {
            Side::Old => "Run \"pgleap cancel\", then start again.",
            Side::New => "Run \"pgleap finish\".",
        });
        return Err(rejected(operation, why));
    }
    super::databases::transitions::before_switchover(operation, accepted)
        .map_err(|why| rejected(operation, why))?;
    let reads_before = operation.traffic.reads;
    if !topology.balancers.is_empty() {
        operation.traffic.reads = if to == Side::New { 100 } else { 0 };
    }
    operation.traffic.switchover = Some(Switchover {
        most: operation.plan.traffic.tries.max(1),
        reads_before,
        ..Switchover::requested(to, (entry.by, entry.at), accepted)
    });
    enter(operation, entry, Status::Switching);
    let consent =
        if accepted.is_empty() { String::new() } else { format!("; accepted: {}", accepted.join(", ")) };
    let message = format!("switching writes to the {to} cluster{consent}");
    operation.events.push(Event { accepted: accepted.to_vec(), ..event(entry, "", "switchover", message) });
    Ok(Reply::Operation { id: operation.id.clone() })
}

/// A coordinator takes charge of the switchover: it starts the next attempt or continues what another
/// coordinator left.
pub(super) fn started(operation: &mut Operation, entry: EntryContext<'_>) -> Result<Reply, Rejection> {
    in_progress(operation)?;
    let token = new_token(operation, entry);
    let switchover = in_progress(operation)?;
    switchover.token = token;
    match switchover.stage {
        Stage::Waiting => {
            switchover.stage = Stage::Trying;
            switchover.tries += 1;
            switchover.tried = token.attempt;
            let message = format!("attempt {} of {}", switchover.tries, switchover.most);
            note(operation, entry, "", "try", &message);
        }
        // It is unknown which calls of the attempt arrived, and the coordinator that could have decided it is
        // gone. From here on it can never be decided.
        Stage::Trying => {
            let reason = Reason::from(Diagnostic::new(
                Code::AttemptLeaderChanged,
                "the coordinator that ran the attempt stopped before the decision, so the attempt is aborted",
            ));
            switchover.stage = Stage::Undoing;
            switchover.again = false;
            switchover.reason = reason.clone();
            switchover.evidence.clear();
            note_error(operation, entry, "", "try-failed", &reason, &[]);
        }
        Stage::Undoing | Stage::Decided => {}
    }
    Ok(Reply::Started { attempt: token.attempt, term: token.term })
}

/// Makes the decision: changes the write owner. Only this function does that, and `revert_decision.rs`, which
/// reverts a decision with an operator's consent.
pub(super) fn decide(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    attempt: u64,
    positions: &[SlotAt],
) -> Result<Reply, Rejection> {
    let term = entry.position.term;
    let switchover = current(operation, Stage::Trying, attempt)?;
    if switchover.token.term != term {
        let began = switchover.token.term;
        let why = format!("cannot decide an attempt of term {began} in term {term}");
        return Err(wrong_state(operation, &why));
    }
    switchover.stage = Stage::Decided;
    switchover.positions = positions.to_vec();
    let (to, by) = (switchover.to, switchover.by.clone());
    operation.traffic.writer = to;
    operation.traffic.count += 1;
    note(operation, entry, "", "decided", &format!("the {to} cluster accepts writes, as requested by {by}"));
    Ok(Reply::Accepted)
}

pub(super) fn failed(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    attempt: u64,
    (reason, evidence, again): (&Reason, &[String], bool),
) -> Result<Reply, Rejection> {
    let switchover = current(operation, Stage::Trying, attempt)?;
    switchover.stage = Stage::Undoing;
    switchover.reason = reason.clone();
    switchover.evidence = evidence.to_vec();
    switchover.again = again;
    note_error(operation, entry, "", "try-failed", reason, evidence);
    Ok(Reply::Accepted)
}

pub(super) fn undone(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    attempt: u64,
    waited_us: Option<u64>,
) -> Result<Reply, Rejection> {
    let held = operation.place.hold.is_some();
    let switchover = current(operation, Stage::Undoing, attempt)?;
    switchover.waits.push(waited_us);
    if switchover.again && !held && switchover.tries < switchover.most {
        switchover.stage = Stage::Waiting;
        let message = format!("attempt {} was aborted; another one follows", switchover.tries);
        note(operation, entry, "", "try-undone", &message);
    } else {
        end(operation, entry, None);
    }
    Ok(Reply::Accepted)
}

/// Records notes that agents made while they prepared. Each note is recorded once across all attempts.
pub(super) fn noted(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    attempt: u64,
    notes: &[String],
) -> Result<Reply, Rejection> {
    let switchover = current(operation, Stage::Trying, attempt)?;
    let mut added: Vec<&String> = Vec::new();
    for message in notes {
        if !switchover.notes.contains(message) {
            switchover.notes.push(message.clone());
            added.push(message);
        }
    }
    for message in added {
        note(operation, entry, "", "note", message);
    }
    Ok(Reply::Accepted)
}

/// Records that the target accepts connections. Clients may write there from now on, so the decision can never
/// be reverted.
pub(super) fn led(operation: &mut Operation, attempt: u64) -> Result<Reply, Rejection> {
    current(operation, Stage::Decided, attempt)?.led = true;
    Ok(Reply::Accepted)
}

/// Records that clients are served again. If reverse replication never starts, the operator can use `finish`
/// from now on.
pub(super) fn served(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    attempt: u64,
) -> Result<Reply, Rejection> {
    let switchover = current(operation, Stage::Decided, attempt)?;
    let is_first = !std::mem::replace(&mut switchover.served, true);
    let to = switchover.to;
    if is_first {
        let message = format!("the {to} cluster is serving clients; replication from it has not started yet");
        note(operation, entry, "", "served", &message);
    }
    Ok(Reply::Accepted)
}

pub(super) fn done(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    attempt: u64,
    measured: (Option<u64>, &[Timing]),
) -> Result<Reply, Rejection> {
    current(operation, Stage::Decided, attempt)?;
    end(operation, entry, Some(measured));
    Ok(Reply::Accepted)
}

/// Aborts a switchover. `cancel` during a switchover ends only the switchover, never the operation.
pub(super) fn abort(operation: &mut Operation, entry: EntryContext<'_>) -> Result<Reply, Rejection> {
    let id = operation.id.clone();
    let switchover = in_progress(operation)?;
    match switchover.stage {
        Stage::Waiting => {
            switchover.reason = if switchover.reason.is_empty() {
                Diagnostic::unspecified(format!("aborted by {}", entry.by)).into()
            } else {
                switchover.reason.context(format!("aborted by {}; the last attempt failed", entry.by))
            };
            end(operation, entry, None);
        }
        Stage::Undoing => {
            switchover.again = false;
            note(operation, entry, "", "given-up", "no further attempt will be made");
        }
        Stage::Trying => {
            let why = Diagnostic::new(Code::AttemptInProgress, "a switchover attempt is in progress")
                .with_detail("It ends automatically within seconds.")
                .with_hint("To abort the switchover, run \"pgleap cancel\" between two attempts.");
            return Err(rejected(operation, why));
        }
        Stage::Decided => {
            let why = Diagnostic::new(
                Code::WrongOperationState,
                "the switchover is decided and is being completed",
            )
            .with_hint("Run \"pgleap reverse\" to roll back.");
            return Err(rejected(operation, why));
        }
    }
    Ok(Reply::Operation { id })
}

/// An agent that takes part is not the one that the log knows, so the switchover can no longer be decided. A
/// switchover that is already decided, or being aborted, continues.
pub(super) fn identity_mismatch(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    reason: &Reason,
    evidence: &[String],
) {
    let Ok(switchover) = in_progress(operation) else { return };
    let stage = switchover.stage;
    match stage {
        Stage::Waiting | Stage::Trying => {
            switchover.reason = reason.clone();
            switchover.evidence = evidence.to_vec();
            switchover.again = false;
            switchover.stage = Stage::Undoing;
        }
        Stage::Undoing => switchover.again = false,
        Stage::Decided => {}
    }
    if stage == Stage::Waiting {
        end(operation, entry, None);
    }
}

pub(super) fn finish(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    decommission: bool,
    takeover: super::Takeover,
) -> Result<Reply, Rejection> {
    super::same_host::check_finish(operation, takeover).map_err(|why| rejected(operation, why))?;
    let topology = topology(operation)?;
    if decommission && topology.leader(operation.traffic.writer.other()).what.is_remote() {
        let error = Diagnostic::new(Code::WrongOperationState, "pgleap cannot stop a remote node");
        let hint = if operation.plan.is_snapshot() && operation.traffic.writer == Side::New {
            "Omit --decommission. To delete the old instance and keep a final snapshot, use --remove-old."
        } else {
            "Omit --decommission, and delete the instance at its provider."
        };
        return Err(rejected(operation, error.with_hint(hint)));
    }
    if operation.traffic.switchover.as_ref().is_some_and(|switchover| switchover.served) {
        end(operation, entry, Some((None, &[])));
    }
    operation.traffic.finish = Some(FinishOrder {
        decommission: decommission || !takeover.is_none(),
        takeover,
        by: entry.by.to_owned(),
    });
    let writer = operation.traffic.writer;
    enter(operation, entry, Status::Finishing);
    let other = writer.other();
    let message =
        format!("the {writer} cluster remains; switching to the {other} cluster is no longer possible");
    note(operation, entry, "", "finishing", &message);
    Ok(Reply::Operation { id: operation.id.clone() })
}

/// How many switchovers before the latest one are kept.
const EARLIER_KEPT: usize = 30;

/// Ends the switchover. `measured` is set if it was decided.
fn end(operation: &mut Operation, entry: EntryContext<'_>, measured: Option<(Option<u64>, &[Timing])>) {
    let Some(switchover) = operation.traffic.switchover.take() else { return };
    let decided = measured.is_some();
    let (pause_us, timings) = measured.unwrap_or_default();
    let Switchover { notes, to, tries, by, reason, evidence, reads_before, mut waits, positions, .. } =
        switchover;
    if decided {
        operation.traffic.positions = positions;
        waits.push(pause_us);
    }
    // The sum is known only if the time of every attempt is known.
    let pause_us: Option<u64> = waits.iter().copied().sum();
    let longest_us = pause_us.and(waits.into_iter().flatten().max());
    if !decided {
        operation.traffic.reads = reads_before;
    }
    enter(operation, entry, Status::Ready);
    if decided {
        let pause = match (pause_us, longest_us) {
            (None, _) => String::new(),
            (Some(us), Some(longest)) if longest < us => {
                format!("; clients waited {} ms in total, at most {} ms at a time", us / 1000, longest / 1000)
            }
            (Some(us), _) => format!("; clients waited {} ms", us / 1000),
        };
        note(operation, entry, "", "switched", &format!("writes go to the {to} cluster{pause}"));
    } else {
        note_error(operation, entry, "", "switchover-undone", &reason.context("switchover aborted"), &[]);
    }
    if let Some(last) = operation.traffic.last.take() {
        operation
            .traffic
            .earlier
            .insert(0, LastSwitchover { evidence: Vec::new(), notes: Vec::new(), ..last }.into());
        operation.traffic.earlier.truncate(EARLIER_KEPT);
    }
    operation.traffic.last = Some(LastSwitchover {
        to,
        decided,
        at: entry.at,
        by,
        tries,
        reason,
        evidence,
        pause_us,
        longest_us,
        timings: timings.to_vec(),
        notes,
    });
}

pub(super) fn new_token(operation: &mut Operation, entry: EntryContext<'_>) -> FencingToken {
    let token = FencingToken { term: entry.position.term, attempt: operation.next_attempt };
    operation.next_attempt += 1;
    operation.traffic.token = token;
    token
}

pub(super) fn in_progress(operation: &mut Operation) -> Result<&mut Switchover, Rejection> {
    let missing = wrong_state(operation, "no switchover is in progress");
    operation.traffic.switchover.as_mut().ok_or(missing)
}

pub(super) fn current(
    operation: &mut Operation,
    stage: Stage,
    attempt: u64,
) -> Result<&mut Switchover, Rejection> {
    let found = operation.traffic.switchover.as_ref().map(|found| (found.stage, found.token.attempt));
    if found == Some((stage, attempt)) {
        return in_progress(operation);
    }
    let actual = match found {
        Some((stage, attempt)) => format!("attempt {attempt} is {}", stage.name()),
        None => "none is in progress".to_owned(),
    };
    let why = format!("attempt {attempt} of the switchover is not {}: {actual}", stage.name());
    Err(wrong_state(operation, &why))
}

/// Rejects a command for `operation`.
pub(super) fn rejected(operation: &Operation, why: Diagnostic) -> Rejection {
    Rejection::Illegal {
        operation: operation.id.clone(),
        status: operation.status_name(),
        why: Box::new(why),
    }
}

/// Rejects a command that the operation's state does not allow.
pub(super) fn wrong_state(operation: &Operation, why: &str) -> Rejection {
    rejected(operation, Diagnostic::new(Code::WrongOperationState, why))
}

/// Everything that takes part when traffic moves, or the rejection for a plan that has no route phase.
pub(super) fn topology(operation: &Operation) -> Result<TrafficTopology, Rejection> {
    operation.plan.traffic_topology().ok_or_else(|| wrong_state(operation, "its plan has no route phase"))
}
