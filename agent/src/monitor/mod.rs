//! The agent's work between switchovers. It monitors the nodes of its host, writes heartbeats, advances idle
//! slots, fences a promoted standby, and maintains the share of reads.
//!
//! ```text
//! step keep_traffic ──▶ traffic/OP/NODE.json ──▶ nodes ──▶ tasks ▶ sampler ▶ lag ▶ health ▶ http, agent_check, Observe
//! step stage_balancer, RouteReads ──▶ balancers/OP/NAME.json ──▶ balancer ▶ weights ▶ HAProxy
//! ```
//!
//! The agent never decides who accepts writes. The coordinator sets and lifts the fences of the primaries,
//! and these show the writer.

mod health;
pub mod heartbeat;
mod in_flight;
mod lag;
mod markers;
mod metrics;
mod node;
mod nodes;
mod primaries;
pub mod reads;
mod sampler;
pub mod tasks;
mod throughput;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use pgleap_common::tls::TlsIdentity;
use pgleap_host::pg::history;
use pgleap_host::state::events;
use pgleap_host::state::fencing_tokens::FencingToken;
use pgleap_host::task::{Scope, lock};
use pgleap_postgres::Server;
use pgleap_proto::agent::{DdlReply, NodeDdlRequest, TasksReply, TasksRequest};
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_proto::step::KeepTraffic;
use pgleap_proto::traffic::{
    ApplyRate, Cluster, Fork, NodeRequest, ObserveReply, ObserveRequest, RouteReadsReply, RouteReadsRequest,
};
use pgleap_system::clock;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError};
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::replication::validate::record;
use crate::replication::wal_guard::WalGuards;
use nodes::NodeMonitors;
use primaries::STALE_US;
use reads::stand_in::StandIn;
use sampler::{Sample, Sampler};

/// Shorter than the coordinator waits for a poll, so that it can tell a hung server from a lost agent.
const POLL_TIMEOUT: Duration = Duration::from_secs(4);

/// The agent's work between switchovers.
pub struct Monitor {
    pub(crate) host: Scope,
    config: Arc<AgentConfig>,
    monitors: Arc<NodeMonitors>,
    wal: Arc<WalGuards>,
    _ended: DropGuard,
}

/// The agent cannot listen on a port of the health endpoints.
#[derive(Debug)]
pub struct NoPort {
    /// The address of the port.
    pub address: SocketAddr,
    /// The reason.
    pub source: std::io::Error,
}

impl Monitor {
    /// Continues the work that the state directory describes, and opens the health endpoints. All of it ends
    /// when this value is dropped.
    pub fn new(config: Arc<AgentConfig>, tls: TlsIdentity) -> std::result::Result<Arc<Monitor>, NoPort> {
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        let host = Scope::host(config.clone(), ended.clone());
        let monitors = NodeMonitors::start(&host, tls.clone());
        let nodes = monitors.clone();
        let local_writes = move |operation: &str, node: &str| {
            nodes.node(operation, node).map(|node| node.last_local_rows()).unwrap_or_default()
        };
        let wal = WalGuards::start(&host, Box::new(local_writes));
        if let Some(address) = config.health_listen {
            let (nodes, wal, tls) = (monitors.clone(), wal.clone(), tls.clone());
            let metrics = move || metrics::page(&tls, &nodes, &wal);
            let listener = match StandIn::find(&config.state_dir) {
                Some(stand_in) => stand_in.relieve(address, monitors.clone()).left_future(),
                None => std::future::ready(listen(address)?).right_future(),
            };
            let (nodes, stop) = (monitors.clone(), ended.clone());
            tokio::spawn(ended.clone().run_until_cancelled_owned(async move {
                reads::http::serve(listener.await, move || nodes.views(), metrics, stop).await;
            }));
        }
        if let Some(address) = config.agent_check_listen {
            tokio::spawn(reads::agent_check::serve(listen(address)?, monitors.clone(), ended.clone()));
        }
        let nodes = monitors.clone();
        pgleap_host::installation::start(&host, move || nodes.writer());
        tasks::fences::start(&host);
        pgleap_host::balancer::start(&host);
        pgleap_host::patroni::takeover_guard::start(&host);
        crate::replication::continuity::start(&host, tls);
        Ok(Arc::new(Monitor { host, config, monitors, wal, _ended: guard }))
    }

    pub(crate) fn report(
        &self,
        TasksRequest { operation, early, recorded }: TasksRequest,
    ) -> Result<TasksReply> {
        lock(&self.monitors.early).insert(operation.clone(), early);
        let events = events::collect(&self.config.state_dir, &operation, &recorded)?;
        Ok(TasksReply { tasks: self.host.states(&operation), events })
    }

    pub(crate) async fn resolve_ddl(&self, request: NodeDdlRequest) -> Result<DdlReply> {
        let reply = crate::replication::resync::manual::run(&request).await?;
        // The operator's next command may be a switchover.
        let own = request.cluster.zip(request.node);
        if let Some(monitored) =
            own.and_then(|(cluster, node)| self.monitors.node(&cluster.operation, &node.name))
        {
            tasks::ddl::list(monitored).await?;
        }
        Ok(reply)
    }

    pub(crate) async fn route(
        &self,
        token: FencingToken,
        request: RouteReadsRequest,
    ) -> Result<RouteReadsReply> {
        let balancer = pgleap_system::error::required(&request.balancer, "balancer")?;
        let writer = Side::of_message(request.writer);
        pgleap_host::balancer::route(
            &self.config.state_dir,
            &token.operation,
            balancer,
            request.percent,
            writer,
        )
        .await
    }

    /// Whether the database with this forward slot is being monitored on a node.
    pub(crate) fn has_database(&self, operation: &str, node: &str, slot: &str) -> bool {
        let cluster =
            self.monitors.node(operation, node).and_then(|monitored| monitored.record.cluster.clone());
        cluster.is_some_and(|cluster| cluster.databases.iter().any(|one| one.forward_slot == slot))
    }

    pub(crate) fn apply_rates(&self, request: NodeRequest) -> Vec<ApplyRate> {
        self.monitors.throughput.rates(&(request.operation, request.node))
    }

    pub(crate) async fn observe(&self, request: ObserveRequest) -> Result<ObserveReply> {
        let node = pgleap_system::error::required(&request.node, "node")?;
        let monitored = self.monitors.node(&request.operation, &node.name);
        // A request that names the cluster asks for more, and always gets a new sample.
        let newest =
            monitored.as_ref().filter(|_| request.cluster.is_none()).and_then(|monitored| monitored.sample());
        let why = match (&monitored, &newest) {
            (None, _) => "it is not monitored by this agent",
            (Some(_), None) => "its lag is not known yet",
            (Some(_), Some(_)) => "its latest lag sample is stale",
        };
        let mut reply = match newest {
            Some(sample) if clock::now_us() - sample.at_us <= STALE_US => observed(sample),
            stale => {
                // A new sample shows the server's state immediately. Only the monitor knows both clusters,
                // and therefore the lag.
                let side = request.cluster.as_ref().map_or(Ok(Side::Old), |_| side(request.side))?;
                let record = KeepTraffic {
                    node: Some(node.clone()),
                    cluster: request.cluster.clone(),
                    ..Default::default()
                };
                let mut sampler = Sampler::new(record, side);
                let is_poll = request.cluster.is_none() && !request.read_ddl;
                let limit = if is_poll { POLL_TIMEOUT } else { Duration::MAX };
                let sample = tokio::time::timeout(limit, sampler.without_lag(why)).await;
                let hung = |_| {
                    StepError::new(
                        Code::ServerDown,
                        format!("PostgreSQL on node {} does not respond", node.name),
                    )
                };
                let mut reply = observed(sample.map_err(hung)?);
                // A slow monitor must not hide a stalled subscription. The reply is as old as its oldest part.
                if let Some(stale) = stale.map(observed)
                    && reply.fenced
                    && !reply.in_recovery
                    && !stale.apply.is_empty()
                {
                    (reply.apply, reply.sample_age_ms) = (stale.apply, stale.sample_age_ms);
                }
                reply
            }
        };
        // A primary that accepts writes has no such rows, whatever was known before.
        if let Some(monitored) = monitored.clone().filter(|_| reply.fenced) {
            reply.strays = monitored.local_rows(&reply.confirmed);
            if request.read_ddl {
                tasks::ddl::list(monitored.clone()).await?;
            } else if monitored.conditions().iter().any(|one| one.is(Code::TableResyncFailed)) {
                // The operator may have repeated it a moment ago. The task reports an error.
                let _ = tasks::ddl::list(monitored.clone()).await;
            }
            reply.conditions = monitored.conditions();
            tasks::own_slots::report(&monitored, &mut reply);
        } else if let Some(monitored) = monitored {
            reply.conditions = monitored.conditions();
            reply.conditions.retain(|one| one.is(Code::MigrationDelayed));
        }
        reply.comparisons = record::latest(&self.config.state_dir, &request.operation);
        reply.wal = self.wal.last_observed(&request.operation, &node.name);
        if let Some(cluster) = &request.cluster {
            reply.forks = forks(node, cluster, reply.timeline).await;
        }
        Ok(reply)
    }
}

fn observed(sample: Sample) -> ObserveReply {
    let (lag_bytes, lag_ms, reason) = match sample.lag {
        Ok(lag) => (signed(lag.bytes), signed(lag.ms), String::new()),
        Err(why) => (-1, -1, why),
    };
    let mut reply = ObserveReply {
        fenced: sample.fenced.unwrap_or_default() || sample.read_only,
        lag_bytes,
        lag_ms,
        reason,
        lag_awaits_resync: sample.awaits_resync,
        writer: sample.writer.map(Side::message).unwrap_or_default(),
        ..Default::default()
    };
    let now = clock::now_us();
    reply.sample_age_ms = u64::try_from((now - sample.at_us) / 1000).unwrap_or(0);
    reply.apply = sample.apply;
    // If the writer is unknown, so is its clock. The other cluster's marker row would count then, which
    // dates from that cluster's last write.
    let known = sample.writer.is_some();
    for state in &mut reply.apply {
        let mut marks = sample.marks.iter().filter(|_| known);
        let mark = marks.find(|(database, _)| *database == state.database);
        state.behind_ms = mark.map(|(_, at)| u64::try_from((now - at) / 1000).unwrap_or(0));
    }
    if let Ok(server) = sample.server {
        reply.running = true;
        reply.open = sample.fenced == Some(false);
        reply.scheduler = sample.scheduler.map(|found| found.to_string()).unwrap_or_default();
        reply.in_recovery = server.in_recovery;
        reply.timeline = server.timeline;
        reply.system_identifier = server.system_identifier;
        reply.following = server.following;
        (reply.origins, reply.confirmed) = (server.origins, server.confirmed);
        (reply.slots, reply.receiving) = (server.slots, server.receiving);
        reply.lsn = server.lsn.0;
    }
    reply
}

/// The history of a timeline, oldest part first. Empty if it is unknown, since a standby need not have the
/// file. Never cached: a server that was created again may be on another timeline with the same number.
async fn forks(node: &Node, cluster: &Cluster, timeline: u32) -> Vec<Fork> {
    if timeline <= 1 {
        return Vec::new();
    }
    let known = match node.local_host() {
        Ok(host) => history::all(host.data_dir(), timeline),
        Err(_) => {
            let database = cluster.databases.first().map_or("postgres", |one| &one.database);
            let known = Box::pin(history::of_server(node, database, timeline)).await;
            known.inspect_err(|error| tracing::warn!(reason = %error, "could not read the timeline history"))
        }
    };
    let known = known.unwrap_or_default();
    known.into_iter().map(|fork| Fork { parent: fork.parent, lsn: fork.switch.0 }).collect()
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn listen(address: SocketAddr) -> std::result::Result<TcpListener, NoPort> {
    let no_port = |source| NoPort { address, source };
    let listener = std::net::TcpListener::bind(address).map_err(no_port)?;
    listener.set_nonblocking(true).map_err(no_port)?;
    TcpListener::from_std(listener).map_err(no_port)
}

/// Reads the cluster that a request names.
pub fn side(value: i32) -> Result<Side> {
    Side::of_message(value).ok_or_else(|| {
        StepError::new(Code::IncompatibleRequest, "the request names neither the old nor the new cluster")
            .with_hint("Report this as a bug.")
    })
}
