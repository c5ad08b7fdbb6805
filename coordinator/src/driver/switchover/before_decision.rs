//! From the pause to the decision, while clients wait. The coordinator pauses all poolers or none, then calls
//! the two primaries, all by one deadline.

use std::time::Duration;

use futures::future::{join_all, try_join};
use pgleap_proto::handover::UNLOGGED_TABLES;
use pgleap_proto::traffic::{
    Blocker, BlockersRequest, FenceRequest, Handover, PauseReply, PauseRequest, Pooler, ProbeRequest,
    SchemaChange, SealRequest, SequencePositions, SettleRequest, SlotAt, pooler,
};
use pgleap_proto::{Code, Diagnostic};
use tokio::time::Instant;

use super::prepare::Participants;
use super::{Attempt, Failure, Measured, Superseded, checkpoint, millis, reach};
use crate::driver::waivers::untrusted_code;
use pgleap_core::apply_health::DDL;
use pgleap_core::state::Command;

/// Time between `until` and `auto_resume` in [`Window`]: at least this, and a fifth of `hold`, but never more
/// than half of it.
const DEADLINE_MARGIN: Duration = Duration::from_millis(500);
/// Longest time to find out which transactions held up the pause, because clients are waiting.
const BLOCKERS_TIMEOUT: Duration = Duration::from_millis(300);

/// The time in which clients may wait.
pub(super) struct Window {
    /// When clients started to wait.
    since: Instant,
    /// The source must have confirmed the lockout by then.
    until: Instant,
    /// When the agents let clients continue on their own, unless the source has confirmed the lockout.
    auto_resume: Instant,
}

/// The source is fenced, provisionally.
pub(super) struct Lockout {
    mark: i64,
    lsn: u64,
    sequence_positions: Option<SequencePositions>,
    changes: Vec<SchemaChange>,
    handover: Option<Handover>,
}

impl Attempt<'_> {
    pub(super) fn open_window(&self) -> Window {
        let hold = Duration::from_millis(self.operation.plan.traffic.hold_ms);
        let since = *self.paused.get_or_init(Instant::now);
        let auto_resume = Instant::now() + hold;
        let until = auto_resume - DEADLINE_MARGIN.max(hold / 5).min(hold / 2);
        Window { since, until, auto_resume }
    }

    pub(super) async fn pause_poolers(
        &self,
        participants: &Participants,
        window: &Window,
        measured: &mut Measured,
    ) -> Result<(), Failure> {
        self.pause_all_or_none(participants, window.until).await?;
        measured.add("pause", window.since);
        checkpoint("switchover.paused").await
    }

    pub(super) async fn lock_out_clients(
        &self,
        participants: &Participants,
        window: &Window,
        measured: &mut Measured,
    ) -> Result<Lockout, Failure> {
        let began = Instant::now();
        let request = FenceRequest {
            token: Some(self.token.clone()),
            timeout_ms: agent_timeout_ms(window.until)?,
            hold_ms: ms_until(window.auto_resume)?,
            handover: participants.handover.clone(),
        };
        let source = &participants.source;
        let mut client = source.client.clone();
        let fenced = source.answer(window.until, "lock out clients", client.fence(request)).await?;
        measured.add("fence", began);
        measured.extend("fence", fenced.timings);
        let (raft, cluster) = (&self.task.context.raft, &self.operation.plan.cluster);
        if let Some(code) = untrusted_code(raft, cluster, &fenced.reaching_code, &self.switchover.accepted) {
            return Err(Failure { reason: Box::new(code.error), evidence: code.functions, again: false });
        }
        checkpoint("switchover.fenced").await?;
        Ok(Lockout {
            mark: fenced.mark,
            lsn: fenced.lsn,
            sequence_positions: fenced.sequence_positions,
            changes: fenced.changes,
            handover: fenced.handover,
        })
    }

    /// Waits until the target has applied everything written before the lockout. Returns the positions of the
    /// target's slots, from which the source will replicate.
    pub(super) async fn wait_for_catch_up(
        &self,
        participants: &Participants,
        lockout: &Lockout,
        window: &Window,
        measured: &mut Measured,
    ) -> Result<Vec<SlotAt>, Failure> {
        let began = Instant::now();
        let request = SettleRequest {
            token: Some(self.token.clone()),
            mark: lockout.mark,
            lsn: lockout.lsn,
            sequence_positions: lockout.sequence_positions.clone(),
            changes: lockout.changes.clone(),
            handover: lockout.handover.clone(),
            refuse_left_ddl: !self.switchover.accepted.iter().any(|accepted| accepted == DDL),
            timeout_ms: agent_timeout_ms(window.until)?,
        };
        let target = &participants.target;
        let mut client = target.client.clone();
        let settled = target.answer(window.until, "catch up", client.settle(request)).await?;
        measured.add("settle", began);
        measured.extend("settle", settled.timings);
        checkpoint("switchover.settled").await?;
        Ok(settled.positions)
    }

    /// Makes the source confirm that nothing is left to send. From then on it stays fenced until the
    /// log says otherwise.
    pub(super) async fn confirm_lockout(
        &self,
        participants: &Participants,
        lockout: &Lockout,
        window: &Window,
        measured: &mut Measured,
    ) -> Result<(), Failure> {
        let began = Instant::now();
        let (source, target) = (&participants.source, &participants.target);
        let timeout_ms = agent_timeout_ms(window.until)?;
        let request = SealRequest {
            token: Some(self.token.clone()),
            lsn: lockout.lsn,
            timeout_ms,
            refuse_unlogged_rows: !self
                .switchover
                .accepted
                .iter()
                .any(|accepted| accepted == UNLOGGED_TABLES)
                && lockout.handover.as_ref().is_none_or(|handover| handover.unlogged_tables.is_empty()),
        };
        let (mut client, mut other) = (source.client.clone(), target.client.clone());
        let seal = source.answer(window.until, "confirm that nothing is left to send", client.seal(request));
        // After the decision only the target can serve clients.
        let request = ProbeRequest { token: Some(self.token.clone()), timeout_ms };
        let probe = target.answer(window.until, "confirm that it is running", other.probe(request));
        let (sealed, _) = try_join(seal, probe).await?;
        measured.add("seal", began);
        measured.extend("seal", sealed.timings);
        checkpoint("switchover.sealed").await
    }

    /// Records the decision in the log: the target accepts writes, and the source will replicate from
    /// `positions`.
    pub(super) async fn decide(
        &self,
        positions: Vec<SlotAt>,
        measured: &mut Measured,
    ) -> Result<(), Superseded> {
        let deciding = Instant::now();
        let (operation, attempt) = self.names();
        // Whatever the response is: the next attempt finds in the log whether the decision was made.
        self.task.propose(Command::Decide { operation, attempt, positions }).await?;
        measured.add("decide", deciding);
        reach("switchover.decided").await
    }

    async fn pause_all_or_none(&self, participants: &Participants, until: Instant) -> Result<(), Failure> {
        let traffic = &self.operation.plan.traffic;
        let acquire = Duration::from_millis(traffic.acquire_ms);
        // An agent needs a moment longer than its pooler.
        let answer = (Instant::now() + acquire + Duration::from_secs(1)).min(until);
        let calls = self.poolers().zip(&participants.poolers).map(|(at, party)| {
            let request = PauseRequest {
                token: Some(self.token.clone()),
                pooler: at.what.name.clone(),
                acquire_ms: traffic.acquire_ms,
                hold_ms: traffic.hold_ms,
            };
            let mut client = party.client.clone();
            async move {
                let reply = party.answer(answer, "be paused", client.pause(request)).await;
                (at, reply.map_err(|failure| failure.or_code(Code::PoolerNotPrepared)))
            }
        });
        let mut blocked: Vec<(String, PauseReply)> = Vec::new();
        let mut reasons: Vec<String> = Vec::new();
        for (at, answered) in join_all(calls).await {
            let reply = answered?;
            if !reply.paused {
                let reason = held_up_by(&at.what, &reply);
                if !reasons.contains(&reason) {
                    reasons.push(reason);
                }
                blocked.push((at.what.name.clone(), reply));
            }
        }
        if blocked.is_empty() {
            return Ok(());
        }
        let names: Vec<&str> = blocked.iter().map(|(name, _)| name.as_str()).collect();
        let mut evidence: Vec<String> = blocked
            .iter()
            .filter(|(_, reply)| !reply.reason.is_empty())
            .map(|(name, reply)| format!("pooler {name}: {}", reply.reason))
            .collect();
        let pids = blocked.iter().flat_map(|(_, reply)| reply.blocking_pids.iter().copied()).collect();
        let blockers = self
            .blockers(participants, pids, false, Instant::now() + BLOCKERS_TIMEOUT)
            .await
            .unwrap_or_default();
        evidence.extend(blockers.iter().map(describe_blocker));
        let message = format!(
            "could not pause {} within {} ms: {}",
            names.join(", "),
            traffic.acquire_ms,
            reasons.join("; ")
        );
        Err(Failure { reason: Box::new(Diagnostic::new(Code::PauseTimeout, message)), evidence, again: true })
    }

    /// Returns the transactions of these backends, and on request of all other clients. The agent terminates
    /// those that are older than the plan allows.
    pub(super) async fn blockers(
        &self,
        participants: &Participants,
        pids: Vec<i32>,
        all_clients: bool,
        until: Instant,
    ) -> Result<Vec<Blocker>, Failure> {
        let request = BlockersRequest {
            token: Some(self.token.clone()),
            node: Some(self.topology.leader(self.switchover.to.other()).what.clone()),
            pids,
            all_clients,
            terminate_after_ms: self.operation.plan.traffic.terminate_blockers_ms,
        };
        let mut client = participants.source.client.clone();
        let calls =
            participants.source.answer(until, "list blocking transactions", client.blockers(request)).await;
        Ok(calls?.blockers)
    }
}

/// Describes a blocking transaction in one line of evidence.
pub(super) fn describe_blocker(blocker: &Blocker) -> String {
    let ended = if blocker.terminated { ", terminated" } else { "" };
    format!(
        "pid {} ({} as {}, {}, {} for {:.1} s{ended}): {}",
        blocker.pid,
        blocker.database,
        blocker.user,
        if blocker.application.is_empty() { "no application name" } else { &blocker.application },
        blocker.state,
        blocker.age_ms as f64 / 1000.0,
        blocker.query
    )
}

/// Why a pooler did not pause. A hook, and a PgBouncer that refused `PAUSE`, give the reason
/// themselves.
fn held_up_by(pooler: &Pooler, reply: &PauseReply) -> String {
    let hook = matches!(pooler.kind, Some(pooler::Kind::Hook(_)));
    if reply.reason.is_empty() || !hook && !reply.blocking_pids.is_empty() {
        return "transactions did not end".to_owned();
    }
    reply.reason.clone()
}

/// Milliseconds that an agent gets: a little less than the coordinator waits, so that the agent's own reason
/// arrives in time.
fn agent_timeout_ms(until: Instant) -> Result<u64, Failure> {
    let left = ms_until(until)?;
    Ok((left - (left / 10).min(100)).max(1))
}

/// Milliseconds left until `until`; a failure if there are none.
fn ms_until(until: Instant) -> Result<u64, Failure> {
    let left = until.saturating_duration_since(Instant::now());
    if left.is_zero() {
        let message = "the pause would have exceeded the limit of the plan (hold)";
        return Err(Failure::transient(Diagnostic::new(Code::PauseLimitExceeded, message)));
    }
    Ok(millis(left).max(1))
}

#[cfg(test)]
mod tests {
    use pgleap_proto::traffic::{Hook, PgBouncer};

    use super::*;

    #[test]
    fn busy_hook_is_not_reported_as_a_transaction() {
        let pooler = |kind| Pooler { kind: Some(kind), ..Pooler::default() };
        let (bouncer, hook) = (
            pooler(pooler::Kind::Pgbouncer(PgBouncer::default())),
            pooler(pooler::Kind::Hook(Hook::default())),
        );
        let busy = |reason: &str, pids: &[i32]| PauseReply {
            reason: reason.into(),
            blocking_pids: pids.to_vec(),
            ..PauseReply::default()
        };
        assert_eq!(held_up_by(&bouncer, &busy("in use", &[7])), "transactions did not end");
        assert_eq!(held_up_by(&bouncer, &busy("PAUSE was refused", &[])), "PAUSE was refused");
        assert_eq!(held_up_by(&hook, &busy("hook \"shop\": busy", &[7])), "hook \"shop\": busy");
    }
}
