//! The part of `fleet apply` that adds poolers and balancers to an operation, removes them, or changes its lag limits.

use std::time::Duration;

use pgleap_common::tls::Peer;
use pgleap_core::fleet::{ClusterSpec, FleetSpec, TrafficSpec};
use pgleap_core::plan::OnHost;
use pgleap_core::state::{Command, Operation, RouteChange, Status as Lifecycle};
use pgleap_proto::{Code, Diagnostic};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::Api;
use super::error::{find, precondition, refused};
use crate::driver::{Cause, greet};

const TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `None` unless the operation is ready, and its cluster differs only in its lag limits and in which poolers and balancers it has.
pub(super) fn change(operation: &Operation, before: &FleetSpec, after: &FleetSpec) -> Option<RouteChange> {
    let (plan, writer) = (&operation.plan, operation.traffic.writer);
    let (old, new) = (before.cluster(&plan.cluster)?, after.cluster(&plan.cluster)?);
    let rest = |cluster: &ClusterSpec| ClusterSpec {
        poolers: Vec::new(),
        balancers: Vec::new(),
        services: Vec::new(),
        traffic: TrafficSpec { lag: new.traffic.lag, ..cluster.traffic.clone() },
        ..cluster.definition()
    };
    let steps = plan.routes(new, writer);
    let is_edited = plan
        .routes(old, writer)
        .iter()
        .any(|old| plan.step(&old.id).is_some() && steps.iter().any(|new| new.id == old.id && new != old));
    // A plan keeps the defaults with which it was built until the operator changes a limit.
    let follows_file = old.traffic.lag != new.traffic.lag || operation.traffic.has_changed_limits;
    let lag_limits = Some(new.traffic.lag).filter(|limits| follows_file && *limits != plan.traffic.lag);
    (operation.status == Lifecycle::Ready && rest(old) == rest(new) && !is_edited).then(|| RouteChange {
        steps,
        shared_hosts: after.shared_hosts(new),
        lag_limits,
    })
}

impl Api {
    /// Returns once the operation has exactly these poolers and balancers.
    pub(super) async fn change_routes(
        &self,
        peer: &Peer,
        operation: &Operation,
        change: RouteChange,
    ) -> Result<(), Status> {
        let failure = |message: String, hint: &str| {
            precondition(
                Diagnostic::new(Code::PoolerNotStaged, message)
                    .with_detail("The fleet file was not applied.")
                    .with_hint(hint),
            )
        };
        let added = Vec::from_iter(
            change.steps.iter().filter(|step| operation.plan.step(&step.id).is_none()).cloned(),
        );
        let number = operation.plan.steps.iter().filter(|step| step.is_route()).count();
        if added.is_empty()
            && number == change.steps.len()
            && operation.traffic.routes.is_empty()
            && change.lag_limits.is_none()
        {
            return Ok(());
        }
        for step in &added {
            let at = OnHost { host: step.host.clone(), agent: step.agent.clone(), what: () };
            let greeted = greet(&self.raft, &self.agents, "coordinator", &at).await;
            greeted.map_err(|error| match error.cause {
                Cause::Connection(why) => {
                    failure(format!("could not reach the agent of host {}: {why}", at.host), "Start it.")
                }
                Cause::Mismatch(error) => precondition(error),
            })?;
        }
        let command = Command::ChangeRoutes { operation: operation.id.clone(), change: Box::new(change) };
        self.raft.propose(&peer.to_string(), None, command).await.map_err(refused)?;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let state = self.raft.read().await.map_err(refused)?.state;
            let now = find(&state, &operation.id)?;
            match now.traffic.routes.keys().next() {
                Some(id) if Instant::now() > deadline => {
                    let hint = "No switchover is possible meanwhile. Start its agent, or run \"pgleap abandon\" for its host. Then apply the file again.";
                    return Err(failure(format!("step {id} has not ended yet"), hint));
                }
                Some(_) => sleep(POLL_INTERVAL).await,
                None => {
                    let Some(step) = added.iter().find(|step| now.plan.step(&step.id).is_none()) else {
                        return Ok(());
                    };
                    let failed =
                        now.events.iter().filter(|event| event.step == step.id && event.kind == "failed");
                    let cause = failed
                        .max_by_key(|event| event.index)
                        .map_or("it was removed", |event| &event.message);
                    return Err(failure(
                        format!("step {} failed: {cause}", step.id),
                        "Correct that, and apply the file again.",
                    ));
                }
            }
        }
    }
}
