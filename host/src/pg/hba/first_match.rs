//! Finds the line that decides about a login, as hba.c does (`check_hba`).

use std::net::IpAddr;

use pgleap_proto::SOCKET;
use pgleap_proto::agent::Arrival;

use super::ranges::{covers, range, word};
use super::tokens::{self, Token};
use super::{is_group, is_regex, parts};

/// Whether a part of a line matches. The order is that of `min` for "and", and of `max` for "or".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Matches {
    No,
    /// It depends on a name server, a regular expression, the server's networks, or an unknown address.
    Perhaps,
    Yes,
}

impl From<bool> for Matches {
    fn from(matches: bool) -> Matches {
        if matches { Matches::Yes } else { Matches::No }
    }
}

/// The method by which [expanded](super::expanded) rules authenticate a login; `reject` also if no line matches. `None`: that
/// is not certain.
pub fn method(rules: &str, major: u32, arrival: &Arrival, tls: bool) -> Option<String> {
    let mut possible = Vec::new();
    let mut last = "reject".to_owned();
    for line in tokens::lines(rules, major) {
        let (kind, databases, users) = parts(&line).ok()?;
        let (address, behind) = match kind {
            "local" => (Matches::from(arrival.address == SOCKET), line.rest.as_str()),
            _ => address(&line.rest, arrival)?,
        };
        let encrypted = match kind {
            "hostssl" => tls,
            "hostnossl" => !tls,
            // No pooler encrypts by GSSAPI.
            "hostgssenc" => false,
            _ => true,
        };
        let database = databases.iter().map(|name| database(name, arrival, major)).max()?;
        let user = users.iter().map(|name| user(name, arrival, major)).max()?;
        let method = behind.split([' ', '\t', '#']).next()?.trim_matches('"').to_owned();
        match address.min(encrypted.into()).min(database).min(user) {
            Matches::No => {}
            Matches::Perhaps => possible.push(method),
            Matches::Yes => {
                last = method;
                break;
            }
        }
    }
    possible.iter().all(|method| *method == last).then_some(last)
}

/// Whether the address of a `host` line matches, and the text behind it.
fn address<'r>(rest: &'r str, arrival: &Arrival) -> Option<(Matches, &'r str)> {
    let (matches, behind) = match (range(rest), arrival.address.parse::<IpAddr>()) {
        (Some((net, bits, behind)), Ok(address)) => (covers(net, bits, address).into(), behind),
        (Some((.., behind)), Err(_)) => (Matches::Perhaps, behind),
        (None, known) => match word(rest)? {
            ("all", behind) => (Matches::Yes, behind),
            ("samehost" | "samenet", behind) if arrival.same_host => (Matches::Yes, behind),
            ("samehost", behind) if known.is_ok() => (Matches::No, behind),
            (_, behind) => (Matches::Perhaps, behind),
        },
    };
    Some((matches.min((arrival.address != SOCKET).into()), behind))
}

fn database(name: &Token, arrival: &Arrival, major: u32) -> Matches {
    let Arrival { user, database, groups, .. } = arrival;
    match name.text.as_str() {
        _ if is_regex(name, major) => Matches::Perhaps,
        text if name.quoted => (text == database).into(),
        "all" => Matches::Yes,
        "replication" => Matches::No,
        "sameuser" => (user == database).into(),
        "samerole" | "samegroup" => (user == database || groups.contains(database)).into(),
        text => (text == database).into(),
    }
}

fn user(name: &Token, arrival: &Arrival, major: u32) -> Matches {
    match name.text.strip_prefix('+').filter(|_| is_group(name)) {
        Some(group) => (arrival.user == group || arrival.groups.iter().any(|own| own == group)).into(),
        None if is_regex(name, major) => Matches::Perhaps,
        None => (name.is_keyword("all") || name.text == arrival.user).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(rules: &str, address: &str, tls: bool) -> String {
        let arrival = Arrival {
            user: "app".into(),
            database: "shop".into(),
            address: address.into(),
            same_host: address == "127.0.0.1",
            groups: vec!["writers".into()],
        };
        method(rules, 16, &arrival, tls).unwrap_or_else(|| "unknown".to_owned())
    }

    #[test]
    fn the_first_line_that_matches_decides() {
        let rules = "local all all peer\nhost replication all all trust\nhost all all samehost trust\n\
                     hostnossl all all 10.0.1.0 255.255.255.0 reject\nhost \"all\",other app all trust\n\
                     hostssl shop +writers 10.0.0.0/16 scram-sha-256#x\nhost samerole all all trust\n\
                     hostgssenc all all all gss\nhost all bill,app 10.0.0.0/8 \"md5\" x=y\n";
        for (address, tls, expected) in [
            (SOCKET, false, "peer"),
            ("127.0.0.1", false, "trust"),
            ("10.0.1.5", false, "reject"),
            ("10.0.1.5", true, "scram-sha-256"),
            ("10.0.2.5", false, "md5"),
            ("10.1.0.1", true, "md5"),
            ("192.168.0.1", true, "reject"),
            ("::2", true, "reject"),
        ] {
            assert_eq!(of(rules, address, tls), expected, "{address} {tls}");
        }
    }

    #[test]
    fn possible_match_counts_only_if_it_changes_the_result() {
        for perhaps in
            ["host all all .example.com", "host all all samenet", "host /^s all all", "host all /^a all"]
        {
            assert_eq!(of(&format!("{perhaps} md5"), "10.0.0.1", false), "unknown");
            assert_eq!(of(&format!("{perhaps} md5\nhost all all all md5"), "10.0.0.1", false), "md5");
            assert_eq!(of(&format!("{perhaps} md5"), SOCKET, false), "reject");
        }
        assert_eq!(of("host all app 10.0.0.0/8 md5", "", false), "unknown");
        assert_eq!(of("hostssl all app 10.0.0.0/8 md5\nhost all bill all md5", "", false), "reject");
        assert_eq!(of("nonsense\nhost all all all md5", "10.0.0.1", false), "unknown");
    }
}
