//! Writes the fleet file for a fleet of the harness, as an operator would write it.

use std::fmt::Write;

use pgleap_common::pg_version::PgVersion;

use super::postgres::{REPLICATOR, SUPERUSER, Server};

/// A node as the file declares it. Scenarios of bad input change an entry before it is written.
#[derive(Debug, Clone, Default)]
pub struct NodeEntry {
    /// Name of the node.
    pub name: String,
    /// Name of its host.
    pub host: String,
    /// Address of that host.
    pub address: String,
    /// TCP port.
    pub port: u16,
    /// Directory of its socket.
    pub socket_dir: String,
    /// Data directory. For a new node, the one of the new major.
    pub data_dir: String,
    /// Data directory of the seed. Only for new nodes.
    pub seed_dir: String,
    /// Address of its Patroni's REST API; empty if it has no Patroni.
    pub rest: String,
    /// Path of its `postgresql.conf`; empty if that is in the data directory.
    pub config_file: String,
    /// Paths of the tablespaces: on the source, and on this node. Only for new nodes.
    pub tablespaces: Vec<(String, String)>,
    /// More lines. Only for new nodes.
    pub more: String,
    /// The connection string of a remote node, which replaces its address and directories.
    pub connection: Option<String>,
}

impl NodeEntry {
    /// A server on the host of its own name.
    pub fn of(node: &Server) -> NodeEntry {
        NodeEntry {
            name: node.name.clone(),
            host: node.name.clone(),
            address: node.address.clone(),
            port: node.port,
            socket_dir: node.socket_dir.to_string_lossy().into_owned(),
            data_dir: node.data_dir.to_string_lossy().into_owned(),
            ..NodeEntry::default()
        }
    }
}

/// A PgBouncer as the file declares it.
#[derive(Debug, Clone, Default)]
pub struct PoolerEntry {
    /// Name of the pooler.
    pub name: String,
    /// Name of its host.
    pub host: String,
    /// Its configuration file.
    pub config: String,
    /// Directory of its own socket.
    pub socket_dir: String,
    /// Its port.
    pub port: u16,
    /// User of its console.
    pub user: String,
    /// More keys, such as `, old_endpoint = "10.0.0.9:5432"`.
    pub more: String,
}

/// An HAProxy as the file declares it.
#[derive(Debug, Clone, Default)]
pub struct BalancerEntry {
    /// Name of the balancer.
    pub name: String,
    /// Name of its host.
    pub host: String,
    /// Its runtime socket.
    pub socket: String,
    /// Name of the backend.
    pub backend: String,
    /// Its servers in the old cluster.
    pub old_servers: Vec<String>,
    /// Its servers in the new cluster.
    pub new_servers: Vec<String>,
}

/// The whole file, with one cluster.
#[derive(Debug, Clone, Default)]
pub struct FleetFile {
    /// Name and agent address of each host.
    pub hosts: Vec<(String, String)>,
    /// Name of the cluster.
    pub cluster: String,
    /// Old major; 9 for 9.6.
    pub old_version: u32,
    /// Directory of the old major's binaries.
    pub old_bin_dir: String,
    /// New major.
    pub new_version: u32,
    /// Directory of the new major's binaries.
    pub new_bin_dir: String,
    /// Directory of the old major's binaries on the new hosts.
    pub seed_bin_dir: String,
    /// Password file of the replication role.
    pub passfile: String,
    /// Whether the replication login has no `sslmode`. Otherwise it declines TLS.
    pub allows_tls: bool,
    /// The file with the passwords of a managed old cluster.
    pub role_passwords: Option<String>,
    /// Scope of the Patroni that runs the old cluster, if any.
    pub scope: Option<String>,
    /// Scope of the Patroni that takes over the new cluster, if any.
    pub new_scope: Option<String>,
    /// Scope of the standby cluster as which Patroni creates the seed. `None` if pgleap clones the seed.
    pub seed_scope: Option<String>,
    /// Nodes of the old cluster.
    pub old: Vec<NodeEntry>,
    /// Nodes of the new cluster, the primary first.
    pub new: Vec<NodeEntry>,
    /// More lines of `[cluster.new]`.
    pub new_settings: Vec<(String, String)>,
    /// Lines of `[cluster.options]`.
    pub options: Vec<(String, String)>,
    /// Poolers of the cluster.
    pub poolers: Vec<PoolerEntry>,
    /// Balancers of the cluster.
    pub balancers: Vec<BalancerEntry>,
    /// Lines of `[cluster.traffic]`.
    pub traffic: Vec<(String, String)>,
    /// Lines of `[cluster.copy]`. With any, the method is `copy`.
    pub copy: Vec<(String, String)>,
    /// Lines of `[cluster.snapshot]`. With any, the method is `snapshot`.
    pub snapshot: Vec<(String, String)>,
    /// Lines of `[cluster.guard]`.
    pub guard: Vec<(String, String)>,
    /// The checks that have a waiver.
    pub waivers: Vec<String>,
}

impl FleetFile {
    /// Returns the file's content.
    pub fn text(&self) -> String {
        let mut out = String::new();
        // Writing to a string cannot fail.
        let _ = self.write(&mut out);
        out
    }

    fn write(&self, out: &mut String) -> std::fmt::Result {
        writeln!(out, "[fleet]\nname = \"test\"\n")?;
        for (name, agent) in &self.hosts {
            writeln!(out, "[[host]]\nname = {}\nagent = {}\n", quoted(name), quoted(agent))?;
        }
        writeln!(out, "[[cluster]]\nname = {}\n", quoted(&self.cluster))?;
        if !self.copy.is_empty() {
            writeln!(out, "method = \"copy\"")?;
        } else if !self.snapshot.is_empty() {
            writeln!(out, "method = \"snapshot\"")?;
        }
        writeln!(
            out,
            "[cluster.old]\nversion = {}\nbin_dir = {}",
            PgVersion(self.old_version),
            quoted(&self.old_bin_dir)
        )?;
        match &self.role_passwords {
            Some(file) => writeln!(out, "role_passwords = {}\n", quoted(file))?,
            None if !self.snapshot.is_empty() => writeln!(out)?,
            None => writeln!(
                out,
                "superuser = {}\nreplication = {{ user = {}, passfile = {}{} }}\n",
                quoted(SUPERUSER),
                quoted(REPLICATOR),
                quoted(&self.passfile),
                if self.allows_tls { "" } else { ", sslmode = \"disable\"" },
            )?,
        }
        if let Some(scope) = &self.scope {
            writeln!(out, "[cluster.old.patroni]\nscope = {}\n", quoted(scope))?;
        }
        for node in &self.old {
            writeln!(out, "[[cluster.old.node]]")?;
            common(out, node)?;
            writeln!(out)?;
        }
        writeln!(
            out,
            "[cluster.new]\nversion = {}\nbin_dir = {}",
            self.new_version,
            quoted(&self.new_bin_dir),
        )?;
        // A move to new hosts within one major has no separate seed: the seed is the new node.
        let is_physical = self.copy.is_empty() && self.snapshot.is_empty() && self.role_passwords.is_none();
        let upgraded = self.old_version != self.new_version && is_physical;
        if upgraded {
            writeln!(out, "old_bin_dir = {}", quoted(&self.seed_bin_dir))?;
        }
        for (key, value) in &self.new_settings {
            writeln!(out, "{key} = {value}")?;
        }
        writeln!(out)?;
        if let Some(scope) = &self.new_scope {
            writeln!(out, "[cluster.new.patroni]\nscope = {}", quoted(scope))?;
            if let Some(seed) = &self.seed_scope {
                writeln!(out, "seed_scope = {}", quoted(seed))?;
            }
            writeln!(out)?;
        }
        for node in &self.new {
            writeln!(out, "[[cluster.new.node]]")?;
            common(out, node)?;
            if upgraded {
                writeln!(out, "seed_dir = {}", quoted(&node.seed_dir))?;
            }
            out.push_str(&node.more);
            if !node.tablespaces.is_empty() {
                let spaces = node.tablespaces.iter();
                let spaces: Vec<String> = spaces
                    .map(|(from, to)| format!("{{ from = {}, to = {} }}", quoted(from), quoted(to)))
                    .collect();
                writeln!(out, "tablespaces = [{}]", spaces.join(", "))?;
            }
            writeln!(out)?;
        }
        self.write_traffic(out)?;
        for check in &self.waivers {
            writeln!(
                out,
                "[[cluster.waiver]]\ncheck = {}\nreason = \"a test\"\nuntil = 2999-01-01\n",
                quoted(check)
            )?;
        }
        for (section, lines) in [
            ("options", &self.options),
            ("traffic", &self.traffic),
            ("guard", &self.guard),
            ("copy", &self.copy),
            ("snapshot", &self.snapshot),
        ] {
            if !lines.is_empty() {
                writeln!(out, "[cluster.{section}]")?;
                for (key, value) in lines {
                    writeln!(out, "{key} = {value}")?;
                }
                writeln!(out)?;
            }
        }
        Ok(())
    }

    fn write_traffic(&self, out: &mut String) -> std::fmt::Result {
        for pooler in &self.poolers {
            writeln!(
                out,
                "[[cluster.pooler]]\nname = {}\nhost = {}\n\
                 pgbouncer = {{ config = {}, socket_dir = {}, port = {}, user = {}{} }}\n",
                quoted(&pooler.name),
                quoted(&pooler.host),
                quoted(&pooler.config),
                quoted(&pooler.socket_dir),
                pooler.port,
                quoted(&pooler.user),
                pooler.more,
            )?;
        }
        let list = |names: &[String]| {
            let names: Vec<String> = names.iter().map(|name| quoted(name)).collect();
            names.join(", ")
        };
        for balancer in &self.balancers {
            writeln!(
                out,
                "[[cluster.balancer]]\nname = {}\nhost = {}\n\
                 haproxy = {{ socket = {}, backend = {}, old_servers = [{}], new_servers = [{}] }}\n",
                quoted(&balancer.name),
                quoted(&balancer.host),
                quoted(&balancer.socket),
                quoted(&balancer.backend),
                list(&balancer.old_servers),
                list(&balancer.new_servers),
            )?;
        }
        Ok(())
    }
}

fn common(out: &mut String, node: &NodeEntry) -> std::fmt::Result {
    writeln!(out, "name = {}\nhost = {}", quoted(&node.name), quoted(&node.host))?;
    if let Some(connection) = &node.connection {
        return writeln!(out, "connection = {}", quoted(connection));
    }
    writeln!(
        out,
        "address = {}\nport = {}\nsocket_dir = {}\ndata_dir = {}",
        quoted(&node.address),
        node.port,
        quoted(&node.socket_dir),
        quoted(&node.data_dir),
    )?;
    if !node.config_file.is_empty() {
        writeln!(out, "config_file = {}", quoted(&node.config_file))?;
    }
    if !node.rest.is_empty() {
        writeln!(out, "rest = {}", quoted(&node.rest))?;
    }
    Ok(())
}

/// Quotes a string for TOML.
fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}

/// Lets a fleet work on a machine whose disk is nearly full. Releases before the guard refuse these lines.
pub fn guard() -> Vec<(String, String)> {
    let limits = [("warn_free", "2GB"), ("hold_free", "1GB"), ("release_free", "512MB")];
    limits.map(|(key, free)| (key.to_owned(), format!("\"{free}\""))).to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_quoted_for_toml() {
        let node = NodeEntry {
            name: r#"a"b\c"#.into(),
            tablespaces: vec![("/a".into(), "/b".into())],
            ..NodeEntry::default()
        };
        let file = FleetFile {
            hosts: vec![("h".into(), "127.0.0.1:1".into())],
            old: vec![node.clone()],
            new: vec![node],
            options: vec![("slot_timeout".into(), "\"5s\"".into())],
            poolers: vec![PoolerEntry { name: r#"p"1"#.into(), port: 6432, ..PoolerEntry::default() }],
            balancers: vec![BalancerEntry {
                new_servers: vec!["a".into(), "b".into()],
                ..Default::default()
            }],
            traffic: vec![("tries".into(), "3".into())],
            ..FleetFile::default()
        };
        let parsed: toml::Table = file.text().parse().unwrap();
        let cluster = parsed["cluster"].as_array().unwrap()[0].as_table().unwrap();
        assert_eq!(cluster["new"]["node"][0]["name"].as_str(), Some(r#"a"b\c"#));
        assert_eq!(cluster["options"]["slot_timeout"].as_str(), Some("5s"));
        assert_eq!(cluster["pooler"][0]["pgbouncer"]["port"].as_integer(), Some(6432));
        assert_eq!(cluster["balancer"][0]["haproxy"]["new_servers"].as_array().map(Vec::len), Some(2));
        assert_eq!(cluster["traffic"]["tries"].as_integer(), Some(3));
    }
}
