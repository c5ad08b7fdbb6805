//! Changes the ports of HAProxy's servers through its runtime API. A reload or restart undoes that, so each round compares
//! them again. The configuration is never written.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_proto::agent::ProxyFacts;
use pgleap_proto::side::Side;
use pgleap_system::addresses::own_addresses;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::installation::{Backend, Haproxy, Installation, Member, Server, Serves};
use pgleap_system::sockets;
use tokio::time::Instant;

use super::Latest;
use super::services::{Ports, Situation};
use crate::balancer::{Route, Runtime};
use crate::task::Task;

/// The time between two comparisons while the configuration is right as it is.
const IDLE_PERIOD: Duration = Duration::from_secs(5);
/// For this long after a change, Patroni's replies overrule HAProxy's checks, which take seconds to rise.
const SETTLING_TIME: Duration = Duration::from_secs(10);

/// One command of the runtime API for a server.
#[derive(Debug, Clone, Copy)]
enum Change {
    Port(u16),
    CheckPort(u16),
    Disconnect,
    Up,
    Down,
}

impl Change {
    fn command(self, backend: &Backend, server: &Server) -> String {
        let name = format!("{}/{}", backend.name, server.name);
        match self {
            Change::Port(port) => format!("set server {name} addr {} port {port}", server.address),
            Change::CheckPort(port) => format!("set server {name} check-port {port}"),
            Change::Disconnect => format!("shutdown sessions server {name}"),
            Change::Up => format!("set server {name} health up"),
            Change::Down => format!("set server {name} health down"),
        }
    }
}

fn with_members<'a>(
    backend: &'a Backend,
    all: &'a [Member],
) -> impl Iterator<Item = (&'a Server, &'a Member)> {
    backend
        .servers
        .iter()
        .filter_map(|server| Some((server, all.iter().find(|one| one.host == server.host)?)))
}

/// Every command that the agent may send.
pub(super) fn commands(installation: &Installation) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for backend in installation.haproxy.iter().flat_map(|haproxy| &haproxy.backends) {
        all.insert(Runtime::routes_command(&backend.name));
        for (server, Member { old, new, .. }) in with_members(backend, &installation.members) {
            let checks = [Change::CheckPort(old.rest_port), Change::CheckPort(new.rest_port)];
            let direct = [
                Change::Port(old.port),
                Change::Port(new.port),
                Change::Disconnect,
                Change::Up,
                Change::Down,
            ];
            let changes = checks.into_iter().chain(direct.into_iter().filter(|_| backend.is_direct));
            all.extend(changes.map(|change| change.command(backend, server)));
        }
    }
    all
}

async fn routes(haproxy: &Haproxy) -> Result<Vec<Route>> {
    Runtime(&haproxy.relay).routes(haproxy.backends.iter().map(|backend| backend.name.as_str())).await
}

fn route_of<'r>(routes: &'r [Route], backend: &Backend, server: &Server) -> Result<&'r Route> {
    let is_own = |route: &&Route| route.backend == backend.name && route.server == server.name;
    routes.iter().find(is_own).filter(|route| route.address.ip() == server.address).ok_or_else(|| {
        let message = format!("HAProxy has no server {}/{} at {}", backend.name, server.name, server.address);
        StepError::new(Code::BalancerUnusable, message)
            .with_hint("Restore its configuration, and suspend configuration management until the finish.")
    })
}

/// The task.
pub(super) struct Follower {
    config: Arc<AgentConfig>,
    haproxy: Haproxy,
    latest: Latest,
    /// When the servers were last found as configured, with the old cluster accepting writes.
    idle_since: Option<Instant>,
    changed_at: Option<Instant>,
}

impl Follower {
    pub fn new(config: Arc<AgentConfig>, haproxy: Haproxy, latest: Latest) -> Follower {
        Follower { config, haproxy, latest, idle_since: None, changed_at: None }
    }
}

#[async_trait]
impl Task for Follower {
    async fn round(&mut self) -> Result<()> {
        let (writer, members) = (super::writer(&self.config)?, &self.config.installation.members);
        let is_settling = self.changed_at.is_some_and(|at| at.elapsed() < SETTLING_TIME);
        let idle_since =
            self.idle_since.take().filter(|at| writer == Side::Old && at.elapsed() < IDLE_PERIOD);
        let Some(seen) = (self.latest)().filter(|_| idle_since.is_none()) else {
            self.idle_since = idle_since;
            return Ok(());
        };
        let (routes, situation) = (routes(&self.haproxy).await?, Situation::new(writer, members, &seen));
        let (mut lines, mut result) = (Vec::new(), Ok(()));
        for backend in &self.haproxy.backends {
            let mut commands = Vec::new();
            let found = Vec::from_iter(with_members(backend, members).filter_map(|(server, member)| {
                let route = route_of(&routes, backend, server).map_err(|error| result = Err(error)).ok()?;
                Some((server, member, route))
            }));
            let is_stranded = !found
                .iter()
                .any(|(_, member, route)| route.passes && route.check_port == member.old.rest_port);
            for (server, member, route) in found {
                let leads = seen.get(&member.host).is_some_and(|host| host.leads(situation.writer));
                let is_for_writers = backend.is_direct && backend.serves == Serves::Primary;
                let wanted = situation.ports(backend, member, is_stranded);
                let changes = changes(route, wanted, is_for_writers.then_some(leads), is_settling);
                if changes.iter().any(|change| matches!(change, Change::Port(_))) {
                    self.changed_at = Some(Instant::now());
                }
                commands.extend(changes.into_iter().map(|change| change.command(backend, server)));
            }
            // One line, so that no client connects between a change of port and the disconnection.
            lines.extend((!commands.is_empty()).then(|| commands.join("; ")));
        }
        if lines.is_empty() {
            self.idle_since = (writer == Side::Old && !is_settling && result.is_ok()).then(Instant::now);
            return result;
        }
        let mut response = String::new();
        for line in lines {
            response = Runtime(&self.haproxy.relay).run(&line).await?;
            tracing::info!(commands = line, response = response.trim(), "changed the servers of HAProxy");
        }
        let after = self::routes(&self.haproxy).await?;
        let ports = |routes: &[Route]| {
            Vec::from_iter(routes.iter().map(|one| (one.address, one.check_port, one.is_up)))
        };
        if ports(&after) == ports(&routes) {
            let message = format!("HAProxy has not changed its servers: {}", response.trim());
            return Err(StepError::new(Code::BalancerUnusable, message));
        }
        result
    }
}

/// `leads` is set in a backend for direct writers.
fn changes(route: &Route, wanted: Ports, leads: Option<bool>, is_settling: bool) -> Vec<Change> {
    let port = wanted.server.filter(|port| *port != route.address.port());
    let mut all = Vec::from_iter(port.into_iter().flat_map(|port| [Change::Disconnect, Change::Port(port)]));
    all.extend((wanted.check != route.check_port).then_some(Change::CheckPort(wanted.check)));
    all.extend(match leads {
        Some(true) if !route.is_up && route.is_in_service && (port.is_some() || is_settling) => {
            Some(Change::Up)
        }
        Some(false) if route.is_up && port.is_some() => Some(Change::Down),
        _ => None,
    });
    all
}

/// The backends that have no running server, or a port other than the configured one.
pub async fn unserved(installation: &Installation) -> Result<Vec<String>> {
    let Some(haproxy) = &installation.haproxy else { return Ok(Vec::new()) };
    let (routes, mut found) = (routes(haproxy).await?, Vec::new());
    let has_standbys = installation.members.len() > 1;
    for backend in haproxy.backends.iter().filter(|one| has_standbys || one.serves != Serves::Standbys) {
        let serves = |(server, member): (&Server, &Member)| {
            route_of(&routes, backend, server).is_ok_and(|route| {
                route.passes
                    && route.check_port == member.old.rest_port
                    && (!backend.is_direct || route.address.port() == member.old.port)
            })
        };
        found.extend(
            (!with_members(backend, &installation.members).any(serves)).then(|| backend.name.clone()),
        );
    }
    Ok(found)
}

/// The clients on this host that follow a switchover. HAProxy's do only if the agent reaches it.
pub async fn facts(installation: &Installation) -> Option<ProxyFacts> {
    installation.members.first()?;
    let mut facts = ProxyFacts {
        addresses: own_addresses().iter().map(IpAddr::to_string).collect(),
        monitor_roles: installation.monitor_roles.clone(),
        ..ProxyFacts::default()
    };
    if let Some(haproxy @ Haproxy { uid: Some(uid), .. }) = &installation.haproxy
        && haproxy.backends.iter().any(|backend| backend.is_direct)
        && (installation.preview.is_some() || routes(haproxy).await.is_ok())
    {
        let is_server = |to: &SocketAddr| {
            installation.members.iter().any(|one| [one.old.port, one.new.port].contains(&to.port()))
        };
        let own = sockets::tcp().into_iter().filter(|one| one.uid == *uid && is_server(&one.remote));
        (facts.follows, facts.connections) = (true, own.map(|one| one.local.to_string()).collect());
    }
    Some(facts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_are_overruled_only_around_a_change() {
        let route = |is_up| Route {
            backend: "b".into(),
            server: "s".into(),
            address: ([10, 0, 0, 1], 5432).into(),
            check_port: 8008,
            is_up,
            is_in_service: true,
            passes: is_up,
        };
        let of = |is_up, port, leads, is_settling| {
            format!(
                "{:?}",
                changes(&route(is_up), Ports { server: Some(port), check: 8008 }, leads, is_settling)
            )
        };
        assert_eq!(of(false, 5433, Some(true), false), "[Disconnect, Port(5433), Up]");
        assert_eq!(of(true, 5433, Some(false), false), "[Disconnect, Port(5433), Down]");
        assert_eq!(of(true, 5433, None, false), "[Disconnect, Port(5433)]");
        assert_eq!(of(false, 5432, Some(true), true), "[Up]");
        assert_eq!([of(false, 5432, Some(true), false), of(true, 5432, Some(false), true)], ["[]", "[]"]);
    }
}
