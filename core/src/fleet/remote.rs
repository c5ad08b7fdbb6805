//! Nodes that are a connection string, and the keys that they exclude. No message quotes the string, because it may
//! contain a password.

use pgleap_common::conninfo;

use super::section::Section;
use super::spec::{LoginSpec, NewSpec, OldSpec};

const KEY: &str = "connection";
const EXAMPLE: &str =
    "\"postgresql://pgleap@db.example.com:5432?sslrootcert=/etc/pgleap/ca.pem&passfile=/etc/pgleap/pgpass\"";
/// `dbname` is ignored, because an operation covers every database.
const PARAMETERS: [&str; 7] = ["host", "port", "user", "dbname", "passfile", "sslmode", "sslrootcert"];

/// Keys that need a server on the agent's host.
pub(super) const LOCAL_OLD_KEYS: &[&str] = &["superuser", "patroni"];
pub(super) const LOCAL_NEW_KEYS: &[&str] =
    &["superuser", "patroni", "synchronous_standbys", "swap_ports", "enable_checksums", "archive"];
pub(super) const LOCAL_COPY_KEYS: &[&str] = &["wal_segment_size", "max_rate", "range_size", "wave_time"];
const LOCAL_NODE_KEYS: &[&str] = &[
    "address",
    "port",
    "socket_dir",
    "data_dir",
    "seed_dir",
    "wal_dir",
    "config_file",
    "seed_config_file",
    "rest",
    "tablespaces",
    "borrow",
    "replace",
];

impl OldSpec {
    /// Whether its nodes are remote. A valid cluster has only one kind.
    pub fn is_remote(&self) -> bool {
        self.nodes.iter().any(|node| node.remote.is_some())
    }
}

impl NewSpec {
    /// Whether its nodes are remote. Then those of the old cluster are, too.
    pub fn is_remote(&self) -> bool {
        self.nodes.iter().any(|node| node.remote.is_some())
    }
}

/// Where a remote node is, and how to log in.
#[derive(Default)]
pub(super) struct Connection {
    pub address: String,
    pub port: u16,
    pub login: LoginSpec,
}

/// Reads a node's connection string, if it has one. It is empty after a fault.
pub(super) fn connection(section: &mut Section<'_, '_>) -> Option<Connection> {
    let text = section.optional_text(KEY, EXAMPLE)?;
    refuse(section, LOCAL_NODE_KEYS);
    Some(parse(&text).unwrap_or_else(|(message, hint)| {
        section.fault(KEY, message, hint);
        Connection::default()
    }))
}

/// Reports those of the keys that the table has.
pub(super) fn refuse(section: &mut Section<'_, '_>, keys: &[&'static str]) {
    for key in keys {
        if section.has_refused(key) {
            section.fault(key, "does not apply to a node that has a connection string", "Remove the key.");
        }
    }
}

/// An error is a message and a hint.
fn parse(text: &str) -> Result<Connection, (String, String)> {
    let fault = |message: &str, hint: &str| (message.to_owned(), hint.to_owned());
    let example = &format!("Use {KEY} = {EXAMPLE}.");
    let values = conninfo::parse(text).ok_or_else(|| fault("the connection string is malformed", example))?;
    if values.contains_key("password") {
        return Err(fault(
            "contains a password, but every viewer can read the fleet file",
            "Put it into a password file on the agent's host, and name that file with the parameter passfile.",
        ));
    }
    if values.keys().any(|name| !PARAMETERS.contains(&name.as_str())) {
        return Err(fault("has an unsupported parameter", &format!("Use only {}.", PARAMETERS.join(", "))));
    }
    if values.values().any(|value| value.contains(char::is_control)) {
        return Err(fault("the value contains a control character", "Remove it."));
    }
    let optional = |name: &str| values.get(name).filter(|value| !value.is_empty()).cloned();
    let required = |name: &str| optional(name).ok_or_else(|| fault(&format!("specifies no {name}"), example));
    let path = |name: &str| {
        Some(required(name)?).filter(|path| path.starts_with('/')).ok_or_else(|| {
            fault(&format!("{name} is not an absolute path"), "Name a file on the agent's host.")
        })
    };
    let address = required("host")?;
    if !address.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:%".contains(c)) {
        return Err(fault(
            "the host is not one IP address or DNS name",
            "Give each server a node of its own.",
        ));
    }
    let port = optional("port").map_or(Some(5432), |port| port.parse::<u16>().ok().filter(|port| *port > 0));
    let port = port.ok_or_else(|| fault("the port is invalid", "Use a number from 1 to 65535."))?;
    let sslmode = optional("sslmode").unwrap_or_else(|| "verify-full".to_owned());
    if !["verify-full", "verify-ca"].contains(&sslmode.as_str()) {
        return Err(fault(
            "its sslmode does not verify the server's certificate",
            "Omit sslmode, or use verify-full or verify-ca.",
        ));
    }
    let login = LoginSpec {
        user: required("user")?,
        passfile: path("passfile")?,
        sslmode,
        sslrootcert: path("sslrootcert")?,
    };
    Ok(Connection { address, port, login })
}
