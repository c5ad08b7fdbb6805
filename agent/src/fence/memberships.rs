//! Finds which roles the groups and regular expressions of a client authentication file mean. Only a running server
//! knows that, and the new leader is fenced before it starts. So the agent asks the seed, whose roles are the same,
//! before it stops.

use std::path::Path;

use pgleap_proto::node::Node;
use serde::{Deserialize, Serialize};

use crate::error::{Result, WithContext};
use crate::pg::hba::{self, Answers, Kept};
use crate::pg::sql::Session;
use crate::state::records::{self, Record};

/// What a server has said about all roles that a fence may let in.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Memberships {
    roles: Vec<String>,
    /// The names in the file at that time. All groups were asked, too.
    asked: Vec<String>,
    /// Role and name, where the name means the role.
    matches: Vec<(String, String)>,
}

impl Record for Memberships {
    const DIRECTORY: &'static str = "memberships";
}

/// Asks the running server, for the time in which the node is stopped.
///
/// # Errors
/// When the server does not answer, or a file cannot be read or written.
pub async fn remember(state_dir: &Path, operation: &str, node: &Node, session: &Session) -> Result<()> {
    let file = super::hba_file_of(session).await?;
    let rules = hba::expanded(&file.original()?, hba::beside(file.path()), node.major)?;
    let asked = hba::questions(&rules.text, node.major);
    let sql = "SELECT array_agg(rolname::text) FILTER (WHERE rolsuper OR rolreplication), array_agg('+' || rolname) FROM pg_roles";
    let row = session.query_one(sql, &[]).await.with_context(|| "listing roles")?;
    let (roles, groups): (Vec<String>, Vec<String>) = (row.get(0), row.get(1));
    let answers = ask(session, &roles, &[groups, asked.clone()].concat()).await?;
    let matches = answers.into_iter().filter_map(|(pair, means)| means.then_some(pair)).collect();
    records::save(state_dir, operation, &node.name, &Memberships { roles, asked, matches })
}

/// The answers of a running server.
pub(super) async fn of_running(session: &Session, rules: &str, kept: &Kept) -> Result<Answers> {
    let roles: Vec<String> =
        std::iter::once(&kept.superuser).chain(&kept.logins).chain(&kept.patroni.users).cloned().collect();
    ask(session, &roles, &hba::questions(rules, kept.major)).await
}

/// The answers that [`remember`] has kept, if any.
///
/// # Errors
/// When the record cannot be read.
pub fn of_stopped(state_dir: &Path, operation: &str, node: &Node, rules: &str) -> Result<Answers> {
    let known: Memberships = records::load(state_dir, operation, &node.name)?.unwrap_or_default();
    let mut names = hba::questions(rules, node.major);
    names.retain(|name| name.starts_with('+') || known.asked.contains(name));
    let pairs = known.roles.iter().flat_map(|role| names.iter().map(|name| (role.clone(), name.clone())));
    Ok(pairs.map(|pair| (pair.clone(), known.matches.contains(&pair))).collect())
}

/// Asks the server which names and expressions match a role. `pg_has_role` would not do: it makes a superuser
/// a member of every role, but in this file only granted memberships count (hba.c, `is_member`). The server
/// evaluates the regular expressions here as it does in the file.
async fn ask(session: &Session, roles: &[String], names: &[String]) -> Result<Answers> {
    let sql = "WITH RECURSIVE asked AS (SELECT r.role, n.name FROM unnest($1::text[]) AS r(role), unnest($2::text[]) AS n(name)), \
               up(role, oid) AS ( \
                 SELECT rolname::text, oid FROM pg_roles WHERE rolname::text = ANY ($1) \
                 UNION SELECT up.role, m.roleid FROM up JOIN pg_auth_members m ON m.member = up.oid) \
               SELECT role, name, CASE WHEN starts_with(name, '/') THEN role ~ (substr(name, 2) COLLATE \"C\") \
                 ELSE EXISTS (SELECT FROM up JOIN pg_roles g ON g.oid = up.oid \
                              WHERE up.role = asked.role AND g.rolname::text = substr(name, 2)) END FROM asked";
    let rows = session.query(sql, &[&roles, &names]).await;
    let rows = rows
        .with_context(|| "asking who is meant by groups and expressions in the client authentication file")?;
    Ok(rows.iter().map(|row| ((row.get(0), row.get(1)), row.get(2))).collect())
}
