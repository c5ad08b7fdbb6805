//! Finds the server that an entry reaches, and writes the same text with entries that point to another
//! server. Everything else stays byte for byte.

use std::collections::BTreeSet;

use super::ini::{Entry, Pair, pairs};
use crate::pooler::endpoint::{DEFAULT_PORT, Endpoint};

/// Host and port of a connection string. If a key appears several times, the last value counts.
pub fn reached(value: &str) -> (Option<String>, u32) {
    let pairs = pairs(value).unwrap_or_default();
    let last = |key: &str| pairs.iter().rev().find(|pair| pair.key == key).map(|pair| pair.value.clone());
    (last("host"), last("port").and_then(|port| port.parse().ok()).unwrap_or(DEFAULT_PORT))
}

/// Decides which entries are moved.
#[derive(Debug, Clone, Copy)]
pub struct Rule<'a> {
    /// Entries that reach this primary are moved.
    pub from: &'a Endpoint,
    /// The primary that they reach afterwards.
    pub to: &'a Endpoint,
    /// Names of entries that stay as they are.
    pub excluded: &'a BTreeSet<String>,
    /// See [`Endpoint::is_at`].
    pub own_socket_dir: &'a str,
    /// The member to which the pooler belongs.
    pub home: Option<&'a Endpoint>,
    /// The `auth_user` of entries that lead to another host. Empty: their own.
    pub remote_auth_user: &'a str,
}

impl Rule<'_> {
    /// Whether this entry of the text has to be moved.
    pub fn moves(&self, text: &str, entry: &Entry) -> bool {
        let (host, port) = reached(text.get(entry.value.clone()).unwrap_or_default());
        !self.excluded.contains(&entry.name) && self.from.is_at(host.as_deref(), port, self.own_socket_dir)
    }

    /// The new host of an entry. A member's pooler keeps its way to its own host, so that the same rules admit it.
    fn host(&self, value: &str) -> Option<&str> {
        let Some(socket_dir) = self.home.and(self.to.socket_dir.as_deref()) else {
            return Some(&self.to.host);
        };
        (!self.to.is_itself_at(reached(value).0.as_deref(), self.to.port, self.own_socket_dir))
            .then_some(socket_dir)
    }

    fn remote_option(&self) -> Option<String> {
        (!self.remote_auth_user.is_empty())
            .then(|| format!(" auth_user={}", quoted(self.remote_auth_user, true)))
    }

    /// Gives the entries that would be moved the remote `auth_user`, or their own again. `None`: they have it already.
    pub fn with_auth_user(&self, text: &str, entries: &[Entry], is_remote: bool) -> Option<String> {
        let option = self.remote_option()?;
        let mut changed = text.to_owned();
        for entry in entries.iter().rev().filter(|entry| self.moves(text, entry)) {
            let value = text.get(entry.value.clone())?;
            let own = value.strip_suffix(&option).unwrap_or(value);
            changed.replace_range(entry.value.clone(), &[own, if is_remote { &option } else { "" }].concat());
        }
        (changed != text).then_some(changed)
    }

    /// Returns the text with these entries moved, or `None` if no entry has to be moved.
    pub fn apply(&self, text: &str, entries: &[Entry]) -> Option<String> {
        let remote = self.remote_option();
        let mut moved = String::with_capacity(text.len() + 64);
        let mut copied = 0;
        for entry in entries.iter().filter(|entry| self.moves(text, entry)) {
            moved.push_str(text.get(copied..entry.value.start)?);
            let value = text.get(entry.value.clone())?;
            let value = remote.as_ref().and_then(|option| value.strip_suffix(option)).unwrap_or(value);
            moved.push_str(&repointed(value, self.host(value), self.to.port));
            moved.extend(remote.as_deref().filter(|_| self.to.socket_dir.is_none()));
            copied = entry.value.end;
        }
        (copied > 0).then(|| moved + text.get(copied..).unwrap_or_default())
    }
}

/// Returns a connection string with another host and port. Everything else stays as it was.
fn repointed(value: &str, host: Option<&str>, to: u32) -> String {
    let pairs = pairs(value).unwrap_or_default();
    let mut text = String::new();
    let mut copied = 0;
    let port = to.to_string();
    for Pair { key, place, .. } in &pairs {
        let new = match (key.as_str(), host) {
            ("host", Some(host)) => host,
            ("port", _) => &port,
            _ => continue,
        };
        let was_quoted = value.get(place.clone()).is_some_and(|old| old.starts_with('\''));
        text.push_str(value.get(copied..place.start).unwrap_or_default());
        text.push_str(&quoted(new, was_quoted));
        copied = place.end;
    }
    text.push_str(value.get(copied..).unwrap_or_default());
    let has = |wanted: &str| pairs.iter().any(|pair| pair.key == wanted);
    let missing = [
        ("host", host.unwrap_or_default(), host.is_some() && !has("host")),
        ("port", &port, !has("port") && to != DEFAULT_PORT),
    ];
    for (key, new, _) in missing.into_iter().filter(|(.., missing)| *missing) {
        let space = if text.is_empty() { "" } else { " " };
        text.push_str(&format!("{space}{key}={}", quoted(new, false)));
    }
    text
}

fn quoted(value: &str, always: bool) -> String {
    let needed = value.is_empty() || value.contains(|c: char| c == '\'' || c.is_whitespace());
    if always || needed { format!("'{}'", value.replace('\'', "''")) } else { value.to_owned() }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::ini::{Item, items};
    use super::*;

    fn place(host: &str, port: u32) -> Endpoint {
        Endpoint { host: host.into(), port, ..Endpoint::default() }
    }

    fn entries(text: &str) -> Vec<Entry> {
        let mut open = false;
        let entries = items(text).unwrap().into_iter().filter_map(|item| match item {
            Item::Entry(entry) if open => Some(entry),
            Item::Section(name) => {
                open = name == "databases";
                None
            }
            _ => None,
        });
        entries.collect()
    }

    fn moved(text: &str, from: &Endpoint, to: &Endpoint, excluded: &[&str]) -> Option<String> {
        let excluded = excluded.iter().map(ToString::to_string).collect();
        Rule { from, to, excluded: &excluded, own_socket_dir: "/run/own", home: None, remote_auth_user: "" }
            .apply(text, &entries(text))
    }

    #[test]
    fn remote_auth_user_of_a_pause_leaves_no_trace() {
        let (from, to, excluded) = (&place("10.0.0.1", 5432), &place("10.0.0.2", 5433), &BTreeSet::new());
        let rule = Rule { from, to, excluded, own_socket_dir: "", home: None, remote_auth_user: "r" };
        let text = "[databases]\na = host=10.0.0.1\nb = host=10.0.0.9\n";
        let paused = rule.with_auth_user(text, &entries(text), true).unwrap();
        assert_eq!(paused, text.replace(".1\n", ".1 auth_user='r'\n"));
        assert_eq!(rule.with_auth_user(&paused, &entries(&paused), false).unwrap(), text);
        assert_eq!(rule.apply(&paused, &entries(&paused)), rule.apply(text, &entries(text)));
    }

    #[test]
    fn only_host_and_port_of_the_right_entries_change() {
        let (old, new) = (place("10.0.0.1", 5432), place("10.0.0.2", 5433));
        let text = "# host=10.0.0.1\n[databases]\na = host=10.0.0.1 port=5432\nb=dbname=x  port = '5432' host ='10.0.0.1'\n\
                    c = host=10.0.0.1 user=u\nd = host=10.0.0.1 port=6000\ne = host=10.0.0.9\nf = host=10.0.0.1\n\
                    g = host=10.0.0.9 host=10.0.0.1\n* = host=10.0.0.1\n[pgbouncer]\nx = host=10.0.0.1\n";
        let expected = "# host=10.0.0.1\n[databases]\na = host=10.0.0.2 port=5433\nb=dbname=x  port = '5433' host ='10.0.0.2'\n\
                    c = host=10.0.0.2 user=u port=5433\nd = host=10.0.0.1 port=6000\ne = host=10.0.0.9\nf = host=10.0.0.1\n\
                    g = host=10.0.0.2 host=10.0.0.2 port=5433\n* = host=10.0.0.2 port=5433\n[pgbouncer]\nx = host=10.0.0.1\n";
        assert_eq!(moved(text, &old, &new, &["f"]).unwrap(), expected);
        assert_eq!(moved(expected, &old, &new, &["f"]), None);
    }

    #[test]
    fn entries_over_a_socket_are_those_of_this_host() {
        let here = Endpoint {
            host: "10.0.0.1".into(),
            port: 5432,
            socket_dir: Some("/run/pg".into()),
            ..Endpoint::default()
        };
        let text = "[databases]\na = host=/run/pg\nb =\nc = dbname=c\n";
        let new = place("10.0.0.2", 5432);
        assert_eq!(
            moved(text, &here, &new, &[]).unwrap(),
            "[databases]\na = host=10.0.0.2\nb =\nc = dbname=c\n"
        );
        let own = Endpoint { socket_dir: Some("/run/own".into()), ..here };
        let expected = "[databases]\na = host=/run/pg\nb =host=10.0.0.2\nc = dbname=c host=10.0.0.2\n";
        assert_eq!(moved(text, &own, &new, &[]).unwrap(), expected);
        assert_eq!(moved(text, &place("10.0.0.1", 5432), &new, &[]), None);
    }

    /// Lines as people write them: entries in any order and quoting, comments, settings, sections.
    fn lines() -> impl Strategy<Value = String> {
        let host = prop_oneof!["10\\.0\\.0\\.[1239]", "'10\\.0\\.0\\.[1239]'"];
        let port = prop_oneof!["543[23]", "'543[23]'"];
        let other =
            prop_oneof![Just("dbname=x"), Just("user='a b'"), Just("pool_size=3"), Just("dbname='it''s'")];
        let entry = ("[a-z*]{1,3}", host, port, other, any::<bool>(), "[ \t]{1,2}", "[ \t]{0,2}").prop_map(
            |(name, host, port, other, swap, gap, end)| {
                let (host, port) = (format!("host={host}"), format!("port = {port}"));
                let (first, second) = if swap { (port, host) } else { (host, port) };
                format!("{name} ={gap}{first}{gap}{other}{gap}{second}{end}")
            },
        );
        let other = prop_oneof![
            Just(String::new()),
            Just("; x = host=10.0.0.1 port=5432".to_owned()),
            Just("[pgbouncer]".to_owned()),
            Just("[databases]".to_owned()),
            Just("%include /etc/pgbouncer/more.ini".to_owned()),
        ];
        prop::collection::vec(prop_oneof![3 => entry, 1 => other], 0..12)
            .prop_map(|lines| format!("[databases]\n{}", lines.join("\n")))
    }

    proptest! {
        #[test]
        fn round_trip_is_the_identity_and_nothing_else_changes(text in lines()) {
            let (old, new, third) = (place("10.0.0.1", 5432), place("10.0.0.2", 5433), place("10.0.0.7", 5433));
            // No entry reaches the third primary at first, so moving back gives the same text.
            match moved(&text, &old, &third, &[]) {
                None => {
                    let mut places = entries(&text).into_iter().map(|entry| reached(&text[entry.value]));
                    let left = places.any(|place| place == (Some(old.host.clone()), old.port));
                    prop_assert!(!left);
                }
                Some(there) => {
                    prop_assert_eq!(moved(&there, &third, &old, &[]).unwrap(), text.clone());
                    prop_assert!(moved(&there, &old, &new, &[]).is_none());
                    prop_assert_eq!(there.lines().count(), text.lines().count());
                    for (before, after) in text.lines().zip(there.lines()) {
                        prop_assert!(before == after || before.contains("10.0.0.1") && after.contains("10.0.0.7"));
                    }
                }
            }
        }
    }
}
