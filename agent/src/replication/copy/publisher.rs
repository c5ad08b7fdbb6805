//! The session in which an agent serves a copy or a resynchronization.

use pgleap_host::fence;
use pgleap_postgres::{ddl, sql};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, StepError, WithContext};

/// Connects to a database in which this node publishes, and the schema is pgleap's.
pub async fn connect(node: &Node, database: &str, schema: &str) -> Result<sql::Session> {
    let context = || format!("could not copy from database \"{database}\" on node {}", node.name);
    let session = sql::connect(node, database).await?;
    // The caller names the schema.
    let is_ours = ddl::is_trusted(&session, schema).await.with_context(context)?;
    if !is_ours || fence::state_by(&session).await?.keeps_writes_out() {
        return Err(StepError::unspecified(format!(
            "{}: the node is not the publisher of this operation",
            context()
        )));
    }
    Ok(session)
}
