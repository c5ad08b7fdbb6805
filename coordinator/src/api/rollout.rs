//! `start` of many clusters: inspects and checks all of them, then queues them in one entry of the log, in
//! the waves of the fleet file.

use futures::{StreamExt, stream};
use pgleap_common::tls::Peer;
use pgleap_common::units::count;
use pgleap_core::state::audit::{CONSENT, Note};
use pgleap_proto::fleet::{QueuedStatus, StartRolloutReply, StartRolloutRequest, UnreadyStatus};
use pgleap_proto::{Code, Diagnostic};
use tonic::Status;

use super::Api;
use super::error::{UNCHANGED, cluster, given, invalid, precondition, refused, reused, spec};
use super::start::{ANY_WARNING, new_operation};
use crate::names::new_id;
use pgleap_core::check::{self, ready};
use pgleap_core::fleet::{ClusterSpec, FleetSpec, divide};
use pgleap_core::state::{
    Command, NewOperation, NewRollout, Rejection, Reply, State, Status as Lifecycle, Wave,
};

/// How many clusters are inspected at the same time. Each has a few hosts, and the work is theirs, not the
/// coordinator's.
const MAX_CONCURRENT_CHECKS: usize = 32;

impl Api {
    pub(super) async fn start_many(
        &self,
        peer: &Peer,
        request: StartRolloutRequest,
    ) -> Result<StartRolloutReply, Status> {
        let StartRolloutRequest { clusters, all, request_id, accept_warnings, ready_only } = request;
        let state = self.raft.read().await.map_err(refused)?.state;
        // The request is repeated after it succeeded: return the same reply without calling the agents.
        if let Some(reply) = state.requests.get(&request_id) {
            return rollout_reply(&state, reply.clone(), &request_id, Vec::new());
        }
        let fleet = spec(&state)?;
        let chosen = choose(&state, &fleet, &clusters, all)?;
        // Clone the cluster into its future: a borrow would have to outlive every caller's.
        let owners = &state.owners(&fleet);
        let checks = chosen.into_iter().cloned().map(|cluster: ClusterSpec| async move {
            let facts = self.agents.facts(&cluster).await;
            let verdict = ready(&check::run(&cluster, &facts, owners, self.raft.now()), accept_warnings);
            (cluster, verdict)
        });
        let checked: Vec<_> = stream::iter(checks).buffered(MAX_CONCURRENT_CHECKS).collect().await;
        let (mut operations, mut unready) = (Vec::new(), Vec::new());
        let mut accepted_warnings = Vec::new();
        for (cluster, verdict) in checked {
            match verdict {
                Ok(warnings) => {
                    accepted_warnings.extend(warnings.iter().map(|line| format!("{}: {line}", cluster.name)));
                    operations.push(new_operation(&fleet, &cluster, new_id(&cluster.name)));
                }
                Err(why) => {
                    unready.push(UnreadyStatus { cluster: cluster.name, problems: why.lines });
                }
            }
        }
        if operations.is_empty() || !(unready.is_empty() || ready_only) {
            return Err(precondition(describe_unready(&unready)));
        }
        let rollout = in_waves(&fleet, &mut operations);
        if accept_warnings {
            self.record(peer, Note::new(CONSENT, "", &rollout.id, ANY_WARNING)).await?;
        }
        let generation = state.generation();
        let command = Command::Queue { operations, rollout: Some(rollout), generation, accept_warnings };
        let reply = self.raft.propose(&peer.to_string(), given(&request_id), command).await;
        let reply = rollout_reply(&self.raft.latest().state, reply.map_err(refused)?, &request_id, unready)?;
        Ok(StartRolloutReply { accepted_warnings, ..reply })
    }
}

/// The clusters named. With `all`, every cluster that has had no operation, or whose latest one was
/// cancelled. In the order of the file.
fn choose<'f>(
    state: &State,
    fleet: &'f FleetSpec,
    names: &[String],
    all: bool,
) -> Result<Vec<&'f ClusterSpec>, Status> {
    if all != names.is_empty() {
        let error = Diagnostic::new(Code::NoClusterGiven, "specify either cluster names or --all");
        return Err(invalid(error));
    }
    if !all {
        for name in names {
            cluster(fleet, name)?;
            if let Some(busy) = state.active().find(|operation| operation.plan.cluster == *name) {
                let busy = Rejection::ClusterBusy { cluster: name.clone(), operation: busy.id.clone() };
                return Err(precondition(busy.diagnostic().with_detail(UNCHANGED)));
            }
        }
        return Ok(fleet.clusters.iter().filter(|cluster| names.contains(&cluster.name)).collect());
    }
    let fresh = |cluster: &&ClusterSpec| {
        let latest = state.find(&cluster.name);
        latest
            .is_none_or(|latest| latest.plan.cluster != cluster.name || latest.status == Lifecycle::Cancelled)
    };
    let chosen: Vec<&ClusterSpec> = fleet.clusters.iter().filter(fresh).collect();
    if chosen.is_empty() {
        return Err(precondition(
            Diagnostic::new(Code::NothingToStart, "no cluster is left to start")
                .with_detail("Every cluster in the fleet file has an operation in progress or is finished.")
                .with_hint("Run \"pgleap status\" to list them."),
        ));
    }
    Ok(chosen)
}

/// Sorts the operations by wave.
fn in_waves(fleet: &FleetSpec, operations: &mut Vec<NewOperation>) -> NewRollout {
    let clusters: Vec<String> = operations.iter().map(|operation| operation.cluster.clone()).collect();
    let (mut sorted, mut waves) = (Vec::new(), Vec::new());
    for (names, soak_ms) in divide(&fleet.waves, &clusters) {
        let (of_wave, others): (Vec<_>, Vec<_>) =
            operations.drain(..).partition(|operation| names.contains(&operation.cluster));
        waves.push(Wave { operations: of_wave.iter().map(|one| one.id.clone()).collect(), soak_ms });
        sorted.extend(of_wave);
        *operations = others;
    }
    *operations = sorted;
    NewRollout { id: new_id("rollout"), waves }
}

fn describe_unready(unready: &[UnreadyStatus]) -> Diagnostic {
    let lines = unready.iter().map(|UnreadyStatus { cluster, problems }| {
        let (first, more) = (problems.first().map_or("", String::as_str), problems.len().saturating_sub(1));
        let more = if more == 0 { String::new() } else { format!(" (and {more} more)") };
        format!("  {cluster}: {first}{more}")
    });
    let message = format!("{} not ready", count(unready.len(), "cluster is", "clusters are"));
    Diagnostic::new(Code::ClustersNotReady, message)
        .with_detail(format!("Findings:\n{}\n{UNCHANGED}", lines.collect::<Vec<_>>().join("\n")))
        .with_hint(
            "Run \"pgleap check CLUSTER\" for details. Use --ready-only to start the other clusters, or \
             --accept-warnings to start despite warnings.",
        )
}

fn rollout_reply(
    state: &State,
    reply: Reply,
    request_id: &str,
    unready: Vec<UnreadyStatus>,
) -> Result<StartRolloutReply, Status> {
    let Reply::Rollout { id } = reply else { return Err(reused(request_id)) };
    let waves = state.rollouts.get(&id).map(|rollout| rollout.waves.clone()).unwrap_or_default();
    let operations = (1..).zip(&waves).flat_map(|(n, wave)| {
        wave.operations.iter().map(move |operation| QueuedStatus {
            operation: operation.clone(),
            cluster: state
                .operations
                .get(operation)
                .map(|known| known.plan.cluster.clone())
                .unwrap_or_default(),
            wave: n,
        })
    });
    Ok(StartRolloutReply {
        operations: operations.collect(),
        rollout: id,
        unready,
        accepted_warnings: Vec::new(),
    })
}
