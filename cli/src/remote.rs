//! Describes an operation from a server without an agent, for `fleet import` and `local setup`.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use pgleap_common::pg_version::PgVersion;
use pgleap_common::quote::conninfo_value;
use pgleap_postgres::libpq::Parameters;
use pgleap_proto::Diagnostic;
use serde::Serialize;
use serde_json::{Value, json};

use crate::libpq::Login;

/// For an own server, if the source has a role with the usual name. That role must not become a superuser.
const OTHER_SUPERUSER: &str = "dba";

/// A server that has accepted a login over verified TLS.
#[derive(Serialize)]
pub(crate) struct Server {
    pub host: String,
    pub port: String,
    pub user: String,
    pub major: u32,
    sslmode: String,
    pub sslrootcert: PathBuf,
    pub passfile: PathBuf,
    /// This machine's address, as the server sees it.
    pub client_address: String,
    #[serde(skip)]
    roles: Vec<String>,
    #[serde(skip)]
    password: Option<String>,
}

/// Where the data goes.
pub(crate) enum Target {
    Remote(Server),
    /// A new server on the agent's host.
    Own {
        major: u32,
        superuser: String,
        address: String,
        port: u16,
        data_dir: String,
        socket_dir: String,
    },
}

impl Server {
    /// No password is sent before the certificate is verified.
    pub async fn query(connection_string: &str) -> Result<Server, Diagnostic> {
        let mut parameters = Parameters::resolve(connection_string).map_err(Diagnostic::unspecified)?;
        let sslmode = parameters.get("sslmode").unwrap_or("verify-full").to_owned();
        let sslrootcert = parameters.path("sslrootcert", ".postgresql/root.crt");
        if parameters.get("host").is_none_or(|host| host.starts_with('/') || host.contains(',')) {
            return Err(Diagnostic::unspecified("the connection string must name exactly one host"));
        }
        if !sslmode.starts_with("verify-") {
            return Err(Diagnostic::unspecified(format!(
                "sslmode={sslmode} does not verify the server's certificate"
            ))
            .with_hint("Use sslmode=verify-full, or verify-ca if the certificate does not name the host."));
        }
        let sslrootcert = sslrootcert.canonicalize().map_err(|error| {
            Diagnostic::unspecified(format!(
                "could not find the CA file \"{}\": {error}",
                sslrootcert.display()
            ))
            .with_hint(
                "Download the provider's CA certificates, and add sslrootcert=FILE to the connection string.",
            )
        })?;
        let passfile = parameters.path("passfile", ".pgpass");
        parameters.set("sslmode", sslmode.clone());
        parameters.set("dbname", parameters.get("dbname").unwrap_or("postgres").to_owned());
        let failed = |error: &dyn std::fmt::Display| Diagnostic::unspecified(error.to_string());
        let (login, session) = Login::with(parameters).await.map_err(|error| failed(&error))?;
        let sql = "SELECT session_user::text, current_database()::text, coalesce(host(inet_client_addr()), ''), \
            ARRAY(SELECT rolname::text FROM pg_roles)";
        let row = session.query_one(sql, &[]).await.map_err(|error| failed(&error))?;
        Ok(Server {
            host: login.host().to_owned(),
            port: login.port().to_owned(),
            user: row.get(0),
            major: session.version().0,
            sslmode,
            sslrootcert,
            passfile: std::path::absolute(passfile).map_err(|error| failed(&error))?,
            client_address: row.get(2),
            roles: row.get(3),
            password: login.password(row.get(1)),
        })
    }

    fn node(&self) -> Value {
        let Server { host, port, user, sslmode, sslrootcert, passfile, .. } = self;
        Connection { host, port, user, sslmode, sslrootcert, passfile }.node()
    }

    /// The line of a password file with which the login connects to this host and port.
    pub fn password_line(&self, host: &str, port: &str) -> String {
        let fields = [host, port, "*", &self.user, self.password.as_deref().unwrap_or_default()];
        fields.map(|field| field.replace('\\', "\\\\").replace(':', "\\:")).join(":") + "\n"
    }

    /// The superuser for an own server.
    pub fn superuser(&self, wanted: &str) -> String {
        let is_taken = wanted == "postgres" && self.roles.iter().any(|role| role == wanted);
        if is_taken { OTHER_SUPERUSER } else { wanted }.to_owned()
    }

    /// The first label of the host's name, which providers take from the instance's.
    pub fn cluster_name(&self) -> String {
        cluster_name(self.host.split('.').next().unwrap_or_default())
    }
}

pub(crate) fn cluster_name(instance: &str) -> String {
    let is_name = instance.len() <= 30
        && instance.starts_with(|c: char| c.is_ascii_alphabetic())
        && instance.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    if is_name { instance.to_ascii_lowercase() } else { "main".to_owned() }
}

/// How an agent reaches a remote node. It has no password.
pub(crate) struct Connection<'a> {
    pub host: &'a str,
    pub port: &'a str,
    pub user: &'a str,
    pub sslmode: &'a str,
    pub sslrootcert: &'a Path,
    pub passfile: &'a Path,
}

impl Connection<'_> {
    /// The node's table in the fleet file.
    pub fn node(&self) -> Value {
        let parts = [
            ("host", self.host),
            ("port", self.port),
            ("user", self.user),
            ("sslmode", self.sslmode),
            ("sslrootcert", &self.sslrootcert.to_string_lossy()),
            ("passfile", &self.passfile.to_string_lossy()),
        ];
        json!({ "connection": parts.map(|(name, value)| format!("{name}={}", conninfo_value(value))).join(" ") })
    }
}

impl Target {
    pub fn major(&self) -> u32 {
        match self {
            Target::Remote(Server { major, .. }) | Target::Own { major, .. } => *major,
        }
    }

    /// Where this machine has the programs for it.
    pub fn installed_programs(&self) -> Option<String> {
        match self {
            Target::Remote(server) => client_programs(server.major),
            Target::Own { major, .. } => directory_with("initdb", *major..=*major),
        }
    }
}

/// Where this machine has the programs for a remote server. They may be newer than that.
pub(crate) fn client_programs(major: u32) -> Option<String> {
    directory_with("pg_dump", major..=PgVersion::NEWEST_TESTED.0)
}

fn directory_with(program: &str, majors: RangeInclusive<u32>) -> Option<String> {
    majors
        .flat_map(|major| [format!("/usr/lib/postgresql/{major}/bin"), format!("/usr/pgsql-{major}/bin")])
        .find(|directory| Path::new(directory).join(program).exists())
}

/// The host whose agent serves both clusters.
pub(crate) struct Host<'a> {
    pub name: &'a str,
    pub agent: &'a str,
    pub bin_dir: &'a str,
}

/// The cluster's table for a logical copy.
pub(crate) fn copy(source: &Server, target: &Target, role_passwords: &Path) -> Value {
    let new = match target {
        Target::Remote(server) => json!({ "version": server.major, "node": [server.node()] }),
        Target::Own { major, superuser, address, port, data_dir, socket_dir } => json!({
            "version": major,
            "superuser": superuser,
            "node": [{ "address": address, "port": port, "data_dir": data_dir, "socket_dir": socket_dir }],
        }),
    };
    let role_passwords = role_passwords.to_string_lossy();
    let old = json!({ "version": source.major, "role_passwords": role_passwords, "node": [source.node()] });
    json!({ "name": source.cluster_name(), "old": old, "new": new })
}

/// A whole fleet file, except for the poolers. It names the cluster's nodes, and assigns them to the host.
pub(crate) fn fleet_file(mut cluster: Value, host: &Host<'_>) -> Result<String, Diagnostic> {
    let name = cluster["name"].as_str().unwrap_or_default().to_owned();
    for side in ["old", "new"] {
        cluster[side]["bin_dir"] = host.bin_dir.into();
        for (index, node) in cluster[side]["node"].as_array_mut().into_iter().flatten().enumerate() {
            let replica = if index == 0 { String::new() } else { format!("-{index}") };
            node["name"] = format!("{name}-{side}{replica}").into();
            node["host"] = host.name.into();
        }
    }
    let file = json!({
        "fleet": { "name": name },
        "host": [{ "name": host.name, "agent": host.agent }],
        "cluster": [cluster],
    });
    let text = toml::to_string(&file).map_err(|error| Diagnostic::unspecified(error.to_string()))?;
    match pgleap_core::fleet::parse_new(&text, "the generated fleet file") {
        Ok(_) => Ok(text),
        Err(error) => Err(Diagnostic::unspecified(error.to_string())),
    }
}
