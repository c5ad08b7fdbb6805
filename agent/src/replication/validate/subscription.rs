//! Reads the state of a subscription of a node of this host: whether it is enabled, what it follows, and
//! which tables it knows.

use std::collections::BTreeSet;

use pgleap_postgres::{relations, sql, subscriptions};
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError};

/// A subscription, as the catalogs describe it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscription {
    /// Its only publication.
    pub publication: String,
    /// (schema, table) in state ready.
    pub tables: BTreeSet<(String, String)>,
}

/// Reads the subscription.
///
/// # Errors
/// When it does not exist, is disabled (nothing would ever be applied), or does not follow exactly one
/// publication.
pub async fn read(node: &Node, database: &str, subscription: &str) -> Result<Subscription> {
    let place = format!("in database \"{database}\" on node {}", node.name);
    let session = sql::connect(node, database).await?;
    let found = subscriptions::find(&session, subscription).await?;
    let found = found.ok_or_else(|| {
        StepError::new(
            Code::ReplicationObjectMissing,
            format!("subscription \"{subscription}\" does not exist {place}"),
        )
        .with_hint("Cancel the operation and start a new one.")
    })?;
    if !found.enabled {
        let enable = if session.uses_pglogical() {
            format!("SELECT pglogical.alter_subscription_enable('{subscription}')")
        } else {
            format!("ALTER SUBSCRIPTION {subscription} ENABLE")
        };
        return Err(StepError::new(
            Code::ValidationStalled,
            format!("cannot compare rows, because subscription \"{subscription}\" {place} is disabled"),
        )
        .with_detail("An error of the apply worker disables the subscription.")
        .with_hint(format!("Fix the error in the server log, run {enable}, and retry.")));
    }
    let publications = found.publications;
    if publications.is_empty() || publications.contains(',') {
        return Err(StepError::new(
            Code::ReplicationObjectMissing,
            format!(
                "subscription \"{subscription}\" {place} subscribes to \"{publications}\" instead of one publication"
                ),
                )
                .with_detail("It was changed outside pgleap.")
                .with_hint("Cancel the operation and start a new one."));
    }
    let tables = relations::subscribed(&session, subscription).await?;
    let ready = tables.into_iter().filter(|(_, state)| state == "r").map(|(table, _)| table);
    Ok(Subscription { publication: publications, tables: ready.collect() })
}
