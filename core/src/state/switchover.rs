//! PURE: what each command changes in an operation's traffic. The `match` in `transition` decides which
//! command is allowed when.

use pgleap_proto::traffic::{SlotAt, Timing};

use super::Reply;
use super::operation::{Operation, Status};
use super::rejection::Rejection;
use super::traffic::{FencingToken, FinishOrder, LastSwitchover, Side, Stage, Switchover};
use super::transition::{EntryContext, enter, note};

/// The name under which an operator accepts that reads stay where they are, for as long as no server of the
/// side that takes the writes can serve them.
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
        return Err(refused(
            operation,
            "the plan has no [[cluster.balancer]], so there are no reads to move",
        ));
    }
    if percent > 100 {
        return Err(refused(operation, "the share of reads is a percentage from 0 to 100"));
    }
    let before = operation.traffic.reads;
    operation.traffic.reads = percent;
    new_token(operation, entry);
    note(operation, entry, "", "reads", &format!("{before} % -> {percent} % on the new side"));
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
    let Some(topology) = operation.plan.traffic_topology() else {
        return Err(refused(operation, "its plan was made by an older pgleap, which could not move traffic"));
    };
    if operation.traffic.writer == to {
        let why = format!("the {to} cluster takes the writes already");
        return Err(refused(operation, &why));
    }
    if let Some(at) =
        [&topology.old, &topology.new].into_iter().find(|at| operation.abandoned.contains(&at.host))
    {
        let why = format!(
            "host {} of {} was given up (`pgleap abandon`), so nothing can be moved between the two clusters any more: {}",
            at.host,
            at.what.name,
            if operation.traffic.writer == Side::Old {
                "`pgleap cancel`, then start again"
            } else {
                "`pgleap finish`"
            }
        );
        return Err(refused(operation, &why));
    }
    let reads_before = operation.traffic.reads;
    if !topology.balancers.is_empty() {
        operation.traffic.reads = if to == Side::New { 100 } else { 0 };
    }
    operation.traffic.switchover = Some(Switchover {
        most: operation.plan.traffic.tries.max(1),
        reads_before,
        ..Switchover::asked_for(to, (entry.by, entry.at), accepted)
    });
    enter(operation, entry, Status::Switching);
    let accepted =
        if accepted.is_empty() { String::new() } else { format!("; accepted: {}", accepted.join(", ")) };
    note(operation, entry, "", "switchover", &format!("writes are to go to the {to} cluster{accepted}"));
    Ok(Reply::Operation { id: operation.id.clone() })
}

/// A coordinator takes charge of the switchover: it begins the next try or continues what another coordinator
/// left.
pub(super) fn started(operation: &mut Operation, entry: EntryContext<'_>) -> Result<Reply, Rejection> {
    under_way(operation)?;
    let token = new_token(operation, entry);
    let switchover = under_way(operation)?;
    switchover.token = token;
    let said = match switchover.stage {
        Stage::Waiting => {
            switchover.stage = Stage::Trying;
            switchover.tries += 1;
            switchover.tried = token.attempt;
            Some(("try", format!("try {} of {}", switchover.tries, switchover.most)))
        }
        // Nobody knows which calls of the try arrived, and the coordinator that could have decided it is
        // gone. From here on it can never be decided.
        Stage::Trying => {
            switchover.stage = Stage::Undoing;
            switchover.again = false;
            switchover.reason =
                "the coordinator that led the try ended before it was decided, so it is taken back"
                    .to_owned();
            switchover.evidence.clear();
            Some(("try-failed", switchover.reason.clone()))
        }
        Stage::Undoing | Stage::Decided => None,
    };
    if let Some((kind, message)) = said {
        note(operation, entry, "", kind, &message);
    }
    Ok(Reply::Started { attempt: token.attempt, term: token.term })
}

/// Makes the decision: changes the write owner. Only this function does that, and `take_back.rs`, which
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
        let why =
            format!("the try began in term {began}, and this is term {term}: it cannot be decided any more");
        return Err(refused(operation, &why));
    }
    switchover.stage = Stage::Decided;
    switchover.positions = positions.to_vec();
    let (to, by) = (switchover.to, switchover.by.clone());
    operation.traffic.writer = to;
    operation.traffic.count += 1;
    note(operation, entry, "", "decided", &format!("the {to} cluster takes the writes, asked for by {by}"));
    Ok(Reply::Accepted)
}

pub(super) fn failed(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    attempt: u64,
    (reason, evidence, again): (&str, &[String], bool),
) -> Result<Reply, Rejection> {
    let switchover = current(operation, Stage::Trying, attempt)?;
    switchover.stage = Stage::Undoing;
    switchover.reason = reason.to_owned();
    switchover.evidence = evidence.to_vec();
    switchover.again = again;
    let message = std::iter::once(reason).chain(evidence.iter().map(String::as_str)).collect::<Vec<_>>();
    note(operation, entry, "", "try-failed", &message.join("\n"));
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
        let message = format!("try {} is taken back; another follows", switchover.tries);
        note(operation, entry, "", "try-undone", &message);
    } else {
        end(operation, entry, None);
    }
    Ok(Reply::Accepted)
}

/// Records notes that agents made while they prepared. Each note is recorded once, however many tries there
/// are.
pub(super) fn noted(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    attempt: u64,
    notes: &[String],
) -> Result<Reply, Rejection> {
    let switchover = current(operation, Stage::Trying, attempt)?;
    let mut news: Vec<String> = Vec::new();
    for told in notes {
        if !switchover.notes.contains(told) {
            switchover.notes.push(told.clone());
            news.push(told.clone());
        }
    }
    for told in news {
        note(operation, entry, "", "note", &told);
    }
    Ok(Reply::Accepted)
}

/// Records that the target lets clients in. They may write there from now on, so the decision can never be
/// reverted.
pub(super) fn led(operation: &mut Operation, attempt: u64) -> Result<Reply, Rejection> {
    current(operation, Stage::Decided, attempt)?.led = true;
    Ok(Reply::Accepted)
}

/// Records that clients are served again. If the other side never follows, the operator can use `finish` from
/// now on.
pub(super) fn served(
    operation: &mut Operation,
    entry: EntryContext<'_>,
    attempt: u64,
) -> Result<Reply, Rejection> {
    let switchover = current(operation, Stage::Decided, attempt)?;
    let news = !std::mem::replace(&mut switchover.served, true);
    let to = switchover.to;
    if news {
        let message = format!("clients are served by the {to} cluster; the other one does not follow yet");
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

/// Gives up a switchover. `cancel` during a switchover ends only the switchover, never the operation.
pub(super) fn give_up(operation: &mut Operation, entry: EntryContext<'_>) -> Result<Reply, Rejection> {
    let id = operation.id.clone();
    let switchover = under_way(operation)?;
    match switchover.stage {
        Stage::Waiting => {
            let reason = std::mem::take(&mut switchover.reason);
            let after = if reason.is_empty() { String::new() } else { format!("; the latest try: {reason}") };
            switchover.reason = format!("given up by {}{after}", entry.by);
            end(operation, entry, None);
        }
        Stage::Undoing => {
            switchover.again = false;
            note(operation, entry, "", "given-up", "no other try follows");
        }
        Stage::Trying | Stage::Decided => {
            let why = match switchover.stage {
                Stage::Decided => {
                    "the switchover is decided and is being completed; `pgleap reverse` leads back"
                }
                _ => {
                    "a try of the switchover is under way and ends by itself in seconds; \
                     `pgleap cancel` between two tries gives it up"
                }
            };
            return Err(refused(operation, why));
        }
    }
    Ok(Reply::Operation { id })
}

/// An agent that takes part is not the one that the log knows, so the switchover can no longer be decided. A
/// switchover already decided, or being rolled back, continues.
pub(super) fn doubted(operation: &mut Operation, entry: EntryContext<'_>, reason: &str, evidence: &[String]) {
    let Ok(switchover) = under_way(operation) else { return };
    let stage = switchover.stage;
    match stage {
        Stage::Waiting | Stage::Trying => {
            switchover.reason = reason.to_owned();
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
) -> Result<Reply, Rejection> {
    if operation.plan.traffic_topology().is_none() {
        return Err(refused(operation, "its plan was made by an older pgleap, which could not finish"));
    }
    if operation.traffic.switchover.as_ref().is_some_and(|switchover| switchover.served) {
        end(operation, entry, Some((None, &[])));
    }
    operation.traffic.finish = Some(FinishOrder { decommission, by: entry.by.to_owned() });
    let writer = operation.traffic.writer;
    enter(operation, entry, Status::Finishing);
    let message = format!("the {writer} cluster stays; there is no way back to the {} one", writer.other());
    note(operation, entry, "", "finishing", &message);
    Ok(Reply::Operation { id: operation.id.clone() })
}

/// How many switchovers before the latest one are kept.
const EARLIER_KEPT: usize = 30;

/// Ends the switchover and returns to the gate. `measured` is set if it was decided.
fn end(operation: &mut Operation, entry: EntryContext<'_>, measured: Option<(Option<u64>, &[Timing])>) {
    let Some(switchover) = operation.traffic.switchover.take() else { return };
    let decided = measured.is_some();
    let (pause_us, timings) = measured.unwrap_or_default();
    let Switchover { to, tries, by, reason, evidence, reads_before, mut waits, .. } = switchover;
    if decided {
        waits.push(pause_us);
    }
    // The sum is known only if the time of every try is known.
    let pause_us: Option<u64> = waits.iter().copied().sum();
    let longest_us = pause_us.and(waits.into_iter().flatten().max());
    if !decided {
        operation.traffic.reads = reads_before;
    }
    let (kind, message) = match (decided, pause_us) {
        (true, Some(us)) => {
            let at_a_time = match longest_us {
                Some(longest) if longest < us => format!(" in all, at most {} ms at a time", longest / 1000),
                _ => String::new(),
            };
            ("switched", format!("writes go to the {to} cluster; clients waited {} ms{at_a_time}", us / 1000))
        }
        (true, None) => ("switched", format!("writes go to the {to} cluster")),
        (false, _) => ("switchover-undone", format!("everything is taken back: {reason}")),
    };
    if let Some(last) = operation.traffic.last.take() {
        operation.traffic.earlier.insert(0, LastSwitchover { evidence: Vec::new(), ..last }.into());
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
    });
    enter(operation, entry, Status::AtGate);
    note(operation, entry, "", kind, &message);
}

pub(super) fn new_token(operation: &mut Operation, entry: EntryContext<'_>) -> FencingToken {
    let token = FencingToken { term: entry.position.term, attempt: operation.next_attempt };
    operation.next_attempt += 1;
    operation.traffic.token = token;
    token
}

pub(super) fn under_way(operation: &mut Operation) -> Result<&mut Switchover, Rejection> {
    let missing = refused(operation, "no switchover is under way");
    operation.traffic.switchover.as_mut().ok_or(missing)
}

pub(super) fn current(
    operation: &mut Operation,
    stage: Stage,
    attempt: u64,
) -> Result<&mut Switchover, Rejection> {
    let found = operation.traffic.switchover.as_ref().map(|found| (found.stage, found.token.attempt));
    if found == Some((stage, attempt)) {
        return under_way(operation);
    }
    let stands = match found {
        Some((stage, attempt)) => format!("attempt {attempt} is {}", stage.name()),
        None => "none is under way".to_owned(),
    };
    let why = format!("attempt {attempt} of the switchover is not {}: {stands}", stage.name());
    Err(refused(operation, &why))
}

pub(super) fn refused(operation: &Operation, why: &str) -> Rejection {
    Rejection::Illegal {
        operation: operation.id.clone(),
        status: operation.status_name(),
        why: why.to_owned(),
    }
}
