//! Validates the operator's template for the Patroni that creates a new node, and computes pgleap's own
//! part.
//!
//! Patroni reads a directory file by file in the order of their names, and each file overrides the earlier
//! ones (its `Config._load_config_path`). So pgleap copies the template byte for byte, and puts its own part
//! into a later file.

use std::collections::HashMap;

use pgleap_common::patroni::{Address, STORES, document};
use pgleap_proto::agent::Complaint;
use pgleap_proto::node::{Conninfo, Node, SeedPatroni};
use serde_json::{Value, json};

use super::validator::{Validator, port};

/// The keys that Patroni knows at the top of a file, apart from its DCS sections. It silently ignores all
/// others.
const KEYS: [&str; 14] = [
    "scope",
    "namespace",
    "name",
    "log",
    "bootstrap",
    "restapi",
    "ctl",
    "postgresql",
    "watchdog",
    "tags",
    "citus",
    "mpp",
    "thread_pool_size",
    "thread_stack_size",
];

/// Keys below `bootstrap.dcs.standby_cluster` whose values come from the plan.
const PLANNED: [&str; 3] = ["host", "port", "primary_slot_name"];

/// A parsed template.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Template {
    document: Value,
}

/// The input for one node's part.
pub(super) struct Part<'p> {
    pub(super) node: &'p Node,
    pub(super) patroni: &'p SeedPatroni,
    /// The old node that the standby cluster follows.
    pub(super) remote: &'p Conninfo,
    /// The slot on that node.
    pub(super) slot: &'p str,
    /// Settings of the old leader.
    pub(super) settings: &'p HashMap<String, String>,
}

impl Template {
    /// Parses the text. Messages contain `path`.
    pub(super) fn parse(text: &str, path: &str) -> Result<Template, String> {
        let document = document(text, path).map_err(|error| error.to_string())?;
        if document.is_object() {
            Ok(Template { document })
        } else {
            Err(format!("file \"{path}\" is not a Patroni configuration: it contains no keys"))
        }
    }

    /// Root of the keys in the DCS; empty if the template does not name it.
    pub(super) fn namespace(&self) -> String {
        self.text("/namespace")
    }

    /// The rules for clients that its Patroni writes.
    pub(super) fn rules(&self) -> Vec<String> {
        let places = ["/postgresql/pg_hba", "/bootstrap/dcs/postgresql/pg_hba"];
        let rules = places.iter().find_map(|place| self.at(place).as_array());
        rules.into_iter().flatten().map(plain).collect()
    }

    fn at(&self, path: &str) -> &Value {
        self.document.pointer(path).unwrap_or(&Value::Null)
    }

    /// The value at a path, as people write it; empty if there is none.
    fn text(&self, path: &str) -> String {
        plain(self.at(path))
    }

    /// Everything that is wrong with the template for this node.
    pub(super) fn validate(&self, path: &str, node: &Node, patroni: &SeedPatroni) -> Vec<Complaint> {
        let mut validator = Validator::new(path);
        let keys: Vec<&String> = self.document.as_object().into_iter().flat_map(|keys| keys.keys()).collect();
        for key in keys.iter().filter(|key| !KEYS.contains(&key.as_str()) && !STORES.contains(&key.as_str()))
        {
            validator.report(format!("unrecognized key {key}"), "Correct or remove it.");
        }
        if !keys.iter().any(|key| STORES.contains(&key.as_str())) {
            validator.report(
                "no DCS is configured".to_owned(),
                "Configure etcd3, consul or another DCS, as on the members of the old cluster.",
            );
        }
        // The planner adds six digits to the scope of the fleet file, so that each operation has its own.
        let base = patroni.scope.rsplit_once('-').filter(|(_, end)| is_unique(end)).map(|(base, _)| base);
        let scope = self.text("/scope");
        if !scope.is_empty() && ![Some(patroni.scope.as_str()), base].contains(&Some(scope.as_str())) {
            validator.report(
                format!("scope is {scope}, which does not match seed_scope in the fleet file"),
                "Remove scope: pgleap sets it.",
            );
        }
        let same = [
            ("name", &node.name),
            ("postgresql/data_dir", &node.data_dir),
            ("postgresql/bin_dir", &node.bin_dir),
        ];
        for (key, wanted) in same {
            let value = self.text(&format!("/{key}"));
            if !value.is_empty() && value.trim_end_matches('/') != wanted.trim_end_matches('/') {
                let key = key.replace('/', ".");
                validator.report(
                    format!("{key} is {value}, which does not match the fleet file ({wanted})"),
                    format!("Remove {key}: pgleap sets it."),
                );
            }
        }
        for key in ["listen", "connect_address"] {
            let value = self.text(&format!("/postgresql/{key}"));
            if port(&value).is_some_and(|port| port != node.port) {
                validator.report(
                    format!("the port of postgresql.{key} does not match the fleet file ({})", node.port),
                    "Omit the port: pgleap sets it.",
                );
            }
        }
        self.rest(patroni, &mut validator);
        self.sessions(node, &mut validator);
        for key in PLANNED {
            if !self.at(&format!("/bootstrap/dcs/standby_cluster/{key}")).is_null() {
                validator.report(
                    format!("bootstrap.dcs.standby_cluster.{key} is set"),
                    "Remove it: pgleap sets it. create_replica_methods and restore_command are allowed.",
                );
            }
        }
        for (key, why, hint) in REFUSED {
            if !is_no(self.at(&format!("/{}", key.replace('.', "/")))) {
                validator.report(format!("{key} {why}"), hint);
            }
        }
        if self.text("/tags/failover_priority") == "0" {
            validator.report(
                "tags.failover_priority: 0 prevents the member from becoming leader".to_owned(),
                "Remove it.",
            );
        }
        validator.finish()
    }

    fn rest(&self, patroni: &SeedPatroni, validator: &mut Validator<'_>) {
        // The rules of the fleet file have checked this address.
        let Ok(wanted) = patroni.rest.parse::<Address>() else { return };
        let value = self.text("/restapi/connect_address");
        if port(&value).is_some_and(|port| port != u32::from(wanted.port)) {
            validator.report(
                format!("restapi.connect_address is {value}, but rest in the fleet file is {wanted}"),
                "Remove restapi.connect_address: pgleap sets it.",
            );
        }
        if wanted.tls == self.at("/restapi/certfile").is_null() {
            validator.report(
                format!("rest in the fleet file is {wanted}, which conflicts with restapi.certfile"),
                "Set restapi.certfile if and only if rest starts with https.",
            );
        }
    }

    fn sessions(&self, node: &Node, validator: &mut Validator<'_>) {
        let superuser = self.text("/postgresql/authentication/superuser/username");
        if !superuser.is_empty() && superuser != node.superuser {
            validator.report(
                format!(
                    "postgresql.authentication.superuser.username is {superuser}, but pgleap connects as {}",
                    node.superuser
                ),
                "Remove it: pgleap sets it.",
            );
        }
        if self.text("/postgresql/authentication/replication/username").is_empty() {
            validator.report(
                "postgresql.authentication.replication.username is missing".to_owned(),
                "Set it to the role with which the new nodes may stream from the old cluster.",
            );
        }
        let sockets = self.text("/postgresql/parameters/unix_socket_directories");
        if !sockets.is_empty() && !lists(&sockets, &node.socket_dir) {
            validator.report(
                format!(
                    "postgresql.parameters.unix_socket_directories is {sockets}, which lacks the node's socket_dir {}",
                    node.socket_dir
                ),
                "Remove it: pgleap sets it.",
            );
        }
    }

    /// pgleap's own part for a node, which overrides the template.
    pub(super) fn part(&self, part: &Part<'_>) -> Value {
        let Part { node, patroni, remote, slot, settings } = part;
        let mut rest = json!({});
        if let Ok(address) = patroni.rest.parse::<Address>() {
            rest["connect_address"] = json!(address.host_port());
            let listen = self.text("/restapi/listen");
            rest["listen"] = json!(format!("{}:{}", host(&listen, "0.0.0.0"), address.port));
        }
        let first = self.at("/bootstrap/dcs/postgresql/parameters");
        let missing = settings.iter().filter(|(name, _)| first.get(name.as_str()).is_none());
        let missing: serde_json::Map<String, Value> =
            missing.map(|(name, value)| (name.clone(), json!(value))).collect();
        let place = |host: &str| {
            if host.contains(':') {
                format!("[{host}]:{}", node.port)
            } else {
                format!("{host}:{}", node.port)
            }
        };
        // The settings may come from the old cluster, copied or restored. A promoted seed has the old
        // cluster's system identifier, so the old archive would mistake its WAL for the old cluster's.
        let mut parameters = json!({"archive_mode": "off"});
        if self.at("/postgresql/parameters/unix_socket_directories").is_null() {
            parameters["unix_socket_directories"] = json!(node.socket_dir);
        }
        let postgresql = json!({
            "data_dir": node.data_dir,
            "bin_dir": node.bin_dir,
            "listen": format!("{}:{}", host(&self.text("/postgresql/listen"), "*"), node.port),
            "connect_address": place(&node.address),
            // The agent and Patroni use the same socket, so neither needs a password.
            "use_unix_socket": true,
            "authentication": {"superuser": {"username": node.superuser}},
            "parameters": parameters,
        });
        json!({
            "scope": patroni.scope,
            "name": node.name,
            "restapi": rest,
            "bootstrap": {"dcs": {
                "standby_cluster": {"host": remote.host, "port": remote.port, "primary_slot_name": slot},
                "postgresql": {"parameters": missing},
            }},
            "postgresql": postgresql,
        })
    }
}

const HBA_HINT: &str =
    "Remove it: the file is copied with the data, and the new cluster's is derived from it.";

/// Keys that must be missing or false, each with the reason and a hint.
const REFUSED: [(&str, &str, &str); 7] = [
    ("postgresql.pg_hba", "makes Patroni overwrite pg_hba.conf", HBA_HINT),
    ("bootstrap.dcs.postgresql.pg_hba", "makes Patroni overwrite pg_hba.conf", HBA_HINT),
    (
        "postgresql.config_dir",
        "puts the seed's configuration where \"pgleap cancel\" cannot remove it",
        "Remove it: the configuration of a seed is located in its data directory.",
    ),
    (
        "bootstrap.dcs.pause",
        "would prevent Patroni from creating the node",
        "Remove it: pgleap pauses Patroni when necessary.",
    ),
    ("tags.nofailover", "prevents the member from becoming leader", "Remove it."),
    (
        "bootstrap.dcs.synchronous_mode",
        "does not apply to a standby cluster",
        "Remove it. It can be set in the new cluster's own configuration.",
    ),
    ("postgresql.parameters.port", "is not how the port is set in Patroni", "Remove it: pgleap sets it."),
];

fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Whether Patroni reads the value as false. Its YAML parser knows words for that which ours reads as text.
fn is_no(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => ["off", "no", "false", "n"].contains(&text.to_lowercase().as_str()),
        _ => false,
    }
}

/// Whether this is the part that the planner adds to a scope.
fn is_unique(end: &str) -> bool {
    end.len() == 6 && end.chars().all(|c| c.is_ascii_hexdigit())
}

/// The host in front of the port.
fn host<'t>(place: &'t str, otherwise: &'t str) -> &'t str {
    let host = match place.rsplit_once(':') {
        Some((host, port)) if port.trim().parse::<u16>().is_ok() => host,
        _ => place,
    };
    if host.is_empty() { otherwise } else { host }
}

fn lists(directories: &str, wanted: &str) -> bool {
    directories.split(',').any(|one| one.trim().trim_end_matches('/') == wanted.trim_end_matches('/'))
}

#[cfg(test)]
mod tests;
