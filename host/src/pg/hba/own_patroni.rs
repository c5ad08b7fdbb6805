//! Computes the lines that let a server's own Patroni in over TCP: for its roles, and only from the addresses
//! of the server's host.

use std::net::IpAddr;

use super::ranges::{covers, range, width, word};

/// The roles and addresses by which the Patroni on a server's host connects to the server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnPatroni {
    /// Patroni's superusers; empty if no Patroni runs the server.
    pub users: Vec<String>,
    /// Those of `users` that certainly come over TCP. A line has to let them in.
    pub over_tcp: Vec<String>,
    /// All addresses of the host.
    pub addresses: Vec<IpAddr>,
}

/// Narrows the part of a `host` line after the users (address, method, options) to these addresses. Returns
/// one text for each line that replaces it; none if the line matches none of the addresses.
///
/// An address range without bounds becomes `samehost`, which also works for a clone on another host. Host
/// names other than `localhost` are not resolved, since they do not matter for this host.
pub(super) fn from_own_host(rest: &str, own: &[IpAddr]) -> Vec<String> {
    let Some((address, behind)) = word(rest) else { return Vec::new() };
    let plain = address.trim_matches('"');
    if address == plain && matches!(plain, "all" | "samehost" | "samenet") {
        return vec![format!("samehost {behind}")];
    }
    if plain == "localhost" {
        return vec![rest.to_owned()];
    }
    match range(rest) {
        Some((_, 0, behind)) => vec![format!("samehost {behind}")],
        Some((net, bits, behind)) => own
            .iter()
            .filter(|address| covers(net, bits, **address))
            .map(|address| format!("{address}/{} {behind}", width(*address)))
            .collect(),
        None => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_hosts_own_addresses_are_left_of_a_range() {
        let own: Vec<IpAddr> =
            ["127.0.0.1", "::1", "10.0.0.3"].iter().map(|address| address.parse().unwrap()).collect();
        let left = |rest: &str| from_own_host(rest, &own).join("; ");
        assert_eq!(left("127.0.0.1/32 trust"), "127.0.0.1/32 trust");
        assert_eq!(left("10.0.0.0/8   md5 # x"), "10.0.0.3/32 md5 # x");
        assert_eq!(left("10.0.0.0 255.0.0.0 reject"), "10.0.0.3/32 reject");
        assert_eq!(left("10.0.0.4/32 md5"), "", "another host");
        assert_eq!(left("::1/128 scram-sha-256"), "::1/128 scram-sha-256");
        assert_eq!(left("0.0.0.0/0 md5"), "samehost md5");
        assert_eq!(left("0.0.0.0 0.0.0.0 md5"), "samehost md5");
        assert_eq!(left("::/0 md5"), "samehost md5");
        assert_eq!(left("all scram-sha-256 x=y"), "samehost scram-sha-256 x=y");
        assert_eq!(left("samenet md5"), "samehost md5");
        assert_eq!(left("localhost md5"), "localhost md5");
        assert_eq!(left("db3.example.com md5"), "");
        assert_eq!(left("\"all\" md5"), "", "the name of a host");
        assert_eq!(left("broken"), "");
    }
}
