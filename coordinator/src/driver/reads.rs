//! While an operation is ready for switchover: sends every balancer the share of reads that the state asks
//! for, and reports the share that it really has.
//!
//! The balancer's agent keeps the share on its own and lowers it when replicas lag. This task only sends the
//! desired share, again and again.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::traffic::{Balancer, FencingToken, RouteReadsRequest};
use tokio::sync::Notify;

use super::task::TaskContext;
use crate::explain::{explain_status, no_response};
use crate::raft::Raft;
use pgleap_core::plan::{OnHost, Side, TrafficTopology};
use pgleap_core::state::{Command, Reply, Status, Traffic};

/// Time between two calls to a balancer. A change of the desired share is sent at once.
const SEND_INTERVAL: Duration = Duration::from_secs(2);
const RPC_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct ReadsTask {
    pub(super) context: TaskContext,
    /// Wakes this task when there is a new view.
    pub(super) news: Arc<Notify>,
    pub(super) topology: TrafficTopology,
}

impl ReadsTask {
    /// Runs until the operation's status changes; the driver aborts it then.
    pub(super) async fn run(self) {
        loop {
            let Some((token, percent, writer)) = self.desired_reads().await else { return };
            let calls =
                self.topology.balancers.iter().map(|at| self.route_reads_to(at, &token, percent, writer));
            join_all(calls).await;
            let changed = self.changed(token.attempt, percent);
            // Repeat when the desired share changes or the interval has passed.
            let _ = tokio::time::timeout(SEND_INTERVAL, changed).await;
        }
    }

    /// Waits until the desired share of reads differs from the one already sent, or this coordinator has
    /// taken a newer token than `attempt`.
    async fn changed(&self, attempt: u64, percent: u32) {
        loop {
            let news = self.news.notified();
            let same =
                |traffic: &Traffic| u32::from(traffic.reads) == percent && traffic.token.attempt == attempt;
            if !self.context.known().is_some_and(|known| same(&known.traffic)) {
                return;
            }
            news.await;
        }
    }

    /// Returns a token of this term, the desired share and the write owner. None: another coordinator leads, or
    /// the operation is in another status.
    async fn desired_reads(&self) -> Option<(FencingToken, u32, Side)> {
        let known = self.context.known().filter(|known| known.status == Status::Ready)?;
        if !self.context.leads() {
            return None;
        }
        let token = token(
            &self.context.raft,
            &self.context.by,
            &self.context.operation,
            &known.traffic,
            self.context.term,
        )
        .await?;
        Some((token, u32::from(known.traffic.reads), known.traffic.writer))
    }

    async fn route_reads_to(&self, at: &OnHost<Balancer>, token: &FencingToken, percent: u32, writer: Side) {
        let request = RouteReadsRequest {
            token: Some(token.clone()),
            balancer: Some(at.what.clone()),
            percent,
            writer: writer.message(),
        };
        let ask = async {
            let client =
                self.context.agents.traffic(&at.host, &at.agent).await.map_err(|error| error.to_string());
            match client?.route_reads(request).await {
                Ok(reply) => Ok(reply.into_inner()),
                Err(status) => {
                    self.context.handshake().again(&at.host, &at.agent, &status).await;
                    Err(explain_status(&status))
                }
            }
        };
        let late = || Err(no_response(RPC_TIMEOUT));
        let answer = tokio::time::timeout(RPC_TIMEOUT, ask).await.unwrap_or_else(|_| late());
        self.context.live.traffic(&self.context.operation, |now| {
            now.record_balancer(&at.what.name, answer, tokio::time::Instant::now());
        });
    }
}

/// Returns a token of the current term for calls outside a switchover. Takes a new one if the log has none
/// of this term. None: this coordinator no longer leads.
pub(super) async fn token(
    raft: &Raft,
    by: &str,
    operation: &str,
    traffic: &Traffic,
    term: u64,
) -> Option<FencingToken> {
    let kept = traffic.token;
    let attempt = if kept.term == term {
        kept.attempt
    } else {
        match raft.propose(by, None, Command::TakeToken { operation: operation.to_owned() }).await {
            Ok(Reply::Started { attempt, term: now }) if now == term => attempt,
            _ => return None,
        }
    };
    Some(FencingToken { operation: operation.to_owned(), term, attempt })
}
