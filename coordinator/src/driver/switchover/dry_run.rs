//! `switchover --dry-run`: does everything that an attempt does unnoticed by clients, finds the transactions
//! that would delay the pause, and aborts. The log records only that a fencing token was taken.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jiff::Timestamp;
use pgleap_proto::{Code, Diagnostic, traffic};
use tokio::time::Instant;

use super::super::agents::Agents;
use super::super::live::Live;
use super::super::task::{self, TaskContext};
use super::before_decision::describe_blocker;
use super::prepare::Participants;
use super::{Attempt, Failure, PROPOSE_RETRY_DELAY, SwitchoverTask, timing};
use crate::raft::{ProposeError, Raft};
use pgleap_core::plan::Side;
use pgleap_core::state::traffic::{FencingToken, Switchover};
use pgleap_core::state::{Command, Operation, Reply};

/// What an attempt would encounter now.
#[derive(Debug, Default)]
pub(crate) struct DryRun {
    /// Why it would be aborted. None: it would proceed to the pause.
    pub(crate) reason: Option<Diagnostic>,
    pub(crate) evidence: Vec<String>,
    /// Transactions for which the pause would wait.
    pub(crate) in_the_way: Vec<String>,
    /// What the agents noted while they prepared.
    pub(crate) notes: Vec<String>,
    /// About how long clients would wait, part by part. Empty: unknown.
    pub(crate) expected: Vec<traffic::Timing>,
}

impl DryRun {
    fn refused(reason: Diagnostic) -> DryRun {
        DryRun { reason: Some(reason), ..DryRun::default() }
    }
}

/// How often it starts again if another call has taken a later fencing token meanwhile. That happens
/// right after another coordinator was elected.
const MAX_ATTEMPTS: usize = 3;
/// How often the primaries run the statements of the pause for the estimate.
const TIMING_RUNS: usize = 3;

/// Runs everything up to the pause. What was prepared is undone within `limit`, or by the next attempt: nothing
/// was paused or fenced, so no client waits for it.
///
/// Fails if the log rejects the token, because the operation is not ready for switchover.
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
        if found.reason.is_none() || is_newest || tries == MAX_ATTEMPTS {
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
    let Reply::Started { attempt, term } = task::propose(&raft, &by, take, PROPOSE_RETRY_DELAY).await? else {
        let error = Diagnostic::unspecified("could not obtain a fencing token").with_hint("Try again.");
        return Ok((DryRun::refused(error), true));
    };
    let commit = proposed.elapsed();
    let mut operation = operation.clone();
    // A dry run terminates no transaction.
    Arc::make_mut(&mut operation.plan).traffic.terminate_blockers_ms = 0;
    let Some(topology) = operation.plan.traffic_topology() else {
        let why = "the operation has no plan, because it has not left the queue";
        return Ok((DryRun::refused(Diagnostic::new(Code::PlanTooOld, why)), true));
    };
    let id = operation.id.clone();
    let task =
        SwitchoverTask { context: TaskContext { raft, agents, live, by, operation: id.clone(), term } };
    let switchover = Switchover {
        token: FencingToken { term, attempt },
        ..Switchover::requested(to, (&task.context.by, Timestamp::now()), accepted)
    };
    let token = traffic::FencingToken { operation: id, term, attempt };
    let operation = Arc::new(operation);
    let attempt = Attempt { task: &task, operation, switchover, topology, token, paused: OnceLock::new() };
    let mut found = attempt.try_up_to_pause(commit).await.unwrap_or_else(|failure| {
        let Failure { reason, evidence, .. } = failure;
        DryRun { evidence, ..DryRun::refused(*reason) }
    });
    if tokio::time::timeout(limit, attempt.return_to_source()).await.is_err() {
        found.notes.push(
            "not every host responded when the dry run was undone; the next attempt cleans up there"
                .to_owned(),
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
        let started = Instant::now();
        // An attempt does not depend on this either.
        let old = self.old_transactions(&participants, acquire).await.unwrap_or_else(|failure| {
            notes.push(format!("could not check for blocking transactions: {}", failure.reason));
            Vec::new()
        });
        // The check for transactions has two rounds of calls.
        let expected = expected_parts(work, started.elapsed() / 2, commit);
        Ok(DryRun {
            notes,
            expected,
            in_the_way: old.iter().map(describe_blocker).collect(),
            ..DryRun::default()
        })
    }

    /// How long source and target take for the statements of the pause. Each one's quickest run counts, since the first
    /// finds nothing prepared, and clients take the processors that they leave free in a pause.
    async fn time_leaders(&self, participants: &Participants) -> Result<[Duration; 2], Failure> {
        let mut quickest = [Duration::MAX; 2];
        for _ in 0..TIMING_RUNS {
            let [source, target] = self.warm_up_leaders(participants).await?;
            quickest = [quickest[0].min(source), quickest[1].min(target)];
        }
        Ok(quickest)
    }
}

/// Each part of a pause is a round of calls or an entry of the log, or both, or the work of a primary.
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
