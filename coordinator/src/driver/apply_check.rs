//! Before a switchover pauses any client: checks that the target can apply what the source writes.

use std::time::Duration;

use pgleap_proto::traffic::{ObserveReply, ObserveRequest};
use tokio::time::Instant;
use tonic::Response;

use super::agents::Agents;
use pgleap_core::apply_health::{Follower, Kind, Problem, problems, time_to_apply};
use pgleap_core::fleet::TrafficSpec;
use pgleap_core::plan::{OnHost, Side, TrafficTopology};

/// After this many polls without a response the state is unknown. A busy host may miss one.
const MAX_MISSED_POLLS: u32 = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until the primary of `side` has applied what was written before `began`. The error has the problems
/// that keep it from accepting writes, except those in `accepted`.
///
/// If its agent is unreachable, this returns `Ok`: the next steps need the same agent and report the failure
/// better.
pub(crate) async fn wait_until_applied(
    agents: &Agents,
    (operation, topology, side): (&str, &TrafficTopology, Side),
    (traffic, accepted): (&TrafficSpec, &[String]),
    began: Instant,
) -> Result<(), Vec<Problem>> {
    let (at, limit) = (topology.leader(side), time_to_apply(traffic));
    let mut unanswered = 0;
    loop {
        let Some(seen) = observe(agents, operation, at, RPC_TIMEOUT).await else {
            unanswered += 1;
            if unanswered == MAX_MISSED_POLLS {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };
        let waited = began.elapsed();
        let mut found = problems(Follower { cluster: operation, side, node: &at.what }, &seen, waited);
        found.retain(|problem| !problem.is_accepted(accepted));
        if found.is_empty() {
            return Ok(());
        }
        let is_recent = Duration::from_millis(seen.sample_age_ms) <= waited;
        let lasts = |problem: &Problem| problem.certain && is_lasting(problem.kind, is_recent);
        if found.iter().any(lasts) {
            found.retain(lasts);
            return Err(found);
        }
        if waited >= limit {
            return Err(found);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether waiting is useless. `is_recent`: the sample was taken during the wait.
fn is_lasting(kind: Kind, is_recent: bool) -> bool {
    match kind {
        Kind::Slow | Kind::Blocked | Kind::Migrating => false,
        // An older sample may be from the last switchover, before it enabled the subscription.
        Kind::Disabled => is_recent,
        _ => true,
    }
}

/// The problems that certainly keep the primary of `side` from applying anything, as its agent last saw them.
/// Clients may be paused meanwhile, so this waits no longer than `limit`.
pub(crate) async fn certain_failures(
    agents: &Agents,
    (operation, topology, side): (&str, &TrafficTopology, Side),
    limit: Duration,
) -> Vec<Problem> {
    let at = topology.leader(side);
    let Some(seen) = observe(agents, operation, at, limit).await else { return Vec::new() };
    let mut found = problems(Follower { cluster: operation, side, node: &at.what }, &seen, Duration::MAX);
    found.retain(|problem| problem.certain && matches!(problem.kind, Kind::Failing | Kind::Disabled));
    found
}

/// What the agent of a node reports about it. None: it did not respond within `limit`.
pub(crate) async fn observe(
    agents: &Agents,
    operation: &str,
    at: &OnHost<pgleap_proto::node::Node>,
    limit: Duration,
) -> Option<ObserveReply> {
    let request = ObserveRequest { operation: operation.to_owned(), ..ObserveRequest::default() };
    observe_with(agents, request, at, limit).await
}

/// As [`observe`], with the other fields of this request.
pub(crate) async fn observe_with(
    agents: &Agents,
    mut request: ObserveRequest,
    at: &OnHost<pgleap_proto::node::Node>,
    limit: Duration,
) -> Option<ObserveReply> {
    request.node = Some(at.what.clone());
    let ask = async {
        let mut client = agents.traffic(&at.host, &at.agent).await.ok()?;
        client.observe(request).await.ok().map(Response::into_inner)
    };
    tokio::time::timeout(limit, ask).await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_sample_proves_that_a_subscription_is_disabled() {
        let lasts = |kind| [false, true].map(|is_recent| is_lasting(kind, is_recent));
        assert_eq!(lasts(Kind::Disabled), [false, true]);
        assert_eq!(lasts(Kind::Failing), [true, true]);
        assert_eq!(lasts(Kind::Slow), [false, false]);
    }
}
