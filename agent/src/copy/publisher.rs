//! The session in which an agent serves a copy or a resynchronization.

use pgleap_proto::node::Node;

use crate::error::{Result, StepError, WithContext};
use crate::fence;
use crate::pg::sql;

/// The caller names the schema, and its functions run as superuser.
const IS_OURS: &str = "SELECT EXISTS (SELECT FROM pg_namespace n JOIN pg_roles r ON r.oid = n.nspowner JOIN pg_proc p ON p.pronamespace = n.oid \
    WHERE n.nspname::text = $1 AND r.rolsuper AND p.proname = 'send_definition' AND p.proowner = r.oid)";

/// Connects to a database in which this node publishes, and the schema is pgleap's.
pub async fn connect(node: &Node, database: &str, schema: &str) -> Result<sql::Session> {
    let context = || format!("could not copy from database \"{database}\" on node {}", node.name);
    let session = sql::connect(node, database).await?;
    let is_ours: bool = session.query_one(IS_OURS, &[&schema]).await.with_context(context)?.get(0);
    if !is_ours || fence::state_by(&session).await?.keeps_writes_out() {
        return Err(StepError::unspecified(format!(
            "{}: the node is not the publisher of this operation",
            context()
        )));
    }
    Ok(session)
}
