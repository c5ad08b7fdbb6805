//! Clients that connect to the primary without a declared pooler. A switchover does not redirect them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use pgleap_proto::agent::{PoolerFacts, ServerFacts, SessionFacts};

/// The value of `--accept` for such clients.
pub const DIRECT_CLIENTS: &str = "direct-clients";

/// Younger sessions are ignored: the pooler and the server are not queried at the same instant, so the pooler
/// may not list them.
const MIN_SESSION_AGE_MS: u64 = 5_000;

/// Sessions that agree in everything a user would search by.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    /// The role.
    pub user: String,
    /// The client's address. Empty: the unix socket.
    from: String,
    application: String,
    database: String,
}

impl Group {
    fn of(session: &SessionFacts) -> Group {
        Group {
            user: session.user.clone(),
            from: session.client_addr.clone(),
            application: session.application.clone(),
            database: session.database.clone(),
        }
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let from = if self.from.is_empty() { "the unix socket" } else { &self.from };
        write!(f, "user \"{}\" from {from}", self.user)?;
        if !self.application.is_empty() {
            write!(f, ", application \"{}\"", self.application)?;
        }
        write!(f, ", in database \"{}\"", self.database)
    }
}

/// Counts the client sessions that belong to no pooler, by group. None: a pooler cannot list its sessions,
/// because it is a hook, is unreachable, or has an older agent.
pub fn direct_clients(
    server: &ServerFacts,
    poolers: &[PoolerFacts],
    declared: usize,
) -> Option<BTreeMap<Group, usize>> {
    if poolers.len() < declared || poolers.iter().any(|pooler| !pooler.unknown.is_empty()) {
        return None;
    }
    let pooled: BTreeSet<i32> =
        poolers.iter().flat_map(|pooler| pooler.server_pids.iter().copied()).collect();
    let origins: BTreeSet<(&str, &str)> = server
        .sessions
        .iter()
        .filter(|session| pooled.contains(&session.pid))
        .map(|session| (session.user.as_str(), session.client_addr.as_str()))
        .collect();
    let is_direct = |session: &&SessionFacts| {
        let origin = (session.user.as_str(), session.client_addr.as_str());
        !pooled.contains(&session.pid) && (session.age_ms >= MIN_SESSION_AGE_MS || !origins.contains(&origin))
    };
    let mut groups = BTreeMap::new();
    for session in server.sessions.iter().filter(is_direct) {
        *groups.entry(Group::of(session)).or_default() += 1;
    }
    Some(groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_of_no_pooler_are_direct() {
        let session = |pid, user: &str, from: &str, age_ms| SessionFacts {
            pid,
            user: user.into(),
            client_addr: from.into(),
            age_ms,
            ..SessionFacts::default()
        };
        let sessions = vec![
            session(1, "app", "10.0.0.1", 60_000),
            // Opened by the pooler after it was queried.
            session(2, "app", "10.0.0.1", 10),
            // As old as the pooler's own, from its host, and not its own.
            session(3, "app", "10.0.0.1", 60_000),
            session(4, "bill", "10.0.0.9", 10),
            session(5, "bill", "10.0.0.9", 60_000),
        ];
        let server = ServerFacts { sessions, ..ServerFacts::default() };
        let pooler = PoolerFacts { server_pids: vec![1], ..PoolerFacts::default() };
        let found = direct_clients(&server, std::slice::from_ref(&pooler), 1).unwrap();
        let groups: Vec<(String, usize)> =
            found.into_iter().map(|(group, count)| (group.to_string(), count)).collect();
        assert_eq!(
            groups,
            [
                ("user \"app\" from 10.0.0.1, in database \"\"".to_owned(), 1),
                ("user \"bill\" from 10.0.0.9, in database \"\"".to_owned(), 2)
            ]
        );
        let hook = PoolerFacts { unknown: "a hook".into(), ..pooler.clone() };
        assert_eq!(direct_clients(&server, &[hook], 1), None);
        assert_eq!(direct_clients(&server, &[], 1), None, "an older agent");
        assert_eq!(direct_clients(&server, &[], 0).map(|found| found.values().sum::<usize>()), Some(5));
    }
}
