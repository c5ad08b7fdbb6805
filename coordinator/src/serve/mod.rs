//! `pgleap serve`: runs one coordinator, alone or as a member of a group. Opens its data directory and its
//! listening socket, and closes them in order at the end.

mod deadline;
mod metrics;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, LocalBoxFuture};
use pgleap_common::protocol::{self, Gate, Release};
use pgleap_common::service;
use pgleap_common::tls::{Peer, Role, TlsError, TlsFiles, TlsIdentity};
use pgleap_proto::bounds::{self, MAX_MESSAGE_BYTES};
use pgleap_proto::fleet::fleet_server::FleetServer;
use pgleap_proto::fleet::web_server::WebServer;
use pgleap_proto::raft::members_server::MembersServer;
use pgleap_proto::raft::raft_server::RaftServer;
use pgleap_proto::{Code, Diagnostic};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;

use crate::api::{Api, MembersApi};
use crate::driver::{Agents, Driver, Live};
use crate::explain::explain;
use crate::history::{History, Sampler};
use crate::leading::Leading;
use crate::notify::Notifier;
use crate::raft::audit::Auditor;
use crate::raft::{FILE_NAME, Member, Peers, Raft, RaftError, RaftService, RaftThread, join};
use crate::web::{self, WebConfig};

/// A dead client is noticed within the sum of these two times.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long running requests may take to finish when the coordinator stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of a coordinator.
#[derive(Debug, Clone)]
pub struct ServeConfig {
    /// Directory of its state. Created if absent, private to its owner.
    pub data_dir: PathBuf,
    /// The address on which it listens. Port 0 means any free port.
    pub listen: SocketAddr,
    /// Directory with `ca.crt`, `tls.crt` and `tls.key` of a coordinator.
    pub tls_dir: PathBuf,
    /// Its number in the Raft group. Numbers begin at 1.
    pub member: u64,
    /// The address at which other members and the command line reach it, host:port. None: the address on
    /// which it listens.
    pub advertise: Option<String>,
    /// Create a new group if there is no data. Used only once for each group, because a member that lost its
    /// disk would create a second one.
    pub begin: bool,
    /// Members of the group that it should join. Used only while its data directory is empty.
    pub join: Vec<String>,
    /// The address at which it serves metrics. None: it serves none.
    pub metrics: Option<SocketAddr>,
    /// Where it serves the web page. None: it does not.
    pub web: Option<WebConfig>,
    /// Directory of the programs and secrets that `[[notify]]` of the fleet file may name.
    pub notify_dir: PathBuf,
}

/// Why a coordinator does not start or cannot continue.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub enum ServeError {
    /// The certificate cannot be used.
    Tls(#[from] TlsError),
    /// The certificate belongs to another role.
    Role {
        /// The directory.
        dir: PathBuf,
        /// The role and name in the certificate.
        peer: Peer,
    },
    /// The number 0 was given, but members are numbered from 1.
    Member,
    /// There is no data, and neither `--begin` nor `--join`. Only member 1 may create a group.
    NoGroup {
        /// Its number.
        member: u64,
        /// Its data directory.
        dir: PathBuf,
    },
    /// The group does not accept it.
    Join {
        /// Its number.
        member: u64,
        /// Why.
        why: String,
    },
    /// The log cannot be used.
    Raft(#[from] RaftError),
    /// The address cannot be used.
    Listen {
        /// The address.
        listen: SocketAddr,
        /// Why.
        source: std::io::Error,
    },
    /// The server failed.
    Serve {
        /// The address.
        listen: SocketAddr,
        /// Why.
        cause: String,
    },
}

impl ServeError {
    /// Its code and texts.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Tls(error) => error.diagnostic(),
            Self::Role { dir, peer } => Diagnostic::new(
                Code::InvalidServeSettings,
                format!("the certificate in {} belongs to {peer}, not to a coordinator", dir.display()),
            )
            .with_hint("Issue one with \"pgleap pki issue --role coordinator\"."),
            Self::Member => Diagnostic::new(Code::InvalidServeSettings, "a member number must be at least 1")
                .with_hint("Omit --member for a single coordinator."),
            Self::NoGroup { member, dir } => Diagnostic::new(
                Code::MemberWithoutLog,
                format!("member {member} has no data in {}", dir.display()),
            )
            .with_detail("Only member 1 of a new group is started with --begin, and only once.")
            .with_hint(format!(
                "To join a group, run \"pgleap members add --member {member} --address HOST:PORT\" \
                     there, then start this member with --join HOST:PORT of an existing member. If its disk \
                     was lost, run \"pgleap members remove --member {member}\" first."
            )),
            Self::Join { member, why } => {
                Diagnostic::new(Code::NotAMember, format!("member {member} could not join the group: {why}"))
            }
            Self::Raft(error) => error.diagnostic(),
            Self::Listen { listen, source } => {
                Diagnostic::new(Code::InvalidServeSettings, format!("could not listen on {listen}: {source}"))
                    .with_hint("Stop the process that uses this address, or choose another.")
            }
            Self::Serve { listen, cause } => {
                Diagnostic::unspecified(format!("the server on {listen} failed: {cause}"))
            }
        }
    }
}

/// A coordinator that has opened its log and its socket, and does not serve requests yet.
#[derive(Debug)]
pub struct Coordinator {
    listener: TcpListener,
    address: SocketAddr,
    identity: TlsIdentity,
    name: String,
    raft: Raft,
    thread: RaftThread,
    advertise: String,
    join: Vec<String>,
    metrics: Option<TcpListener>,
    web: Option<web::Listener>,
    notify_dir: PathBuf,
}

impl Coordinator {
    /// Checks the certificate, binds the address and opens the log: everything that can fail before it serves
    /// requests.
    pub async fn open(config: ServeConfig) -> Result<Coordinator, ServeError> {
        let ServeConfig {
            data_dir,
            listen,
            tls_dir,
            member,
            advertise,
            begin,
            join,
            metrics,
            web,
            notify_dir,
        } = config;
        if member == 0 {
            return Err(ServeError::Member);
        }
        let identity = TlsFiles::in_directory(&tls_dir).load()?;
        // The service's group may read the key, because packages give the file to root and that group.
        identity.forbid(0o027)?;
        let peer = identity.peer();
        if peer.role != Role::Coordinator {
            return Err(ServeError::Role { dir: tls_dir, peer });
        }
        let (listener, address) = bind(listen).await?;
        let metrics = match metrics {
            None => None,
            Some(listen) => Some(bind(listen).await?.0),
        };
        let advertise = advertise.unwrap_or_else(|| address.to_string());
        let web = match web {
            None => None,
            Some(config) => {
                Some(web::Listener::new(bind(config.listen).await?, config, &tls_dir, &advertise)?)
            }
        };
        let nothing = || ServeError::NoGroup { member, dir: data_dir.clone() };
        let begins = begin && member == 1 && join.is_empty();
        if join.is_empty() && !begins && !data_dir.join(FILE_NAME).exists() {
            return Err(nothing());
        }
        // The log uses this only if the data directory is empty.
        let first =
            if begins { Member::first(member, &advertise) } else { Member::joining(member, &advertise) };
        let peers = Peers::new(member, &advertise, identity.clone());
        let dir = data_dir.clone();
        let opened = tokio::task::spawn_blocking(move || Raft::open(&dir, &first, peers)).await;
        let (raft, thread) = opened.map_err(|e| RaftError::Thread(e.to_string()))??;
        if join.is_empty() && raft.latest().group.id.is_empty() {
            raft.stop();
            return Err(nothing());
        }
        Ok(Coordinator {
            listener,
            address,
            identity,
            name: peer.name,
            raft,
            thread,
            advertise,
            join,
            metrics,
            web,
            notify_dir,
        })
    }

    /// The address on which it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves requests and runs the driver until `shutdown`, or until the log fails. Steps that run on agents
    /// continue without it.
    ///
    /// # Errors
    /// When the log or the server fails.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> Result<(), ServeError> {
        let Coordinator {
            listener,
            address,
            identity,
            name,
            raft,
            mut thread,
            advertise,
            join: via,
            metrics,
            web,
            notify_dir,
        } = self;
        let broken = |cause: String| ServeError::Serve { listen: address, cause };
        let stop = CancellationToken::new();
        let agents = Arc::new(Agents::new(identity.clone(), raft.clone()));
        let live = Arc::new(Live::default());
        let audit = Auditor::new(raft.clone());
        let api = Api::new(raft.clone(), audit.clone(), agents.clone(), live.clone(), stop.clone());
        let api = Arc::new(api);
        if let Some(listener) = metrics {
            tokio::spawn(metrics::serve(listener, api.clone(), stop.clone()));
        }
        let url = web.as_ref().map(|web| web.url.clone());
        let history = Arc::new(History::default());
        let pages = WebServer::new(web::Site {
            api: api.clone(),
            raft: raft.clone(),
            audit: audit.clone(),
            history: history.clone(),
            url,
        });
        if let Some(web) = web {
            let leader = Leading::lazy(vec![advertise.clone()], identity.clone());
            tokio::spawn(web.serve(leader.clone(), stop.clone()));
            let sampler = Sampler { api: api.clone(), raft: raft.clone(), leader, history };
            tokio::spawn(stop.clone().run_until_cancelled_owned(sampler.run()));
        }
        let problems = crate::history::problems::record_problems(api.clone(), raft.clone());
        tokio::spawn(stop.clone().run_until_cancelled_owned(problems));
        tokio::spawn(stop.clone().run_until_cancelled_owned(Api::clone(&api).watch_applications()));
        let notifier = Notifier {
            api: api.clone(),
            raft: raft.clone(),
            by: format!("coordinator {name}"),
            directory: notify_dir,
        };
        tokio::spawn(stop.clone().run_until_cancelled_owned(notifier.run()));
        let service = FleetServer::from_arc(api)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        // Only the leader decides and knows everything. Any other member answers every request with the
        // leader's address.
        let view = raft.watch();
        let leader_only = move |request| {
            let not_leading = view.borrow().not_leading();
            not_leading.map_or(Ok(request), |error| Err(error.into()))
        };
        let members = MembersServer::new(MembersApi::new(raft.clone(), audit.clone()))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let others = RaftServer::new(RaftService::new(raft.clone(), audit.clone(), stop.clone()))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let router = bounds::server()
            .layer(Gate::new(protocol::coordinator_at(&advertise), Release::current()))
            .layer(tower::layer::layer_fn(deadline::Deadline))
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .add_service(InterceptedService::new(service, leader_only.clone()))
            .add_service(InterceptedService::new(pages, leader_only))
            .add_service(members)
            .add_service(others);
        identity.watch();
        let serving =
            router.serve_with_incoming_shutdown(identity.incoming(listener), stop.clone().cancelled_owned());
        let mut serving = tokio::spawn(serving);
        let mut driving = tokio::spawn(Driver::new(raft.clone(), agents, live, &name).run(stop.clone()));
        let auditing = tokio::spawn(audit.run(stop.clone()));
        let member = raft.latest().member;
        let joining = async {
            let alone = raft.latest().group.id.is_empty();
            if alone && let Err(why) = join(&raft, &identity, member, &advertise, &via).await {
                return why;
            }
            std::future::pending().await
        };
        tracing::info!(%address, version = env!("CARGO_PKG_VERSION"), "the coordinator is ready");
        service::ready(&format!("member {member} is listening on {address}"));
        // Nothing works without the log's thread, so the watchdog watches that.
        let alive = service::keep_alive(|| async { raft.members().await.is_ok() });

        let end = tokio::select! {
            () = shutdown => Exit::Shutdown,
            result = thread.ended() => Exit::Log(result),
            why = joining => Exit::Refused(why),
            served = &mut serving => Exit::Server(match served {
                Ok(Ok(())) => "it stopped unexpectedly".to_owned(),
                Ok(Err(error)) => explain(&error),
                Err(error) => error.to_string(),
            }),
            // The driver stops only when cancelled. Without it, this member would lead but start nothing.
            driven = &mut driving => Exit::Server(match driven {
                Ok(()) => "the driver stopped unexpectedly".to_owned(),
                Err(error) => format!("the driver: {error}"),
            }),
            never = alive => match never {},
        };
        service::stopping();
        // Stop accepting requests and starting tasks first, then close the log.
        stop.cancel();
        if matches!(end, Exit::Shutdown)
            && tokio::time::timeout(SHUTDOWN_TIMEOUT, &mut serving).await.is_err()
        {
            tracing::warn!("aborting requests that are still in progress");
        }
        serving.abort();
        // The driver was cancelled, so its result does not matter.
        if !driving.is_finished() {
            let _ = driving.await;
        }
        let _ = auditing.await;
        if let Exit::Log(result) = end {
            return Ok(result?);
        }
        raft.stop();
        thread.ended().await?;
        match end {
            Exit::Server(cause) => Err(broken(cause)),
            Exit::Refused(why) => Err(ServeError::Join { member, why }),
            Exit::Shutdown | Exit::Log(_) => Ok(()),
        }
    }
}

async fn bind(listen: SocketAddr) -> Result<(TcpListener, SocketAddr), ServeError> {
    let cannot = |source| ServeError::Listen { listen, source };
    let listener = TcpListener::bind(listen).await.map_err(cannot)?;
    listener.local_addr().map(|address| (listener, address)).map_err(cannot)
}

/// Why a coordinator ends.
enum Exit {
    Shutdown,
    Log(Result<(), RaftError>),
    Server(String),
    Refused(String),
}

/// Opens and runs a coordinator until `shutdown`.
///
/// The futures are boxed so that they are compiled with this crate's optimization, and not with the caller's.
pub fn serve(
    config: ServeConfig,
    shutdown: BoxFuture<'static, ()>,
) -> LocalBoxFuture<'static, Result<(), ServeError>> {
    Box::pin(async move { Coordinator::open(config).await?.run(shutdown).await })
}

#[cfg(test)]
mod bounds_tests;
#[cfg(test)]
mod rotation_tests;
#[cfg(test)]
mod tests;
