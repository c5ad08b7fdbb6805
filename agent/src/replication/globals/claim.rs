//! What a remote target had before the copy, and what pgleap has created on it since. Each object is recorded before
//! it gets its name. The record is on the agent's host, where no role of the server can change it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use pgleap_host::state::records::{self, Record};
use pgleap_postgres::sql::{self, Session, ident};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::Cluster;
use pgleap_system::error::{Result, WithContext};
use serde::{Deserialize, Serialize};
use tokio_postgres::error::SqlState;

use super::state::{Key, Property, Snapshot, State};
use super::{copy, read, remote};

#[derive(Default, Serialize, Deserialize)]
pub struct Claim {
    /// The state directory, the operation and the node.
    #[serde(skip)]
    place: (PathBuf, String, String),
    /// The server's system identifier.
    pub system: i64,
    pub(super) found: State,
    pub found_databases: BTreeMap<String, FoundDatabase>,
    created_roles: BTreeSet<String>,
    pub created_databases: BTreeSet<u32>,
    /// Whether `copy_schema` is done.
    pub is_copied: bool,
}

/// An empty database of the target, such as `postgres`.
#[derive(Serialize, Deserialize)]
pub struct FoundDatabase {
    pub extensions: Vec<u32>,
    /// Restores its comment and its schema `public`.
    pub statements: String,
    /// Whether a schema was restored into it.
    pub is_used: bool,
}

impl Record for Claim {
    const DIRECTORY: &'static str = "claims";
}

impl Claim {
    /// With the node's present global objects.
    pub async fn new(state_dir: &Path, operation: &str, node: &Node) -> Result<Claim> {
        let place = (state_dir.to_owned(), operation.to_owned(), node.name.clone());
        Ok(Claim { place, found: read::snapshot_of(node).await?.state, ..Claim::default() })
    }

    pub fn load(state_dir: &Path, operation: &str, node: &Node) -> Result<Option<Claim>> {
        let place = (state_dir.to_owned(), operation.to_owned(), node.name.clone());
        Ok(records::load(state_dir, operation, &node.name)?.map(|claim| Claim { place, ..claim }))
    }

    pub fn save(&self) -> Result<()> {
        records::save_compact(&self.place.0, &self.place.1, &self.place.2, self)
    }

    pub fn remove(self) -> Result<()> {
        records::remove::<Claim>(&self.place.0, &self.place.1, &self.place.2)
    }

    /// Adds the roles that a merge is about to create or fill in.
    pub(super) fn add_roles(&mut self, publisher: &State, own: &State) {
        let roles = publisher.roles().map(|(role, _)| role);
        self.created_roles
            .extend(roles.filter(|role| !own.has_role(role) || own.is_placeholder(role)).cloned());
    }

    /// Before a merge on a remote subscriber. A new database is merged as soon as it has its subscription.
    pub(super) async fn extend(
        state_dir: &Path,
        cluster: &Cluster,
        (node, session): (&Node, &Session),
        publisher: &State,
        own: &State,
    ) -> Result<()> {
        let Some(mut claim) = Claim::load(state_dir, &cluster.operation, node)? else { return Ok(()) };
        let before = claim.created_roles.len() + claim.created_databases.len();
        claim.add_roles(publisher, own);
        let sql = "SELECT d.oid FROM pg_database d JOIN pg_subscription ON subdbid = d.oid \
            WHERE subname::text = $1 AND datname::text <> ALL ($2)";
        let rows = session.fetch(sql, &[&cluster.tag, &Vec::from_iter(claim.found_databases.keys())]).await;
        let rows = rows.with_context(|| "could not list the subscriptions")?;
        claim.created_databases.extend(rows.iter().map(|row| row.get::<_, u32>(0)));
        if claim.created_roles.len() + claim.created_databases.len() == before {
            Ok(())
        } else {
            claim.save()
        }
    }

    /// Restores the roles and databases that were found, and drops the roles of the copy and those with the operation's
    /// tag. Returns the roles that stay because something else depends on them.
    pub async fn restore_globals(&self, node: &Node, tag: &str) -> Result<Vec<String>> {
        let context = || format!("could not restore the roles of node {}", node.name);
        let session = read::for_changes(sql::connect_any(node).await?).await?;
        let own = read::snapshot(&session, node).await?;
        let found: BTreeSet<_> = self.found.roles().map(|(_, oid)| oid).collect();
        let added = own.state.roles().filter(|(_, oid)| !found.contains(oid)).map(|(role, _)| role);
        let (created, foreign): (BTreeSet<&String>, BTreeSet<&String>) =
            added.partition(|role| self.created_roles.contains(*role) || own.state.is_placeholder(role));

        let mut state = own.state.clone();
        state.copy_all(&self.found, |key| {
            let is_kept = |role: &String| {
                let is_renamed =
                    own.state.has_role(role) != self.found.has_role(role) && !created.contains(role);
                is_renamed || foreign.contains(role) || created.contains(role) && key.database().is_none()
            };
            // These come from the operator's file.
            !key.roles().any(is_kept) && !matches!(key, Key::Property(_, Property::Password))
        });
        copy::apply(&session, own.state.clone(), Snapshot { state, ..own.clone() }, &own).await?;

        let sql =
            "SELECT rolname::text FROM pg_roles WHERE strpos(rolname, $1) = 1 OR rolname::text = ANY ($2)";
        let mut kept = Vec::new();
        for row in session.query(sql, &[&tag, &Vec::from_iter(&created)]).await.with_context(context)? {
            let drop = format!("DROP ROLE {}", ident(row.get(0)));
            match remote::execute(&session, &Key::Role(row.get(0)), &drop).await {
                Err(error) if error.code() == Some(&SqlState::DEPENDENT_OBJECTS_STILL_EXIST) => {
                    kept.push(row.get(0))
                }
                dropped => dropped.with_context(context)?,
            }
        }
        for key in own.state.keys().filter(|key| !self.found.contains_key(key)) {
            if let Key::Membership { role, member } = key
                && *member == own.login
                && self.found.has_role(role)
            {
                let revoke = format!("REVOKE {} FROM SESSION_USER", ident(role));
                session.batch_execute(&revoke).await.with_context(context)?;
            }
        }
        Ok(kept)
    }
}
