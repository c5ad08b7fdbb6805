//! Keeps the agent's own writes apart from the fence.

use pgleap_postgres::sql::Session;
use pgleap_proto::node::Node;
use pgleap_system::error::Result;
use tokio::sync::OwnedMutexGuard;

use super::{hold, state_by};

/// Allows the agent itself to write to a node that accepts writes. The node cannot be fenced while this value
/// exists.
#[derive(Debug)]
pub struct MayWrite {
    _held: OwnedMutexGuard<()>,
}

/// Whether the agent itself may write to a primary, for example a heartbeat. Returns `None` if the primary is
/// fenced, since nothing may be written after the mark of a switchover. After an error it may not write
/// either.
pub async fn may_write(node: &Node, session: &Session) -> Result<Option<MayWrite>> {
    let held = hold(node).await;
    let state = state_by(session).await?;
    Ok((!state.keeps_writes_out()).then_some(MayWrite { _held: held }))
}
