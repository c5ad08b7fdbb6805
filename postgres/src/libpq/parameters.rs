//! Connection parameters by libpq's rules: the connection string, then the service, then the environment.
//! Errors never quote the connection string, which may contain a password.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use pgleap_common::conninfo::{Values, parse, unescaped};
use pgleap_proto::node::Conninfo;

/// The parameters that take effect. Each has the variable `PG` and its name without underscores, except as in [`variable`].
const USED: &str = "host hostaddr port dbname user password passfile service connect_timeout options application_name channel_binding \
    sslmode sslrootcert sslcert sslkey sslcrl sslnegotiation ssl_min_protocol_version gssencmode";
/// These would restrict the connection, so ignoring them is not safe.
const UNSUPPORTED: &str = "require_auth requirepeer requiressl sslcrldir sslpassword";
const IGNORED: &str = "client_encoding fallback_application_name keepalives keepalives_count keepalives_idle keepalives_interval \
    krbsrvname load_balance_hosts sslcompression sslsni ssl_max_protocol_version target_session_attrs tcp_user_timeout";

fn variable(name: &str) -> String {
    match name {
        "dbname" => "PGDATABASE".to_owned(),
        "application_name" => "PGAPPNAME".to_owned(),
        "connect_timeout" => "PGCONNECT_TIMEOUT".to_owned(),
        _ => format!("PG{}", name.replace('_', "").to_uppercase()),
    }
}

fn home() -> PathBuf {
    std::env::var_os("HOME").map_or_else(|| PathBuf::from("/"), PathBuf::from)
}

/// The parameters of one connection.
pub struct Parameters(Values);

impl Parameters {
    /// The files and the TLS mode of a login. The environment has no effect.
    pub fn of(login: &Conninfo) -> Parameters {
        let all =
            [("passfile", &login.passfile), ("sslmode", &login.sslmode), ("sslrootcert", &login.sslrootcert)];
        let given = all.into_iter().filter(|(_, value)| !value.is_empty());
        Parameters(given.map(|(name, value)| (name.to_owned(), value.clone())).collect())
    }

    /// Parses a connection string or URI, and adds what the service and the environment specify.
    pub fn resolve(text: &str) -> Result<Parameters, String> {
        let mut values =
            parse(text).ok_or("the connection string is malformed; in a URI, write / as %2F and @ as %40")?;
        if let Some(name) = values.get("service").cloned().or_else(|| std::env::var("PGSERVICE").ok()) {
            values = service(&name)?.into_iter().chain(values).collect();
        }
        for name in USED.split_whitespace().chain(UNSUPPORTED.split_whitespace()) {
            if let Ok(value) = std::env::var(variable(name)) {
                values.entry(name.to_owned()).or_insert(value);
            }
        }
        values.retain(|_, value| !value.is_empty());
        match values.keys().find(|name| {
            !USED.split_whitespace().chain(IGNORED.split_whitespace()).any(|known| known == *name)
        }) {
            Some(name) => Err(format!("connection parameter \"{name}\" is not supported")),
            None if values.get("gssencmode").is_some_and(|mode| mode == "require") => {
                Err("GSSAPI is not supported".to_owned())
            }
            None => Ok(Parameters(values)),
        }
    }

    /// The value of a parameter, unless it is empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Sets a parameter.
    pub fn set(&mut self, name: &str, value: String) {
        self.0.insert(name.to_owned(), value);
    }

    /// The path in a parameter, or its default in the home directory.
    pub fn path(&self, name: &str, default: &str) -> PathBuf {
        self.get(name).map_or_else(|| home().join(default), PathBuf::from)
    }

    /// The password for a host, port, database and user. A password file that others can access is ignored.
    pub fn password(&self, login: [&str; 4]) -> Option<String> {
        self.get("password").map(str::to_owned).or_else(|| {
            let file = self.path("passfile", ".pgpass");
            file.metadata().ok().filter(|metadata| metadata.permissions().mode() & 0o077 == 0)?;
            String::from_utf8_lossy(&std::fs::read(file).ok()?)
                .lines()
                .find_map(|line| password_in(line, login))
        })
    }
}

fn password_in(mut line: &str, login: [&str; 4]) -> Option<String> {
    for wanted in login {
        line = line.strip_prefix("*:").or_else(|| {
            let (field, rest) = unescaped(line, |c| c == ':');
            rest.filter(|_| field == wanted)
        })?;
    }
    Some(unescaped(line, |c| c == ':').0)
}

/// The user's file comes first. The system's directory depends on how libpq was built.
fn service(name: &str) -> Result<Values, String> {
    let own =
        std::env::var_os("PGSERVICEFILE").map_or_else(|| home().join(".pg_service.conf"), PathBuf::from);
    let system = std::env::var("PGSYSCONFDIR").map_or_else(
        |_| ["/etc/postgresql-common", "/etc/sysconfig/pgsql", "/etc"].map(str::to_owned).into(),
        |directory| vec![directory],
    );
    for file in [own]
        .into_iter()
        .chain(system.iter().map(|directory| PathBuf::from(directory).join("pg_service.conf")))
    {
        let text = String::from_utf8_lossy(&std::fs::read(&file).unwrap_or_default()).into_owned();
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        if lines.any(|line| line.starts_with(&format!("[{name}]"))) {
            let pairs = lines
                .take_while(|line| !line.starts_with('['))
                .map(|line| line.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())));
            // The first value of a parameter counts.
            let pairs: Option<Vec<_>> = pairs.collect();
            return pairs
                .map(|pairs| pairs.into_iter().rev().collect())
                .ok_or_else(|| format!("syntax error in service file \"{}\"", file.display()));
        }
    }
    Err(format!("definition of service \"{name}\" not found"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_files_have_wildcards_and_escapes() {
        let login = ["::1", "5432", "d", "u"];
        assert_eq!(password_in(r"\:\:1:*:d:u:a\:b\\", login).as_deref(), Some(r"a:b\"));
        for other in ["*:*:*:us:x", r"\*:*:*:u:x", "#*:*:*:*:x", "*:*:*:u"] {
            assert_eq!(password_in(other, login), None, "{other}");
        }
    }
}
