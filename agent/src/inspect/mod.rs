//! Facts about this host and the nodes on it, for `check` and for the planner. This module only reads; the
//! coordinator's checks evaluate the facts.

mod admission;
mod archiver;
mod binaries;
mod configuration;
mod directory;
mod host;
pub mod lag;
mod member;
mod outage;
mod patroni;
mod reach;
mod remote;
mod snapshot;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use nix::unistd::{AccessFlags, eaccess};
use pgleap_common::pg_version::PgVersion;
use pgleap_host::balancer;
use pgleap_host::fence;
use pgleap_host::installation::haproxy;
use pgleap_host::patroni::links;
use pgleap_host::pg::{control, hba};
use pgleap_host::pooler::{self, Ends, SessionPools};
use pgleap_host::service;
use pgleap_postgres::facts;
use pgleap_postgres::{neighbors, sql};
use pgleap_proto::agent::{
    BalancerFacts, DirectoryFacts, InspectReply, InspectRequest, LoginsQuery, MoveFacts, NodeFacts,
    NodeQuery, PoolerFacts, PoolerLogins, ServerFacts, UnreadableFile,
};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::pooler::Kind;
use pgleap_proto::traffic::{Balancer, CopyFacts, Neighbors, Pooler, Side};
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Diagnostic, Result, WithCode, WithContext};
use pgleap_system::mounts;
use pgleap_system::wait::Wait;

use crate::replication::copy::conversion;

/// After this time, a server counts as one that accepts no connections.
const LOGIN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(15);

/// Replaces the operation's name in file names while there is no operation.
const NO_OPERATION: &str = "check";

/// How long `check` reads rows for a logical copy. A step reads all of them later.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for one pooler, which may query a slow name server. The host's other facts wait for it.
const POOLER_TIMEOUT: Duration = Duration::from_secs(20);

/// Reads everything that the request names, for all nodes at the same time. A fact that cannot be read stays
/// empty, or its field says why. A missing fact never hides the others.
pub async fn inspect(config: &Arc<AgentConfig>, request: &InspectRequest) -> InspectReply {
    if let Some(node) = &request.outage_of {
        return InspectReply { outage: outage::find(config, node).await, ..InspectReply::default() };
    }
    if let Some(query) = &request.member {
        return InspectReply {
            member: Some(Box::pin(member::facts(config, query)).await),
            ..InspectReply::default()
        };
    }
    if let Some(query) = &request.service {
        return InspectReply { service: Some(service::facts(query, "").await), ..InspectReply::default() };
    }
    if let Some(node) = &request.neighbors_of {
        let failed = |error: pgleap_system::error::StepError| Neighbors {
            error: error.message.clone(),
            ..Neighbors::default()
        };
        let neighbors = Some(neighbors::of_node(node).await.unwrap_or_else(failed));
        return InspectReply { neighbors, ..InspectReply::default() };
    }
    if let Some(query) = &request.admission {
        let admission = admission::facts(config, query).await;
        let admission = admission.inspect_err(
            |error| tracing::warn!(%error, "could not evaluate the client authentication rules"),
        );
        return InspectReply { admission: admission.ok(), ..InspectReply::default() };
    }
    if let Some(query) = &request.logins {
        let logins =
            join_all(request.poolers.iter().map(|pooler| pooler_logins(config, pooler, query))).await;
        return InspectReply { logins: logins.into_iter().flatten().collect(), ..InspectReply::default() };
    }
    let nodes = join_all(request.nodes.iter().map(|query| node_facts(config, query)));
    let (nodes, snapshot) = tokio::join!(nodes, Box::pin(snapshot::facts(request)));
    let poolers = join_all(request.poolers.iter().map(|pooler| pooler_facts(config, pooler, request))).await;
    let balancers = join_all(request.balancers.iter().map(balancer_facts)).await;
    let unreadable = |path: &String| {
        let error = std::fs::File::open(path).err()?;
        Some(UnreadableFile { path: path.clone(), why: error.to_string() })
    };
    let unreadable_files = request.files.iter().filter_map(unreadable).collect();
    InspectReply {
        host: Some(host::facts(config).await),
        nodes,
        poolers,
        balancers,
        unreadable_files,
        snapshot,
        proxy: haproxy::facts(&config.installation).await,
        ..InspectReply::default()
    }
}

async fn pooler_facts(config: &Arc<AgentConfig>, pooler: &Pooler, request: &InspectRequest) -> PoolerFacts {
    let hook = match &pooler.kind {
        Some(Kind::Hook(definition)) => Some(config.hook.iter().find(|hook| hook.name == definition.name)),
        _ => None,
    };
    let mut facts = PoolerFacts { name: pooler.name.clone(), ..PoolerFacts::default() };
    let listed = match pooler::server_connections(config, pooler) {
        Some(connections) => connections.map(|all| facts.connections = all),
        None if hook.is_some() => Ok(()),
        None => pooler::server_pids(config, pooler).await.map(|all| facts.server_pids = all),
    };
    facts.unknown = listed.err().map(|error| error.to_string()).unwrap_or_default();
    let sessions = SessionPools::of(request.refuse_session_pools, false);
    let (until, mut moves) = (tokio::time::Instant::now() + POOLER_TIMEOUT, Vec::new());
    for from in request.pooler_sources.iter().filter(|_| request.pooler_target.is_some()) {
        let target = request.pooler_target.clone().unwrap_or_default();
        let ends = Ends::toward(Side::New, pooler, from, &target);
        let checked = async { pooler::of(config, NO_OPERATION, pooler)?.preflight(&ends, sessions).await };
        let (refused, notes) = match tokio::time::timeout_at(until, checked).await {
            Ok(Ok(notes)) => (String::new(), notes),
            Ok(Err(error)) => (error.to_string(), Vec::new()),
            Err(_) => {
                let seconds = POOLER_TIMEOUT.as_secs();
                (format!("could not inspect pooler {} within {seconds} s", pooler.name), Vec::new())
            }
        };
        moves.push(MoveFacts { source: from.name.clone(), refused, notes });
    }
    facts.moves = moves;
    facts.roles = hook.flatten().map(|hook| hook.roles.clone()).unwrap_or_default();
    // pgleap does not know the address that a hook connects to.
    if let Some((from, target)) = request.pooler_sources.first().zip(request.pooler_target.as_ref())
        && !matches!(pooler.kind, Some(Kind::Hook(_)))
    {
        let ends = Ends::toward(Side::New, pooler, from, target);
        (facts.unreached, facts.by_endpoint) =
            (ends.unreached().await.unwrap_or_default(), ends.endpoints[1]);
    }
    facts
}

/// `None` for a pooler that cannot be inspected: [`pooler_facts`] and a switchover report why.
async fn pooler_logins(
    config: &Arc<AgentConfig>,
    pooler: &Pooler,
    query: &LoginsQuery,
) -> Option<PoolerLogins> {
    let ends = Ends::toward(query.to(), pooler, query.old_leader.as_ref()?, query.new_leader.as_ref()?);
    let operation = if query.operation.is_empty() { NO_OPERATION } else { &query.operation };
    let mut driver = pooler::of(config, operation, pooler).ok()?;
    let logins = tokio::time::timeout(POOLER_TIMEOUT, driver.logins(&ends)).await.ok()?.ok()?;
    let server_pids = pooler::server_pids(config, pooler).await.unwrap_or_default();
    Some(PoolerLogins { name: pooler.name.clone(), server_pids, ..logins })
}

async fn balancer_facts(balancer: &Balancer) -> BalancerFacts {
    let (unlisted, refused) = match balancer::preflight(balancer).await {
        Ok(unlisted) => (unlisted, String::new()),
        Err(error) => (Vec::new(), error.to_string()),
    };
    BalancerFacts { name: balancer.name.clone(), refused, unlisted }
}

async fn node_facts(config: &AgentConfig, query: &NodeQuery) -> NodeFacts {
    let Some(node) = &query.node else { return NodeFacts::default() };
    if node.is_remote() {
        return Box::pin(remote::node_facts(config, node, query)).await;
    }
    let mut places = vec![node.data_dir.clone(), node.bin_dir.clone(), node.socket_dir.clone()];
    places.extend(node.tablespaces.iter().map(|space| space.to.clone()));
    places.extend((!node.wal_dir.is_empty()).then(|| node.wal_dir.clone()));
    // The disk may hang, so the name is not looked up.
    let wal_name = if PgVersion(node.major).needs_pglogical() { "pg_xlog" } else { "pg_wal" };
    let pg_wal = query.measure_writes.then(|| format!("{}/{wal_name}", node.data_dir));
    places.extend(pg_wal.clone());
    if let Some(hanging) = mounts::hanging(places).await {
        let data_dir =
            DirectoryFacts { path: node.data_dir.clone(), hanging: hanging.clone(), ..Default::default() };
        return NodeFacts {
            name: node.name.clone(),
            data_dir: Some(data_dir),
            connect_diagnostic: Some(Diagnostic::unspecified(&hanging)),
            connect_error: hanging,
            ..Default::default()
        };
    }
    let binaries = binaries::facts(node).await;
    let mut facts = NodeFacts {
        name: node.name.clone(),
        data_dir: Some(directory::facts(config, &node.data_dir)),
        tablespace_dirs: node.tablespaces.iter().map(|t| directory::facts(config, &t.to)).collect(),
        config_dir: config_dir(config, node),
        wal_dir: (!node.wal_dir.is_empty()).then(|| directory::wal_facts(config, &node.wal_dir)),
        pg_wal: pg_wal.map(|path| directory::facts(config, &path)),
        linked_wal: Path::new(&node.data_dir)
            .join(wal_name)
            .read_link()
            .unwrap_or_default()
            .display()
            .to_string(),
        ..Default::default()
    };
    if Path::new(&node.data_dir).join("global/pg_control").exists() {
        facts.control = control::read(node, Path::new(&node.data_dir)).await.ok();
    }
    match sql::connect_within(node, "postgres", LOGIN_TIMEOUT).await {
        Ok(session) => {
            facts.running = true;
            if !query.fence_logins.is_empty() {
                // If this query fails, reading the server's facts fails too and reports the cause.
                facts.missing_logins =
                    facts::missing_roles(&session, &query.fence_logins).await.unwrap_or_default();
                match try_fence(config, node, &query.fence_logins).await {
                    Ok(included) => facts.included_files = included,
                    Err(error) => facts.fence_refused = error.to_string(),
                }
            }
            match facts::read(node, &session, query).await {
                Ok(mut server) => {
                    // The server may know its directory by a link.
                    if let Some(own) = server
                        .settings
                        .get_mut("data_directory")
                        .filter(|own| links::is_same(own, &node.data_dir))
                    {
                        own.clone_from(&node.data_dir);
                    }
                    if query.for_switchover {
                        server.configuration = Some(configuration::facts(config, node, &session).await);
                        if let Some(found) = &mut server.neighbors {
                            pgleap_postgres::unread::inspect(node, &session, &mut found.consumers).await;
                        }
                        let failure = archiver::failure(&session, query.prove_archive).await;
                        server.archive_failure =
                            failure.unwrap_or_else(|error| Some(error.message.clone())).unwrap_or_default();
                    }
                    if server.settings.get("ssl").is_some_and(|ssl| ssl == "on") {
                        facts.unverifiable = match crate::certificates::read(&session).await {
                            Ok(found) => found.and_then(|chain| chain.err()).unwrap_or_default(),
                            Err(error) => error.to_string(),
                        };
                    }
                    (facts.copy, facts.server) = (copy_facts(node, &server, query).await, Some(server))
                }
                Err(error) => {
                    facts.connect_error = error.to_string();
                    facts.connect_diagnostic = Some(error.diagnostic);
                }
            }
        }
        Err(error) => {
            facts.connect_error = error.to_string();
            facts.connect_diagnostic = Some(error.diagnostic);
            facts.port_conflict = port_conflict(node);
        }
    }
    if binaries.missing.is_empty() {
        facts.reach =
            join_all(query.reach.iter().map(|target| reach::facts(node, target, query.reaches_remote))).await;
    }
    facts.binaries = Some(binaries);
    if let Some(patroni) = &node.patroni {
        if query.expect_absent {
            facts.patroni_to_come = Some(pgleap_host::patroni::to_come(config, node, patroni).await);
        } else {
            facts.patroni = Some(patroni::facts(config, node, patroni).await);
        }
    }
    if let Some(seed) = &query.seed_patroni {
        facts.patroni_seed = Some(pgleap_host::patroni::seed_facts(config, node, seed).await);
    }
    facts
}

/// Prepares a fence as a switchover does. Returns what the rules include by absolute paths.
async fn try_fence(config: &AgentConfig, node: &Node, logins: &[String]) -> Result<Vec<String>> {
    fence::prepare(config, node, NO_OPERATION, logins).await?;
    let file = fence::hba_file(node).await?;
    let directory = hba::beside(file.path());
    eaccess(directory, AccessFlags::W_OK)
        .with_context(|| format!("the agent's user cannot replace files in \"{}\"", directory.display()))
        .with_code(Code::DirectoryNotPermitted)?;
    let included = hba::expanded(&file.original()?, directory, node.major)?.absolute;
    Ok(included.iter().map(|path| path.to_string_lossy().into_owned()).collect())
}

/// The directory in which pgleap will write the configuration, unless the file exists.
fn config_dir(config: &AgentConfig, node: &Node) -> Option<DirectoryFacts> {
    let file = Path::new(&node.config_file);
    let directory = file.parent().filter(|_| !node.config_file.is_empty() && !file.exists())?;
    let facts = directory::facts(config, &directory.to_string_lossy());
    // The directory itself may be a root.
    Some(DirectoryFacts { allowed: config.allows(file), ..facts })
}

/// What uses the port of a node that does not run. Tries to bind the port, as PostgreSQL would.
fn port_conflict(node: &Node) -> String {
    let Ok(port) = u16::try_from(node.port) else { return format!("invalid port number {}", node.port) };
    match std::net::TcpListener::bind(("0.0.0.0", port)) {
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => format!("TCP port {port} is in use"),
        _ => String::new(),
    }
}

async fn copy_facts(node: &Node, server: &ServerFacts, query: &NodeQuery) -> Vec<CopyFacts> {
    let Some(options) = query.copy.as_ref().filter(|_| !server.in_recovery) else { return Vec::new() };
    let (limit, mut all) = (Wait::of(CONVERSION_TIMEOUT), Vec::new());
    for database in server.databases.iter().filter(|database| database.allow_connections) {
        let facts = conversion::inspect(node, &database.name, options.locale.as_ref(), Some(&limit)).await;
        all.push(facts.unwrap_or_else(|error| CopyFacts {
            database: database.name.clone(),
            obstacles: vec![error.message.clone()],
            ..CopyFacts::default()
        }));
    }
    all
}
