//! Serves the subscriber's agent during a resynchronization.

use pgleap_proto::agent::resync_request::Call;
use pgleap_proto::agent::{ResyncReply, ResyncRequest};
use pgleap_proto::node::Node;

use crate::error::{Result, StepError, WithContext, required};
use crate::fence;
use crate::pg::sql::{self, ident};

/// The caller names the schema, and its functions run as superuser.
const IS_OURS: &str = "SELECT EXISTS (SELECT FROM pg_namespace n JOIN pg_roles r ON r.oid = n.nspowner JOIN pg_proc p ON p.pronamespace = n.oid \
    WHERE n.nspname::text = $1 AND r.rolsuper AND p.proname = 'send_definition' AND p.proowner = r.oid)";

/// Calls one of the functions of `resync_publisher.sql`, or `missed_ddl`.
pub async fn answer(node: &Node, request: &ResyncRequest) -> Result<ResyncReply> {
    let ResyncRequest { database, schema, call, .. } = request;
    let context =
        || format!("could not resynchronize tables in database \"{database}\" from node {}", node.name);
    let session = connect(node, database, schema).await?;
    let (function, argument) = match required(call, "call")? {
        Call::FindTables(pattern) => ("find_tables($1)", pattern),
        Call::SendDefinition(request) => ("send_definition($1::text::jsonb)", request),
        Call::DropSlot(slot) => ("drop_sync_slots($1)", slot),
        Call::MissedDdl(request) => ("missed_ddl($1::text::jsonb)", request),
    };
    let row = session.query_one(&format!("SELECT {}.{function}::text", ident(schema)), &[argument]).await;
    Ok(ResyncReply { outlines: row.with_context(context)?.get::<_, Option<String>>(0).unwrap_or_default() })
}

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
