//! `pgleap fleet import` from a running PostgreSQL without Patroni. It asks by `psql`, which knows password files,
//! services and certificates as people have them.

use std::process::Stdio;

use serde::Deserialize;

use super::Failure;
use pgleap_core::patroni::{Found, FoundMember};

/// Whether the source is a connection string of PostgreSQL.
pub(super) fn is_meant(source: &str) -> bool {
    let head = source.split("://").next().unwrap_or_default();
    matches!(head, "postgres" | "postgresql") && head != source
        || !source.contains("://") && source.contains('=')
}

const QUESTION: &str = "SELECT json_build_object('version', current_setting('server_version_num')::int, \
    'name', current_setting('cluster_name'), 'port', current_setting('port')::int, \
    'address', host(inet_server_addr()), 'recovering', pg_is_in_recovery(), \
    'data_dir', current_setting('data_directory'), 'config_file', current_setting('config_file'), \
    'socket_dirs', current_setting('unix_socket_directories'), \
    'superuser', (SELECT rolname FROM pg_roles WHERE oid = 10), \
    'bin_dir', (SELECT setting FROM pg_config() WHERE name = 'BINDIR'), \
    'replicas', (SELECT coalesce(json_agg(json_build_object('name', application_name, 'address', host(client_addr), \
                                                            'user', usename) ORDER BY application_name), '[]') \
                 FROM pg_stat_replication WHERE state IN ('streaming', 'catchup')))";

#[derive(Debug, Default, Deserialize)]
struct Answer {
    version: u32,
    name: String,
    port: u16,
    /// None: asked over the socket.
    address: Option<String>,
    recovering: bool,
    data_dir: String,
    config_file: String,
    socket_dirs: String,
    superuser: String,
    bin_dir: Option<String>,
    replicas: Vec<Replica>,
}

#[derive(Debug, Default, Deserialize)]
struct Replica {
    name: String,
    address: Option<String>,
    user: String,
}

/// Asks the primary. Changes nothing.
pub(super) async fn ask(source: &str) -> Result<Found, Failure> {
    let refused = |why: String| Failure::Refused(format!("asking PostgreSQL: {why}"));
    let asked = tokio::process::Command::new("psql")
        .args(["-XAtqw", "-v", "ON_ERROR_STOP=1", "-c", QUESTION, "-d", source])
        .env("PGCONNECT_TIMEOUT", "10")
        .stdin(Stdio::null())
        .output();
    let printed =
        asked.await.map_err(|error| refused(format!("psql: {error}; install PostgreSQL's client")))?;
    if !printed.status.success() {
        let said = String::from_utf8_lossy(&printed.stderr);
        let cure = if said.contains("permission denied") { "; connect as a superuser" } else { "" };
        return Err(refused(format!("{}{cure}", said.trim())));
    }
    let answer: Answer =
        serde_json::from_slice(&printed.stdout).map_err(|error| refused(error.to_string()))?;
    if answer.recovering {
        return Err(refused("it is a standby; name the primary, which knows all of them".to_owned()));
    }
    Ok(found(answer, &host_name()))
}

/// This host's name, for a server that was asked over its socket.
fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// PURE: what the fleet file needs, as far as the primary knows it.
fn found(answer: Answer, here: &str) -> Found {
    let inside = answer.config_file.starts_with(&format!("{}/", answer.data_dir.trim_end_matches('/')));
    let address = answer.address.unwrap_or_else(|| here.to_owned());
    let primary = FoundMember {
        name: address.clone(),
        role: "primary".to_owned(),
        address,
        port: answer.port,
        socket_dir: answer.socket_dirs.split(',').next().unwrap_or_default().trim().to_owned(),
        config_file: if inside { String::new() } else { answer.config_file },
        data_dir: answer.data_dir,
        ..FoundMember::default()
    };
    let replicas = answer.replicas.iter().map(|replica| {
        let address = replica.address.clone().unwrap_or_else(|| here.to_owned());
        // Every standby without a name of its own is called so.
        let unnamed = replica.name.is_empty() || replica.name == "walreceiver";
        FoundMember {
            name: if unnamed { address.clone() } else { replica.name.clone() },
            role: "replica".to_owned(),
            address,
            socket_dir: primary.socket_dir.clone(),
            data_dir: primary.data_dir.clone(),
            config_file: primary.config_file.clone(),
            assumed: true,
            ..FoundMember::default()
        }
    });
    let members = std::iter::once(primary.clone()).chain(replicas).collect();
    Found {
        // Debian calls clusters 15/main.
        scope: answer.name.rsplit('/').next().filter(|name| !name.is_empty()).unwrap_or("main").to_owned(),
        without_patroni: true,
        major: answer.version / 10_000,
        bin_dir: answer.bin_dir.unwrap_or_default(),
        superuser: answer.superuser,
        replicator: answer.replicas.first().map(|replica| replica.user.clone()).unwrap_or_default(),
        members,
        ..Found::default()
    }
}

#[cfg(test)]
mod tests {
    use pgleap_common::patroni::Address;

    use super::*;

    #[test]
    fn a_connection_string_is_told_from_addresses_and_files() {
        for source in
            ["postgresql://db1/postgres", "postgres://u@db1", "host=db1 user=postgres", "service=ledger"]
        {
            assert!(is_meant(source), "{source}");
        }
        for source in ["https://db1:8008", "db1:8008", "/etc/patroni/patroni.yml", "postgresql"] {
            assert!(!is_meant(source), "{source}");
        }
        assert!("http://db1:8008".parse::<Address>().is_ok());
    }

    #[test]
    fn a_debian_cluster_with_a_replica_becomes_a_fleet_file() {
        let answer = serde_json::json!({
            "version": 150_018, "name": "15/main", "port": 5433, "address": null, "recovering": false,
            "data_dir": "/var/lib/postgresql/15/main", "config_file": "/etc/postgresql/15/main/postgresql.conf",
            "socket_dirs": "/var/run/postgresql", "superuser": "postgres", "bin_dir": "/usr/lib/postgresql/15/bin",
            "replicas": [{"name": "walreceiver", "address": "10.0.0.2", "user": "repl"}],
        });
        let text = pgleap_core::patroni::toml(&found(serde_json::from_value(answer).unwrap(), "db1"), "psql");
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
}
