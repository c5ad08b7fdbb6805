//! Serves the subscriber's agent during a resynchronization.

use pgleap_postgres::sql::ident;
use pgleap_proto::agent::resync_request::Call;
use pgleap_proto::agent::{ResyncReply, ResyncRequest};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext, required};

use crate::replication::copy::publisher::connect;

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
