//! Finds which roles the groups and regular expressions of a client authentication file match. Only a running
//! server knows that, and the new primary is fenced before it starts. So the agent queries the seed, whose
//! roles are the same, before it stops.

use std::path::Path;

use pgleap_postgres::sql::Session;
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};
use serde::{Deserialize, Serialize};

use crate::pg::hba::{self, AllowedClients, Answers};
use crate::state::records::{self, Record};

/// What a server has reported about all roles that a fence may admit.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Memberships {
    roles: Vec<String>,
    /// The names in the file at that time. All groups were resolved, too.
    #[serde(rename = "asked")]
    names: Vec<String>,
    /// Role and name, where the name means the role.
    matches: Vec<(String, String)>,
}

impl Record for Memberships {
    const DIRECTORY: &'static str = "memberships";
}

/// Queries the running server, for the time in which the node is stopped.
pub async fn remember(state_dir: &Path, operation: &str, node: &Node, session: &Session) -> Result<()> {
    let file = super::hba_file_of(session).await?;
    let rules = hba::expanded(&file.original()?, hba::beside(file.path()), node.major)?;
    let names = hba::questions(&rules.text, node.major);
    let sql = "SELECT array_agg(rolname::text) FILTER (WHERE rolsuper OR rolreplication \
          OR pg_has_role(oid, to_regrole('pg_read_all_stats')::oid, 'MEMBER')), array_agg('+' || rolname) \
        FROM pg_roles";
    let row = session.query_one(sql, &[]).await.with_context(|| "could not list the roles")?;
    let (roles, groups): (Vec<String>, Vec<String>) = (row.get(0), row.get(1));
    let answers = resolve(session, &roles, &[groups, names.clone()].concat()).await?;
    let matches = answers.into_iter().filter_map(|(pair, means)| means.then_some(pair)).collect();
    records::save(state_dir, operation, &node.name, &Memberships { roles, names, matches })
}

/// The answers of a running server.
pub(super) async fn of_running(session: &Session, rules: &str, kept: &AllowedClients) -> Result<Answers> {
    let roles: Vec<String> = std::iter::once(&kept.superuser)
        .chain(&kept.logins)
        .chain(&kept.patroni.users)
        .chain(&kept.rewind.roles)
        .cloned()
        .collect();
    resolve(session, &roles, &hba::questions(rules, kept.major)).await
}

/// The answers that [`remember`] has kept, if any.
pub fn of_stopped(state_dir: &Path, operation: &str, node: &Node, rules: &str) -> Result<Answers> {
    let known: Memberships = records::load(state_dir, operation, &node.name)?.unwrap_or_default();
    let mut names = hba::questions(rules, node.major);
    names.retain(|name| name.starts_with('+') || known.names.contains(name));
    let pairs = known.roles.iter().flat_map(|role| names.iter().map(|name| (role.clone(), name.clone())));
    Ok(pairs.map(|pair| (pair.clone(), known.matches.contains(&pair))).collect())
}

/// Asks the server which names and expressions match a role. `pg_has_role` would not do: it makes a superuser
/// a member of every role, but in this file only granted memberships count (hba.c, `is_member`). The server
/// evaluates the regular expressions here as it does in the file.
async fn resolve(session: &Session, roles: &[String], names: &[String]) -> Result<Answers> {
    let sql = "WITH RECURSIVE asked AS (SELECT r.role, n.name \
          FROM unnest($1::text[]) AS r(role), unnest($2::text[]) AS n(name)), \
               up(role, oid) AS ( \
                 SELECT rolname::text, oid FROM pg_roles WHERE rolname::text = ANY ($1) \
                 UNION SELECT up.role, m.roleid FROM up JOIN pg_auth_members m ON m.member = up.oid) \
               SELECT role, name, CASE WHEN name LIKE '/%' THEN role ~ (substr(name, 2) COLLATE \"C\") \
                 ELSE EXISTS (SELECT FROM up JOIN pg_roles g ON g.oid = up.oid \
                              WHERE up.role = asked.role AND g.rolname::text = substr(name, 2)) END FROM asked";
    let rows = session.query(sql, &[&roles, &names]).await;
    let rows = rows.with_context(
        || "could not resolve the groups and regular expressions in the client authentication file",
    )?;
    Ok(rows.iter().map(|row| ((row.get(0), row.get(1)), row.get(2))).collect())
}
