//! Serves a subscriber's pull. The caller has checked that the subscriber's host may read this node.

use std::path::Path;

use pgleap_host::state::records;
use pgleap_proto::agent::{GlobalsReply, GlobalsRequest};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};

use super::base::Initial;
use super::read;

pub async fn globals(state_dir: &Path, node: &Node, request: &GlobalsRequest) -> Result<GlobalsReply> {
    let context = || "could not encode roles and settings";
    let snapshot = serde_json::to_vec(&read::snapshot_of(node).await?).with_context(context)?;
    let digest = blake3::hash(&snapshot).to_string();
    if digest == request.known_digest {
        return Ok(GlobalsReply { digest, ..GlobalsReply::default() });
    }
    let initial = records::load::<Initial>(state_dir, &request.operation, &node.name)?;
    let initial = initial.filter(|initial| initial.id != request.known_initial_id);
    let initial = initial.as_ref().map(serde_json::to_vec).transpose().with_context(context)?;
    Ok(GlobalsReply { digest, snapshot: Some(snapshot), initial })
}
