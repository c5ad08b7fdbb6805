//! Before an operation continues: copies rows that were inserted on the subscriber to the publisher.

use std::time::Duration;

use pgleap_proto::Diagnostic;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{CarryPart, CarryReply, CarryRequest, SlotAt, StrayRows};
use tonic::Response;

use super::agent_handshake::{Handshake, RecordWhen};
use super::agents::Agents;
use super::errors::status_diagnostic;
use crate::explain::no_response;
use crate::raft::Raft;
use pgleap_core::plan::{OnHost, Side, TrafficTopology};

/// Timeout for one part. Agents time out earlier.
const RPC_TIMEOUT: Duration = Duration::from_secs(120);
/// Rows written during one round are copied in the next. After so many rounds the operator has to stop
/// the client that keeps writing.
const MAX_ROUNDS: u32 = 5;

/// Copies all such rows and returns what they were. After an error, the rows copied so far stay on the
/// publisher, and the rest stays on the subscriber.
pub(crate) async fn copy_local_writes(
    raft: &Raft,
    agents: &Agents,
    by: &str,
    (topology, writer): (&TrafficTopology, Side),
) -> Result<Vec<StrayRows>, Diagnostic> {
    let handshake = Handshake { raft, agents, by };
    let ask = async |side: Side, part: CarryPart, carried: Vec<SlotAt>| {
        let at = topology.leader(side);
        let request = CarryRequest {
            cluster: Some(topology.cluster.clone()),
            side: side.message(),
            part: part.into(),
            carried,
        };
        part_of(handshake, at, request)
            .await
            .map_err(|error| error.context(format!("node \"{}\"", at.what.name)))
    };
    let (subscriber, mut carried, mut all) = (writer.other(), Vec::new(), Vec::<StrayRows>::new());
    for _ in 0..MAX_ROUNDS {
        let offered = ask(subscriber, CarryPart::Offer, std::mem::take(&mut carried)).await?.rows;
        if offered.is_empty() {
            return Ok(all);
        }
        // An earlier attempt has already written these rows to the publisher: the offer is stale, so ask again.
        carried = ask(writer, CarryPart::Try, Vec::new()).await?.carried;
        if !carried.is_empty() {
            continue;
        }
        let moved = async {
            ask(subscriber, CarryPart::Clear, Vec::new()).await?;
            ask(writer, CarryPart::Write, Vec::new()).await
        };
        carried =
            moved.await.map_err(|error| interrupted(&topology.leader(subscriber).what.name, error))?.carried;
        all.extend(offered);
    }
    let node = &topology.leader(subscriber).what.name;
    Err(Diagnostic::unspecified(format!(
        "a client keeps writing to node \"{node}\" while its rows are copied"
    ))
    .with_hint("Stop that client first."))
}

/// The error for a failure between clearing the tables and writing the rows. The rows may then be only in
/// the replication slots, and advancing the slots, as is done for unwanted rows, would lose them.
fn interrupted(node: &str, error: Diagnostic) -> Diagnostic {
    error
        .with_detail(format!(
            "The rows may already have been removed from the tables of node \"{node}\" and exist only in its \
             replication slots."
        ))
        .with_hint("Do NOT advance these slots. Fix the cause, then retry with --carry.")
}

async fn part_of(
    handshake: Handshake<'_>,
    at: &OnHost<Node>,
    request: CarryRequest,
) -> Result<CarryReply, Diagnostic> {
    let call = async {
        // An agent responds only to callers that know its identity.
        handshake
            .greet(&at.host, &at.agent, RecordWhen::Identity)
            .await
            .map_err(|error| error.diagnostic())?;
        let client = handshake.agents.traffic(&at.host, &at.agent).await.map_err(|error| error.diagnostic());
        let reply = client?.carry(request).await;
        reply.map(Response::into_inner).map_err(|status| status_diagnostic(&status))
    };
    let timed_out = |_| Err(Diagnostic::unspecified(no_response(RPC_TIMEOUT)));
    tokio::time::timeout(RPC_TIMEOUT, call).await.unwrap_or_else(timed_out)
}
