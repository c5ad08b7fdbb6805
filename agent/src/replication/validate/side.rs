//! The two clusters of the comparison behind one narrow interface: a node of this host, or one that another
//! agent reads.

use std::io;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use pgleap_common::tls::TlsIdentity;
use pgleap_host::state::records::{self, Record};
use pgleap_proto::agent::peer_client::PeerClient;
use pgleap_proto::agent::{
    HashRowsReply, HashRowsRequest, SlotPositionsReply, SlotPositionsRequest, TablesReply, TablesRequest,
};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, StepError, WithContext};
use pgleap_system::peer_client::{self, refused};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_postgres::error::SqlState;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::limit::RateLimit;
use super::spool::Spool;
use super::standbys::Standbys;
use super::{hash, located, tables};

/// The parts of a long reply.
pub type Replies = BoxStream<'static, Result<HashRowsReply>>;

/// Reads the rows of one cluster.
#[async_trait]
pub trait Source: Send + Sync {
    /// The list of tables.
    async fn tables(&self, request: TablesRequest) -> Result<TablesReply>;
    /// Row hashes.
    async fn hash_rows(&self, request: HashRowsRequest) -> Result<HashRowsReply>;
    /// Keys and hashes of recently written rows.
    async fn written_rows(&self, request: HashRowsRequest) -> Result<Replies>;
    /// Positions of slots.
    async fn slot_positions(&self, request: SlotPositionsRequest) -> Result<SlotPositionsReply>;
}

/// A node of this host.
pub struct Local;

#[async_trait]
impl Source for Local {
    async fn tables(&self, request: TablesRequest) -> Result<TablesReply> {
        tables::tables(request).await
    }
    async fn hash_rows(&self, request: HashRowsRequest) -> Result<HashRowsReply> {
        hash::hash_rows(request).await
    }
    async fn written_rows(&self, request: HashRowsRequest) -> Result<Replies> {
        Ok(located::written_rows(request))
    }
    async fn slot_positions(&self, request: SlotPositionsRequest) -> Result<SlotPositionsReply> {
        crate::replication::validate::positions::slot_positions(request, None).await
    }
}

/// A node of another host, read by that host's agent.
pub struct Remote {
    client: PeerClient<Channel>,
    host: String,
}

impl Remote {
    /// Connects to the agent of `host`. A lost connection is opened again automatically.
    pub async fn connect(address: &str, host: &str, tls: &TlsIdentity) -> Result<Remote> {
        Ok(Remote { client: peer_client::connect(address, host, tls).await?, host: host.to_owned() })
    }
}

#[async_trait]
impl Source for Remote {
    async fn tables(&self, request: TablesRequest) -> Result<TablesReply> {
        let reply = self.client.clone().tables(request).await;
        reply
            .map(Response::into_inner)
            .map_err(|status| peer_error(&self.host, "could not list tables", &status))
    }
    async fn hash_rows(&self, request: HashRowsRequest) -> Result<HashRowsReply> {
        let reply = self.client.clone().hash_rows(request).await;
        reply
            .map(Response::into_inner)
            .map_err(|status| peer_error(&self.host, "could not hash rows", &status))
    }
    async fn written_rows(&self, request: HashRowsRequest) -> Result<Replies> {
        let host = self.host.clone();
        let failed = move |status| peer_error(&host, "could not hash rows", &status);
        let replies = self.client.clone().written_rows(request).await.map_err(&failed)?;
        Ok(replies.into_inner().map_err(failed).boxed())
    }
    async fn slot_positions(&self, request: SlotPositionsRequest) -> Result<SlotPositionsReply> {
        let reply = self.client.clone().slot_positions(request).await;
        reply
            .map(Response::into_inner)
            .map_err(|status| peer_error(&self.host, "could not read slot positions", &status))
    }
}

/// Waits between attempts at the same request, in milliseconds. Reading twice does no harm. So the comparison
/// survives a lost connection, a restarted agent, or a lock that another session held for a while.
const RETRY_DELAYS_MS: [u64; 6] = [100, 500, 2_000, 5_000, 10_000, 20_000];
/// A reader that waits notices a new limit after this time.
const THROTTLE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The limit of `pgleap throttle`, in bytes a second. It overrides the plan's.
#[derive(Serialize, Deserialize)]
pub struct MaxRate(pub u64);

impl Record for MaxRate {
    const DIRECTORY: &'static str = "copy-rates";
}

/// Where to find the [`MaxRate`].
#[derive(Clone)]
pub struct Throttle {
    /// The agent's state directory.
    pub state_dir: PathBuf,
    /// The operation.
    pub operation: String,
    /// The subscriber's primary.
    pub node: String,
}

impl Throttle {
    /// Bytes a second; 0 for no limit.
    pub fn rate(&self) -> Result<u64> {
        Ok(records::load(&self.state_dir, &self.operation, &self.node)?.map_or(0, |MaxRate(rate)| rate))
    }
}

struct Limits {
    rows: RateLimit,
    bytes: RateLimit,
}

/// One cluster: its node, how to read it, and how fast.
pub struct Side {
    /// The node.
    pub node: Node,
    /// A limit that may change at any time.
    pub throttle: Option<Throttle>,
    /// Where large tables are read, if possible.
    pub standbys: Standbys,
    source: Box<dyn Source>,
    limit: Mutex<Limits>,
    start: Instant,
}

impl Side {
    /// A cluster to read at no more than this many rows a second; 0 for no limit.
    pub fn new(node: Node, source: Box<dyn Source>, rows_per_second: u64) -> Side {
        let limit = Mutex::new(Limits { rows: RateLimit::new(rows_per_second), bytes: RateLimit::new(0) });
        Side { node, throttle: None, standbys: Standbys::default(), source, limit, start: Instant::now() }
    }

    /// The list of tables.
    pub async fn tables(&self, database: &str, publication: &str, row_text: u32) -> Result<TablesReply> {
        let request = TablesRequest {
            row_text,
            node: Some(self.node.clone()),
            database: database.to_owned(),
            publication: publication.to_owned(),
        };
        self.with_retries(|| self.source.tables(request.clone())).await
    }

    /// Row hashes, within the rate.
    pub async fn hash_rows(&self, request: HashRowsRequest) -> Result<HashRowsReply> {
        let request = self.admit(request).await?;
        let reply = self.with_retries(|| self.source.hash_rows(request.clone())).await?;
        self.charge(&request, &reply);
        Ok(reply)
    }

    /// As [`Side::hash_rows`], on a standby if possible.
    pub(super) async fn hash_many_rows(&self, request: HashRowsRequest) -> Result<HashRowsReply> {
        let request = self.admit(request).await?;
        let reply = self.standbys.read(self.source.as_ref(), &request, |source, request| {
            source.hash_rows(request).map_ok(|reply| ((), reply))
        });
        let Some(((), reply)) = Box::pin(reply).await else { return self.hash_rows(request).await };
        self.charge(&request, &reply);
        Ok(reply)
    }

    /// Ends the use of standbys. Returns a note for the operator.
    pub(super) async fn end(&self) -> Option<String> {
        self.standbys.end(&self.node, self.source.as_ref()).await
    }

    /// The replies that have recently written rows, and the last reply.
    pub(super) async fn written_rows(
        &self,
        request: HashRowsRequest,
        spool: impl Fn() -> io::Result<Spool>,
    ) -> Result<(Spool, HashRowsReply)> {
        let request = self.admit(request).await?;
        let read = |source, request| self.spool_rows(source, request, spool());
        match Box::pin(self.standbys.read(self.source.as_ref(), &request, read)).await {
            Some(rows) => Ok(rows),
            None => {
                self.with_retries(|| self.spool_rows(self.source.as_ref(), request.clone(), spool())).await
            }
        }
    }

    async fn spool_rows(
        &self,
        source: &dyn Source,
        request: HashRowsRequest,
        spool: io::Result<Spool>,
    ) -> Result<(Spool, HashRowsReply)> {
        let context = || "could not write row hashes to the state directory";
        let mut rows = spool.with_context(context)?;
        let mut replies = source.written_rows(request.clone()).await?;
        while let Some(reply) = replies.try_next().await? {
            if reply.each.is_empty() {
                self.charge(&request, &reply);
                return Ok((rows, reply));
            }
            rows.push(&reply).with_context(context)?;
        }
        Err(StepError::unspecified("the list of written rows is incomplete"))
    }

    /// Waits for as long as the limits require, and completes the request.
    async fn admit(&self, request: HashRowsRequest) -> Result<HashRowsRequest> {
        loop {
            if let Some(throttle) = &self.throttle {
                let rate = throttle.rate()?;
                self.limited(|limit, _| limit.bytes.set(rate));
            }
            let wait = self.limited(|limit, now| limit.rows.wait(now).max(limit.bytes.wait(now)));
            if wait.is_zero() {
                return Ok(HashRowsRequest { node: Some(self.node.clone()), ..request });
            }
            sleep(wait.min(THROTTLE_POLL_INTERVAL)).await;
        }
    }

    fn charge(&self, request: &HashRowsRequest, reply: &HashRowsReply) {
        self.limited(|limit, now| {
            // Looking up a key costs about as much as a row of a range, whether the row exists or not. A scan
            // reads more rows than it returns, but only the returned rows are known.
            limit.rows.charge(now, reply.rows.max(request.keys.len() as u64));
            limit.bytes.charge(now, reply.bytes_read);
        });
    }

    /// Positions of slots.
    pub async fn slot_positions(&self, slots: Vec<String>, nudge: bool) -> Result<SlotPositionsReply> {
        let request = SlotPositionsRequest { node: Some(self.node.clone()), slots, nudge };
        self.with_retries(|| self.source.slot_positions(request.clone())).await
    }

    fn limited<T>(&self, f: impl FnOnce(&mut Limits, Duration) -> T) -> T {
        let mut limit = self.limit.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        f(&mut limit, self.start.elapsed())
    }

    async fn with_retries<T, F: Future<Output = Result<T>>>(&self, call: impl Fn() -> F) -> Result<T> {
        for pause in RETRY_DELAYS_MS {
            match call().await {
                Err(error) if !error.is_permanent() => {
                    tracing::info!(%error, node = self.node.name, "retrying the read");
                    sleep(Duration::from_millis(pause)).await;
                }
                outcome => return outcome,
            }
        }
        call().await
    }
}

/// Converts the error of another host's agent, so that [`StepError::is_permanent`] can classify it.
fn peer_error(host: &str, context: &str, status: &Status) -> StepError {
    let error = refused(host, context, status);
    if status.code() == tonic::Code::PermissionDenied {
        error.with_sqlstate(&SqlState::INSUFFICIENT_PRIVILEGE)
    } else {
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_errors_are_retried() {
        let retried = |status: Status| !peer_error("db2", "could not hash rows", &status).is_permanent();
        let with = |state: SqlState| {
            let error = StepError::unspecified("Tabelle is not there").with_sqlstate(&state);
            error.into_status(tonic::Code::FailedPrecondition)
        };
        assert!(!retried(with(SqlState::UNDEFINED_FUNCTION)));
        assert!(retried(with(SqlState::LOCK_NOT_AVAILABLE)));
        assert!(!retried(Status::permission_denied("")));
        assert!(retried(Status::unavailable("transport error")));
    }
}
