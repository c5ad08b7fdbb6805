//! Everything slow, before any client waits: connects to the agents, moves the reads, prepares both
//! primaries, waits for lag, prepares the poolers.

use std::time::Duration;

use futures::future::try_join_all;
use pgleap_proto::traffic::{
    ArmPoolerRequest, ArmSourceReply, ArmSourceRequest, ArmTargetRequest, Handover, HandoverOptions,
    ObserveRequest, RouteReadsRequest,
};
use pgleap_proto::{Code, Diagnostic};
use tokio::time::Instant;

use super::super::apply_check::{certain_failures, wait_until_applied};
use super::super::offers;
use super::calls::AgentConnection;
use super::turns::Turn;
use super::{Attempt, Failure, Superseded, millis};
use pgleap_core::apply_health::{Kind, NO_QUORUM, NO_SYNCHRONOUS_STANDBY, Problem, refusal};
use pgleap_core::plan::Side;
use pgleap_core::state::{Command, READS};

/// Longest wait for an agent to prepare.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(60);
/// A primary gets this much more for each database, and the target for each sequence that it has to compare and set.
const PER_DATABASE: Duration = Duration::from_secs(2);
const PER_SEQUENCE: Duration = Duration::from_millis(5);
/// How long the target may take to get below the allowed lag.
const LAG_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a balancer may take to reach the desired share of reads.
const READS_TIMEOUT: Duration = Duration::from_secs(30);
const READS_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Longest wait for one response of a balancer.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the target may take to say, after a failure, whether it still applies changes. Short, because
/// clients may be waiting.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(300);

/// The connections to all agents that take part, after they have prepared.
pub(super) struct Participants {
    pub(super) source: AgentConnection,
    pub(super) target: AgentConnection,
    /// In the order of the plan.
    pub(super) poolers: Vec<AgentConnection>,
    /// What the two primaries have agreed to hand over.
    pub(super) handover: Option<Handover>,
}

impl Attempt<'_> {
    pub(super) async fn prepare(&self, turn: &mut Turn<'_>) -> Result<Participants, Failure> {
        let began = Instant::now();
        let mut participants = self.connect_all().await?;
        self.offer().await?;
        // Check this before moving reads and before waiting for the target: a change that the target cannot
        // apply keeps it behind permanently.
        self.applies().await?;
        self.move_reads().await?;
        self.note(self.arm_leaders(&mut participants).await?).await?;
        self.has_applied_since(began).await?;
        // Last, so that no other cluster behind these poolers waits for this one's reads or lag.
        if self.wait_for_turn(turn).await {
            // The target may have fallen behind meanwhile, and clients would wait for that.
            self.has_applied_since(Instant::now()).await?;
        }
        self.note(self.arm_poolers(&participants).await?).await?;
        Ok(participants)
    }

    /// As [`Attempt::prepare`], but leaves the reads where they are and records nothing in the log. Returns the agents' notes.
    pub(super) async fn prepare_only(&self) -> Result<(Participants, Vec<String>), Failure> {
        let began = Instant::now();
        let mut participants = self.connect_all().await?;
        self.offer().await?;
        self.applies().await?;
        let mut notes = self.arm_leaders(&mut participants).await?;
        self.has_applied_since(began).await?;
        notes.extend(self.arm_poolers(&participants).await?);
        Ok((participants, notes))
    }

    async fn connect_all(&self) -> Result<Participants, Failure> {
        // Also those that get no call must follow the switchover.
        self.task.context.agents.require_one_release(&self.operation).await.map_err(Failure::permanent)?;
        let (from, to) = (self.switchover.to.other(), self.switchover.to);
        let source = self.connect(self.topology.leader(from), format!("the {from} primary"));
        let target = self.connect(self.topology.leader(to), format!("the {to} primary"));
        let poolers = self.poolers().map(|at| self.connect(at, format!("pooler {}", at.what.name)));
        let (source, target, poolers) = tokio::try_join!(source, target, try_join_all(poolers))?;
        Ok(Participants { source, target, poolers, handover: None })
    }

    /// Prepares both primaries, and returns what their agents noted.
    async fn arm_leaders(&self, participants: &mut Participants) -> Result<Vec<String>, Failure> {
        let source = self.arm_source(participants).await?;
        let mut notes = participants.source.notes(source.notes);
        let is_accepted = |name: &str| self.switchover.accepted.iter().any(|value| value == name);
        let until = self.prepared_by(source.sequences.len()) + LAG_TIMEOUT;
        let request = ArmTargetRequest {
            token: Some(self.token.clone()),
            cluster: Some(self.topology.cluster.clone()),
            side: self.switchover.to.message(),
            sequences: source.sequences,
            max_lag_bytes: self.operation.plan.traffic.lag.max_lag_bytes,
            max_lag_ms: self.operation.plan.traffic.lag.max_lag_ms.unwrap_or(0),
            wait_ms: millis(LAG_TIMEOUT),
            ignore_quorum: is_accepted(NO_QUORUM),
            require_synchronous: source.synchronous && !is_accepted(NO_SYNCHRONOUS_STANDBY),
            handover_options: Some(self.handover_options()),
            handover: source.handover,
        };
        let mut client = participants.target.client.clone();
        match participants.target.answer(until, "prepare to accept writes", client.arm_target(request)).await
        {
            Ok(reply) => {
                notes.extend(participants.target.notes(reply.notes));
                participants.handover = reply.handover;
                Ok(notes)
            }
            Err(failure) => Err(self.retry_if_lagging(participants, failure).await),
        }
    }

    fn prepared_by(&self, sequences: usize) -> Instant {
        let databases = self.topology.cluster.databases.len();
        Instant::now()
            + PREPARE_TIMEOUT
            + PER_DATABASE.mul_f64(databases as f64)
            + PER_SEQUENCE.mul_f64(sequences as f64)
    }

    /// One participant may take a third of the longest pause. Preparing it takes as long.
    fn handover_options(&self) -> HandoverOptions {
        let limit_ms = self.operation.plan.traffic.hold_ms.min(millis(PREPARE_TIMEOUT)) / 3;
        HandoverOptions { accepted: self.switchover.accepted.clone(), limit_ms }
    }

    /// Lets the agents of all hosts ask both primaries' agents what they need to know.
    async fn offer(&self) -> Result<(), Failure> {
        let offered = offers::of_traffic(&self.operation);
        let all = offered.iter().map(|offered| async {
            let taken = self.handshake().offer(&self.token.operation, offered).await;
            taken.map_err(|why| {
                let message =
                    format!("could not grant other agents read access on host \"{}\": {why}", offered.host);
                Failure::transient(Diagnostic::unspecified(message))
            })
        });
        try_join_all(all).await.map(drop)
    }

    /// Records the agents' notes in the log before the decision, because the operator may have to know them
    /// before it.
    async fn note(&self, notes: Vec<String>) -> Result<(), Failure> {
        let known = self.task.latest().map(|(_, switchover)| switchover.notes).unwrap_or_default();
        if notes.iter().all(|note| known.contains(note)) {
            return Ok(());
        }
        let (operation, attempt) = self.names();
        let noted = self.task.propose(Command::SwitchoverNoted { operation, attempt, notes }).await;
        let over = |Superseded| {
            Failure::permanent(Diagnostic::new(
                Code::AttemptLeaderChanged,
                "another coordinator has become the leader",
            ))
        };
        noted.map(drop).map_err(over)
    }

    /// Prepares the poolers and returns what their agents noted.
    async fn arm_poolers(&self, participants: &Participants) -> Result<Vec<String>, Failure> {
        let (from, to) = (self.switchover.to.other(), self.switchover.to);
        let calls = self.poolers().zip(&participants.poolers).map(|(at, party)| {
            let request = ArmPoolerRequest {
                token: Some(self.token.clone()),
                pooler: Some(at.what.clone()),
                source: self.topology.party(from),
                target: self.topology.party(to),
                refuse_session_pools: self.operation.plan.traffic.refuse_session_pools,
                close_session_pools: self.operation.plan.traffic.close_session_pools,
                to: to.message(),
            };
            let mut client = party.client.clone();
            async move {
                let until = Instant::now() + PREPARE_TIMEOUT;
                let reply =
                    party.answer(until, "prepare for the switchover", client.arm_pooler(request)).await;
                let reply = reply.map_err(|failure| failure.or_code(Code::PoolerNotPrepared));
                reply.map(|reply| party.notes(reply.notes))
            }
        });
        Ok(try_join_all(calls).await?.into_iter().flatten().collect())
    }

    /// Prepares the source and returns its sequences and what its agent noted.
    async fn arm_source(&self, participants: &Participants) -> Result<ArmSourceReply, Failure> {
        let request = ArmSourceRequest {
            token: Some(self.token.clone()),
            cluster: Some(self.topology.cluster.clone()),
            side: self.switchover.to.other().message(),
            hold_ms: self.operation.plan.traffic.hold_ms,
            handover_options: Some(self.handover_options()),
        };
        let mut client = participants.source.client.clone();
        participants
            .source
            .answer(self.prepared_by(0), "prepare to hand over", client.arm_source(request))
            .await
    }

    /// Fails if something keeps the target from applying what the source writes.
    async fn applies(&self) -> Result<(), Failure> {
        let about = (self.token.operation.as_str(), &self.topology, self.switchover.to);
        let found = certain_failures(&self.task.context.agents, about, RPC_TIMEOUT).await;
        if found.is_empty() { Ok(()) } else { Err(cannot_take_over(&found)) }
    }

    /// Waits until the target has applied what was written before `began`.
    async fn has_applied_since(&self, began: Instant) -> Result<(), Failure> {
        let about = (self.token.operation.as_str(), &self.topology, self.switchover.to);
        let bounds = (&self.operation.plan.traffic, self.switchover.accepted.as_slice());
        let applied = wait_until_applied(&self.task.context.agents, about, bounds, began).await;
        applied.map_err(|found| cannot_take_over(&found))
    }

    /// Replaces a transient failure if the target cannot apply what the source writes. That is then the real
    /// cause, and another attempt would fail the same way.
    pub(super) async fn explain(&self, failure: Failure) -> Failure {
        if !failure.again {
            return failure;
        }
        let about = (self.token.operation.as_str(), &self.topology, self.switchover.to);
        let found = certain_failures(&self.task.context.agents, about, DIAGNOSIS_TIMEOUT).await;
        if found.is_empty() {
            return failure;
        }
        let mut explained = cannot_take_over(&found);
        explained.evidence.push(format!("first symptom: {}", failure.reason));
        explained.evidence.extend(failure.evidence);
        explained
    }

    /// Allows another attempt if the target lags. Every other reason that keeps it from preparing is permanent.
    async fn retry_if_lagging(&self, participants: &Participants, failure: Failure) -> Failure {
        let node = Some(self.topology.leader(self.switchover.to).what.clone());
        let request =
            ObserveRequest { operation: self.token.operation.clone(), node, ..ObserveRequest::default() };
        let mut client = participants.target.client.clone();
        let until = Instant::now() + Duration::from_secs(5);
        let lag = match participants.target.answer(until, "report its state", client.observe(request)).await {
            Ok(seen) => seen.lag_bytes,
            Err(_) => return failure,
        };
        let behind =
            u64::try_from(lag).ok().is_none_or(|lag| lag > self.operation.plan.traffic.lag.max_lag_bytes);
        Failure { again: behind || failure.again, ..failure }
    }

    /// Moves the reads first, so that the target already serves them when it starts to accept writes.
    async fn move_reads(&self) -> Result<(), Failure> {
        let percent = if self.switchover.to == Side::New { 100 } else { 0 };
        let until = Instant::now() + READS_TIMEOUT;
        let balancers = self.topology.balancers.iter();
        let moved = balancers.filter(|at| !self.operation.abandoned.contains(&at.host)).map(|at| async move {
            let party = self.connect(at, format!("balancer {}", at.what.name)).await?;
            loop {
                let request = RouteReadsRequest {
                    token: Some(self.token.clone()),
                    balancer: Some(at.what.clone()),
                    percent,
                    // No write owner: it is about to change.
                    ..RouteReadsRequest::default()
                };
                let mut client = party.client.clone();
                // Give the last call its full time: its response says why the share is not reached.
                let answer = until.max(Instant::now() + RPC_TIMEOUT);
                let reply = party.answer(answer, "switch reads", client.route_reads(request)).await;
                let reply = reply.map_err(|failure| failure.or_code(Code::ReadsSwitchFailed))?;
                self.task.context.live.reads(&self.token.operation, &at.what.name, reply.clone());
                // The balancer was asked for the share in any case. With `reads_may_stay` the reads follow
                // when they can.
                if reply.effective_percent == percent || self.switchover.reads_may_stay {
                    return Ok(());
                }
                if Instant::now() + READS_POLL_INTERVAL >= until {
                    let message = format!(
                        "balancer \"{}\" sends {}% of the reads to the new cluster instead of {percent}%: {}",
                        at.what.name, reply.effective_percent, reply.reason
                    );
                    let hint = format!("Use --accept {READS} to switch the writes regardless.");
                    let error = Diagnostic::new(Code::ReadsNotSwitched, message).with_hint(hint);
                    return Err(Failure::transient(error.with_accept([READS])));
                }
                tokio::time::sleep(READS_POLL_INTERVAL).await;
            }
        });
        try_join_all(moved).await.map(drop)
    }
}

fn cannot_take_over(found: &[Problem]) -> Failure {
    let what: Vec<&str> = found.iter().map(|problem| problem.message.as_str()).collect();
    // The hints are in the evidence.
    let reason = match found.first().map(|problem| problem.code) {
        Some(Code::SubscriberLagging) => Diagnostic::new(Code::TargetApplying, what.join("; ")),
        Some(code) => Diagnostic::new(code, what.join("; ")),
        None => Diagnostic::unspecified("the target cannot accept writes"),
    };
    Failure {
        reason: Box::new(reason),
        evidence: refusal(found).lines().skip(1).map(|line| line.trim().to_owned()).collect(),
        again: found
            .iter()
            .all(|problem| matches!(problem.kind, Kind::Slow | Kind::Blocked) || !problem.certain),
    }
}
