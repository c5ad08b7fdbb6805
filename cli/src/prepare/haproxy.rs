//! Reads the services of the HAProxy processes on this host from their configuration.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::read;
use super::service::Process;

/// The checks that only Patroni's leader passes.
const LEADER_PATHS: [&str; 4] = ["/primary", "/master", "/leader", "/read-write"];

/// A section `listen`, or a `backend` with its `frontend`.
#[derive(Debug, Default)]
pub(super) struct Service {
    pub name: String,
    /// `None`: all of the host.
    pub address: Option<String>,
    /// 0: unknown.
    pub port: u32,
    pub writes: bool,
    /// The ports of its servers.
    pub targets: BTreeSet<u32>,
}

/// Only a process that root has started counts: any user could imitate one, to be sent a password.
pub(super) fn services() -> Vec<Service> {
    let mut files = BTreeSet::new();
    for process in Process::named("haproxy").iter().filter(|process| process.uid == 0) {
        for path in
            process.arguments.windows(2).filter(|pair| pair[0] == "-f").map(|pair| PathBuf::from(&pair[1]))
        {
            files.extend(
                path.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).chain([path]),
            );
        }
    }
    files.retain(|file| file.extension().is_some_and(|end| end == "cfg") && file.is_file());
    parse(&Vec::from_iter(files.iter().flat_map(read)).join("\n"))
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
        let (words, at) =
            (Vec::from_iter(line.split_whitespace().take_while(|word| !word.starts_with('#'))), all.len());
        match (&words[..], all.last_mut()) {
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
                one.writes |= rest.iter().any(|word| LEADER_PATHS.contains(word));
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
        let text = "listen stats\n bind :7000\nlisten a\n bind *:5433\n http-check send meth OPTIONS uri /primary\n server x h:6432 check\n\
            frontend f\n bind [fd00::1]:5001,:5002\n default_backend b\nbackend b\n option httpchk GET /replica # not /primary\n server x h:5432";
        let found = super::parse(text).into_iter().map(|one| {
            format!("{} {:?} {} {} {:?}", one.name, one.address, one.port, one.writes, one.targets)
        });
        assert_eq!(
            Vec::from_iter(found),
            ["a None 5433 true {6432}", "b Some(\"fd00::1\") 5001 false {5432}"]
        );
    }
}
