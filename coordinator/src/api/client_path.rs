//! Whether new clients reach the cluster that accepts writes: directly, through each pooler, and at each declared service.

use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use pgleap_common::pg_version::PgVersion;
use pgleap_common::quote::sh;
use pgleap_core::fleet::{ServiceSpec, parse_cached};
use pgleap_core::plan::{OnHost, Side, TrafficTopology};
use pgleap_core::state::{Operation, Status};
use pgleap_proto::agent::{InspectRequest, ServiceFacts, ServiceQuery};
use pgleap_proto::fleet::{FollowerProblem, OperationStatus};
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::traffic::pooler::Kind;
use pgleap_proto::{Code, Diagnostic};

use super::Api;
use super::dependents::Limit;
use crate::driver::TrafficNow;
use crate::explain::no_response;

const CHECK_TIMEOUT: Duration = Duration::from_secs(8);
/// The agents have this long after a switchover to move HAProxy's direct services.
const FOLLOW_TIME: Duration = Duration::from_secs(4);
/// SQLSTATEs of a login.
const NO_RESPONSE: &str = "08001";
const TOO_MANY_CONNECTIONS: &str = "53300";

impl Api {
    /// The poolers through which a new client would not reach the cluster that accepts writes.
    pub(super) async fn client_path(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
    ) -> Vec<FollowerProblem> {
        let poolers = topology.poolers.iter().filter(|at| {
            matches!(at.what.kind, Some(Kind::Pgbouncer(_) | Kind::Pgcat(_) | Kind::Pgdog(_)))
                && !operation.abandoned.contains(&at.host)
                // A member that has left the old cluster gets no clients.
                && at.what.member().is_none_or(|(_, old)| topology.nodes.iter().any(|(_, node)| node.what.name == old.name))
        });
        let calls = poolers.map(|at| async move {
            let reply = tokio::time::timeout(
                CHECK_TIMEOUT,
                self.query_pooler(operation, topology, at, &operation.id),
            )
            .await;
            let error =
                reply.unwrap_or_else(|_| Err(Diagnostic::unspecified(no_response(CHECK_TIMEOUT)))).err()?;
            let (message, hint) = match at.what.member() {
                _ if error.is(Code::ClientPathBroken) => (error.message, error.hint),
                // The load balancer does not notice that. For other poolers, there is a reminder.
                Some(_) => (
                    format!("could not check pooler {}: {}", at.what.name, error.message),
                    format!("Check PgBouncer and pgleap-agent on host \"{}\".", at.host),
                ),
                None => return None,
            };
            Some(problem(message, hint))
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// The services of the fleet file at which a login fails, or reaches the wrong server.
    pub(super) async fn try_services(&self, operation: &Operation) -> Vec<FollowerProblem> {
        let until =
            operation.traffic.last.as_ref().filter(|last| last.decided).map(|last| last.at + FOLLOW_TIME);
        loop {
            let may_repeat = until.is_some_and(|until| Timestamp::now() < until);
            let problems = self.try_services_once(operation).await;
            if problems.is_empty() || !may_repeat {
                return problems;
            }
            tokio::time::sleep(FOLLOW_TIME / 10).await;
        }
    }

    async fn try_services_once(&self, operation: &Operation) -> Vec<FollowerProblem> {
        let fleet = self.raft.latest().state.fleet.as_ref().and_then(|fleet| parse_cached(&fleet.toml).ok());
        let Some(cluster) = fleet.as_ref().and_then(|fleet| fleet.cluster(&operation.plan.cluster)) else {
            return Vec::new();
        };
        let major =
            if operation.traffic.writer == Side::Old { cluster.old.version } else { cluster.new.version };
        let calls = cluster.services.iter().map(|service| async move {
            let ServiceSpec { node, address, port, database, sslmode, writes } = service.clone();
            let from = cluster.old.nodes.iter().find(|old| old.name == node && !operation.abandoned.contains(&old.host))?;
            let at = OnHost { host: from.host.clone(), agent: from.agent.clone(), what: cluster.old_node(from) };
            let login = Conninfo { host: address.clone(), port, sslmode, ..cluster.reach_old(from) };
            let query = ServiceQuery { node: Some(at.what.clone()), login: Some(login), database };
            let request = InspectRequest { service: Some(query), ..InspectRequest::default() };
            let reason = match self.inspect_host(&at, request, false, Limit::Total(CHECK_TIMEOUT)).await.map(|reply| reply.service) {
                // A declared balancer may send readers to either cluster.
                Ok(Some(found)) => fault(&found, writes, (writes || cluster.balancers.is_empty()).then_some(major))?,
                Ok(None) => format!("could not be tried on host {}: the agent returned no result", at.host),
                Err(error) => {
                    let message = format!("a new connection to {address} port {port} could not be tried on host {}: {error}", at.host);
                    return Some(problem(message, "Check pgleap-agent there.".to_owned()));
                }
            };
            let hint = "Check the load balancer, its health checks and the poolers behind it. Between a switchover and the finish, you can roll back.";
            Some(problem(format!("a new connection to {address} port {port} {reason}"), hint.to_owned()))
        });
        join_all(calls).await.into_iter().flatten().collect()
    }
}

/// The problem of a primary that runs, but has not accepted the inspection's new connection. No sample shows that,
/// because those use sessions that are open.
pub(super) fn refused_by_primary(error: &Diagnostic) -> Option<FollowerProblem> {
    let hint = match error.sqlstate.as_str() {
        NO_RESPONSE => "Check its postmaster, and the load and the disks of its host.",
        TOO_MANY_CONNECTIONS => "Close idle connections there, or reduce the sizes of the pools.",
        _ => return None,
    };
    Some(problem(format!("new clients cannot connect: {}", error.message), hint.to_owned()))
}

fn fault(found: &ServiceFacts, writes: bool, major: Option<u32>) -> Option<String> {
    if !found.error.is_empty() {
        Some(format!("fails: {}", found.error))
    } else if major.is_some_and(|major| major != found.major) {
        Some(format!("reaches PostgreSQL {}, which is the subscriber", PgVersion(found.major)))
    } else {
        (writes && !found.accepts_writes).then(|| "reaches a read-only server".to_owned())
    }
}

fn problem(message: String, hint: String) -> FollowerProblem {
    let (kind, code) = ("client-path".to_owned(), Code::ClientPathBroken.to_string());
    FollowerProblem { kind, code, message, cure: hint, needs_attention: true, ..FollowerProblem::default() }
}

/// Another problem, such as a stopped server, may be the cause, and so remains the reason.
pub(super) fn add(status: &mut OperationStatus, problems: Vec<FollowerProblem>) {
    let Some(first) = problems.first() else { return };
    if !status.needs_attention {
        status.reason.clone_from(&first.message);
        status.diagnostic = Some(Diagnostic::new(Code::ClientPathBroken, &first.message));
        status.evidence = vec![format!("hint: {}", first.cure)];
        status.suggest(super::next::after_fixing(&status.cluster));
    }
    status.needs_attention = true;
    status.problems.extend(problems);
}

/// A stopped server without a standby comes before its effects on replication.
pub(super) fn add_outage(status: &mut OperationStatus, operation: &Operation, now: &TrafficNow) {
    let topology = operation
        .plan
        .traffic_topology()
        .filter(|all| all.nodes.len() == 2 && operation.status == Status::Ready);
    let Some(topology) = topology else { return };
    let Node { name, host, major, config_file, bin_dir, data_dir, patroni, .. } =
        &topology.leader(operation.traffic.writer).what;
    if patroni.is_some() || !matches!(now.nodes.get(name), Some(Ok(observed)) if !observed.running) {
        return;
    }
    let major = PgVersion(*major);
    let debian = config_file
        .strip_prefix(&format!("/etc/postgresql/{major}/"))
        .and_then(|rest| rest.strip_suffix("/postgresql.conf"));
    let directory = config_file.strip_suffix("/postgresql.conf").unwrap_or(data_dir);
    let start = debian.map_or_else(
        || format!("{}/pg_ctl -D {} start", sh(bin_dir), sh(directory)),
        |own| format!("pg_ctlcluster {major} {} start", sh(own)),
    );
    let message = format!("clients are DOWN: PostgreSQL {major} ({name}) is not running");
    (status.needs_attention, status.problems) = (false, Vec::new());
    add(status, vec![problem(message, format!("Start it on host {host}: {start}"))]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writers_need_the_primary() {
        let standby = ServiceFacts { major: 15, ..ServiceFacts::default() };
        assert_eq!([Some(15), None].map(|major| fault(&standby, false, major)), [None, None]);
        assert!(fault(&standby, true, Some(15)).unwrap().contains("read-only"));
        assert!(fault(&standby, false, Some(18)).unwrap().contains("subscriber"));
    }
}
