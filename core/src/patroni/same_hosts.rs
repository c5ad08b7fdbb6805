//! Writes the new cluster of an imported one, on the same hosts.

use std::fmt::Write as _;

use pgleap_common::pg_version::PgVersion;

use super::discover::{ImportedCluster, ImportedMember};
use super::write::{key, quoted};
use crate::fleet::MAX_NODE_NAME_LENGTH;

/// How the new cluster uses the hosts of the old one.
#[derive(Debug, Clone, Default)]
pub struct SameHosts {
    /// The new major version.
    pub major: u32,
    /// Borrow a member, instead of running side by side.
    pub borrow: bool,
    /// With `borrow`: the names of the members to borrow. Empty: the most suitable standby.
    pub borrowed: Vec<String>,
    /// The other members are not replaced.
    pub retires_others: bool,
    /// The new primary runs beside the old one, instead of a standby.
    pub beside_primary: bool,
    /// Ports that the new nodes must not use.
    pub used_ports: Vec<u16>,
    /// Appended to the new directories, if the usual ones exist.
    pub suffix: String,
}

impl SameHosts {
    /// A path of the old version with the new version's number: `/usr/pgsql-15/bin` becomes `/usr/pgsql-18/bin`.
    pub fn versioned(&self, path: &str, old: u32) -> Option<String> {
        let part = |part: &str| match part.strip_suffix(&PgVersion(old).to_string()) {
            Some(start) if start.is_empty() || start.ends_with('-') => format!("{start}{}", self.major),
            _ => part.to_owned(),
        };
        Some(Vec::from_iter(path.split('/').map(part)).join("/")).filter(|new| new != path)
    }

    /// The new cluster's directory for one of the old cluster. Empty if that is unknown.
    pub fn directory(&self, path: &str, old: u32) -> String {
        let path = path.trim_end_matches('/');
        if path.is_empty() {
            return String::new();
        }
        self.versioned(path, old).unwrap_or_else(|| format!("{path}-{}", self.major)) + &self.suffix
    }

    /// `nodes` has each member with the names of its node and host.
    pub(super) fn write(
        &self,
        out: &mut String,
        imported: &ImportedCluster,
        mut nodes: Vec<(&ImportedMember, String, String)>,
    ) -> std::fmt::Result {
        let (old, new) = (imported.major, self.major);
        writeln!(out, "\n[cluster.new]\nversion = {new}")?;
        key(
            out,
            "bin_dir",
            &self.versioned(&imported.bin_dir, old).unwrap_or_default(),
            &format!("/usr/lib/postgresql/{new}/bin"),
            "",
        )?;
        if !imported.without_patroni {
            writeln!(
                out,
                "\n[cluster.new.patroni]\nscope = {}",
                quoted(&format!("{}-{new}", imported.scope))
            )?;
        }
        // The new primary comes first. An asynchronous standby without tags suits best.
        nodes.sort_by_key(|(member, ..)| {
            (
                !self.borrowed.contains(&member.name),
                matches!(member.role.as_str(), "leader" | "primary") != self.beside_primary,
                !member.tags.is_empty(),
                member.role != "replica",
            )
        });
        let rest_port = |member: &ImportedMember| {
            member.rest.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok())
        };
        let mut used = Vec::from_iter(nodes.iter().flat_map(|(member, _, host)| {
            [Some(member.port), rest_port(member)].into_iter().flatten().map(move |port| (host, port))
        }));
        for (index, (member, name, host)) in nodes.iter().enumerate() {
            let is_replaced = self.borrow && index >= self.borrowed.len().max(1);
            if is_replaced && self.retires_others {
                break;
            }
            let mut free_after = |old: u16| {
                let port = (old..u16::MAX)
                    .skip(1)
                    .find(|port| !used.contains(&(host, *port)) && !self.used_ports.contains(port))
                    .unwrap_or_default();
                used.push((host, port));
                port
            };
            let own = format!(
                "v{new}-{}",
                name.get(name.len().saturating_sub(MAX_NODE_NAME_LENGTH - 4)..).unwrap_or(name)
            );
            writeln!(out, "\n[[cluster.new.node]]\nname = {}\nhost = {}", quoted(&own), quoted(host))?;
            if self.borrow {
                writeln!(out, "{} = {}", if is_replaced { "replace" } else { "borrow" }, quoted(name))?;
            }
            key(out, "address", &member.address, "10.0.0.1", "")?;
            writeln!(out, "port = {}", free_after(if member.port == 0 { 5432 } else { member.port }))?;
            key(out, "socket_dir", &member.socket_dir, "/var/run/postgresql", "")?;
            if !is_replaced {
                let seed = if member.data_dir.is_empty() {
                    String::new()
                } else {
                    format!("{}-seed", member.data_dir.trim_end_matches('/'))
                };
                key(
                    out,
                    "seed_dir",
                    &seed,
                    &format!("/var/lib/postgresql/{}/main-seed", PgVersion(old)),
                    "",
                )?;
            }
            key(
                out,
                "data_dir",
                &self.directory(&member.data_dir, old),
                &format!("/var/lib/postgresql/{new}/main"),
                "",
            )?;
            if let Some((directory, file)) = member.config_file.rsplit_once('/') {
                key(out, "config_file", &format!("{}/{file}", self.directory(directory, old)), "", "")?;
            }
            if !imported.without_patroni {
                let rest = member
                    .rest
                    .rsplit_once(':')
                    .zip(rest_port(member))
                    .map(|((address, _), port)| format!("{address}:{}", free_after(port)));
                key(out, "rest", &rest.unwrap_or_default(), "http://10.0.0.1:8009", "")?;
            }
            let maps = Vec::from_iter(imported.tablespaces.iter().map(|from| {
                let to = if self.borrow { from.clone() } else { self.directory(from, old) };
                format!("{{ from = {}, to = {} }}", quoted(from), quoted(&to))
            }));
            if !maps.is_empty() {
                writeln!(out, "tablespaces = [{}]", maps.join(", "))?;
            }
        }
        Ok(())
    }
}
