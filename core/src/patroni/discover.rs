//! Combines what is known about a cluster: one member's file, if there is one, and the responses of the REST
//! APIs. Unknown values stay empty, and a note says so.

use std::collections::BTreeMap;

use pgleap_common::patroni::{Cluster, Config, Status};
use pgleap_common::pg_version::PgVersion;
use pgleap_proto::{Code, Diagnostic};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A configuration file and the responses of the REST APIs.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// The configuration file of one member.
    pub config: Option<Config>,
    /// The response to `GET /cluster`. None: no REST API responded.
    pub cluster: Option<Cluster>,
    /// The response to `GET /config`. None: no REST API responded.
    pub dynamic: Option<Value>,
    /// The response to `GET /patroni` of each member that responded.
    pub statuses: BTreeMap<String, Status>,
    /// Why the other members are unreachable.
    pub unreachable: BTreeMap<String, String>,
}

/// A cluster, for people and programs.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct ImportedCluster {
    /// The cluster's name. With Patroni, its scope.
    pub scope: String,
    /// Patroni does not manage it.
    pub without_patroni: bool,
    /// Root of its keys in the DCS. Empty: only a REST API was queried.
    pub namespace: String,
    /// Kind of DCS. Empty: only a REST API was queried.
    pub store: String,
    /// Versions of Patroni that its members run.
    pub patroni_versions: Vec<String>,
    /// Major version of PostgreSQL. 0: no member runs.
    pub major: u32,
    /// Directory of its binaries. Empty: unknown.
    pub bin_dir: String,
    /// Name of the superuser. Empty: unknown.
    pub superuser: String,
    /// Name of the replication role. Empty: unknown.
    pub replicator: String,
    /// The leader first, then by name.
    pub members: Vec<ImportedMember>,
    /// Patroni is paused: it only watches.
    pub paused: bool,
    /// `synchronous_mode` of the dynamic configuration: `off`, `on`, `quorum`, …
    pub synchronous_mode: String,
    /// Where the authentication rules for clients come from: `file`, `dynamic`, `local`. Empty: unknown.
    pub hba: String,
    /// What a user should know, check or fill in.
    pub notes: Vec<String>,
    /// Locations of the tablespaces. Patroni does not report them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tablespaces: Vec<String>,
}

/// One member.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct ImportedMember {
    /// Its name.
    pub name: String,
    /// `leader`, `replica`, …
    pub role: String,
    /// The address of its PostgreSQL.
    pub address: String,
    /// Its TCP port. 0: unknown.
    pub port: u16,
    /// The address of its REST API, without a path.
    pub rest: String,
    /// Its data directory. Empty: unknown.
    pub data_dir: String,
    /// Path of postgresql.conf, if it is not in the data directory.
    pub config_file: String,
    /// Directory of its unix socket. Empty: unknown.
    pub socket_dir: String,
    /// The tags that are set.
    pub tags: Vec<String>,
    /// Its directories are assumed to be the same as in another member's file.
    pub assumed: bool,
}

/// Combines the sources. Fails if none of them lists a member, or if they contradict each other.
pub fn discover(sources: &Sources) -> Result<ImportedCluster, Diagnostic> {
    let config = sources.config.as_ref();
    let mut imported = ImportedCluster { scope: scope(sources)?, ..ImportedCluster::default() };
    imported.notes.extend(sources.unreachable.iter().map(|(name, why)| format!("member {name}: {why}")));
    if let Some(config) = config {
        imported.namespace.clone_from(&config.namespace);
        imported.store.clone_from(&config.store);
        imported.superuser.clone_from(&config.superuser);
        imported.replicator.clone_from(&config.replicator);
        imported.bin_dir.clone_from(&config.bin_dir);
    }
    members(sources, &mut imported)?;
    let majors: Vec<u32> = sources
        .statuses
        .values()
        .map(|status| PgVersion::of_number(status.server_version).0)
        .filter(|major| *major > 0)
        .collect();
    imported.major = majors.first().copied().unwrap_or_default();
    if majors.iter().any(|major| *major != imported.major) {
        imported.notes.push("the members run different major versions of PostgreSQL".to_owned());
    }
    imported.patroni_versions =
        sources.statuses.values().map(|status| status.patroni.version.clone()).collect();
    imported.patroni_versions.retain(|version| !version.is_empty());
    imported.patroni_versions.sort();
    imported.patroni_versions.dedup();
    dynamic(sources, &mut imported);
    Ok(imported)
}

fn scope(sources: &Sources) -> Result<String, Diagnostic> {
    let of_file = sources.config.as_ref().map(|config| config.scope.clone());
    let of_rest =
        sources.cluster.as_ref().map(|cluster| cluster.scope.clone()).filter(|scope| !scope.is_empty());
    let of_rest =
        of_rest.or_else(|| sources.statuses.values().map(|status| status.patroni.scope.clone()).next());
    match (of_file, of_rest) {
        (Some(file), Some(rest)) if file != rest => Err(Diagnostic::new(
            Code::ImportFailed,
            format!(
                "the configuration file belongs to cluster \"{file}\", but its REST API belongs to \"{rest}\""
            ),
        )
        .with_hint("Specify the right file or address.")),
        (file, rest) => file.or(rest).filter(|scope| !scope.is_empty()).ok_or_else(|| {
            Diagnostic::new(Code::ImportFailed, "the REST API does not report the name of its cluster")
                .with_detail("Patroni may be older than 3.0.")
                .with_hint("Specify its configuration file instead.")
        }),
    }
}

fn members(sources: &Sources, imported: &mut ImportedCluster) -> Result<(), Diagnostic> {
    let config = sources.config.as_ref();
    let setting = |name: &str| -> String {
        let dynamic = sources.dynamic.as_ref().map(|dynamic| &dynamic["postgresql"]["parameters"][name]);
        dynamic.and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    let socket_dirs = config.and_then(|config| config.parameters.get("unix_socket_directories").cloned());
    let socket_dirs = socket_dirs.unwrap_or_else(|| setting("unix_socket_directories"));
    // Debian's template for Patroni ends directories with a slash, and the fleet file has the plain form.
    let plain = |path: &str| path.trim().trim_end_matches('/').to_owned();
    let socket_dir = plain(socket_dirs.split(',').next().unwrap_or_default());
    let directories = |member: &mut ImportedMember| {
        member.socket_dir.clone_from(&socket_dir);
        if let Some(config) = config {
            member.data_dir = plain(&config.data_dir);
            if !config.config_dir.is_empty() && config.config_dir != config.data_dir {
                member.config_file = format!("{}/postgresql.conf", config.config_dir.trim_end_matches('/'));
            }
            member.assumed = member.name != config.name;
        }
    };
    match (&sources.cluster, config) {
        (Some(cluster), _) => {
            for one in &cluster.members {
                let mut member = ImportedMember {
                    name: one.name.clone(),
                    role: one.role.clone(),
                    address: one.host.clone(),
                    port: one.port,
                    rest: rest(&one.api_url),
                    tags: one
                        .tags
                        .iter()
                        .filter(|(_, value)| !is_no(value))
                        .map(|(tag, value)| tag_text(tag, value))
                        .collect(),
                    ..ImportedMember::default()
                };
                directories(&mut member);
                imported.members.push(member);
            }
        }
        (None, Some(config)) => {
            let (address, port) = split(&config.connect_address);
            let mut member = ImportedMember {
                name: config.name.clone(),
                address,
                port,
                rest: config.rest.as_ref().map(ToString::to_string).unwrap_or_default(),
                ..ImportedMember::default()
            };
            directories(&mut member);
            imported.members.push(member);
            imported.notes.push(
                "no REST API is reachable, so only the member of the configuration file is known; add the others".to_owned(),
            );
        }
        (None, None) => return Err(Diagnostic::new(Code::ImportFailed, "no REST API is reachable")),
    }
    if let Some(config) =
        config.filter(|config| imported.members.iter().all(|member| member.name != config.name))
    {
        imported.notes.push(format!(
            "member {} of the configuration file is not among those that the REST API lists",
            config.name
        ));
    }
    let leads = |member: &ImportedMember| !matches!(member.role.as_str(), "leader" | "standby_leader");
    imported.members.sort_by(|a, b| leads(a).cmp(&leads(b)).then_with(|| a.name.cmp(&b.name)));
    if imported.members.iter().any(|member| member.role == "standby_leader") {
        imported.notes.push(
            "this is a standby cluster, but pgleap upgrades only clusters that accept writes".to_owned(),
        );
    }
    for member in &imported.members {
        for tag in member
            .tags
            .iter()
            .filter(|tag| tag.starts_with("nofailover") || tag.starts_with("failover_priority=0"))
        {
            imported
                .notes
                .push(format!("member {} is tagged {tag}, so Patroni never promotes it", member.name));
        }
    }
    Ok(())
}

fn dynamic(sources: &Sources, imported: &mut ImportedCluster) {
    imported.paused = sources.cluster.as_ref().is_some_and(|cluster| cluster.pause);
    if imported.paused {
        imported.notes.push("Patroni is paused, so there is no automatic failover".to_owned());
    }
    let Some(dynamic) = &sources.dynamic else { return };
    imported.synchronous_mode = match &dynamic["synchronous_mode"] {
        Value::Null | Value::Bool(false) => "off".to_owned(),
        Value::Bool(true) => "on".to_owned(),
        Value::String(mode) => mode.clone(),
        other => other.to_string(),
    };
    if imported.synchronous_mode != "off" {
        imported.notes.push(format!(
            "synchronous_mode is {}: commits wait for a standby of this cluster, and will continue to do so",
            imported.synchronous_mode
        ));
    }
    let is_dynamic = dynamic["postgresql"]["pg_hba"].as_array().is_some_and(|lines| !lines.is_empty());
    imported.hba = match &sources.config {
        Some(config) if config.has_hba => "local",
        _ if is_dynamic => "dynamic",
        Some(_) => "file",
        None => "",
    }
    .to_owned();
}

/// Scheme, host and port of an `api_url`, without its path.
fn rest(api_url: &str) -> String {
    api_url.parse::<pgleap_common::patroni::Address>().map(|address| address.to_string()).unwrap_or_default()
}

fn is_no(value: &Value) -> bool {
    matches!(value, Value::Null | Value::Bool(false))
}

fn tag_text(tag: &str, value: &Value) -> String {
    match value {
        Value::Bool(true) => tag.to_owned(),
        Value::String(text) => format!("{tag}={text}"),
        other => format!("{tag}={other}"),
    }
}

/// Splits an address of the form `host:port`, as in `postgresql.connect_address`. IPv6 addresses are in
/// brackets.
fn split(address: &str) -> (String, u16) {
    // `listen` may name several addresses before the port. Take the first one.
    let (hosts, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let host = hosts.split(',').next().unwrap_or_default().trim().trim_matches(['[', ']']);
    (host.to_owned(), port.parse().unwrap_or(5432))
}
