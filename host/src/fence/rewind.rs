//! Lets Patroni rewind a member from a fenced primary. Patroni looks for divergence, and runs `pg_rewind`, only with
//! `target_session_attrs=read-write` (its postgresql/rewind.py), so it has to pass both locks.
//!
//! A client with the same role on the same host looks the same. So the fence admits only a role that has no table to
//! write to in Patroni's database, only to that database, and only from members that are not on the primary's timeline.

use std::net::IpAddr;
use std::time::Duration;

use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::{Node, Patroni};
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Result, StepError, WithContext};
use pgleap_system::processes;
use serde::Deserialize;

use super::{GuardRecord, apply, children, hold, read_only};
use crate::fence::pause_window;
use crate::patroni;
use crate::pg::ctl::{self, ServerState};
use crate::pg::hba::Rewind;
use crate::state::records;

/// Timeout for terminating the sessions that are no longer admitted.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The rewind users, recognized by the privileges that `pg_rewind` needs, or else Patroni's superusers (`$1`). In
/// version 10 everybody has these privileges, and only a superuser can use them. Omits those that can write to an
/// application's table or view here, also after `SET ROLE`, or have their own value for the lock's setting. A
/// superuser's views do not count, because the tables behind them do. Neither do `SECURITY DEFINER` functions: poolers
/// and monitoring install them here, and the catalogs do not show whether they write.
const ROLES: &str = "WITH dedicated AS (SELECT oid FROM pg_roles WHERE rolcanlogin AND NOT rolsuper \
      AND current_setting('server_version_num')::int >= 110000 \
      AND has_function_privilege(oid, 'pg_read_binary_file(text, bigint, bigint, boolean)', 'EXECUTE') \
      AND has_function_privilege(oid, 'pg_ls_dir(text, boolean, boolean)', 'EXECUTE')) \
    SELECT rolname::text FROM pg_roles r \
    WHERE (r.oid IN (TABLE dedicated) OR rolname::text = ANY ($1) AND NOT EXISTS (TABLE dedicated)) \
      AND NOT EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
          JOIN pg_roles a ON a.oid = r.oid OR NOT r.rolsuper AND pg_has_role(r.oid, a.oid, 'MEMBER') \
        WHERE (c.relkind IN ('r', 'p') OR c.relkind = 'v' AND NOT r.rolsuper) \
          AND n.nspname !~ '^(pg_|pgleap_[0-9a-f]{6}|information_schema$)' \
          AND (has_any_column_privilege(a.oid, c.oid, 'INSERT, UPDATE') \
            OR has_table_privilege(a.oid, c.oid, 'DELETE, TRUNCATE')) \
          AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid \
            AND deptype = 'e')) \
      AND NOT EXISTS (SELECT FROM pg_db_role_setting s JOIN pg_database d ON d.oid = s.setdatabase \
        WHERE s.setrole = r.oid AND d.datname = current_database() \
          AND s.setconfig::text LIKE '%default_transaction_read_only=%' \
          AND s.setconfig::text NOT LIKE '%pgleap.closed=%') \
    ORDER BY 1";

/// The timelines in the response to `GET /cluster`.
#[derive(Deserialize)]
struct Timelines {
    members: Vec<Member>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Member {
    role: String,
    host: String,
    /// A member has none while it is stopped or being rewound.
    timeline: Option<u32>,
}

impl Timelines {
    /// The hosts of the members that may have diverged; `None` while the leader's timeline is unknown.
    fn behind(self) -> Option<Vec<String>> {
        let timeline = self.members.iter().find(|member| member.role == "leader")?.timeline?;
        let behind =
            self.members.into_iter().filter(|member| timeline > 1 && member.timeline != Some(timeline));
        Some(behind.map(|member| member.host).filter(|host| !host.is_empty()).collect())
    }
}

/// A node that was fenced before its handover does not name its Patroni.
fn patroni_of(config: &AgentConfig, node: &Node) -> Option<Patroni> {
    node.patroni.clone().or_else(|| {
        let file = patroni::member_of(config, node)?;
        Some(Patroni { scope: file.scope, rest: file.rest?.to_string() })
    })
}

/// Asks Patroni which members to admit. Without an answer nothing changes, because a rewind may be in progress.
pub async fn check(config: &AgentConfig, operation: &str, name: &str) -> Result<()> {
    let Some(GuardRecord { node, .. }) = records::load(&config.state_dir, operation, name)? else {
        return Ok(());
    };
    let Some(own) = patroni_of(config, &node) else { return Ok(()) };
    let rest = patroni::rest(config, &own)?;
    let behind = match rest.get::<Timelines>("/cluster").await {
        // Patroni may not have been started yet.
        Err(_) if node.patroni.is_none() => None,
        response => response.with_context(|| "could not list Patroni's members")?.behind(),
    };
    let Some(hosts) = behind else { return Ok(()) };
    let mut addresses = Vec::new();
    for host in hosts {
        let found = tokio::net::lookup_host((host, 0_u16)).await;
        // The name of a lost host may be gone.
        addresses.extend(found.into_iter().flatten().map(|at| at.ip()));
    }
    addresses.sort_unstable();
    addresses.dedup();
    if pause_window::is_active(&node) {
        return Ok(());
    }
    admit(config, operation, &node, addresses).await
}

/// Makes the node's fence admit a rewind from exactly these addresses. Does nothing unless the node is a fenced
/// primary that Patroni runs.
pub async fn admit(config: &AgentConfig, operation: &str, node: &Node, addresses: Vec<IpAddr>) -> Result<()> {
    let _held = hold(node).await;
    let Some(before) = records::load::<GuardRecord>(&config.state_dir, operation, &node.name)? else {
        return Ok(());
    };
    let is_needed = !addresses.is_empty();
    if !is_needed && before.rewind.roles.is_empty() {
        return Ok(());
    }
    let ServerState::Running { pid } = ctl::state(node).await? else { return Ok(()) };
    let session = sql::connect(node, Rewind::DATABASE).await?;
    let state = super::state_by(&session).await?;
    // A damaged fence is left for the coordinator to report.
    let intact = super::Content::Fenced { operation: operation.to_owned(), intact: true };
    if state.content != intact || state.writable().is_some() || sql::in_recovery(&session).await? {
        return Ok(());
    }
    let roles = if is_needed { safe_roles(config, node, &session).await? } else { Vec::new() };
    let is_closed = roles.is_empty();
    let rewind = if is_closed { Rewind::default() } else { Rewind { roles, addresses } };
    let fence = super::prepare_with(config, node, operation, &before.logins, Some(rewind.clone())).await?;
    // A role is exempt only while the record names it.
    if is_closed {
        read_only::close(&session, operation, &rewind).await?;
    }
    if rewind != before.rewind || !fence.is_put()? || state.loaded == Some(false) {
        tracing::info!(node = node.name, operation, ?rewind, "changing what the fence admits for a rewind");
        fence.put()?;
        apply::reload(node, &session).await?;
        fence.persist_guard()?;
    }
    read_only::close(&session, operation, &rewind).await?;
    if rewind != before.rewind {
        let known = children::activity(&session).await?;
        let mut exempt = processes::children(pid)?;
        exempt.retain(|child| {
            known.get(&child.pid).is_some_and(|row| before.rewind.exempts(&row.user, &row.database))
        });
        children::evict(&session, exempt, &fence.kept, TERMINATE_TIMEOUT).await?;
    }
    if is_needed && is_closed {
        return Err(StepError::unspecified(format!("cannot let Patroni rewind members from node {}", node.name))
            .with_detail("In database \"postgres\", its role can write to tables or views, or has its own default_transaction_read_only.")
            .with_hint("Configure a rewind user in Patroni, or run \"patronictl reinit\" for a member that has diverged."));
    }
    Ok(())
}

async fn safe_roles(config: &AgentConfig, node: &Node, session: &Session) -> Result<Vec<String>> {
    let superusers = super::own_patroni::find(config, node, Some(session)).await?.users;
    let rows = session.query(ROLES, &[&superusers]).await;
    Ok(rows
        .with_context(|| "could not determine Patroni's rewind user")?
        .iter()
        .map(|row| row.get(0))
        .collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn members_are_admitted_until_they_are_on_the_leaders_timeline() {
        let behind = |timeline: Option<u32>| {
            let members = json!([
                {"role": "leader", "host": "a", "timeline": timeline},
                {"role": "replica", "host": "b", "timeline": timeline},
                {"role": "replica", "host": "c", "timeline": 1},
                {"role": "replica", "host": "d"},
            ]);
            Timelines { members: serde_json::from_value(members).unwrap() }.behind()
        };
        assert_eq!(behind(Some(2)).unwrap(), ["c", "d"]);
        assert!(behind(Some(1)).unwrap().is_empty() && behind(None).is_none());
    }
}
