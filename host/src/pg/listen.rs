//! Makes a copied server listen on its own host. Patroni and many administrators put the host's address into
//! `listen_addresses`, and on another host a server that can bind none of its addresses does not start.

use std::net::IpAddr;
use std::path::Path;

use pgleap_proto::node::Node;
use pgleap_system::addresses::own_addresses;
use pgleap_system::error::{Result, StepError, WithContext};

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
    let mut reached = resolve(&node.address).await;
    // Many /etc/hosts files give a host's name a loopback address, which is not where others reach it.
    let is_literal = node.address.parse::<IpAddr>().is_ok() || node.address == "localhost";
    reached.retain(|address| is_literal || !address.is_loopback());
    let new = match correction(&entries, &reached, &own_addresses()) {
        Correction::None => return Ok(None),
        Correction::To(new) => new,
        Correction::Unknown => return Err(unknown_address(node, &configured)),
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

fn unknown_address(node: &Node, configured: &str) -> StepError {
    StepError::unspecified(format!("cannot determine the address on which node {} should listen", node.name))
        .with_detail(format!(
            "{SETTING} = '{configured}' names another host, and \"{}\" is no network address of this one.",
            node.address
        ))
        .with_hint(format!(
            "Cancel the operation. Then give the node an IP address of its host in the fleet file, or set {SETTING} \
             on the old cluster to a value that suits every host."
        ))
}

#[derive(Debug, PartialEq, Eq)]
enum Correction {
    None,
    /// The list with the node's own addresses in place of other hosts'.
    To(String),
    /// The node's address is not on its host, as behind a proxy. Any guess might open a further network.
    Unknown,
}

fn correction(entries: &[(&str, Vec<IpAddr>)], node: &[IpAddr], own: &[IpAddr]) -> Correction {
    let can_bind =
        |address: &IpAddr| address.is_unspecified() || address.is_loopback() || own.contains(address);
    let usable =
        entries.iter().filter(|(_, addresses)| addresses.is_empty() || addresses.iter().any(can_bind));
    let mut kept = Vec::from_iter(usable.map(|(entry, _)| *entry));
    if kept.len() == entries.len() {
        return Correction::None;
    }
    let reached = node.iter().filter(|address| own.contains(address) || address.is_loopback());
    let reached: Vec<String> = reached.map(ToString::to_string).collect();
    if reached.is_empty() {
        return Correction::Unknown;
    }
    for address in &reached {
        if !kept.contains(&address.as_str()) {
            kept.push(address);
        }
    }
    Correction::To(kept.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    const OWN: [&str; 3] = ["127.0.0.1", "10.0.0.3", "fd00::3"];

    fn named(configured: &str, node: &[&str]) -> Correction {
        let node: Vec<IpAddr> = node.iter().map(|address| ip(address)).collect();
        let resolve = |entry| match entry {
            "localhost" => vec![ip("127.0.0.1")],
            "db1" => vec![ip("10.0.0.1")],
            "db3" => vec![ip("10.0.0.3"), ip("192.0.2.9")],
            _ => Vec::from_iter(str::parse(entry).ok()),
        };
        let entries =
            Vec::from_iter(configured.split(',').map(|entry| (entry.trim(), resolve(entry.trim()))));
        correction(&entries, &node, &OWN.map(ip))
    }

    fn on_db3(configured: &str) -> Correction {
        named(configured, &["10.0.0.3"])
    }

    #[test]
    fn address_of_other_host_is_replaced() {
        assert_eq!(on_db3("10.0.0.1"), Correction::To("10.0.0.3".into()));
        assert_eq!(on_db3("localhost,db1"), Correction::To("localhost,10.0.0.3".into()));
        assert_eq!(on_db3("localhost, 10.0.0.1,fd00::1"), Correction::To("localhost,10.0.0.3".into()));
        assert_eq!(named("10.0.0.1", &["fd00::3", "10.0.0.3"]), Correction::To("fd00::3,10.0.0.3".into()));
    }

    #[test]
    fn no_address_is_widened() {
        for node in [&["192.0.2.9"][..], &[]] {
            assert_eq!(named("10.0.0.1", node), Correction::Unknown, "{node:?}");
        }
        assert_eq!(named("127.0.0.1,10.0.0.1", &["127.0.0.1"]), Correction::To("127.0.0.1".into()));
    }

    #[test]
    fn addresses_of_every_host_stay() {
        for configured in ["*", "0.0.0.0", "::", "localhost", "127.0.0.1", "", "10.0.0.3", "db3", "unknown"] {
            assert_eq!(on_db3(configured), Correction::None, "{configured}");
        }
    }
}
