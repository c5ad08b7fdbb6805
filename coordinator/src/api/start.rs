//! `plan` and `start` of one cluster: collects facts, checks them, builds the plan, and only then proposes. An
//! operation that cannot start now is queued.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use pgleap_common::tls::Peer;
use pgleap_core::state::audit::{CONSENT, Note};
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::fleet::{PlanReply, PlanRequest, StartReply, StartRequest};
use pgleap_proto::{Code, Diagnostic};
use tonic::Status;

use super::Api;
use super::error::{UNCHANGED, cluster, given, invalid, operation_of, precondition, refused, spec};
use super::propose::Target;
use crate::names::{new_id, new_tag};
use crate::raft::ProposeError;
use pgleap_core::check::{self, Unready, ready};
use pgleap_core::fleet::{ClusterSpec, FleetSpec};
use pgleap_core::observations::at_start;
use pgleap_core::plan::{PlanError, build, present};
use pgleap_core::state::{Admission, Command, NewOperation, Rejection, State};

/// The consent for a queued operation.
pub(super) const ANY_WARNING: &str = "start --accept-warnings: any warning";

impl Api {
    pub(super) async fn show_plan(&self, request: PlanRequest) -> Result<PlanReply, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let fleet = spec(&state)?;
        let cluster = cluster(&fleet, &request.cluster)?;
        let facts = self.agents.facts(cluster).await;
        require_one_release(&facts)?;
        let id = new_id(&request.cluster);
        let plan = build(cluster, &facts, &id, &new_tag()).map_err(no_plan)?;
        Ok(PlanReply { stages: pgleap_core::fleet::stages(cluster), ..present(&plan) })
    }

    pub(super) async fn start_operation(
        &self,
        peer: &Peer,
        request: StartRequest,
    ) -> Result<StartReply, Status> {
        let StartRequest { cluster: name, request_id, accept_warnings, rehearsal, from_rehearsal } = request;
        if rehearsal && from_rehearsal {
            return Err(invalid(Diagnostic::unspecified("cannot both start and convert a rehearsal")));
        }
        if from_rehearsal {
            let convert = |operation| Command::ConvertRehearsal { operation };
            let id = self.propose_for(peer, Target::Operation(&name), &request_id, convert).await?;
            return Ok(started(&self.raft.latest().state, id));
        }
        let state = self.raft.read().await.map_err(refused)?.state;
        // The request is repeated after it succeeded: return the same reply without calling the agents.
        if let Some(reply) = state.requests.get(&request_id) {
            return Ok(started(&state, operation_of(reply.clone(), &request_id)?));
        }
        if let Some(busy) = state.active().find(|operation| operation.plan.cluster == name) {
            let busy = Rejection::ClusterBusy { cluster: name, operation: busy.id.clone() };
            return Err(precondition(busy.diagnostic()));
        }
        let fleet = spec(&state)?;
        let cluster = cluster(&fleet, &name)?;
        let permit = self.agents.turn_to_inspect().await;
        let facts = self.agents.facts(cluster).await;
        require_one_release(&facts)?;
        let findings = check::run(cluster, &facts, &state.owners(&fleet), self.raft.now());
        let accepted_warnings =
            ready(&findings, accept_warnings).map_err(|unready| not_ready(&name, &unready))?;
        let id = new_id(&name);
        let plan = build(cluster, &facts, &id, &new_tag()).map_err(no_plan)?;
        let plan = Arc::new(plan.for_log(fleet.shared_hosts(cluster)));
        let observation = at_start(&check::View::new(cluster, &facts), &findings);
        drop((facts, permit));
        crate::observations::record(&self.raft, &name, &id, observation).await;
        let warnings = BTreeSet::from_iter(
            findings.iter().filter(|one| one.severity() == Severity::Warning).map(|one| one.check.as_str()),
        );
        if !warnings.is_empty() {
            let detail = format!("start --accept-warnings: {}", Vec::from_iter(warnings).join(", "));
            self.record(peer, Note::new(CONSENT, &name, &id, detail)).await?;
        }
        let generation = state.generation();
        let command = if rehearsal {
            Command::StartRehearsal { id: id.clone(), plan, generation }
        } else {
            Command::StartOperation { id: id.clone(), plan, generation }
        };
        let by = peer.to_string();
        let mut reply = self.raft.propose(&by, given(&request_id), command).await;
        if matches!(&reply, Err(ProposeError::Rejected(rejection)) if rejection.is_for_now()) {
            // The check is repeated when its turn comes.
            if accept_warnings {
                self.record(peer, Note::new(CONSENT, &name, &id, ANY_WARNING)).await?;
            }
            let operations = vec![NewOperation { rehearsal, ..new_operation(&fleet, cluster, id) }];
            let command = Command::Queue { operations, rollout: None, generation, accept_warnings };
            reply = self.raft.propose(&by, given(&request_id), command).await;
        }
        let id = operation_of(reply.map_err(refused)?, &request_id)?;
        Ok(StartReply { accepted_warnings, ..started(&self.raft.latest().state, id) })
    }
}

/// A queued operation for this cluster. It gets its plan when its turn comes.
pub(super) fn new_operation(fleet: &FleetSpec, cluster: &ClusterSpec, id: String) -> NewOperation {
    let shared = fleet.shared_hosts(cluster);
    NewOperation {
        id,
        cluster: cluster.name.clone(),
        old_major: cluster.old.version,
        new_major: cluster.new.version,
        hosts: cluster.agents().into_keys().filter(|host| !shared.contains(host)).collect(),
        rehearsal: false,
    }
}

/// The reply to `start`, with what the operation waits for if it is queued.
fn started(state: &State, id: String) -> StartReply {
    let queued =
        state.operations.get(&id).filter(|operation| operation.status == pgleap_core::state::Status::Queued);
    let wait = queued.and_then(|operation| Admission::of(state, Timestamp::now()).wait(state, operation));
    let waits_for = match (queued, wait) {
        (Some(_), Some(wait)) => wait.to_string(),
        (Some(_), None) => "it is next in the queue".to_owned(),
        (None, _) => String::new(),
    };
    StartReply { operation: id, waits_for, accepted_warnings: Vec::new() }
}

fn require_one_release(facts: &check::Facts) -> Result<(), Status> {
    facts.mismatches.values().next().map_or(Ok(()), |error| Err(precondition(error.clone())))
}

fn not_ready(cluster: &str, unready: &Unready) -> Status {
    let Unready { what, errors, lines } = unready;
    let error = match errors {
        true => {
            Diagnostic::new(Code::ClusterNotReady, format!("cluster \"{cluster}\" is not ready ({what})"))
                .with_hint(format!("Run \"pgleap check {cluster}\" for details."))
        }
        false => {
            Diagnostic::new(Code::CheckWarnings, format!("the check of cluster \"{cluster}\" found {what}"))
                .with_hint("Fix the warnings, or start with --accept-warnings.")
                .with_accept([Diagnostic::WARNINGS])
        }
    };
    let lines = lines.iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n");
    precondition(error.with_detail(format!("Findings:\n{lines}\n{UNCHANGED}")))
}

fn no_plan(error: PlanError) -> Status {
    precondition(error.diagnostic())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgleap_core::fleet::parse;
    use pgleap_core::fleet::samples::{LEDGER, TRAFFIC};

    #[test]
    fn an_operation_waits_for_no_host_that_it_shares_for_poolers_alone() {
        let mut fleet = parse(&format!("{LEDGER}{TRAFFIC}"), "fleet.toml").unwrap();
        let mut other = ClusterSpec { name: "other".into(), ..fleet.clusters[0].clone() };
        // It keeps its poolers on db1 and db2, where the first cluster has nodes.
        other.old.nodes.iter_mut().for_each(|node| node.host = "db5".into());
        other.poolers[0].host = "alone".into();
        fleet.clusters.push(other);
        let hosts = |n: usize| Vec::from_iter(new_operation(&fleet, &fleet.clusters[n], String::new()).hosts);
        assert_eq!(hosts(0), ["db1", "db2", "db3", "db4"]);
        assert_eq!(hosts(1), ["alone", "db3", "db4", "db5"]);
    }
}
