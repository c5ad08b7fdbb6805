//! What depends on one of the two clusters. A switchover names it, and `finish` refuses.

use std::time::Duration;

use futures::future::join_all;
use pgleap_core::neighbors::{self, Dependent, Report};
use pgleap_core::plan::{OnHost, Side, TrafficTopology};
use pgleap_core::state::{Operation, Status};
use pgleap_proto::agent::{InspectReply, InspectRequest, NodeFacts, NodeQuery, PatroniFacts};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::Neighbors;
use pgleap_proto::{Code, Diagnostic};
use tokio::time::{Instant, sleep, timeout};

use super::Api;
use super::blockers::first_items;
use super::error::{UNCHANGED, find, precondition, refused};
use crate::explain::{explain_status, no_response};

/// The value of `finish --accept`.
pub(super) const DEPENDENTS: &str = "dependents";
/// A switchover only reports the result, and may be an urgent rollback.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const FINISH_LIMIT: Limit = Limit::Unreachable(Duration::from_secs(15));
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// How long to wait for an agent.
#[derive(Debug, Clone, Copy)]
pub(super) enum Limit {
    /// For the whole call.
    Total(Duration),
    /// Only for a connection. A busy host may take any time to reply, as long as it keeps that alive.
    Unreachable(Duration),
}

type Inspected = Result<Neighbors, String>;

impl Api {
    /// The standbys and foreign servers that a switchover leaves pointing to its source.
    pub(super) async fn unmoved(&self, topology: &TrafficTopology, to: Side) -> Vec<String> {
        let all = self.inspect_cluster(topology, to.other(), Limit::Total(SWITCHOVER_TIMEOUT)).await;
        let nodes = reports(&all);
        let servers: Vec<_> = nodes
            .iter()
            .flat_map(|(_, found)| *found)
            .flat_map(|found| found.foreign_servers.clone())
            .collect();
        lines(&[
            neighbors::standbys(&nodes),
            neighbors::foreign_servers(&servers, &nodes, &topology.leader(to).what),
        ])
    }

    /// Refuses `finish` while something depends on the cluster that it retires.
    pub(super) async fn check_dependents(
        &self,
        operation: &Operation,
        accepted: &[String],
        take_port: bool,
    ) -> Result<(), Diagnostic> {
        let has_members = operation.traffic.writer == Side::New && operation.plan.replaces_members();
        let members = match has_members && take_port {
            true => Box::pin(self.check_replaceable(operation)).await?,
            false => Vec::new(),
        };
        let Some(topology) =
            operation.plan.traffic_topology().filter(|_| accepted.iter().all(|value| value != DEPENDENTS))
        else {
            return Ok(());
        };
        let (kept, retired) = (topology.leader(operation.traffic.writer), operation.traffic.writer.other());
        let (all, moved) = tokio::join!(
            self.inspect_cluster(&topology, retired, FINISH_LIMIT),
            self.inspect_neighbors(kept, true, FINISH_LIMIT)
        );
        let (nodes, known) = (reports(&all), moved.clone().unwrap_or_default());
        let mut found = lines(&[
            neighbors::left_behind(&nodes, &known),
            neighbors::standbys(&nodes),
            neighbors::foreign_servers(&known.foreign_servers, &nodes, &kept.what),
        ]);
        found.extend((has_members && !take_port).then(|| {
            "the clients of the old Patroni members, which would no longer follow a failover; on shared hosts, add --take-port".to_owned()
        }));
        found.extend(dcs_clients(&members, &topology.leader(retired).host, &kept.host));
        // In any other state, a primary is known to be lost.
        let primary = all.iter().filter(|(at, _)| at.what.name == topology.leader(retired).what.name);
        for (at, result) in primary.chain(&[(kept, moved)]).filter(|_| operation.status == Status::Ready) {
            let error = result.as_ref().err().filter(|_| !operation.abandoned.contains(&at.host));
            found.extend(error.map(|error| format!("node {} could not be inspected: {error}", at.what.name)));
        }
        if found.is_empty() {
            return Box::pin(self.check_members(operation)).await;
        }
        let message = format!("cannot finish: something may still depend on the {retired} cluster");
        Err(Diagnostic::new(Code::DependentsRemain, message)
            .with_detail(format!("Found:\n  {}\n{UNCHANGED}", found.join("\n  ")))
            .with_hint(format!("Move what depends on it, and start what is down. To accept the consequences, add --accept {DEPENDENTS}."))
            .with_accept([DEPENDENTS]))
    }

    /// Refuses a conversion after which readers would have no pooler.
    pub(super) async fn check_readers(
        &self,
        name: &str,
        request_id: &str,
        accepted: &[String],
    ) -> Result<(), tonic::Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let is_repeated = state.requests.get(request_id).is_some();
        if is_repeated
            || accepted.iter().any(|value| value == DEPENDENTS)
            || !find(&state, name)?.conversion_strands_readers()
        {
            return Ok(());
        }
        Err(precondition(Diagnostic::new(Code::DependentsRemain, "cannot convert the last standby of the old cluster")
            .with_detail(format!("Until the finish, a load balancer that checks the old Patroni would find no replica. {UNCHANGED}"))
            .with_hint(format!("Leave it to \"pgleap finish --take-port\", or send the readers to the primary and add --accept {DEPENDENTS}."))
            .with_accept([DEPENDENTS])))
    }

    /// Refuses unless the agents can stop the old cluster's Patroni, and change the files of both.
    async fn check_replaceable(&self, operation: &Operation) -> Result<Vec<PatroniFacts>, Diagnostic> {
        let mut members = Vec::new();
        for (side, at) in operation.plan.traffic_topology().map(|topology| topology.nodes).unwrap_or_default()
        {
            let query =
                NodeQuery { node: Some(at.what.clone()), without_contents: true, ..NodeQuery::default() };
            let request = InspectRequest { nodes: vec![query], ..InspectRequest::default() };
            if operation.abandoned.contains(&at.host) {
                continue;
            }
            let reply = self.inspect_host(&at, request, true, FINISH_LIMIT).await;
            members
                .extend(reply.iter().flat_map(|reply| &reply.nodes).filter_map(|node| node.patroni.clone()));
            let refused = match reply {
                Err(error) => Some(error),
                Ok(reply) => match reply.nodes.into_iter().find_map(removal_refused) {
                    // The step of an old member that is down makes the same check before it changes anything.
                    None if side == Side::New => {
                        Some(format!("node {} or its Patroni is down", at.what.name))
                    }
                    known => known,
                },
            };
            if let Some(reason) = refused.filter(|reason| !reason.is_empty()) {
                let message = format!("cannot take over the ports on host {}: {reason}", at.host);
                return Err(Diagnostic::new(Code::PatroniCommandMissing, message)
                    .with_detail(UNCHANGED)
                    .with_hint("Start what is down, and run the command again. Each agent must control both Patroni services; see docs/clients.md. Abandon only a host that is lost for good."));
            }
        }
        Ok(members)
    }

    pub(super) async fn inspect_cluster<'t>(
        &self,
        topology: &'t TrafficTopology,
        side: Side,
        limit: Limit,
    ) -> Vec<(&'t OnHost<Node>, Inspected)> {
        let inspect = |(_, at): &'t (Side, OnHost<Node>)| async move {
            (at, self.inspect_neighbors(at, at.what.name == topology.leader(side).what.name, limit).await)
        };
        join_all(topology.nodes.iter().filter(|(of, _)| *of == side).map(inspect)).await
    }

    pub(super) async fn inspect_neighbors(&self, at: &OnHost<Node>, wait: bool, limit: Limit) -> Inspected {
        let request = InspectRequest { neighbors_of: Some(at.what.clone()), ..InspectRequest::default() };
        match self.inspect_host(at, request, wait, limit).await?.neighbors {
            Some(found) if !found.error.is_empty() => Err(found.error),
            found => found.ok_or_else(|| "the agent returned no result".to_owned()),
        }
    }

    /// With `wait`, an agent may restart meanwhile.
    pub(super) async fn inspect_host(
        &self,
        at: &OnHost<Node>,
        request: InspectRequest,
        wait: bool,
        limit: Limit,
    ) -> Result<InspectReply, String> {
        let (Limit::Total(patience) | Limit::Unreachable(patience)) = limit;
        let call = || async {
            let connected = timeout(patience, self.agents.client(&at.host, &at.agent)).await;
            let mut client =
                connected.map_err(|_| no_response(patience))?.map_err(|error| error.to_string())?;
            client.inspect(request.clone()).await.map(tonic::Response::into_inner).map_err(|status| {
                self.agents.forget(&at.host, &at.agent);
                explain_status(&status)
            })
        };
        let calls = Box::pin(async {
            let mut failing_since = None;
            loop {
                let reply = call().await;
                let may_return = wait && self.agents.mismatch(&at.host).is_none();
                if reply.is_ok()
                    || !may_return
                    || failing_since.get_or_insert_with(Instant::now).elapsed() >= patience
                {
                    return reply;
                }
                sleep(RETRY_DELAY).await;
            }
        });
        match limit {
            Limit::Total(limit) => timeout(limit, calls).await.map_err(|_| no_response(limit))?,
            Limit::Unreachable(_) => calls.await,
        }
    }
}

/// Why the agent cannot take a member out of its cluster. Empty: it can. None: the member's Patroni does not respond.
fn removal_refused(node: NodeFacts) -> Option<String> {
    node.patroni.filter(|patroni| patroni.error.is_empty()).map(|patroni| patroni.removal_refused)
}

/// The clients that find the primary by the old scope's leader, which is missing during a takeover.
fn dcs_clients(members: &[PatroniFacts], old_host: &str, new_host: &str) -> Vec<String> {
    let mut found = Vec::new();
    if members.iter().any(|member| member.registers_service) {
        found.push(
            "the clients of the cluster's names in Consul, which do not resolve during the finish".to_owned(),
        );
    }
    if old_host != new_host && members.iter().any(|member| member.holds_address) {
        found.push(format!(
            "the clients of vip-manager's address, which is down during the finish unless the old cluster's \
             leader is on host {new_host} too; side by side, move it there with \"patronictl switchover\""
        ));
    }
    found
}

fn reports<'a>(all: &'a [(&OnHost<Node>, Inspected)]) -> Vec<Report<'a>> {
    all.iter().map(|(at, found)| (&at.what, found.as_ref().ok())).collect()
}

fn lines(kinds: &[Vec<Dependent>]) -> Vec<String> {
    first_items(kinds.iter().flatten().map(Dependent::to_string), kinds.iter().map(Vec::len).sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_that_stays_on_its_host_survives_a_takeover() {
        let address = [PatroniFacts { holds_address: true, ..PatroniFacts::default() }];
        let consul = [PatroniFacts { registers_service: true, ..PatroniFacts::default() }];
        assert!(dcs_clients(&[PatroniFacts::default()], "a", "b").is_empty());
        assert!(dcs_clients(&address, "a", "a").is_empty());
        assert!(dcs_clients(&address, "a", "b")[0].contains("on host b"));
        assert!(dcs_clients(&consul, "a", "a")[0].contains("Consul"));
    }
}
