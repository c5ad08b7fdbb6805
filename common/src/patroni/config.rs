//! The parts of a member's configuration file (`patroni.yml`) that pgleap uses. It ignores all other keys.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::{Address, AddressError};

/// An invalid Patroni configuration file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{source_name} is not a configuration of Patroni: {why}")]
pub struct ConfigError {
    /// Name of the file.
    pub source_name: String,
    /// What is wrong, and where.
    pub why: String,
}

/// The DCS types that Patroni supports, by the key of their section, in Patroni's own order.
pub const STORES: [&str; 7] = ["kubernetes", "consul", "etcd", "etcd3", "zookeeper", "exhibitor", "raft"];

/// One member, as its own file declares it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Config {
    /// Name of the cluster.
    pub scope: String,
    /// Root of the cluster's keys in the DCS.
    pub namespace: String,
    /// Name of the member.
    pub name: String,
    /// DCS type: `etcd3`, …. Empty: the file names none.
    pub store: String,
    /// The address at which other members and pgleap reach its REST API. None: the file does not say.
    pub rest: Option<Address>,
    /// User for the REST API, if it needs one.
    pub rest_user: String,
    /// That user's password. Never printed.
    pub rest_password: String,
    /// The CAs, certificate and key with which `patronictl` connects to the REST API.
    pub ctl: Ctl,
    /// The address on which PostgreSQL listens, `host:port`. Empty: the file does not say.
    pub listen: String,
    /// The address at which others reach PostgreSQL, `host:port`.
    pub connect_address: String,
    /// Data directory.
    pub data_dir: String,
    /// Directory of the PostgreSQL binaries. Empty: they are in the PATH.
    pub bin_dir: String,
    /// Directory of postgresql.conf. Empty: it is the data directory.
    pub config_dir: String,
    /// PostgreSQL's settings for this member only, as text. They override those of the dynamic configuration.
    pub parameters: BTreeMap<String, String>,
    /// Name of the superuser.
    pub superuser: String,
    /// Name of the replication role.
    pub replicator: String,
    /// Whether Patroni itself connects over the unix socket.
    pub use_unix_socket: bool,
    /// Whether this file has authentication rules for clients. Otherwise the dynamic configuration may have
    /// them.
    pub has_hba: bool,
    /// These rules, one in each line.
    pub hba: Vec<String>,
    /// The dynamic configuration that this file gives to a new cluster.
    pub first: First,
}

/// `bootstrap.dcs`: the dynamic configuration that the first leader writes into the DCS. It does so even if
/// its data directory is not empty (Patroni's `load_dynamic_configuration`).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct First {
    /// Whether the cluster would be a standby of another one.
    pub standby_cluster: bool,
    /// Its authentication rules for clients. Patroni would write them into the client authentication file.
    pub hba: Vec<String>,
    /// PostgreSQL's settings, as text.
    pub parameters: BTreeMap<String, String>,
}

/// The `ctl` section.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct Ctl {
    /// PEM file of the CAs.
    pub cacert: Option<String>,
    /// PEM file of the certificate.
    pub certfile: Option<String>,
    /// PEM file of the key.
    pub keyfile: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct File {
    scope: Option<String>,
    namespace: Option<String>,
    name: Option<String>,
    #[serde(deserialize_with = "or_empty")]
    restapi: Rest,
    #[serde(deserialize_with = "or_empty")]
    ctl: Ctl,
    bootstrap: Option<Bootstrap>,
    #[serde(deserialize_with = "or_empty")]
    postgresql: Postgresql,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Bootstrap {
    dcs: Option<Dcs>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Dcs {
    standby_cluster: Option<serde_json::Value>,
    postgresql: Option<DcsPostgresql>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct DcsPostgresql {
    #[serde(deserialize_with = "or_empty")]
    use_unix_socket: bool,
    parameters: Option<BTreeMap<String, serde_json::Value>>,
    pg_hba: Option<Vec<serde_json::Value>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Rest {
    listen: Option<String>,
    connect_address: Option<String>,
    certfile: Option<String>,
    cafile: Option<String>,
    #[serde(deserialize_with = "or_empty")]
    authentication: Login,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Login {
    username: Option<String>,
    password: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Postgresql {
    /// Patroni takes it if the top of the file has none.
    name: Option<String>,
    listen: Option<String>,
    connect_address: Option<String>,
    data_dir: Option<String>,
    bin_dir: Option<String>,
    config_dir: Option<String>,
    #[serde(deserialize_with = "or_empty")]
    use_unix_socket: bool,
    #[serde(deserialize_with = "or_empty")]
    authentication: Authentication,
    parameters: Option<BTreeMap<String, serde_json::Value>>,
    pg_hba: Option<Vec<serde_json::Value>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Authentication {
    #[serde(deserialize_with = "or_empty")]
    superuser: Login,
    #[serde(deserialize_with = "or_empty")]
    replication: Login,
}

/// A key without a value counts as missing: templates leave such keys behind.
fn or_empty<'de, D: serde::Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// Reads YAML like Patroni's own reader (PyYAML): if a key occurs twice, the last one counts. Errors show no
/// lines of the file, because a line next to the fault may contain a password.
fn read<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, String> {
    let options = serde_saphyr::options! {
        duplicate_keys: serde_saphyr::DuplicateKeyPolicy::LastWins,
        coerce_quoted_scalars: true,
        with_snippet: false,
    };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| error.to_string())
}

/// Reads a configuration file as one value, for keys that [`Config`] lacks. Use only the text of scalars:
/// `on` is a string here, but means true to Patroni.
pub fn document(text: &str, source: &str) -> Result<serde_json::Value, ConfigError> {
    read(text).map_err(|why| ConfigError { source_name: source.to_owned(), why })
}

/// Converts settings to text.
fn texts(parameters: Option<BTreeMap<String, serde_json::Value>>) -> BTreeMap<String, String> {
    parameters.unwrap_or_default().into_iter().map(|(name, value)| (name, plain(value))).collect()
}

/// A setting as people write it. YAML reads `on` as true, and numbers as numbers.
fn plain(value: serde_json::Value) -> String {
    match value {
        serde_json::Value::String(text) => text,
        other => other.to_string(),
    }
}

impl Config {
    /// Reads the text of a file. `source` is its name in messages.
    ///
    /// # Errors
    /// When it is not YAML, or lacks scope or name.
    pub fn parse(text: &str, source: &str) -> Result<Config, ConfigError> {
        let wrong = |why: String| ConfigError { source_name: source.to_owned(), why };
        let file: File = read(text).map_err(wrong)?;
        // Only the top-level keys identify the DCS; their content differs by type.
        let keys: BTreeMap<String, serde::de::IgnoredAny> = read(text).map_err(wrong)?;
        let required = |value: Option<String>, key: &str| {
            value.filter(|value| !value.is_empty()).ok_or_else(|| {
                wrong(format!("it has no {key}, which may come from PATRONI_{} in the service's environment; add it to the file, or use the REST API", key.to_uppercase()))
            })
        };
        let rest = file.restapi.connect_address.or(file.restapi.listen);
        let scheme = if file.restapi.certfile.is_some() { "https" } else { "http" };
        let rest = rest.map(|address| format!("{scheme}://{address}").parse());
        let postgresql = file.postgresql;
        let dcs = file.bootstrap.and_then(|bootstrap| bootstrap.dcs).unwrap_or_default();
        let shared = dcs.postgresql.unwrap_or_default();
        let hba: Vec<String> = postgresql.pg_hba.into_iter().flatten().map(plain).collect();
        Ok(Config {
            scope: required(file.scope, "scope")?,
            name: required(file.name.or(postgresql.name), "name")?,
            namespace: file.namespace.unwrap_or_else(|| "/service/".to_owned()),
            store: STORES
                .iter()
                .find(|store| keys.contains_key(**store))
                .map(|s| (*s).to_owned())
                .unwrap_or_default(),
            rest: rest.transpose().map_err(|error: AddressError| wrong(error.to_string()))?,
            rest_user: file.restapi.authentication.username.unwrap_or_default(),
            rest_password: file.restapi.authentication.password.unwrap_or_default(),
            // As patronictl does.
            ctl: Ctl { cacert: file.ctl.cacert.or(file.restapi.cafile), ..file.ctl },
            listen: postgresql.listen.clone().unwrap_or_default(),
            connect_address: postgresql.connect_address.or(postgresql.listen).unwrap_or_default(),
            data_dir: postgresql.data_dir.unwrap_or_default(),
            bin_dir: postgresql.bin_dir.unwrap_or_default(),
            config_dir: postgresql.config_dir.unwrap_or_default(),
            parameters: texts(postgresql.parameters),
            superuser: postgresql.authentication.superuser.username.unwrap_or_default(),
            replicator: postgresql.authentication.replication.username.unwrap_or_default(),
            use_unix_socket: postgresql.use_unix_socket || shared.use_unix_socket,
            has_hba: !hba.is_empty(),
            hba,
            first: First {
                standby_cluster: dcs.standby_cluster.is_some(),
                hba: shared.pg_hba.into_iter().flatten().map(plain).collect(),
                parameters: texts(shared.parameters),
            },
        })
    }
}
