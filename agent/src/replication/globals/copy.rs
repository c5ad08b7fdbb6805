//! Gives a newly initialized cluster the global objects of the publisher.

use std::collections::BTreeSet;

use pgleap_postgres::catalog_writes;
use pgleap_postgres::sql::{self, ident};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};

use super::merge::{Action, merge};
use super::state::Snapshot;
use super::subscriber::decode;
use super::{Link, read};

/// Can be repeated. Roles keep their OIDs, as in a physical clone, because renamed roles are recognized by them.
pub async fn copy(link: &Link, node: &Node) -> Result<()> {
    let publisher: Snapshot = decode(&link.globals("", "").await?.snapshot.unwrap_or_default())?;
    let session = read::for_changes(sql::connect_any(node).await?).await?;
    let own = read::snapshot(&session, node).await?.state;
    for (role, oid) in publisher.state.roles().filter(|(role, _)| !own.has_role(role)) {
        let sql = match own.roles().find(|(former, own)| *own == oid && !publisher.state.has_role(former)) {
            Some((former, _)) => format!("ALTER ROLE {} RENAME TO {}", ident(former), ident(role)),
            None => catalog_writes::create_role(role, oid.unwrap_or_default()),
        };
        session.execute_shared(&sql).await.with_context(|| format!("could not create role \"{role}\""))?;
    }
    let own = read::snapshot(&session, node).await?;
    // The configuration files have what ALTER SYSTEM has set.
    for (key, action) in merge(&mut own.state.clone(), &publisher, &own, &BTreeSet::new()) {
        if let Action::Run(statements) = action {
            session
                .execute_shared(&statements)
                .await
                .with_context(|| format!("could not copy {}", super::Problem::new(&key, "").object))?;
        }
    }
    Ok(())
}
