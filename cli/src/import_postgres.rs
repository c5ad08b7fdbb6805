//! `pgleap fleet import` from a running PostgreSQL without Patroni. It uses `psql`, so that the user's password
//! file, services and certificates work.

use std::process::Stdio;

use pgleap_common::pg_version::PgVersion;
use pgleap_proto::Diagnostic;
use serde::Deserialize;

use super::Failure;
use pgleap_core::patroni::{ImportedCluster, ImportedMember};

/// Whether the source is a connection string of PostgreSQL.
pub(super) fn is_connection_string(source: &str) -> bool {
    pgleap_common::conninfo::uri_body(source).is_some() || !source.contains("://") && source.contains('=')
}

const SERVER_INFO_SQL: &str = "SELECT json_build_object('version', current_setting('server_version_num')::int, \
    'name', current_setting('cluster_name'), 'port', current_setting('port')::int, \
    'address', host(inet_server_addr()), 'recovering', pg_is_in_recovery(), \
    'data_dir', current_setting('data_directory'), 'config_file', current_setting('config_file'), \
    'socket_dirs', current_setting('unix_socket_directories'), \
    'superuser', (SELECT rolname FROM pg_roles WHERE oid = 10), \
    'bin_dir', (SELECT setting FROM pg_config() WHERE name = 'BINDIR'), \
    'replication_roles', (SELECT coalesce(json_agg(rolname), '[]') FROM pg_roles \
      WHERE rolreplication AND rolcanlogin AND NOT rolsuper), \
    'tablespaces', ARRAY(SELECT location FROM pg_tablespace, pg_tablespace_location(oid) AS location \
      WHERE location LIKE '/%'), \
    'replicas', (SELECT coalesce(json_agg(json_build_object('name', application_name, 'address', host(client_addr), \
                                                            'user', usename) ORDER BY application_name), '[]') \
                 FROM pg_stat_replication WHERE state IN ('streaming', 'catchup')))";
/// How psql's verbose errors show SQLSTATE `insufficient_privilege`.
const INSUFFICIENT_PRIVILEGE: &str = " 42501: ";

#[derive(Debug, Default, Deserialize)]
struct ServerInfo {
    version: u32,
    name: String,
    port: u16,
    /// None: connected over the Unix socket.
    address: Option<String>,
    recovering: bool,
    data_dir: String,
    config_file: String,
    socket_dirs: String,
    superuser: String,
    bin_dir: Option<String>,
    /// Roles with LOGIN and REPLICATION, except superusers.
    #[serde(default)]
    replication_roles: Vec<String>,
    replicas: Vec<Replica>,
    #[serde(default)]
    tablespaces: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
struct Replica {
    name: String,
    address: Option<String>,
    user: String,
}

/// Queries the primary.
pub(super) async fn query(source: &str) -> Result<ImportedCluster, Failure> {
    query_with(tokio::process::Command::new("psql").args(["-d", source])).await
}

/// As [`query`], with a `psql` that has its connection options.
pub(super) async fn query_with(psql: &mut tokio::process::Command) -> Result<ImportedCluster, Failure> {
    let failed = |cause: &dyn std::fmt::Display| {
        Diagnostic::unspecified(format!("could not query PostgreSQL: {cause}"))
    };
    let psql = psql
        .args(["-XAtqw", "-v", "ON_ERROR_STOP=1", "-v", "VERBOSITY=verbose", "-c", SERVER_INFO_SQL])
        .env("PGCONNECT_TIMEOUT", "10")
        .stdin(Stdio::null())
        .output();
    let output = psql.await.map_err(|error| {
        Diagnostic::unspecified(format!("could not run psql: {error}"))
            .with_hint("Install the PostgreSQL client.")
    })?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let lines: Vec<&str> = stderr.trim().lines().filter(|line| !line.starts_with("LOCATION:")).collect();
        let hint = if stderr.contains(INSUFFICIENT_PRIVILEGE) {
            "Connect as a superuser. For a managed service, add --target, or --remote and --to."
        } else {
            ""
        };
        return Err(failed(&lines.join("\n")).with_hint(hint).into());
    }
    let info: ServerInfo = serde_json::from_slice(&output.stdout).map_err(|error| failed(&error))?;
    if let Some(reason) = PgVersion::of_number(info.version).unsupported_source() {
        return Err(Diagnostic::unspecified(reason).into());
    }
    if info.recovering {
        let error = Diagnostic::unspecified("cannot import from a standby");
        return Err(error.with_hint("Connect to the primary, which knows all standbys.").into());
    }
    Ok(describe(info, &host_name()))
}

/// This host's name, for a server that was queried over its Unix socket.
pub(super) fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// What the fleet file needs, as far as the primary knows it.
fn describe(info: ServerInfo, here: &str) -> ImportedCluster {
    let inside = info.config_file.starts_with(&format!("{}/", info.data_dir.trim_end_matches('/')));
    let address = info.address.unwrap_or_else(|| here.to_owned());
    let primary = ImportedMember {
        name: address.clone(),
        role: "primary".to_owned(),
        address,
        port: info.port,
        socket_dir: info.socket_dirs.split(',').next().unwrap_or_default().trim().to_owned(),
        config_file: if inside { String::new() } else { info.config_file },
        data_dir: info.data_dir,
        ..ImportedMember::default()
    };
    let replicas = info.replicas.iter().map(|replica| {
        let address = replica.address.clone().unwrap_or_else(|| here.to_owned());
        // The default application_name of a standby.
        let unnamed = replica.name.is_empty() || replica.name == "walreceiver";
        ImportedMember {
            name: if unnamed { address.clone() } else { replica.name.clone() },
            role: "replica".to_owned(),
            address,
            socket_dir: primary.socket_dir.clone(),
            data_dir: primary.data_dir.clone(),
            config_file: primary.config_file.clone(),
            assumed: true,
            ..ImportedMember::default()
        }
    });
    let members = std::iter::once(primary.clone()).chain(replicas).collect();
    // A role that a standby uses, or else the only candidate. Otherwise the operator has to choose.
    let only_role = info.replication_roles.first().filter(|_| info.replication_roles.len() == 1);
    let replicator = info.replicas.first().map(|replica| &replica.user).or(only_role).cloned();
    ImportedCluster {
        // Debian calls clusters 15/main.
        scope: info.name.rsplit('/').next().filter(|name| !name.is_empty()).unwrap_or("main").to_owned(),
        without_patroni: true,
        major: PgVersion::of_number(info.version).0,
        bin_dir: info.bin_dir.unwrap_or_default(),
        superuser: info.superuser,
        tablespaces: info.tablespaces,
        replicator: replicator.unwrap_or_default(),
        members,
        ..ImportedCluster::default()
    }
}

#[cfg(test)]
mod tests {
    use pgleap_common::patroni::Address;

    use super::*;

    #[test]
    fn recognizes_connection_strings() {
        for source in
            ["postgresql://db1/postgres", "postgres://u@db1", "host=db1 user=postgres", "service=ledger"]
        {
            assert!(is_connection_string(source), "{source}");
        }
        for source in ["https://db1:8008", "db1:8008", "/etc/patroni/patroni.yml", "postgresql"] {
            assert!(!is_connection_string(source), "{source}");
        }
        assert!("http://db1:8008".parse::<Address>().is_ok());
    }

    #[test]
    fn a_debian_cluster_with_a_replica_becomes_a_fleet_file() {
        let info = serde_json::json!({
            "version": 150_018, "name": "15/main", "port": 5433, "address": null, "recovering": false,
            "data_dir": "/var/lib/postgresql/15/main", "config_file": "/etc/postgresql/15/main/postgresql.conf",
            "socket_dirs": "/var/run/postgresql", "superuser": "postgres", "bin_dir": "/usr/lib/postgresql/15/bin",
            "replicas": [{"name": "walreceiver", "address": "10.0.0.2", "user": "repl"}],
        });
        let text =
            pgleap_core::patroni::toml(&describe(serde_json::from_value(info).unwrap(), "db1"), "psql");
        for line in [
            "name = \"main\"",
            "version = 15",
            "bin_dir = \"/usr/lib/postgresql/15/bin\"",
            "replication = { user = \"repl\"",
            "address = \"db1\"",
            "port = 5433",
            "config_file = \"/etc/postgresql/15/main/postgresql.conf\"",
            "address = \"10.0.0.2\"",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
        assert!(!text.contains("atroni"), "{text}");
    }
    #[test]
    fn plain_server_gets_a_valid_name_and_no_invented_role() {
        let import = |roles: &[&str]| {
            let info = ServerInfo {
                version: 150_018,
                port: 5432,
                address: Some("127.0.0.1".into()),
                data_dir: "/pg/15".into(),
                config_file: "/pg/15/postgresql.conf".into(),
                bin_dir: Some("/bin/15".into()),
                replication_roles: roles.iter().map(ToString::to_string).collect(),
                ..ServerInfo::default()
            };
            let part = pgleap_core::patroni::toml(&describe(info, "db1"), "psql");
            let text = format!(
                "[fleet]\nname = 'f'\n[[host]]\nname = 'n1'\nagent = '10.0.0.9:7432'\n{part}\n[cluster.new]\nversion = 18\nbin_dir = '/bin/18'\n[[cluster.new.node]]\nname = 'n1'\nhost = 'n1'\nseed_dir = '/pg/15'\ndata_dir = '/pg/18'\n"
            );
            pgleap_core::fleet::parse_new(&text, "fleet.toml")
        };
        let old = import(&["repl"]).unwrap().clusters.remove(0).old;
        assert_eq!((old.nodes[0].name.as_str(), old.replication.user.as_str()), ("127-0-0-1", "repl"));
        for roles in [[].as_slice(), &["a", "b"]] {
            let keys: Vec<String> =
                import(roles).unwrap_err().faults.into_iter().map(|fault| fault.key).collect();
            assert_eq!(keys, ["cluster.old.replication"]);
        }
    }
}
