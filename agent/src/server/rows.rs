//! Passes the calls of other agents on to the modules that read PostgreSQL. The calling host may read only
//! nodes and databases that were offered to it.

use futures::TryStreamExt;
use pgleap_common::tls::Peer;
use pgleap_host::state::readers::{self, Offered};
use pgleap_postgres::lease::lease;
use pgleap_proto::agent::{
    GlobalsReply, GlobalsRequest, HashRowsReply, HashRowsRequest, LeadershipReply, LeadershipRequest,
    ResyncReply, ResyncRequest, SchemaSnapshotReply, SchemaSnapshotRequest, SlotPositionsReply,
    SlotPositionsRequest, TablesReply, TablesRequest, UserMappingsReply, UserMappingsRequest,
};
use pgleap_proto::node::Node;
use pgleap_system::error::{Diagnostic, StepError};
use tonic::Status;

use super::{Host, ReplyStream};
use crate::replication::globals::{publisher, user_mappings};

/// What was offered of this node to this peer.
fn offered(host: &Host, peer: &Peer, node: Option<&Node>) -> Result<Offered, Status> {
    let name = node.map_or("", |node| node.name.as_str());
    let offered = readers::find(&host.config.state_dir, &peer.name, name);
    let offered = offered.map_err(|error| error.into_status(tonic::Code::Internal))?;
    offered.ok_or_else(|| not_offered(&format!("node {name} of host {}", host.config.host), peer))
}

fn not_offered(object: &str, peer: &Peer) -> Status {
    Diagnostic::unspecified(format!("{object} is not offered to {peer}"))
        .with_detail("Coordinators offer only what an operation needs, and only while it is in progress.")
        .into_status(tonic::Code::PermissionDenied)
}

/// As [`offered`], for the content of one database. Returns the offered node.
fn offered_database(host: &Host, peer: &Peer, node: Option<&Node>, database: &str) -> Result<Node, Status> {
    let offered = offered(host, peer, node)?;
    if offered.databases.iter().any(|known| known == database) {
        return Ok(offered.node);
    }
    Err(not_offered(&format!("database \"{database}\" of node {}", offered.node.name), peer))
}

/// The offered node, for a call that returns secrets. That needs an offer of a database that is
/// `wanted`, which only the host of the other primary has.
pub(super) fn offered_secrets(
    host: &Host,
    peer: &Peer,
    node: Option<&Node>,
    wanted: impl Fn(&String) -> bool,
) -> Result<Node, Status> {
    let offered = offered(host, peer, node)?;
    if offered.databases.iter().any(wanted) {
        return Ok(offered.node);
    }
    Err(not_offered(&format!("access to the passwords on host {}", host.config.host), peer))
}

/// The roles and settings of a node.
pub(super) async fn globals(
    host: &Host,
    peer: &Peer,
    request: GlobalsRequest,
) -> Result<GlobalsReply, Status> {
    let node = offered_secrets(host, peer, request.node.as_ref(), |_| true)?;
    publisher::globals(&host.config.state_dir, &node, &request).await.map_err(failed)
}

/// The user mappings of one database.
pub(super) async fn user_mappings(
    host: &Host,
    peer: &Peer,
    request: UserMappingsRequest,
) -> Result<UserMappingsReply, Status> {
    let node = offered_secrets(host, peer, request.node.as_ref(), |database| *database == request.database)?;
    let session = lease(&node, &request.database).await.map_err(failed)?;
    let mappings = user_mappings::list(&session).await.map_err(failed)?;
    session.release();
    Ok(UserMappingsReply { mappings })
}

/// The publisher's part of a resynchronization.
pub(super) async fn resync(host: &Host, peer: &Peer, request: ResyncRequest) -> Result<ResyncReply, Status> {
    let node = offered_secrets(host, peer, request.node.as_ref(), |database| *database == request.database)?;
    crate::replication::resync::publisher::answer(&node, &request).await.map_err(failed)
}

/// A part of a schema snapshot. It needs an offer of its own, because definitions may contain secrets.
pub(super) async fn schema_snapshot(
    host: &Host,
    peer: &Peer,
    request: SchemaSnapshotRequest,
) -> Result<SchemaSnapshotReply, Status> {
    let (state_dir, node) =
        (&host.config.state_dir, request.node.as_ref().map_or("", |node| node.name.as_str()));
    if !readers::offers_schemas(state_dir, &request.operation, &peer.name, node).map_err(failed)? {
        return Err(not_offered(&format!("the schema of node {node}"), peer));
    }
    crate::replication::definitions::copies::answer(state_dir, request).await.map_err(failed)
}

/// The tables of one database that validation compares.
pub(super) async fn tables(
    host: &Host,
    peer: &Peer,
    mut request: TablesRequest,
) -> Result<TablesReply, Status> {
    request.node = Some(offered_database(host, peer, request.node.as_ref(), &request.database)?);
    crate::replication::validate::tables::tables(request).await.map_err(failed)
}

/// The WAL positions of a node on this host and of its logical slots.
pub(super) async fn slot_positions(
    host: &Host,
    peer: &Peer,
    mut request: SlotPositionsRequest,
) -> Result<SlotPositionsReply, Status> {
    let offered = offered(host, peer, request.node.as_ref())?;
    request.node = Some(offered.node);
    crate::replication::validate::positions::slot_positions(request, Some(&offered.databases))
        .await
        .map_err(failed)
}

/// Hashes of a part of one table.
pub(super) async fn hash_rows(
    host: &Host,
    peer: &Peer,
    mut request: HashRowsRequest,
) -> Result<HashRowsReply, Status> {
    request.node = Some(offered_database(host, peer, request.node.as_ref(), &request.database)?);
    crate::replication::validate::hash::hash_rows(request).await.map_err(failed)
}

/// Keys and hashes of the recently written rows of one table.
pub(super) fn written_rows(
    host: &Host,
    peer: &Peer,
    mut request: HashRowsRequest,
) -> Result<ReplyStream<HashRowsReply>, Status> {
    request.node = Some(offered_database(host, peer, request.node.as_ref(), &request.database)?);
    Ok(Box::pin(crate::replication::validate::located::written_rows(request).map_err(failed)))
}

/// Whether a node on this host accepts writes.
pub(super) async fn leadership(
    host: &Host,
    peer: &Peer,
    mut request: LeadershipRequest,
) -> Result<LeadershipReply, Status> {
    request.node = Some(offered(host, peer, request.node.as_ref())?.node);
    crate::switchover::leadership(request).await.map_err(|error| error.into_status(tonic::Code::Internal))
}

/// Forwards an error. The caller decides whether a retry may help.
pub(super) fn failed(error: StepError) -> Status {
    error.into_status(tonic::Code::FailedPrecondition)
}
