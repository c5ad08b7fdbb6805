//! Writes the certificates, the configuration and the fleet file for one server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use pgleap_common::pg_version::PgVersion;
use pgleap_common::tls::Role;
use pgleap_coordinator::pki;
use pgleap_core::fleet::{self, ClusterSpec};
use pgleap_core::patroni::{ImportedCluster, SameHosts, toml_with};
use pgleap_host::upgrade::config_file::debian_name;
use pgleap_host::upgrade::one_server::unit_of;
use pgleap_postgres::LocalHost;
use pgleap_proto::Diagnostic;
use pgleap_proto::node::Node;
use pgleap_system::durable;

use super::server::Server;
use super::{Installation, ROLE, Result, Setup, failed, own_dir, user};

/// The name of the host and the address of both nodes.
pub(super) const LOOPBACK: &str = "127.0.0.1";
const DROP_IN: &str = "/etc/systemd/system/pgleap-agent.service.d/local.conf";

/// For the old and the new server, the units through which the agent has systemd start them.
const TRIGGERS: [&str; 2] = ["pgleap-start-old.path", "pgleap-start-new.path"];
const UNIT_DIRECTORY: &str = "/etc/systemd/system";

/// The first free port from `usual` on, as an address.
pub(super) fn free_address(usual: u16) -> String {
    format!(
        "{LOOPBACK}:{}",
        (usual..u16::MAX)
            .step_by(10)
            .find(|port| TcpListener::bind((LOOPBACK, *port)).is_ok())
            .unwrap_or(usual)
    )
}

/// The ports of Debian's clusters, including stopped ones.
pub(crate) fn configured_ports() -> Vec<u16> {
    let listed = std::process::Command::new("pg_lsclusters")
        .arg("--no-header")
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();
    String::from_utf8_lossy(&listed)
        .lines()
        .filter_map(|line| line.split_whitespace().nth(2)?.parse().ok())
        .collect()
}

pub(super) fn write(path: &Path, text: &str) -> Result<()> {
    durable::write(path, text.as_bytes()).map_err(failed(&format!("write file \"{}\"", path.display())))
}

impl Installation {
    /// Everything that belongs to the installation, except [`own_dir`].
    pub(super) fn paths(&self) -> Vec<PathBuf> {
        let config =
            ["agent.toml", "agent-tls", "coordinator.conf", "coordinator-tls", "fleet.toml", "pgpass"]
                .map(|name| self.config_dir.join(name));
        let state =
            ["agent", "coordinator", "pgleap.log", "pgleap-agent.log"].map(|name| self.state_dir.join(name));
        let units = TRIGGERS.iter().map(|name| Path::new(UNIT_DIRECTORY).join(name)).chain([DROP_IN.into()]);
        let remote = super::remote::FILES.iter().filter(|_| !self.sources.is_empty());
        config
            .into_iter()
            .chain(remote.map(|name| self.config_dir.join(name)))
            .chain(state)
            .chain(units.filter(|_| self.systemd))
            .collect()
    }

    /// The fleet file, as text and parsed. Changes nothing.
    pub(super) fn fleet_file(
        &self,
        setup: &Setup,
        server: &Server,
        mut imported: ImportedCluster,
        swap_ports: bool,
    ) -> Result<(String, ClusterSpec)> {
        let old = imported.major;
        (imported.bin_dir, imported.replicator) =
            (server.bin_dir.to_string_lossy().into_owned(), ROLE.to_owned());
        let mut used_ports = configured_ports();
        used_ports.extend(
            (server.port..u16::MAX).take(100).filter(|port| TcpListener::bind(("0.0.0.0", *port)).is_err()),
        );
        let mut new = SameHosts { major: setup.to(), used_ports, ..SameHosts::default() };
        imported.members.truncate(1);
        let member = &mut imported.members[0];
        (member.name, member.address) = ("local".to_owned(), LOOPBACK.to_owned());
        // Installing the new version's package may have created a cluster.
        let directories =
            [member.data_dir.as_str(), member.config_file.rsplit_once('/').unwrap_or_default().0];
        if directories.iter().any(|path| {
            std::fs::read_dir(new.directory(path, old)).is_ok_and(|mut entries| entries.next().is_some())
        }) {
            new.suffix = "_new".to_owned();
        }
        let bin_dir = setup
            .bin_dir
            .clone()
            .or_else(|| new.versioned(&imported.bin_dir, old))
            .filter(|directory| Path::new(directory).join("pg_upgrade").exists());
        let bin_dir = bin_dir.ok_or_else(|| {
            Diagnostic::unspecified(format!("could not find the binaries of PostgreSQL {}", setup.to()))
                .with_hint("Install them, or specify their directory with --bin-dir.")
        })?;

        let mut file: toml::Table =
            toml_with(&imported, "PostgreSQL", Some(&new)).parse().map_err(failed("describe the server"))?;
        file["host"][0]["agent"] = free_address(7432).into();
        let cluster = &mut file["cluster"][0];
        cluster["old"]["replication"]["passfile"] =
            self.config_dir.join("pgpass").to_string_lossy().as_ref().into();
        if let Some(port) = setup.new_port {
            cluster["new"]["node"][0]["port"] = i64::from(port).into();
        }
        // The old directory may be a mount point, whose parent belongs to root.
        let linked =
            LocalHost::wal_dir_in(&server.data_dir).read_link().ok().filter(|path| path.is_absolute());
        let beside = linked.map(|path| new.directory(&path.to_string_lossy(), old)).filter(|path| {
            Path::new(path)
                .ancestors()
                .find_map(|parent| parent.metadata().ok())
                .is_some_and(|found| found.uid() == server.uid)
        });
        if let Some((path, node)) =
            setup.wal_dir.clone().or(beside).zip(cluster["new"]["node"][0].as_table_mut())
        {
            node.insert("wal_dir".into(), path.into());
        }
        if let Some(section) = cluster["new"].as_table_mut() {
            section.insert("bin_dir".into(), bin_dir.into());
            section.insert("swap_ports".into(), swap_ports.into());
            section.insert("enable_checksums".into(), setup.enable_checksums.into());
        }
        let text = file.to_string();
        let mut parsed =
            fleet::parse_new(&text, "the generated fleet file").map_err(failed("describe the server"))?;
        Ok((text, parsed.clusters.remove(0)))
    }

    /// Lets the agent start each server in the distribution's unit, without any other privilege. Returns `start_triggers`.
    fn write_triggers(&self, server: &Server, cluster: &ClusterSpec) -> Result<BTreeMap<String, PathBuf>> {
        let (old, new) = (cluster.old_node(&cluster.old.nodes[0]), cluster.new_node(&cluster.new.nodes[0]));
        let debian = |node: &Node| {
            Some(format!("postgresql@{}-{}.service", PgVersion(node.major), debian_name(node)?))
        };
        let running = || Some(unit_of(server.pid)?.file_name()?.to_str()?.to_owned());
        let red_hat = || {
            (new.data_dir == format!("/var/lib/pgsql/{}/data", new.major))
                .then(|| format!("postgresql-{}.service", new.major))
        };
        let units = [(&old, running().or_else(|| debian(&old))), (&new, debian(&new).or_else(red_hat))];
        let is_plain = |unit: &String| {
            self.systemd && unit.chars().all(|c| c.is_ascii_alphanumeric() || "@._-".contains(c))
        };
        let mut triggers = BTreeMap::new();
        for (name, (node, unit)) in TRIGGERS.into_iter().zip(units) {
            let Some(unit) = unit.filter(is_plain) else { continue };
            let file = self.state_dir.join("agent").join(name);
            let text = format!(
                "[Unit]\nDescription=Start {unit} for pgleap\nPartOf=pgleap-agent.service\n[Path]\nPathChanged={}\nUnit={unit}\n",
                file.display()
            );
            std::fs::write(Path::new(UNIT_DIRECTORY).join(name), text).map_err(failed("write a unit"))?;
            triggers.insert(node.data_dir.clone(), file);
        }
        Ok(triggers)
    }

    /// `server` is the old one if it runs on this host. `private` has the names and texts of the agent's further files.
    pub(super) fn write_files(
        &self,
        server: Option<&Server>,
        cluster: &ClusterSpec,
        private: &[(&str, String)],
    ) -> Result<()> {
        let (file, ca, now) =
            (|name: &str| self.config_dir.join(name), own_dir().join("ca"), Timestamp::now());
        for directory in
            [&self.config_dir, &self.state_dir].into_iter().filter(|directory| !directory.exists())
        {
            let mode = PermissionsExt::from_mode(if self.systemd { 0o755 } else { 0o700 });
            std::fs::create_dir_all(directory)
                .and_then(|()| std::fs::set_permissions(directory, mode))
                .map_err(failed("create a directory"))?;
        }
        pki::init(&ca, now).map_err(|error| error.diagnostic())?;
        for (role, name, directory) in [
            (Role::Coordinator, "local", file("coordinator-tls")),
            (Role::Agent, LOOPBACK, file("agent-tls")),
            (Role::Operator, "local", own_dir().join("tls")),
        ] {
            pki::issue(&ca, role, name, &directory, pki::CERTIFICATE_DAYS, &[], now)
                .map_err(|error| error.diagnostic())?;
        }
        let (old, new) = (&cluster.old.nodes[0], &cluster.new.nodes[0]);
        let tablespaces = new.tablespaces.iter().flat_map(|map| [&map.from, &map.to]);
        let paths = [&old.data_dir, &new.data_dir, &new.wal_dir, &old.config_file, &new.config_file]
            .into_iter()
            .chain(tablespaces);
        let linked_wal = LocalHost::wal_dir_in(Path::new(&old.data_dir))
            .read_link()
            .ok()
            .filter(|path| path.is_absolute());
        let roots: BTreeSet<String> = paths
            .filter_map(|path| {
                Some(
                    Path::new(path)
                        .ancestors()
                        .skip(1)
                        .find(|parent| parent.exists())?
                        .to_string_lossy()
                        .into_owned(),
                )
            })
            .chain(linked_wal.map(|path| path.to_string_lossy().into_owned()))
            .chain(["/etc/pgbouncer".to_owned()])
            .collect();
        let triggers =
            server.map(|server| self.write_triggers(server, cluster)).transpose()?.unwrap_or_default();
        let agent = serde_json::json!({ "start_triggers": triggers, "host": LOOPBACK, "listen": old.agent, "state_dir": self.state_dir.join("agent"), "tls_dir": file("agent-tls"), "roots": roots });
        write(&file("agent.toml"), &toml::to_string(&agent).map_err(failed("write agent.toml"))?)?;
        private.iter().try_for_each(|(name, text)| write(&file(name), text))?;
        if !self.systemd {
            return Ok(());
        }
        write(
            &file("coordinator.conf"),
            &format!(
                "PGLEAP_LISTEN={}\nPGLEAP_BEGIN=true\nPGLEAP_WEB={}\n",
                self.coordinator,
                self.web.as_deref().unwrap_or_default()
            ),
        )?;
        let writable: String = roots
            .iter()
            .chain([&old.socket_dir])
            .filter(|path| !path.is_empty())
            .map(|path| format!("ReadWritePaths={:?}\n", format!("-{}", path.replace('%', "%%"))))
            .collect();
        Path::new(DROP_IN)
            .parent()
            .map_or(Ok(()), std::fs::create_dir_all)
            .and_then(|()| {
                std::fs::write(
                    DROP_IN,
                    format!("[Unit]\nWants={}\n[Service]\n{writable}", TRIGGERS.join(" ")),
                )
            })
            .map_err(failed("configure the agent's unit"))?;
        let coordinator = user("pgleap")?;
        let agent = user("postgres")?;
        let names = ["agent.toml", "agent-tls"].into_iter().chain(private.iter().map(|(name, _)| *name));
        let owners = names.map(|name| (name, agent.uid.as_raw(), agent.gid.as_raw()));
        for (name, uid, gid) in
            owners.chain([("coordinator-tls", coordinator.uid.as_raw(), coordinator.gid.as_raw())])
        {
            // A directory comes last: its new owner could replace what is in it.
            let inside =
                std::fs::read_dir(file(name)).into_iter().flatten().flatten().map(|entry| entry.path());
            inside
                .chain([file(name)])
                .try_for_each(|path| lchown(path, Some(uid), Some(gid)))
                .map_err(failed("change the owner of a file"))?;
        }
        Ok(())
    }
}
