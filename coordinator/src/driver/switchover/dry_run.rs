//! `switchover --dry-run`: does everything that a try does while clients notice nothing, asks who would hold up the
//! pause, and takes it back. The log learns only that a fencing token was taken.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jiff::Timestamp;
use pgleap_proto::traffic;
use tokio::time::Instant;

use super::super::agents::Agents;
use super::super::live::Live;
use super::super::task::{self, TaskContext};
use super::before_decision::describe_blocker;
use super::prepare::Participants;
use super::{Attempt, BUSY, Failure, SwitchoverTask, timing};
use pgleap_core::plan::Side;
use crate::raft::{ProposeError, Raft};
use pgleap_core::state::traffic::{FencingToken, Switchover};
use pgleap_core::state::{Command, Operation, Reply};

/// What a try would meet now.
#[derive(Debug, Default)]
pub(crate) struct DryRun {
    /// Why it would be taken back. Empty: it would go on to the pause.
    pub(crate) reason: String,
    pub(crate) evidence: Vec<String>,
    /// Transactions for which the pause would wait.
    pub(crate) in_the_way: Vec<String>,
    /// What the agents noted while they prepared.
    pub(crate) notes: Vec<String>,
    /// About how long clients would wait, part by part. Empty: unknown.
    pub(crate) expected: Vec<traffic::Timing>,
}

impl DryRun {
    fn refused(reason: &str) -> DryRun {
        DryRun { reason: reason.to_owned(), ..DryRun::default() }
    }
}

/// How often it begins anew if another call at the gate has taken a later fencing token meanwhile. That happens
/// right after another coordinator was elected.
const TRIES: usize = 3;
/// How often the leaders run the statements of the pause for the estimate.
const RUNS: usize = 3;

/// Tries everything up to the pause. What was prepared is taken back within `limit`, or ends with the next try:
/// nobody was paused and nothing was closed, so no client waits for it.
///
/// # Errors
/// When the log refuses the token, because the operation is not at its gate.
pub(crate) async fn dry_run(
    parts: (Raft, Arc<Agents>, Arc<Live>),
    operation: &Operation,
    to: Side,
    accepted: &[String],
    limit: Duration,
) -> Result<DryRun, ProposeError> {
    let mut tries = 1;
    loop {
        let (found, is_newest) = once(parts.clone(), operation, to, accepted, limit).await?;
        if found.reason.is_empty() || is_newest || tries == TRIES {
            return Ok(found);
        }
        tries += 1;
    }
}

/// One dry run, and whether its fencing token is still the newest.
async fn once(
    (raft, agents, live): (Raft, Arc<Agents>, Arc<Live>),
    operation: &Operation,
    to: Side,
    accepted: &[String],
    limit: Duration,
) -> Result<(DryRun, bool), ProposeError> {
    let by = format!("dry run of operation {}", operation.id);
    let take = Command::TakeToken { operation: operation.id.clone() };
    let proposed = Instant::now();
    let Reply::Started { attempt, term } = task::propose(&raft, &by, take, BUSY).await? else {
        return Ok((DryRun::refused("the log gave no fencing token; try again"), true));
    };
    let commit = proposed.elapsed();
    let mut operation = operation.clone();
    // Nobody's transaction is ended for a dry run.
    Arc::make_mut(&mut operation.plan).traffic.terminate_blockers_ms = 0;
    let Some(topology) = operation.plan.traffic_topology() else {
        let why = "its plan was made by an older pgleap, which could not move traffic";
        return Ok((DryRun::refused(why), true));
    };
    let id = operation.id.clone();
    let task =
        SwitchoverTask { context: TaskContext { raft, agents, live, by, operation: id.clone(), term } };
    let switchover = Switchover {
        token: FencingToken { term, attempt },
        ..Switchover::asked_for(to, (&task.context.by, Timestamp::now()), accepted)
    };
    let token = traffic::FencingToken { operation: id, term, attempt };
    let operation = Arc::new(operation);
    let attempt = Attempt { task: &task, operation, switchover, topology, token, paused: OnceLock::new() };
    let mut found = attempt.try_up_to_pause(commit).await.unwrap_or_else(|failure| {
        let Failure { reason, evidence, .. } = failure;
        DryRun { evidence, ..DryRun::refused(&reason) }
    });
    if tokio::time::timeout(limit, attempt.give_back()).await.is_err() {
        found.notes.push(
            "not every host answered when this was taken back; there it ends with the next try".to_owned(),
        );
    }
    task.context.live.traffic(&task.context.operation, |now| now.waiting.clear());
    let newest = task.context.known().map(|now| now.traffic.token);
    Ok((found, newest == Some(FencingToken { term, attempt: attempt.token.attempt })))
}

impl Attempt<'_> {
    /// `commit`: how long an entry took to get into the log.
    async fn try_up_to_pause(&self, commit: Duration) -> Result<DryRun, Failure> {
        let (participants, mut notes) = self.prepare_only().await?;
        let work = self.time_leaders(&participants).await?;
        let acquire = Duration::from_millis(self.operation.plan.traffic.acquire_ms);
        let asked = Instant::now();
        // A try does not depend on this either.
        let old = self.old_transactions(&participants, acquire).await.unwrap_or_else(|failure| {
            notes.push(format!("who is in the way is not known: {}", failure.reason));
            Vec::new()
        });
        // The look for transactions has two rounds of calls.
        let expected = work.map(|work| expected_parts(work, asked.elapsed() / 2, commit)).unwrap_or_default();
        Ok(DryRun {
            notes,
            expected,
            in_the_way: old.iter().map(describe_blocker).collect(),
            ..DryRun::default()
        })
    }

    /// How long source and target take for the statements of the pause. Each one's quickest run counts, since the first
    /// finds nothing prepared, and clients take the processors that they leave free in a pause.
    async fn time_leaders(&self, participants: &Participants) -> Result<Option<[Duration; 2]>, Failure> {
        let mut quickest = [Duration::MAX; 2];
        for _ in 0..RUNS {
            let Some([source, target]) = self.warm_up_leaders(participants).await? else { return Ok(None) };
            quickest = [quickest[0].min(source), quickest[1].min(target)];
        }
        Ok(Some(quickest))
    }
}

/// PURE: each part of a pause is a round of calls or an entry of the log, or both, or the work of a leader.
fn expected_parts(
    [source, target]: [Duration; 2],
    round: Duration,
    commit: Duration,
) -> Vec<traffic::Timing> {
    vec![
        timing("pause", round),
        timing("fence", source),
        timing("settle", target),
        timing("seal", round),
        timing("decide", commit),
        timing("lead", round + commit),
        timing("resume", round),
    ]
}
