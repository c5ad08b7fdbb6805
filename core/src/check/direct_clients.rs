//! Clients that connect to the primary without a declared pooler. A switchover does not redirect them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use pgleap_proto::agent::{InspectReply, ProxyFacts, ServerFacts, SessionFacts};

/// The value of `--accept` for such clients.
pub const DIRECT_CLIENTS: &str = "direct-clients";

/// The beginning of the values that name some of them: `direct-clients:ROLE` or `direct-clients:ROLE:APPLICATION`.
pub const DIRECT_CLIENT_PREFIX: &str = "direct-clients:";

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

/// A name that needs no quoting in a shell, and has no separator.
fn word(name: &str) -> String {
    if name.is_empty() {
        "-".to_owned()
    } else {
        name.replace(|c: char| !c.is_alphanumeric() && c != '_', "-")
    }
}

impl Group {
    /// The value of `--accept` for this role and application.
    pub fn accept(&self) -> String {
        format!("{DIRECT_CLIENT_PREFIX}{}:{}", word(&self.user), word(&self.application))
    }

    /// Whether one of these values of `--accept` names the group, as printed or with the original names.
    pub fn is_named(&self, accepted: &[String]) -> bool {
        let matches = |given: &str, name: &str| given == name || given == word(name);
        let mut names = accepted.iter().filter_map(|value| value.strip_prefix(DIRECT_CLIENT_PREFIX));
        names.any(|name| match name.split_once(':') {
            Some((role, application)) => matches(role, &self.user) && matches(application, &self.application),
            None => matches(name, &self.user),
        })
    }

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

/// The client's end of the connection. `None` on the Unix socket.
fn origin(session: &SessionFacts) -> Option<SocketAddr> {
    let address: IpAddr = session.client_addr.split('/').next()?.parse().ok()?;
    Some(SocketAddr::new(address.to_canonical(), session.client_port.try_into().unwrap_or(0)))
}

/// Whether the agent on the session's host moves it: as HAProxy's, or as that of an exporter.
fn is_followed(session: &SessionFacts, proxy: &ProxyFacts) -> bool {
    let Some(own) = origin(session) else { return proxy.monitor_roles.contains(&session.user) };
    proxy.addresses.contains(&own.ip().to_string())
        && (proxy.monitor_roles.contains(&session.user)
            || proxy.follows
                && (session.age_ms < MIN_SESSION_AGE_MS || proxy.connections.contains(&own.to_string())))
}

/// Counts the client sessions that belong to no pooler, hook, HAProxy or logical consumer, by group. None: a pooler cannot
/// list its sessions, or is unreachable.
pub fn direct_clients<'r>(
    server: &ServerFacts,
    replies: impl Iterator<Item = &'r InspectReply> + Clone,
    declared: usize,
) -> Option<BTreeMap<Group, usize>> {
    let poolers = Vec::from_iter(replies.clone().flat_map(|reply| &reply.poolers));
    if poolers.len() < declared || poolers.iter().any(|pooler| !pooler.unknown.is_empty()) {
        return None;
    }
    let connections = BTreeSet::from_iter(poolers.iter().flat_map(|pooler| &pooler.connections));
    let connected = server
        .sessions
        .iter()
        .filter(|session| origin(session).is_some_and(|end| connections.contains(&end.to_string())));
    let listed = poolers.iter().flat_map(|pooler| pooler.server_pids.iter().copied());
    let pooled: BTreeSet<i32> = listed.chain(connected.map(|session| session.pid)).collect();
    let origins: BTreeSet<(&str, &str)> = server
        .sessions
        .iter()
        .filter(|session| pooled.contains(&session.pid))
        .map(|session| (session.user.as_str(), session.client_addr.as_str()))
        .collect();
    let consumers = server.neighbors.iter().flat_map(|found| &found.consumers);
    let of_consumers = BTreeSet::from_iter(consumers.flat_map(|consumer| &consumer.sessions));
    let is_direct = |session: &&SessionFacts| {
        let origin = (session.user.as_str(), session.client_addr.as_str());
        !pooled.contains(&session.pid)
            && !of_consumers.contains(&session.pid)
            && !poolers.iter().any(|pooler| pooler.roles.contains(&session.user))
            && !replies
                .clone()
                .filter_map(|reply| reply.proxy.as_ref())
                .any(|proxy| is_followed(session, proxy))
            && (session.age_ms >= MIN_SESSION_AGE_MS || !origins.contains(&origin))
    };
    let mut groups = BTreeMap::new();
    for session in server.sessions.iter().filter(is_direct) {
        *groups.entry(Group::of(session)).or_default() += 1;
    }
    Some(groups)
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::PoolerFacts;

    use super::*;

    fn direct_clients(
        server: &ServerFacts,
        poolers: &[PoolerFacts],
        declared: usize,
    ) -> Option<BTreeMap<Group, usize>> {
        super::direct_clients(
            server,
            [InspectReply { poolers: poolers.to_vec(), ..Default::default() }].iter(),
            declared,
        )
    }

    #[test]
    fn only_haproxys_own_connections_and_a_hooks_own_roles_follow() {
        let sessions = [
            ("etl", "10.0.0.1/32", 7),
            ("cron", "10.0.0.1/32", 8),
            ("far", "10.0.0.2/32", 7),
            ("watch", "", 0),
            ("app", "10.0.0.2/32", 9),
        ];
        let sessions = sessions.map(|(user, from, client_port)| SessionFacts {
            user: user.into(),
            client_addr: from.into(),
            client_port,
            age_ms: 60_000,
            ..SessionFacts::default()
        });
        let proxy = ProxyFacts {
            addresses: vec!["10.0.0.1".into()],
            follows: true,
            connections: vec!["10.0.0.1:7".into()],
            monitor_roles: vec!["watch".into()],
        };
        let hook = PoolerFacts { roles: vec!["app".into()], ..PoolerFacts::default() };
        let reply = InspectReply { proxy: Some(proxy), poolers: vec![hook], ..InspectReply::default() };
        let server = ServerFacts { sessions: sessions.into(), ..ServerFacts::default() };
        let found = super::direct_clients(&server, [reply].iter(), 1).unwrap();
        assert_eq!(Vec::from_iter(found.keys().map(|group| group.user.as_str())), ["cron", "far"]);
    }

    #[test]
    fn pooler_without_a_list_of_processes_hides_no_client() {
        let session = |pid, user: &str| SessionFacts {
            pid,
            user: user.into(),
            client_addr: "10.0.0.1".into(),
            client_port: pid.try_into().unwrap(),
            age_ms: 60_000,
            ..SessionFacts::default()
        };
        let server =
            ServerFacts { sessions: vec![session(7, "app"), session(8, "cron")], ..ServerFacts::default() };
        let pooler = PoolerFacts { connections: vec!["10.0.0.1:7".into()], ..PoolerFacts::default() };
        let found = direct_clients(&server, &[pooler], 1).unwrap();
        assert_eq!(Vec::from_iter(found.keys().map(|group| group.user.as_str())), ["cron"]);
    }

    #[test]
    fn value_names_a_role_or_one_of_its_applications() {
        let group = |application: &str| {
            Group::of(&SessionFacts {
                user: "bi.eu".into(),
                application: application.into(),
                ..SessionFacts::default()
            })
        };
        let groups = [group("Report 1.0: a,b"), group("psql"), group("")];
        let named = |value: &str| groups.each_ref().map(|group| group.is_named(&[value.to_owned()]));
        assert_eq!(groups[0].accept(), "direct-clients:bi-eu:Report-1-0--a-b");
        for (at, group) in groups.iter().enumerate() {
            assert_eq!(named(&group.accept()), [0, 1, 2].map(|other| other == at));
        }
        assert_eq!(named("direct-clients:bi.eu"), [true; 3]);
        for value in [
            "direct-clients:",
            "direct-clients:bi",
            "direct-clients:psql",
            "direct-clients:app:psql",
            "bi.eu",
        ] {
            assert_eq!(named(value), [false; 3], "{value}");
        }
    }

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
        let silent = PoolerFacts { unknown: "timeout".into(), ..pooler.clone() };
        assert_eq!(direct_clients(&server, &[silent], 1), None);
        assert_eq!(direct_clients(&server, &[], 1), None, "an unreachable pooler");
        assert_eq!(direct_clients(&server, &[], 0).map(|found| found.values().sum::<usize>()), Some(5));
    }
}
