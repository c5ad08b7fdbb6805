//! Makes a copied server listen on its own host. Patroni and many administrators put the host's address into
//! `listen_addresses`, and on another host a server that can bind none of its addresses does not start.

use std::net::IpAddr;
use std::path::Path;

use pgleap_proto::node::Node;
use pgleap_system::addresses::own_addresses;
use pgleap_system::error::{Result, WithContext};

use super::{auto_conf, paths, settings};

const SETTING: &str = "listen_addresses";

/// Corrects the setting of a stopped copy. Returns a log message if that was necessary.
pub async fn correct(node: &Node) -> Result<Option<String>> {
    // Without it a server listens on localhost only.
    if node.config_file.is_empty() && !paths::mentions(Path::new(&node.data_dir), SETTING)? {
        return Ok(None);
    }
    let configured = settings::configured(node, SETTING).await?;
    let mut entries = Vec::new();
    for entry in configured.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        entries.push((entry, resolve(entry).await));
    }
    let Some(new) = corrected(&entries, &resolve(&node.address).await, &own_addresses()) else {
        return Ok(None);
    };
    auto_conf::edit(Path::new(&node.data_dir), &[(SETTING, Some(&new))])
        .with_context(|| format!("could not set {SETTING}"))?;
    Ok(Some(format!("changed {SETTING} from {configured} to {new} because it named another host")))
}

/// All addresses of a name.
async fn resolve(name: &str) -> Vec<IpAddr> {
    let found = tokio::net::lookup_host((name.trim_matches(['[', ']']), 0)).await;
    found.map(|addresses| addresses.map(|address| address.ip()).collect()).unwrap_or_default()
}

/// The list with the node's own addresses in place of other hosts'. `None`: it can stay. If the node's name
/// resolves elsewhere, as behind a proxy, or only to loopback, as in many `/etc/hosts` files, it becomes `*`.
fn corrected(entries: &[(&str, Vec<IpAddr>)], node: &[IpAddr], own: &[IpAddr]) -> Option<String> {
    let can_bind =
        |address: &IpAddr| address.is_unspecified() || address.is_loopback() || own.contains(address);
    let usable =
        entries.iter().filter(|(_, addresses)| addresses.is_empty() || addresses.iter().any(can_bind));
    let mut kept = Vec::from_iter(usable.map(|(entry, _)| *entry));
    if kept.len() == entries.len() {
        return None;
    }
    let reached = node.iter().filter(|address| own.contains(address) && !address.is_loopback());
    let reached: Vec<String> = reached.map(ToString::to_string).collect();
    if reached.is_empty() {
        return Some("*".to_owned());
    }
    for address in &reached {
        if !kept.contains(&address.as_str()) {
            kept.push(address);
        }
    }
    Some(kept.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    const OWN: [&str; 3] = ["127.0.0.1", "10.0.0.3", "fd00::3"];

    fn named(configured: &str, node: &[&str]) -> Option<String> {
        let node: Vec<IpAddr> = node.iter().map(|address| ip(address)).collect();
        let resolve = |entry| match entry {
            "localhost" => vec![ip("127.0.0.1")],
            "db1" => vec![ip("10.0.0.1")],
            "db3" => vec![ip("10.0.0.3"), ip("192.0.2.9")],
            _ => Vec::from_iter(str::parse(entry).ok()),
        };
        let entries =
            Vec::from_iter(configured.split(',').map(|entry| (entry.trim(), resolve(entry.trim()))));
        corrected(&entries, &node, &OWN.map(ip))
    }

    fn on_db3(configured: &str) -> Option<String> {
        named(configured, &["10.0.0.3"])
    }

    #[test]
    fn address_of_other_host_is_replaced() {
        assert_eq!(on_db3("10.0.0.1").as_deref(), Some("10.0.0.3"));
        assert_eq!(on_db3("localhost,db1").as_deref(), Some("localhost,10.0.0.3"));
        assert_eq!(on_db3("localhost, 10.0.0.1,fd00::1").as_deref(), Some("localhost,10.0.0.3"));
        assert_eq!(named("10.0.0.1", &["fd00::3", "10.0.0.3"]).as_deref(), Some("fd00::3,10.0.0.3"));
    }

    #[test]
    fn name_without_own_public_address_becomes_all_addresses() {
        for node in [&["127.0.0.1"][..], &["127.0.1.1"], &["192.0.2.9"], &[]] {
            assert_eq!(named("10.0.0.1", node).as_deref(), Some("*"), "{node:?}");
        }
    }

    #[test]
    fn addresses_of_every_host_stay() {
        for configured in ["*", "0.0.0.0", "::", "localhost", "127.0.0.1", "", "10.0.0.3", "db3", "unknown"] {
            assert_eq!(on_db3(configured), None, "{configured}");
        }
    }
}
