//! Looks for long transactions before any client is paused. A transaction older than the pause may take to
//! acquire would hold the pause up, so the switchover waits for it while clients continue. It tries the pause
//! when no such transaction is left; younger ones mostly end within it.
//!
//! This is an optimization and no condition. A pooler or primary that cannot respond delays nothing: the pause
//! itself then reports what is wrong. A transaction that one poll has found counts as open until a later poll
//! succeeds and does not find it.

use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use pgleap_proto::traffic::{Blocker, InUseReply, InUseRequest};
use pgleap_proto::{Code, Diagnostic};
use tokio::time::Instant;

use super::super::live::TrafficWait;
use super::before_decision::describe_blocker;
use super::prepare::Participants;
use super::{Attempt, Failure};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// How long terminated transactions may take to disappear.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The name under which the status shows these transactions.
const WAIT_KEY: &str = "transactions";

impl Attempt<'_> {
    /// Waits until no transaction is open that is older than `acquire`. Fails after another `acquire`, the
    /// time for which the pause would have waited.
    pub(super) async fn wait_for_long_transactions(
        &self,
        participants: &Participants,
    ) -> Result<(), Failure> {
        let acquire = Duration::from_millis(self.operation.plan.traffic.acquire_ms);
        let mut until = Instant::now() + acquire;
        let mut ending = false;
        let since = Timestamp::now();
        let mut old = Vec::new();
        loop {
            match self.old_transactions(participants, acquire).await {
                Ok(seen) => old = seen,
                Err(failure) => {
                    tracing::info!(reason = %failure.reason, "could not check for blocking transactions")
                }
            }
            if old.is_empty() {
                self.task.context.live.traffic(&self.token.operation, |now| {
                    now.waiting.remove(WAIT_KEY);
                });
                return Ok(());
            }
            let lines: Vec<String> = old.iter().map(describe_blocker).collect();
            if !ending && old.iter().all(|blocker| blocker.terminated) {
                ending = true;
                until = until.max(Instant::now() + TERMINATION_TIMEOUT);
            }
            if Instant::now() + POLL_INTERVAL >= until {
                let message = format!(
                    "transactions older than {ms} ms did not end within another {ms} ms",
                    ms = acquire.as_millis()
                );
                let reason = Diagnostic::new(Code::LongTransactions, message)
                    .with_detail("The pause was not attempted, and no client waited.");
                return Err(Failure { reason: Box::new(reason), evidence: lines, again: true });
            }
            self.task.context.live.traffic(&self.token.operation, |now| {
                let why = Diagnostic::unspecified(format!(
                    "waiting since {since:.0} for long transactions to end (clients are not paused): {}",
                    lines.join("; ")
                ));
                now.waiting.insert(WAIT_KEY.to_owned(), TrafficWait { since, why });
            });
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Lists transactions that have been open for longer than `acquire`. The agent terminates
    /// those that are older than the plan allows.
    pub(super) async fn old_transactions(
        &self,
        participants: &Participants,
        acquire: Duration,
    ) -> Result<Vec<Blocker>, Failure> {
        let until = Instant::now() + RPC_TIMEOUT;
        let (mut pids, mut failed) = (Vec::new(), None);
        for answered in self.server_processes(participants, false, until).await {
            match answered {
                Ok(reply) => pids.extend(reply.pids),
                Err(failure) => failed = Some(failure),
            }
        }
        // Transactions that bypass the poolers do not delay the pause, but the lockout would terminate them.
        let mut old = self.blockers(participants, pids, true, until).await?;
        old.retain(|blocker| u128::from(blocker.age_ms) > acquire.as_millis());
        match failed {
            Some(failure) if old.is_empty() => Err(failure),
            _ => Ok(old),
        }
    }

    /// Asks every pooler.
    pub(super) async fn server_processes(
        &self,
        participants: &Participants,
        include_idle: bool,
        until: Instant,
    ) -> Vec<Result<InUseReply, Failure>> {
        let calls = self.poolers().zip(&participants.poolers).map(|(at, party)| {
            let request =
                InUseRequest { token: Some(self.token.clone()), pooler: at.what.name.clone(), include_idle };
            let mut client = party.client.clone();
            async move { party.answer(until, "list its active connections", client.in_use(request)).await }
        });
        join_all(calls).await
    }
}
