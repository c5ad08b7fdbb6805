//! Finds the Patroni that runs a node. Patroni connects to the node as a superuser, and over TCP unless it is
//! configured otherwise. If it cannot reach the server, it considers the server dead. So a fence admits it:
//! its role, from the addresses of the node's own host. Clients that use this role from other hosts are
//! rejected.

use std::net::IpAddr;

use pgleap_postgres::sql::Session;
use pgleap_proto::node::Node;
use pgleap_system::addresses::own_addresses;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Result, WithContext};

use super::Activity;
use crate::patroni;
use crate::pg::hba::{AllowedClients, OwnPatroni};

/// Names of Patroni's sessions (Patroni's postgresql/connection.py). "Patroni ctl" is a person and not among
/// them.
const APPLICATION_NAMES: [&str; 3] = ["Patroni", "Patroni heartbeat", "Patroni restapi"];

/// The superusers among these sessions, and whether one of them came over TCP.
const SESSIONS: &str = "SELECT usename::text, bool_or(client_addr IS NOT NULL) FROM pg_stat_activity \
    JOIN pg_roles r ON r.oid = usesysid \
    WHERE r.rolsuper AND application_name = ANY ($1) GROUP BY 1 ORDER BY 1";

/// Finds Patroni's roles by its sessions on a running node, and by the file of a Patroni that will take the
/// node over.
pub(super) async fn find(config: &AgentConfig, node: &Node, session: Option<&Session>) -> Result<OwnPatroni> {
    let mut found = OwnPatroni::default();
    if node.patroni.is_some() {
        found.users.push(node.superuser.clone());
        if let Some(session) = session {
            let names: Vec<&str> = APPLICATION_NAMES.to_vec();
            let rows = session.query(SESSIONS, &[&names]).await;
            for row in rows.with_context(|| "could not determine the roles that Patroni connects as")? {
                found.users.push(row.get(0));
                if row.get(1) {
                    found.over_tcp.push(row.get(0));
                }
            }
        }
    }
    if let Some(file) = patroni::member_of(config, node) {
        let user = if file.superuser.is_empty() { node.superuser.clone() } else { file.superuser };
        if !file.use_unix_socket {
            found.over_tcp.push(user.clone());
        }
        found.users.push(user);
    }
    for users in [&mut found.users, &mut found.over_tcp] {
        users.sort_unstable();
        users.dedup();
    }
    if !found.users.is_empty() {
        found.addresses = own_addresses();
    }
    Ok(found)
}

/// The rules from which a fence is made: the present file, or the rules that a Patroni will write when it
/// takes the node over.
pub(super) fn rules(config: &AgentConfig, node: &Node, file: &str) -> String {
    let member = patroni::member_of(config, node).filter(|member| member.has_hba);
    match member {
        Some(member) if !patroni::is_written_by_patroni(file.as_bytes()) => member.hba.join("\n"),
        _ => file.to_owned(),
    }
}

impl Activity {
    /// Whether this is a reading session of the node's own Patroni.
    pub(super) fn is_own_patroni(&self, kept: &AllowedClients) -> bool {
        APPLICATION_NAMES.contains(&self.application.as_str())
            && !self.has_xid
            && self.comes_as_own_patroni(kept)
    }

    /// Whether the session has the role and an address of the node's own Patroni.
    pub fn comes_as_own_patroni(&self, kept: &AllowedClients) -> bool {
        let own = |address: IpAddr| kept.patroni.addresses.contains(&address);
        kept.patroni.users.contains(&self.user) && (self.local || self.address.parse().is_ok_and(own))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patroni_sessions_are_recognized_by_role_and_address() {
        let patroni =
            OwnPatroni { users: vec!["admin".into()], addresses: own_addresses(), ..OwnPatroni::default() };
        let kept = AllowedClients { patroni, ..AllowedClients::default() };
        let row = Activity {
            user: "admin".into(),
            application: "Patroni heartbeat".into(),
            address: "127.0.0.1".into(),
            ..Activity::default()
        };
        assert!(row.is_own_patroni(&kept) && row.comes_as_own_patroni(&kept));
        assert!(!row.is_own_patroni(&AllowedClients::default()), "no Patroni runs it");
        let other = Activity { application: "psql".into(), ..row.clone() };
        assert!(!other.is_own_patroni(&kept) && other.comes_as_own_patroni(&kept));
        for stranger in [
            Activity { user: "app".into(), ..row.clone() },
            Activity { address: "127.0.0.2".into(), ..row.clone() },
            Activity { has_xid: true, ..row },
        ] {
            assert!(!stranger.is_own_patroni(&kept), "{stranger:?}");
        }
    }
}
