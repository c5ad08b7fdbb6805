//! Reads the services of the HAProxy on this host: their addresses and checks from its configuration, and their servers
//! from its runtime API. Both may be accessible only to root.

use std::collections::BTreeSet;
use std::path::PathBuf;

use pgleap_host::balancer::{Route, Runtime};
use pgleap_system::installation::Serves;

use super::read;
use super::service::Process;

/// The checks that only Patroni's leader passes.
const LEADER_PATHS: [&str; 5] = ["/", "/primary", "/master", "/leader", "/read-write"];
/// Those that it never passes.
const STANDBY_PATHS: [&str; 6] = ["/replica", "/sync", "/synchronous", "/async", "/asynchronous", "/quorum"];

/// A section `listen`, or a `backend` with its `frontend`.
#[derive(Debug, Default)]
pub(super) struct Service {
    pub name: String,
    /// `None`: all of the host.
    pub address: Option<String>,
    /// 0: unknown.
    pub port: u32,
    pub serves: Serves,
    /// The ports of its servers.
    pub targets: BTreeSet<u32>,
}

/// The HAProxy of this host.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub services: Vec<Service>,
    /// Absent unless a socket with `level admin` responds.
    pub runtime: Option<Api>,
}

#[derive(Debug)]
pub(super) struct Api {
    pub socket: String,
    /// The user of the process that makes the connections.
    pub uid: Option<u32>,
    pub routes: Vec<Route>,
}

/// Only a process that root has started counts: any user could imitate one, to be sent a password.
pub(super) async fn find() -> Found {
    let mut files = Vec::new();
    for process in Process::named("haproxy").iter().filter(|process| process.uid == 0) {
        for path in
            process.arguments.windows(2).filter(|pair| pair[0] == "-f").map(|pair| PathBuf::from(&pair[1]))
        {
            let inside = BTreeSet::from_iter(
                path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()),
            );
            let inside = inside.into_iter().filter(|file| file.extension().is_some_and(|end| end == "cfg"));
            files.extend(Vec::from_iter(
                inside.chain([path]).filter(|file| file.is_file() && !files.contains(file)),
            ));
        }
    }
    let text = Vec::from_iter(files.iter().flat_map(read)).join("\n");
    let mut found = Found { services: parse(&text), runtime: None };
    for line in text.lines().filter(|_| !found.services.is_empty()) {
        if let ["stats", "socket", socket, ..] = words(line)[..]
            && found.runtime.is_none()
        {
            found.runtime = query(socket.trim_start_matches("unix@"), &found.services).await;
        }
    }
    found
}

async fn query(socket: &str, services: &[Service]) -> Option<Api> {
    let runtime = Runtime(socket);
    runtime.require_admin().await.ok()?;
    let routes = runtime.routes(services.iter().map(|one| one.name.as_str())).await.ok()?;
    let status = read(format!("/proc/{}/status", runtime.pid().await.ok()??)).unwrap_or_default();
    let uid =
        status.lines().find_map(|line| line.strip_prefix("Uid:")?.split_whitespace().next()?.parse().ok());
    Some(Api { socket: socket.to_owned(), uid, routes })
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().take_while(|word| !word.starts_with('#')).collect()
}

fn serves(check: &[&str]) -> Option<Serves> {
    let path = check.iter().map(|word| word.trim_matches(['"', '\''])).find(|word| word.starts_with('/'))?;
    Some(match path.split('?').next()? {
        path if LEADER_PATHS.contains(&path) => Serves::Primary,
        path if STANDBY_PATHS.contains(&path) => Serves::Standbys,
        _ => Serves::Any,
    })
}

fn parse(text: &str) -> Vec<Service> {
    let (mut all, mut backends) = (Vec::<Service>::new(), Vec::new());
    let split = |address: &str| {
        let (host, port) = address.split(',').next()?.rsplit_once(':')?;
        let host =
            Some(host.trim_matches(['[', ']'])).filter(|host| !["", "*", "0.0.0.0", "::"].contains(host));
        Some((host.map(str::to_owned), port.parse().ok()?))
    };
    for line in text.lines() {
        let at = all.len();
        match (&words(line)[..], all.last_mut()) {
            (["listen" | "frontend" | "backend", name, ..], _) => {
                all.push(Service { name: (*name).to_owned(), ..Service::default() })
            }
            (["bind", address, ..], Some(one)) if one.port == 0 => {
                (one.address, one.port) = split(address).unwrap_or_default()
            }
            (["server", _, address, ..], Some(one)) => {
                one.targets.extend(split(address).map(|(_, port)| port))
            }
            (["option", "httpchk", rest @ ..] | ["http-check", "send", rest @ ..], Some(one)) => {
                one.serves = serves(rest).unwrap_or(one.serves);
            }
            (["default_backend", name], Some(_)) => backends.push((*name, at - 1)),
            _ => {}
        }
    }
    for (name, frontend) in backends {
        let place = (all[frontend].address.clone(), all[frontend].port);
        all.iter_mut().filter(|one| one.name == name).for_each(|one| (one.address, one.port) = place.clone());
    }
    all.retain(|one| !one.targets.is_empty());
    all
}

#[cfg(test)]
mod tests {
    #[test]
    fn both_kinds_of_section_have_their_address_and_role() {
        let text = "listen stats\n bind :7000\nlisten a\n bind *:5433\n http-check send meth OPTIONS uri /read-only\n server x h:6432 check\n\
            frontend f\n bind [fd00::1]:5001,:5002\n default_backend b\nbackend b\n option httpchk GET /replica?lag=1MB # not /primary\n server x h:5432\n\
            backend c\n option httpchk\n server x h:5432";
        let found = super::parse(text).into_iter().map(|one| {
            format!("{} {:?} {} {:?} {:?}", one.name, one.address, one.port, one.serves, one.targets)
        });
        assert_eq!(
            Vec::from_iter(found),
            ["a None 5433 Any {6432}", "b Some(\"fd00::1\") 5001 Standbys {5432}", "c None 0 Primary {5432}"]
        );
    }
}
