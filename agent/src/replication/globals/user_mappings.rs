//! Copies the options of user mappings from agent to agent. They may contain passwords, so replayed DDL
//! creates a mapping without them.

use std::collections::BTreeMap;

use pgleap_common::tls::TlsIdentity;
use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_proto::agent::UserMapping;
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_proto::traffic::Cluster;
use pgleap_system::error::{Result, StepError, WithContext};

use super::link::Link;
use super::read;

/// The user mappings of the session's database, without those whose options a remote node may hide.
pub(crate) async fn list(session: &Session) -> Result<Vec<UserMapping>> {
    let sql = "SELECT srvname::text, usename::text, coalesce(umoptions, '{}') FROM pg_user_mappings \
        WHERE NOT $1 OR umoptions IS NOT NULL OR umuser = 0";
    let rows = session
        .fetch(sql, &[&session.is_remote()])
        .await
        .with_context(|| "could not list the user mappings")?;
    Ok(rows
        .iter()
        .map(|row| UserMapping { server: row.get(0), role: row.get(1), options: row.get(2) })
        .collect())
}

/// Gives each user mapping that exists on both clusters the publisher's options. `node` is the primary of
/// `side`.
pub async fn copy_options(
    cluster: &Cluster,
    side: Side,
    tls: &TlsIdentity,
    node: &Node,
    database: &str,
) -> Result<()> {
    let published = Link::connect(cluster, side, tls).await?.user_mappings(database).await?;
    let session = read::for_changes(sql::connect(node, database).await?).await?;
    let mut result = Ok(());
    for own in list(&session).await? {
        let same =
            published.iter().find(|mapping| (&mapping.server, &mapping.role) == (&own.server, &own.role));
        let Some(statement) = same.and_then(|published| alter(&own, published)) else { continue };
        if let Err(error) = session.batch_execute(&statement).await {
            // The error's context could contain the statement.
            let reason =
                error.as_db_error().map_or_else(|| error.to_string(), |error| error.message().to_owned());
            result = Err(StepError::unspecified(format!(
                "could not alter the user mapping for {} on server {}: {reason}",
                own.role, own.server
            )));
        }
    }
    result
}

/// The statement that makes the options equal; `None` if they are.
fn alter(own: &UserMapping, published: &UserMapping) -> Option<String> {
    fn options(mapping: &UserMapping) -> BTreeMap<&str, &str> {
        mapping.options.iter().filter_map(|option| option.split_once('=')).collect()
    }
    let (was, now) = (options(own), options(published));
    let dropped =
        was.keys().filter(|name| !now.contains_key(*name)).map(|name| format!("DROP {}", ident(name)));
    let set = now.iter().filter(|(name, value)| was.get(*name) != Some(value)).map(|(name, value)| {
        format!("{} {} {}", if was.contains_key(name) { "SET" } else { "ADD" }, ident(name), literal(value))
    });
    let changes = dropped.chain(set).collect::<Vec<_>>().join(", ");
    // The server reads the role name "public" as PUBLIC, even in quotes.
    let (role, server) = (ident(&own.role), ident(&own.server));
    (!changes.is_empty())
        .then(|| format!("ALTER USER MAPPING FOR {role} SERVER {server} OPTIONS ({changes})"))
}
