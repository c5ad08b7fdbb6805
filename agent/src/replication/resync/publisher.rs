//! Serves the subscriber's agent during a resynchronization.

use pgleap_postgres::sql::{Session, ident};
use pgleap_proto::agent::resync_request::Call;
use pgleap_proto::agent::{ResyncReply, ResyncRequest};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext, required};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::replication::continuity::span::Span;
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
    let mut outlines = row.with_context(context)?.get::<_, Option<String>>(0).unwrap_or_default();
    if let Some(Call::MissedDdl(request)) = call
        && let GapRequest { span: Some(span) } = serde_json::from_str(request).with_context(context)?
    {
        match with_changed_tables(node, &session, schema, &span, &outlines).await {
            Ok(reply) => outlines = reply,
            Err(error) => tracing::info!(database, reason = %error, "any table may have changed in the gap"),
        }
    }
    Ok(ResyncReply { outlines })
}

#[derive(Deserialize)]
struct GapRequest {
    span: Option<Span>,
}

async fn with_changed_tables(
    node: &Node,
    session: &Session,
    schema: &str,
    span: &Span,
    reply: &str,
) -> Result<String> {
    let mut reply: Map<String, Value> =
        serde_json::from_str(reply).with_context(|| "could not parse the missed DDL")?;
    reply.insert("changed".to_owned(), json!(span.changed_tables(node, session, schema).await?));
    Ok(Value::from(reply).to_string())
}
