//! Collects the evidence for every command that deletes data, before it is logged. `pgleap_core::deletions` decides.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use pgleap_common::tls::Peer;
use pgleap_core::deletions::{self, Extent, has_accepted_writes, may_have_own_rows};
use pgleap_core::plan::{OnHost, Side, TrafficTopology};
use pgleap_core::state::audit::{CONSENT, Note};
use pgleap_core::state::{Command, Operation, State, Status as Lifecycle};
use pgleap_proto::agent::{InspectRequest, OnlyCopiesQuery, OnlyCopy};
use pgleap_proto::fleet::list_deletions_request::Command as Requested;
use pgleap_proto::fleet::{ListDeletionsReply, ListDeletionsRequest};
use pgleap_proto::node::Node;
use pgleap_proto::states::LossKind;
use pgleap_proto::traffic::{ObserveReply, ObserveRequest};
use pgleap_proto::{Code, Diagnostic};
use tokio::time::Instant;
use tonic::Status;

use super::Api;
use super::dependents::Limit;
use super::error::{find, invalid, precondition, refused};
use super::traffic::finish_command;
use crate::driver::{greet, observe_with};

/// Longest wait for an agent that does not respond, and for one that searches the slots.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(120);
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// The verb of the audit entries that say where data is saved.
const SAVED: &str = "saved";

impl Api {
    pub(super) async fn show_deletions(
        &self,
        request: ListDeletionsRequest,
    ) -> Result<ListDeletionsReply, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let found = find(&state, subject(&request))?;
        let operation = found.id.clone();
        let command = match request.command {
            Some(Requested::Finish(finish)) => finish_command(&state, operation, &finish),
            Some(Requested::Convert(convert)) => Command::ConvertMember { operation, node: convert.node },
            Some(Requested::Cancel(_)) | None => Command::Cancel { operation },
        };
        let after = found.preview(&command).map_err(|rejection| precondition(rejection.diagnostic()))?;
        let losses = Box::pin(self.losses(found, &after)).await;
        self.agents.require_one_release(found).await.map_err(precondition)?;
        Ok(ListDeletionsReply { operation: after.id.clone(), deletions: deletions::list(&after), losses })
    }

    /// Refuses a command unless all its losses are accepted.
    pub(super) async fn check_deletions(
        &self,
        peer: &Peer,
        found: &Operation,
        command: &Command,
        accepted: &[String],
    ) -> Result<(), Status> {
        let Some(verb) = deletions::verb(command) else { return Ok(()) };
        // Passing the command on would skip the gate if the state changed in between.
        let after = found.preview(command).map_err(|rejection| precondition(rejection.diagnostic()))?;
        let extent = deletions::extent(found, &after);
        if extent == Extent::Nothing {
            return Ok(());
        }
        let losses = Box::pin(self.losses(found, &after)).await;
        // A node whose agent only needs an update is not lost; the inspection may be the first to find that out.
        // `abandon` stays possible, for a host that cannot get one.
        if !matches!(command, Command::Abandon { .. }) {
            self.agents.require_one_release(found).await.map_err(precondition)?;
        }
        let saved = match extent {
            Extent::Cluster | Extent::LocalWrites => Box::pin(self.saved(found, true)).await,
            _ => Vec::new(),
        };
        if find(&self.raft.latest().state, &found.id)?.traffic.count != found.traffic.count {
            let error =
                Diagnostic::new(Code::WrongOperationState, "writes were switched during the inspection");
            return Err(precondition(error.with_hint("Run the command again.")));
        }
        self.require_consent(peer, found, (verb, accepted), losses).await?;
        // The status of an operation that has ended asks no agent.
        for OnlyCopy { description, .. } in saved {
            self.record(peer, Note::new(SAVED, &found.plan.cluster, &found.id, description).shortened())
                .await?;
        }
        Ok(())
    }

    /// Refuses unless all losses are accepted, and records the consent.
    pub(super) async fn require_consent(
        &self,
        peer: &Peer,
        operation: &Operation,
        (verb, accepted): (&str, &[String]),
        losses: Vec<OnlyCopy>,
    ) -> Result<(), Status> {
        let cluster = &operation.plan.cluster;
        if let Some(error) = deletions::refusal(verb, cluster, &losses, accepted) {
            return Err(precondition(error));
        }
        for OnlyCopy { accept, description, .. } in losses {
            let note = Note::new(
                CONSENT,
                cluster,
                &operation.id,
                format!("{verb} --accept {accept}: {description}"),
            );
            self.record(peer, note.shortened()).await?;
        }
        Ok(())
    }

    /// What is lost if the operation changes to the state `after`.
    async fn losses(&self, operation: &Operation, after: &Operation) -> Vec<OnlyCopy> {
        let Some(topology) = &operation.plan.traffic_topology() else { return Vec::new() };
        let subscriber = topology.leader(operation.traffic.writer.other());
        let extent = deletions::extent(operation, after);
        let mut losses = match extent {
            Extent::Nothing => return Vec::new(),
            Extent::Retired => {
                return vec![uninspected(
                    &subscriber.what.name,
                    "the clusters can only be compared until the first finish",
                )];
            }
            Extent::Remainder => return self.writes_since_command(operation, topology).await,
            Extent::Copies if operation.is_upgrading() => self.seeds_ahead(operation, topology).await,
            Extent::Copies => self.writes_since_command(operation, topology).await,
            // The primary has everything that its standby has.
            Extent::Standby => {
                let error =
                    self.inspect_neighbors(subscriber, true, Limit::Total(RESPONSE_TIMEOUT)).await.err();
                Vec::from_iter(error.map(|error| uninspected(&subscriber.what.name, &error)))
            }
            Extent::LocalWrites => {
                self.only_copies(operation, OnlyCopiesQuery { local_writes: true, ..Default::default() })
                    .await
            }
            Extent::Cluster => self.all_only_copies(operation, topology).await,
        };
        // The retired cluster keeps them, but nothing can compare or repair them afterwards.
        if extent == Extent::LocalWrites && has_accepted_writes(operation) {
            losses.extend(self.differing_rows(operation, topology).await);
        }
        if matches!(extent, Extent::Copies | Extent::LocalWrites) {
            losses.extend(self.other_primary(operation, topology).await.err());
        }
        if after.status == Lifecycle::Finishing && deletions::expects_standby(operation) {
            losses.extend(self.lost_redundancy(operation.traffic.writer, topology).await);
        }
        // Several searches can fail for the same reason.
        let mut seen = BTreeSet::new();
        losses.retain(|one| seen.insert((one.accept.clone(), one.description.clone())));
        losses
    }

    /// After a failover that the operation has not adopted, the primary is not the plan's. `check_dependents` reports a
    /// primary that cannot be inspected.
    async fn lost_redundancy(&self, kept: Side, topology: &TrafficTopology) -> Option<OnlyCopy> {
        let nodes = self.inspect_cluster(topology, kept, Limit::Total(RESPONSE_TIMEOUT)).await;
        let (primary, _) = nodes.iter().find(|(_, found)| {
            matches!(found, Ok(found) if found.receiver_name.is_empty() && found.receivers.is_empty())
        })?;
        let text =
            format!("the only current replica of node {}, which has no streaming standby", primary.what.name);
        Some(LossKind::Redundancy.of("", text))
    }

    /// The rows that were written on the subscriber, for a command that keeps or saves them. A failed search counts only
    /// after a sign of such rows.
    pub(super) async fn local_writes(&self, operation: &Operation) -> Vec<OnlyCopy> {
        let mut found =
            self.only_copies(operation, OnlyCopiesQuery { local_writes: true, ..Default::default() }).await;
        found.retain(|one| !is_uninspected(one) || may_have_own_rows(operation));
        found
    }

    /// The agent may have restarted, or have run no step yet.
    async fn observe_node(
        &self,
        topology: &TrafficTopology,
        side: Side,
        at: &OnHost<Node>,
    ) -> Option<ObserveReply> {
        greet(&self.raft, &self.agents, "coordinator", at).await.ok()?;
        let request = ObserveRequest {
            operation: topology.cluster.operation.clone(),
            cluster: Some(topology.cluster.clone()),
            side: side.message(),
            ..ObserveRequest::default()
        };
        observe_with(&self.agents, request, at, RESPONSE_TIMEOUT).await
    }

    /// The commits that only a seed may have since a failover of the old cluster.
    async fn seeds_ahead(&self, operation: &Operation, topology: &TrafficTopology) -> Vec<OnlyCopy> {
        let seeds = deletions::seeds(operation);
        let observe = |at| self.observe_node(topology, Side::Old, at);
        let old = topology.nodes.iter().filter(|(side, _)| *side == Side::Old && !seeds.is_empty());
        let old = join_all(Vec::from_iter(old.map(|(_, at)| observe(at)))).await.into_iter().flatten();
        let Some(primary) = old.filter(|it| it.running && !it.in_recovery).max_by_key(|it| it.timeline)
        else {
            // The caller reports a cluster without a primary.
            let has_primary = !seeds.is_empty() && self.other_primary(operation, topology).await.is_ok();
            return seeds
                .iter()
                .filter(|_| has_primary)
                .map(|(at, _)| lost_commits(&at.what.name, Side::Old))
                .collect();
        };
        let mut found = Vec::new();
        for (at, timeline) in &seeds {
            if primary.timeline != *timeline
                && deletions::is_seed_ahead(operation, *timeline, &primary, observe(at).await.as_ref())
            {
                found.push(lost_commits(&at.what.name, Side::Old));
            }
        }
        found
    }

    /// The local writes that a stopped cancel or finish can still find, because it has not dropped their slots yet.
    async fn writes_since_command(&self, operation: &Operation, topology: &TrafficTopology) -> Vec<OnlyCopy> {
        if !matches!(operation.status, Lifecycle::Stopped(_)) {
            return Vec::new();
        }
        let query = OnlyCopiesQuery {
            local_writes: true,
            pending: topology.cluster.databases.clone(),
            ..Default::default()
        };
        let found = self.only_copies(operation, query).await.into_iter().filter(|one| !is_uninspected(one));
        // They can no longer be carried.
        found.map(|one| LossKind::Database.of(&one.name, one.description)).collect()
    }

    /// What switchovers have left on the subscriber, for the status.
    pub(super) async fn left_behind(&self, operation: &Operation) -> Vec<OnlyCopy> {
        if !has_accepted_writes(operation) {
            return Vec::new();
        }
        let Ok(databases) = self.agents.list_databases(operation).await else { return Vec::new() };
        let publisher_databases = databases.into_iter().map(|one| one.name).collect();
        let query = OnlyCopiesQuery { catalogs: true, publisher_databases, ..Default::default() };
        self.only_copies(operation, query).await
    }

    async fn all_only_copies(&self, operation: &Operation, topology: &TrafficTopology) -> Vec<OnlyCopy> {
        let (writer, has_written) = (operation.traffic.writer, has_accepted_writes(operation));
        let subscriber = &topology.leader(writer.other()).what.name;
        let (publisher_databases, is_listed) = match self.agents.list_databases(operation).await {
            Ok(databases) => (databases.into_iter().map(|one| one.name).collect(), true),
            Err(_) => {
                let planned = topology.cluster.databases.iter().map(|one| one.database.clone());
                (planned.chain(["template1".to_owned()]).collect(), false)
            }
        };
        let query = OnlyCopiesQuery {
            local_writes: deletions::is_monitored(operation),
            catalogs: true,
            publisher_databases,
            ..Default::default()
        };
        let mut found = self.only_copies(operation, query).await;
        let is_disposable = deletions::is_disposable(operation, &topology.leader(writer.other()).host);
        found.retain(|one| !(is_uninspected(one) && is_disposable));
        let mut may_be_ahead = deletions::may_be_ahead(operation);
        if !is_listed {
            match self.other_primary(operation, topology).await {
                Ok(is_promoted) => may_be_ahead |= is_promoted,
                Err(loss) => found.push(loss),
            }
        }
        found.extend(may_be_ahead.then(|| lost_commits(subscriber, writer)));
        if !has_written {
            return found;
        }
        found.extend(self.differing_rows(operation, topology).await);
        match self.tables_of_subscriber(operation, topology).await {
            Ok(tables) => found.extend(tables.iter().map(|table| {
                let (name, database) = (&table.name, &table.database);
                let text =
                    format!("table {name} in database \"{database}\", which only node {subscriber} has");
                LossKind::Table.of(&format!("{database}.{name}"), text)
            })),
            Err(failure) => found.push(uninspected(subscriber, &failure.message)),
        }
        found
    }

    async fn differing_rows(&self, operation: &Operation, topology: &TrafficTopology) -> Option<OnlyCopy> {
        let subscriber = &topology.leader(operation.traffic.writer.other()).what.name;
        let tables = self.row_blockers(operation, topology, &[], false).await.pop()?.items.join(", ");
        Some(LossKind::DifferingRows.of("", format!("the rows on node {subscriber} that differ in {tables}")))
    }

    /// Fails unless the cluster that stays has a primary. Returns whether the operation has yet to follow its promotion.
    async fn other_primary(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
    ) -> Result<bool, OnlyCopy> {
        let writer = operation.traffic.writer;
        let planned = &topology.leader(writer).what.name;
        let (mut is_promoted, mut reason) = (None, "it is a standby".to_owned());
        for (at, found) in self.inspect_cluster(topology, writer, Limit::Total(RESPONSE_TIMEOUT)).await {
            match found {
                Ok(found) if found.receiver_name.is_empty() => {
                    *is_promoted.get_or_insert(false) |= at.what.name != *planned;
                }
                Err(error) if at.what.name == *planned => reason = error,
                _ => {}
            }
        }
        let text = format!(
            "possibly all data, because no primary of the {writer} cluster responds (node {planned}: {reason})"
        );
        is_promoted.ok_or_else(|| LossKind::Uninspected.of(planned, text))
    }

    async fn only_copies(&self, operation: &Operation, query: OnlyCopiesQuery) -> Vec<OnlyCopy> {
        let Some(topology) = operation.plan.traffic_topology() else { return Vec::new() };
        let (side, is_for_command) = (operation.traffic.writer.other(), query.local_writes);
        let in_progress = operation.traffic.databases.in_progress().map(|one| &one.database);
        let (at, only_copies) = (
            topology.leader(side),
            Some(OnlyCopiesQuery {
                cluster: Some(topology.cluster.clone()),
                side: side.message(),
                is_clone: !has_accepted_writes(operation),
                pending: in_progress.chain(&query.pending).cloned().collect(),
                ..query
            }),
        );
        let search = async {
            // An agent may be restarting, but a lost host must not take as long as a search may.
            if is_for_command {
                let wait = !operation.abandoned.contains(&at.host);
                self.inspect_host(at, InspectRequest::default(), wait, Limit::Total(RESPONSE_TIMEOUT))
                    .await?;
            }
            let request = InspectRequest { only_copies, ..InspectRequest::default() };
            let reply = self.inspect_host(at, request, false, Limit::Total(SEARCH_TIMEOUT)).await?;
            reply.only_copies.ok_or_else(|| "the agent returned no result".to_owned())
        };
        let started = Instant::now();
        match search.await {
            Ok(all) => all.found,
            // The node is running, so this is no lost host that the caller could tolerate.
            Err(error) if is_for_command && started.elapsed() >= SEARCH_TIMEOUT => {
                let text = format!(
                    "any rows written on node {}, whose slots are still being searched",
                    at.what.name
                );
                vec![LossKind::LocalWrites.of("", text), uninspected(&at.what.name, &error)]
            }
            Err(error) => vec![uninspected(&at.what.name, &error)],
        }
    }

    /// The files that the agents have saved, also on former primaries. The final list also names the hosts that do not
    /// respond.
    pub(super) async fn saved(&self, operation: &Operation, is_final: bool) -> Vec<OnlyCopy> {
        let Some(topology) = operation.plan.traffic_topology() else { return Vec::new() };
        let query = OnlyCopiesQuery { cluster: Some(topology.cluster), saved: true, ..Default::default() };
        let request = InspectRequest { only_copies: Some(query), ..InspectRequest::default() };
        let hosts = BTreeMap::from_iter(topology.nodes.iter().map(|(_, at)| (&at.host, at)));
        let calls = Vec::from_iter(
            hosts
                .values()
                .map(|at| self.inspect_host(at, request.clone(), false, Limit::Total(LIST_TIMEOUT))),
        );
        let listed = hosts.keys().zip(join_all(calls).await).flat_map(|(host, reply)| match reply {
            Ok(reply) => reply.only_copies.unwrap_or_default().found,
            Err(_) => {
                let text = format!("replaced data may be saved in state_dir/saved/{} on host {host}, whose agent did not respond", operation.id);
                Vec::from_iter(is_final.then(|| LossKind::Saved.of(host, text)))
            }
        });
        listed.collect()
    }
}

/// What is left to do for the saved data of an operation that has ended.
pub(super) fn saved_tasks(state: &State, operation: &Operation) -> BTreeSet<String> {
    let notes = state.audit.entries().map(|entry| &entry.note);
    let own = notes.filter(|note| note.verb == SAVED && note.subject == operation.id);
    own.map(|note| format!("{}: recover what you need, and remove it", note.detail)).collect()
}

fn lost_commits(node: &str, writer: Side) -> OnlyCopy {
    LossKind::LostCommits
        .of("", format!("any transactions on node {node} that the {writer} cluster lost in a failover"))
}

fn uninspected(node: &str, error: &str) -> OnlyCopy {
    LossKind::Uninspected
        .of(node, format!("anything that only node {node} has, which could not be inspected: {error}"))
}

fn is_uninspected(copy: &OnlyCopy) -> bool {
    copy.kind.parse() == Ok(LossKind::Uninspected)
}

/// The cluster or operation that a dry run names.
pub(super) fn subject(request: &ListDeletionsRequest) -> &str {
    match &request.command {
        Some(Requested::Cancel(cancel)) => &cancel.name,
        Some(Requested::Finish(finish)) => &finish.name,
        Some(Requested::Convert(convert)) => &convert.name,
        None => "",
    }
}

/// Rejects values of `--accept` that are neither a loss nor one of `others`.
pub(super) fn validate_accept(accepted: &[String], others: &[&str]) -> Result<(), Status> {
    let is_invalid =
        |value: &&String| !value.starts_with(LossKind::PREFIX) && !others.contains(&value.as_str());
    let Some(value) = accepted.iter().find(is_invalid) else { return Ok(()) };
    let error = Diagnostic::new(Code::InvalidAccept, format!("invalid value \"{value}\" for --accept"));
    Err(invalid(error.with_hint("Run the command without it. A refusal names the values that it needs.")))
}
