//! Inspects both primaries and the poolers for blockers of a switchover, and caches the result for the status.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use pgleap_core::check::DIRECT_CLIENTS;
use pgleap_core::format::blocker_lines;
use pgleap_core::observations::before_switchover;
use pgleap_core::plan::{Side, TrafficTopology};
use pgleap_core::state::Operation;
use pgleap_proto::agent::{InspectRequest, NodeQuery, OnlyCopy, ServerFacts};
use pgleap_proto::fleet::{BackupStatus, Blocker, FollowerProblem, Reminder};
use pgleap_proto::traffic::Neighbors;
use pgleap_proto::{Code, Diagnostic};
use tokio::sync::watch;

use super::blockers::blocker;
use super::client_path::refused_by_primary;
use super::consents::{NO_ARCHIVE, POOLER_LOGINS, lost_safeguards, refused_logins, safeguards};
use super::{Api, configuration, unreplicated};
use crate::explain::{explain_status, no_response};

/// Longest wait for the facts of one node.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Longest wait of the status for the first inspection. If it takes longer, a later call gets the result.
const FIRST_RESULT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two inspections while the status is being polled. One inspection may take seconds.
const REFRESH_INTERVAL: Duration = Duration::from_secs(8);
/// How long a result is cached after the status was last requested.
const CACHE_TTL: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub(super) struct Inspection {
    /// An error: the primary that accepts writes could not be inspected.
    pub blockers: Result<Vec<Blocker>, Diagnostic>,
    /// None: one of the primaries could not be inspected.
    pub reminders: Option<Vec<Reminder>>,
    /// Those of the primary that accepts writes.
    pub neighbors: Option<Neighbors>,
    /// Empty in the inspection for a switchover.
    pub only_copies: Vec<OnlyCopy>,
    /// Likewise.
    pub client_path: Vec<FollowerProblem>,
    /// Likewise.
    pub backup: Option<BackupStatus>,
    /// When it completed.
    pub at: Instant,
}

/// The latest inspections, by operation and number of switchovers.
#[derive(Debug, Default)]
pub(super) struct Inspections(Mutex<HashMap<(String, u64), CacheEntry>>);

#[derive(Debug)]
struct CacheEntry {
    started: Instant,
    /// None until the first inspection has completed.
    result: watch::Receiver<Option<Inspection>>,
}

impl Api {
    /// The latest inspection. None: the first one has not completed yet.
    pub(super) async fn cached_inspection(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
    ) -> Option<Inspection> {
        let mut result = self.refresh_inspection(operation, topology);
        let _ = tokio::time::timeout(FIRST_RESULT_TIMEOUT, result.wait_for(Option::is_some)).await;
        result.borrow().clone()
    }

    /// The consumers and subscriptions that the latest inspection has found.
    pub(crate) fn cached_neighbors(&self, operation: &Operation) -> Option<Neighbors> {
        let cache = self.inspections.0.lock().unwrap_or_else(PoisonError::into_inner);
        let result = cache.get(&(operation.id.clone(), operation.traffic.count))?.result.borrow();
        result.as_ref()?.neighbors.clone().filter(|found| found.error.is_empty())
    }

    /// Starts another inspection in the background if the latest one is old.
    fn refresh_inspection(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
    ) -> watch::Receiver<Option<Inspection>> {
        // Each switchover swaps publisher and subscriber, so earlier results do not apply to the next one.
        let key = (operation.id.clone(), operation.traffic.count);
        let mut cache = self.inspections.0.lock().unwrap_or_else(PoisonError::into_inner);
        cache.retain(|_, entry| entry.started.elapsed() < CACHE_TTL);
        let cached = cache.get(&key);
        let is_fresh = |entry: &&CacheEntry| {
            entry.started.elapsed() < REFRESH_INTERVAL || entry.result.borrow().is_none()
        };
        if let Some(entry) = cached.filter(is_fresh) {
            return entry.result.clone();
        }
        let (sender, result) = watch::channel(cached.and_then(|entry| entry.result.borrow().clone()));
        cache.insert(key, CacheEntry { started: Instant::now(), result: result.clone() });
        let (api, operation, topology) = (self.clone(), operation.clone(), topology.clone());
        tokio::spawn(async move {
            let (inspection, left_behind, saved, poolers, services, backup) = tokio::join!(
                api.inspect_primaries(&operation, &topology, None),
                Box::pin(api.left_behind(&operation)),
                Box::pin(api.saved(&operation, false)),
                Box::pin(api.client_path(&operation, &topology)),
                Box::pin(api.try_services(&operation)),
                Box::pin(api.last_backup(&operation))
            );
            let primary = Vec::from_iter(inspection.blockers.as_ref().err().and_then(refused_by_primary));
            let client_path = [primary, poolers, services].concat();
            let mut inspection =
                Inspection { only_copies: [left_behind, saved].concat(), client_path, backup, ..inspection };
            sender.send_modify(|cached| {
                inspection.reminders = inspection.reminders.take().or_else(|| cached.take()?.reminders);
                *cached = Some(inspection);
            });
        });
        result
    }

    /// Skips the calls to poolers whose result `accepted` overrides. `None`: for the status, which tests no archive.
    pub(super) async fn inspect_primaries(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        accepted: Option<&[String]>,
    ) -> Inspection {
        let to = operation.traffic.writer.other();
        let is_open = |name: &str| !accepted.unwrap_or_default().iter().any(|value| value == name);
        let inspect = async {
            let query =
                |prove_archive| NodeQuery { for_switchover: true, prove_archive, ..NodeQuery::default() };
            let (source, target) = tokio::join!(
                self.query_primary(topology, to.other(), query(false)),
                self.query_primary(topology, to, query(accepted.is_some() && is_open(NO_ARCHIVE)))
            );
            let source = source.and_then(|source| with_all_databases(source, topology, to.other()));
            let target = target.and_then(|target| with_all_databases(target, topology, to));
            let uninspected = target.as_ref().err().map(|error| blocker(error.clone(), None, Vec::new()));
            let (source, target) = (source?, target.ok());
            let new = target.as_ref().filter(|_| accepted.is_some() && to == Side::New);
            if let Some(observation) = new.and_then(|new| before_switchover(&source, new)) {
                crate::observations::record(&self.raft, &operation.plan.cluster, &operation.id, observation)
                    .await;
            }
            let (mut consents, mut gap) = (Vec::new(), None);
            if is_open(DIRECT_CLIENTS) && !topology.swaps_ports() {
                consents
                    .extend(self.direct_clients(topology, to, &source, accepted.unwrap_or_default()).await?);
            }
            if is_open(POOLER_LOGINS) {
                let logins = self.agents.logins(topology, to, &source).await;
                consents.extend(refused_logins(&logins));
                gap = logins.gap().map(|gap| format!("{}. {}", gap.why, gap.hint));
            }
            consents.extend(target.iter().flat_map(|target| safeguards(&source, target)));
            let reminders = target.as_ref().map(|target| {
                let tasks = lost_safeguards(&source, target).into_iter().chain(gap);
                let tasks = tasks.map(|message| Reminder { accept: String::new(), message });
                tasks.chain(consents.iter().map(reminder)).collect()
            });
            let mut blockers =
                unreplicated::blockers(topology, (&source, target.as_ref()), operation.plan.replicates_ddl());
            blockers.splice(..0, uninspected);
            blockers.extend(consents);
            blockers.extend(self.reaching_code(
                &operation.plan.cluster,
                &source,
                accepted.unwrap_or_default(),
            ));
            let versions = [&source].into_iter().chain(&target).map(|server| server.version_num);
            blockers.extend(self.unvalidated_release(operation, topology, Vec::from_iter(versions)).await);
            blockers.extend(target.iter().flat_map(|target| match to {
                Side::New => configuration::blockers(&source, target),
                Side::Old => configuration::blockers(target, &source),
            }));
            Ok(Inspection {
                blockers: Ok(blockers),
                reminders,
                neighbors: source.neighbors,
                only_copies: Vec::new(),
                client_path: Vec::new(),
                backup: None,
                at: Instant::now(),
            })
        };
        inspect.await.unwrap_or_else(|error| Inspection {
            blockers: Err(error),
            reminders: None,
            neighbors: None,
            only_copies: Vec::new(),
            client_path: Vec::new(),
            backup: None,
            at: Instant::now(),
        })
    }

    pub(super) async fn primary_facts(
        &self,
        topology: &TrafficTopology,
        side: Side,
    ) -> Result<ServerFacts, Diagnostic> {
        self.query_primary(topology, side, NodeQuery { without_contents: true, ..NodeQuery::default() }).await
    }

    pub(super) async fn query_primary(
        &self,
        topology: &TrafficTopology,
        side: Side,
        query: NodeQuery,
    ) -> Result<ServerFacts, Diagnostic> {
        let at = topology.leader(side);
        let query = NodeQuery { node: Some(at.what.clone()), ..query };
        let call = async {
            let mut client =
                self.agents.client(&at.host, &at.agent).await.map_err(|error| error.diagnostic())?;
            let request = InspectRequest { nodes: vec![query], ..InspectRequest::default() };
            let reply = client.inspect(request).await.map_err(|status| {
                self.agents.forget(&at.host, &at.agent);
                Diagnostic::unspecified(explain_status(&status))
            })?;
            let node = reply.into_inner().nodes.into_iter().next().unwrap_or_default();
            let error = || Diagnostic::or_text(node.connect_diagnostic.as_ref(), "the server is not running");
            node.server.filter(|_| node.running).ok_or_else(error)
        };
        let result = tokio::time::timeout(INSPECT_TIMEOUT, call).await;
        result.unwrap_or_else(|_| Err(Diagnostic::unspecified(no_response(INSPECT_TIMEOUT)))).map_err(
            |cause| {
                let (node, host) = (&at.what.name, &at.host);
                cause
                    .with_code(Code::PrimaryUnreachable)
                    .context(format!("could not inspect {node}, the {side} primary, on host {host}"))
            },
        )
    }
}

/// The facts of a replicated database that could not be inspected are empty, and would hide its blockers.
fn with_all_databases(
    server: ServerFacts,
    topology: &TrafficTopology,
    side: Side,
) -> Result<ServerFacts, Diagnostic> {
    let is_replicated = |name: &str| topology.cluster.databases.iter().any(|known| known.database == name);
    let failed =
        server.databases.iter().find(|one| !one.connect_error.is_empty() && is_replicated(&one.name));
    let Some(database) = failed else { return Ok(server) };
    let node = &topology.leader(side).what.name;
    Err(Diagnostic::or_text(database.connect_diagnostic.as_ref(), &database.connect_error)
        .with_code(Code::PrimaryUnreachable)
        .context(format!("could not inspect database \"{}\" on {node}, the {side} primary", database.name)))
}

/// A reminder has the one value that accepts all of its kind.
fn reminder(blocker: &Blocker) -> Reminder {
    let kind = blocker.accept.first().and_then(|value| value.split(':').next());
    Reminder { accept: kind.unwrap_or_default().to_owned(), message: blocker_lines(blocker).join("\n") }
}
