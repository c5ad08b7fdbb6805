//! The agent's gRPC server. It authorizes and dispatches calls, and accepts only mutual TLS.
//!
//! | service | for | methods are in |
//! | --- | --- | --- |
//! | `Agent` | coordinators | `agent.rs`: `Hello` and `Offer`; `RunStep` and `Rehearse` go to [`crate::run`], `Inspect` and `Lag` to `facts.rs`, `Compare` to `comparison.rs` |
//! | `Traffic` | coordinators | `traffic.rs`: to [`pgleap_host::pooler`], [`crate::switchover`] and [`crate::monitor`] |
//! | `Databases` | coordinators | `databases.rs`: to [`crate::databases`] |
//! | `Peer` | other agents | `peer.rs`: reads only; `files.rs` for relinking, `rows.rs` for the content of databases |
//!
//! `refusals.rs` logs callers that were refused for their certificate. `callers.rs` decides whose calls the
//! agent accepts. The server decides nothing about steps, and touches neither PostgreSQL nor files.

mod agent;
mod callers;
mod comparison;
mod copy;
mod databases;
mod events;
mod facts;
mod files;
mod handover;
mod peer;
mod refusals;
mod rows;
mod startup;
mod tasks;
mod throughput;
mod traffic;
mod workload;

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use pgleap_common::protocol::{self, Gate, Release};
use pgleap_common::tls::TlsIdentity;
use pgleap_host::pooler::Poolers;
use pgleap_host::state::fencing_tokens::FencingTokens;
use pgleap_host::state::journal::{Journal, JournalError};
use pgleap_proto::agent::agent_server::AgentServer;
use pgleap_proto::agent::databases_server::DatabasesServer;
use pgleap_proto::agent::peer_server::PeerServer;
use pgleap_proto::agent::tasks_server::TasksServer;
use pgleap_proto::bounds::{self, MAX_MESSAGE_BYTES};
use pgleap_proto::traffic::copy_source_server::CopySourceServer;
use pgleap_proto::traffic::handover_source_server::HandoverSourceServer;
use pgleap_proto::traffic::throughput_server::ThroughputServer;
use pgleap_proto::traffic::traffic_server::TrafficServer;
use pgleap_proto::workload::sample_source_server::SampleSourceServer;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::Diagnostic;
use pgleap_system::peer_client::{CONNECTION_WINDOW, STREAM_WINDOW};
use pgleap_system::program;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::server::Router;
use tower::layer::util::{Identity, Stack};

use crate::monitor::{Monitor, NoPort};
use crate::run::{Runner, StepTable};
use crate::switchover::{Memory, SwitchoverService};
use refusals::RefusalLog;
pub use startup::{Ready, StartError, prepare, problems};

/// Time between two pings on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The server closes a connection after this time without a response to a ping, so that a dead connection does
/// not obstruct the coordinator's next call.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long open streams may take to close when the agent shuts down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The stream that a method returns.
type ReplyStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn journal_failure(error: JournalError) -> Status {
    error.diagnostic().into_status(tonic::Code::Internal)
}

fn task_failure(error: tokio::task::JoinError) -> Status {
    Diagnostic::unspecified(error.to_string()).into_status(tonic::Code::Internal)
}

/// What every method may use.
#[derive(Debug)]
struct Host {
    config: Arc<AgentConfig>,
    journal: Arc<Journal>,
}

/// A server that has bound its port, but does not serve yet.
pub struct Server {
    router: Router<Stack<RefusalLog, Stack<Gate, Identity>>>,
    listener: TcpListener,
    identity: TlsIdentity,
    address: SocketAddr,
    runner: Arc<Runner>,
}

impl Server {
    /// Binds the port and sets up the services. `steps` is the table of steps.
    pub fn bind(ready: Ready, steps: StepTable) -> Result<Server, StartError> {
        let Ready { config, identity, journal } = ready;
        let runner = Runner::new(config.clone(), identity.clone(), journal.clone(), steps);
        Server::with_runner(config, &identity, journal, runner)
    }

    /// As [`Server::bind`], with the caller's runner.
    pub fn with_runner(
        config: Arc<AgentConfig>,
        identity: &TlsIdentity,
        journal: Arc<Journal>,
        runner: Arc<Runner>,
    ) -> Result<Server, StartError> {
        program::only_below(&config.programs);
        let listen = config.listen;
        let no_port = |source| StartError::Listen { address: listen, source };
        let listener = std::net::TcpListener::bind(listen).map_err(no_port)?;
        listener.set_nonblocking(true).map_err(no_port)?;
        let listener = TcpListener::from_std(listener).map_err(no_port)?;
        let address = listener.local_addr().map_err(no_port)?;
        // Comes after the port is bound: an agent that cannot serve does not count as a new incarnation.
        journal.begin()?;
        let callers = callers::Callers::new(journal.clone(), &config.host);
        pgleap_host::fence::resume(&config);
        let memory = Memory::of_machine(&journal.identity().journal, &config.state_dir);
        let tokens = FencingTokens::new(journal.clone());
        let monitor = Monitor::new(config.clone(), identity.clone())
            .map_err(|NoPort { address, source }| StartError::Listen { address, source })?;
        let databases = DatabasesServer::new(databases::DatabaseService {
            callers: callers.clone(),
            tokens: tokens.clone(),
            runner: runner.clone(),
            monitor: monitor.clone(),
            calls: Default::default(),
        });
        let traffic = TrafficServer::new(traffic::TrafficService {
            callers: callers.clone(),
            tokens,
            poolers: Poolers::new(&monitor.host, identity.clone()),
            sides: SwitchoverService::new(config.clone(), identity.clone(), memory),
            reads: monitor.clone(),
        })
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let gate = Gate::new(protocol::agent_of(&config.host), Release::current());
        let host = Arc::new(Host { config, journal });
        let throughput = ThroughputServer::new(throughput::ThroughputService {
            host: host.clone(),
            callers: callers.clone(),
            monitor: monitor.clone(),
        })
        .max_decoding_message_size(MAX_MESSAGE_BYTES);
        let tasks =
            TasksServer::new(tasks::TaskService { callers: callers.clone(), monitor: monitor.clone() });
        let service = agent::AgentService {
            tasks: monitor.host.clone(),
            host: host.clone(),
            runner: runner.clone(),
            callers,
            definitions: Arc::default(),
            collector: Default::default(),
            tls: identity.clone(),
        };
        let agent = AgentServer::new(service)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let handover = HandoverSourceServer::new(handover::HandoverService { host: host.clone() })
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let copy = CopySourceServer::new(copy::CopyService { host: host.clone() });
        let samples = SampleSourceServer::new(workload::SampleService { host: host.clone() });
        let peer = PeerServer::new(peer::PeerService { host })
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let router = bounds::server()
            .layer(gate)
            .layer(RefusalLog::default())
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .add_service(agent)
            .add_service(traffic)
            .add_service(handover)
            .add_service(copy)
            .add_service(samples)
            .add_service(databases)
            .add_service(throughput)
            .add_service(tasks)
            .add_service(peer);
        Ok(Server { router, listener, identity: identity.clone(), address, runner })
    }

    /// The address on which the server listens. The port is a real one even if the configuration says 0.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The runner of this server's steps.
    pub fn runner(&self) -> Arc<Runner> {
        self.runner.clone()
    }

    /// Serves until `shutdown` resolves. Then the streams close, and short programs may finish. Jobs keep
    /// running, and the next agent joins them.
    pub async fn serve(self, shutdown: impl Future<Output = ()>) -> Result<(), StartError> {
        let stop = CancellationToken::new();
        self.identity.watch();
        let incoming = self.identity.incoming(self.listener);
        let serving = self.router.serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
        tokio::pin!(serving);
        tokio::select! {
            ended = &mut serving => return ended.map_err(StartError::Serve),
            () = shutdown => {}
        }
        tracing::info!("shutting down; running jobs continue, and the agent joins them when it starts again");
        stop.cancel();
        // This ends the streams of running steps, so it has to run while the server waits for the streams.
        let ((), _) = tokio::join!(self.runner.shut_down(), tokio::time::timeout(SHUTDOWN_TIMEOUT, serving));
        Ok(())
    }
}
