//! Parses the parts of PgDog's configuration that the driver needs.

use serde::Deserialize;
use toml::Spanned;

use crate::pooler::named_servers::{NamedServer, parse_error};
use crate::pooler::one_file::own_address;

/// The parts of `pgdog.toml` that matter here.
#[derive(Debug, Deserialize)]
pub struct Config {
    #[serde(default)]
    general: General,
    #[serde(default)]
    pub admin: Admin,
    #[serde(default)]
    databases: Vec<Database>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct General {
    host: String,
    port: Option<u16>,
    tls_verify: Option<String>,
}

/// How an administrator logs in.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Admin {
    name: Option<String>,
    user: Option<String>,
    /// Without a password, the admin database is inaccessible.
    pub password: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Database {
    name: String,
    host: Spanned<String>,
    port: Option<Spanned<u16>>,
    role: Option<String>,
    database_name: Option<String>,
    user: Option<String>,
}

/// The parts of `users.toml` that matter here.
#[derive(Debug, Default, Deserialize)]
pub struct Users {
    users: Vec<User>,
}

#[derive(Debug, Deserialize)]
struct User {
    name: String,
    database: Option<String>,
    password: Option<String>,
}

impl Users {
    /// The password of a database's user, unless PgDog passes that of the client on.
    pub fn password(&self, database: &str, user: &str) -> Option<String> {
        let is_meant = |own: &&User| own.name == user && own.database.as_deref() == Some(database);
        self.users.iter().find(is_meant)?.password.clone()
    }
}

impl Admin {
    /// Name of the admin database.
    pub fn database(&self) -> &str {
        self.name.as_deref().unwrap_or("admin")
    }

    /// Who may use it.
    pub fn user(&self) -> &str {
        self.user.as_deref().unwrap_or("admin")
    }
}

impl Config {
    /// Reads a text.
    pub fn read(text: &str) -> Result<Config, String> {
        toml::from_str(text).map_err(|error| parse_error(text, &error))
    }

    /// The servers of all databases.
    pub fn servers(&self) -> Vec<NamedServer> {
        let named = self.databases.iter().map(|database| NamedServer {
            pool: database.name.clone(),
            host: database.host.clone(),
            port: database.port.clone(),
        });
        named.collect()
    }

    /// The user and database with which PgDog logs in to a server for a client who names these.
    pub fn login(&self, user: &str, database: &str) -> (String, String) {
        let own = self.databases.iter().find(|own| own.name == database);
        let user = own.and_then(|own| own.user.as_deref()).unwrap_or(user);
        (user.to_owned(), own.and_then(|own| own.database_name.as_deref()).unwrap_or(database).to_owned())
    }

    /// How it uses TLS toward servers, in PostgreSQL's words.
    pub fn sslmode(&self) -> String {
        match self.general.tls_verify.as_deref().unwrap_or("prefer") {
            "disabled" => "disable".to_owned(),
            other => other.replace('_', "-"),
        }
    }

    /// Whether PgDog detects automatically which server of these databases is the primary.
    pub fn finds_roles(&self, databases: &[String]) -> bool {
        self.databases
            .iter()
            .any(|database| databases.contains(&database.name) && database.role.as_deref() == Some("auto"))
    }

    /// Address and port at which this host reaches PgDog.
    pub fn address(&self) -> (String, u16) {
        (own_address(&self.general.host).to_owned(), self.general.port.unwrap_or(6432))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_those_of_pgdog() {
        let config =
            Config::read("[[databases]]\nname = \"shop\"\nhost = \"10.0.0.1\"\nrole = \"auto\"\n").unwrap();
        assert_eq!(config.address(), ("127.0.0.1".to_owned(), 6432));
        assert_eq!((config.admin.database(), config.admin.user()), ("admin", "admin"));
        assert!(config.finds_roles(&["shop".to_owned()]) && !config.finds_roles(&[]));
    }
}
