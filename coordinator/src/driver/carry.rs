//! Before an operation continues: carries rows that were added on the leader that follows over to the leader
//! that takes the writes.

use std::time::Duration;

use pgleap_proto::node::Node;
use pgleap_proto::traffic::{CarryPart, CarryReply, CarryRequest, SlotAt, StrayRows};
use tonic::Response;

use super::agent_handshake::{Handshake, RecordWhen};
use super::agents::Agents;
use crate::explain::explain_status;
use pgleap_core::plan::{OnHost, Side, TrafficTopology};
use crate::raft::Raft;

/// Longest wait for one part. Agents give up earlier.
const ANSWER: Duration = Duration::from_secs(120);
/// Rows written during one round are carried over in the next. After so many rounds the operator has to stop
/// the client that keeps writing.
const ROUNDS: u32 = 5;

/// Carries over all such rows and returns what they were.
///
/// # Errors
/// Why it stopped. Rows carried over before that stay where they are now, and the rest stays on the leader
/// that follows.
pub(crate) async fn carry_over(
    raft: &Raft,
    agents: &Agents,
    by: &str,
    (topology, writer): (&TrafficTopology, Side),
) -> Result<Vec<StrayRows>, String> {
    let handshake = Handshake { raft, agents, by };
    let ask = async |side: Side, part: CarryPart, carried: Vec<SlotAt>| {
        let at = topology.leader(side);
        let request = CarryRequest {
            cluster: Some(topology.cluster.clone()),
            side: side.message(),
            part: part.into(),
            carried,
        };
        part_of(handshake, at, request).await.map_err(|why| format!("{}: {why}", at.what.name))
    };
    let (follower, mut carried, mut all) = (writer.other(), Vec::new(), Vec::<StrayRows>::new());
    for _ in 0..ROUNDS {
        let offered = ask(follower, CarryPart::Offer, std::mem::take(&mut carried)).await?.rows;
        if offered.is_empty() {
            return Ok(all);
        }
        // An earlier try has written these rows to the write owner already: the offer is old; ask again.
        carried = ask(writer, CarryPart::Try, Vec::new()).await?.carried;
        if !carried.is_empty() {
            continue;
        }
        let moved = async {
            ask(follower, CarryPart::Clear, Vec::new()).await?;
            ask(writer, CarryPart::Write, Vec::new()).await
        };
        carried = moved.await.map_err(|why| half_way(&topology.leader(follower).what.name, &why))?.carried;
        all.extend(offered);
    }
    Err(format!(
        "somebody goes on writing to {} while rows are carried over from there: stop that first",
        topology.leader(follower).what.name
    ))
}

/// The message for a failure between clearing the tables and writing the rows. The rows may then be only in
/// the replication slots, and advancing the slots, as is done for unwanted rows, would lose them.
fn half_way(node: &str, why: &str) -> String {
    format!(
        "{why}. The rows may have been taken from the tables of {node} already, and lie in its replication slots: do NOT move these on, \
         cure that and carry over again"
    )
}

async fn part_of(
    handshake: Handshake<'_>,
    at: &OnHost<Node>,
    request: CarryRequest,
) -> Result<CarryReply, String> {
    let ask = async {
        // An agent answers only those who know it, so greet it first.
        handshake.greet(&at.host, &at.agent, RecordWhen::Identity).await?;
        let client = handshake.agents.traffic(&at.host, &at.agent).await.map_err(|error| error.to_string());
        client?.carry(request).await.map(Response::into_inner).map_err(|status| explain_status(&status))
    };
    let late = || Err(format!("no answer within {} s", ANSWER.as_secs()));
    tokio::time::timeout(ANSWER, ask).await.unwrap_or_else(|_| late())
}
