//! Parses PgCat's configuration, and generates the version that directs its clients to a gate.

use std::collections::BTreeMap;
use std::time::Duration;

use pgleap_system::error::{Code, StepError};
use serde::Deserialize;
use toml::{Spanned, Table, Value};

use crate::pooler::endpoint::Endpoint;
use crate::pooler::named_servers::{NamedServer, parse_error};
use crate::pooler::one_file::own_address;

/// The parts of `pgcat.toml` that matter here.
#[derive(Debug, Deserialize)]
pub struct Config {
    pub general: General,
    #[serde(default)]
    pools: BTreeMap<String, Pool>,
}

#[derive(Debug, Deserialize)]
pub struct General {
    #[serde(default)]
    host: String,
    #[serde(default = "default_port")]
    port: u16,
    #[serde(default)]
    pub admin_username: String,
    #[serde(default)]
    pub admin_password: String,
    /// Interval in milliseconds at which PgCat reloads the file automatically.
    pub autoreload: Option<u64>,
    #[serde(default)]
    server_tls: bool,
    #[serde(default)]
    verify_server_certificate: bool,
    auth_query: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Pool {
    pool_mode: Option<String>,
    auth_query: Option<String>,
    #[serde(default)]
    users: BTreeMap<String, User>,
    #[serde(default)]
    shards: BTreeMap<String, Shard>,
}

#[derive(Debug, Deserialize)]
struct User {
    #[serde(default)]
    username: String,
    password: Option<String>,
    server_username: Option<String>,
    pool_mode: Option<String>,
}

#[derive(Debug, Deserialize)]
struct Shard {
    #[serde(default)]
    database: String,
    #[serde(default)]
    servers: Vec<(Spanned<String>, Spanned<u16>, String)>,
}

fn default_port() -> u16 {
    5432
}

impl Config {
    /// Reads a text.
    pub fn read(text: &str) -> Result<Config, String> {
        toml::from_str(text).map_err(|error| parse_error(text, &error))
    }

    /// The servers of all pools.
    pub fn servers(&self) -> Vec<NamedServer> {
        let shards =
            self.pools.iter().flat_map(|(name, pool)| pool.shards.values().map(move |one| (name, one)));
        let servers = shards.flat_map(|(name, shard)| shard.servers.iter().map(move |server| (name, server)));
        let named = servers.map(|(name, (host, port, _))| NamedServer {
            pool: name.clone(),
            host: host.clone(),
            port: Some(port.clone()),
        });
        named.collect()
    }

    /// Address and port at which this host reaches PgCat.
    pub fn address(&self) -> (String, u16) {
        (own_address(&self.general.host).to_owned(), self.general.port)
    }

    /// The users and databases with which a pool logs in to its servers.
    pub fn logins(&self, pool: &str) -> Vec<(String, String)> {
        let Some(pool) = self.pools.get(pool) else { return Vec::new() };
        let users = pool.users.values().map(|user| user.server_username.as_ref().unwrap_or(&user.username));
        users
            .flat_map(|user| pool.shards.values().map(|shard| (user.clone(), shard.database.clone())))
            .collect()
    }

    /// The password of a pool's user, unless `auth_query` looks it up.
    pub fn password(&self, pool: &str, user: &str) -> Option<String> {
        self.pools.get(pool)?.users.values().find(|own| own.username == user)?.password.clone()
    }

    /// How it uses TLS toward servers, in PostgreSQL's words.
    pub fn sslmode(&self) -> &'static str {
        if self.general.server_tls { "prefer" } else { "disable" }
    }

    /// Why these pools cannot be moved.
    pub fn obstacle(&self, pools: &[String]) -> Option<StepError> {
        let general = &self.general;
        if general.server_tls && general.verify_server_certificate {
            return Some(
                StepError::new(Code::PoolerNotStaged, "verify_server_certificate is on")
                    .with_detail("During a switchover PgCat connects through another address.")
                    .with_hint("Set it to false for the duration of the operation."),
            );
        }
        for (name, pool) in self.pools.iter().filter(|(name, _)| pools.contains(name)) {
            // A user's mode overrides the pool's. PgCat also accepts "Session".
            let mut modes =
                pool.users.values().filter_map(|user| user.pool_mode.as_ref().or(pool.pool_mode.as_ref()));
            if modes.any(|mode| mode.eq_ignore_ascii_case("session")) {
                return Some(
                    StepError::new(
                        Code::SessionPooling,
                        format!("pool \"{name}\" has pool_mode = \"session\""),
                    )
                    .with_detail("Its clients hold their server connections until they disconnect.")
                    .with_hint("Use \"transaction\", or exclude the pooler."),
                );
            }
            if general.auth_query.is_some() || pool.auth_query.is_some() {
                return Some(
                    StepError::new(Code::PoolerNotStaged, format!("pool \"{name}\" has an auth_query"))
                        .with_detail(
                            "RELOAD would wait for that query until the new primary accepts connections.",
                        )
                        .with_hint(
                            "Put the passwords of its users into the configuration, or exclude the pooler.",
                        ),
                );
            }
        }
        None
    }
}

/// Returns the text in which these pools reach a gate on this host instead of `from`, with this timeout.
pub fn at_gate(
    text: &str,
    from: &Endpoint,
    pools: &[String],
    gate: u16,
    timeout: Duration,
) -> Result<String, String> {
    let mut table: Table = text.parse().map_err(|error| parse_error(text, &error))?;
    let timeout = Value::Integer(i64::try_from(timeout.as_millis()).unwrap_or(i64::MAX));
    let all = table.get_mut("pools").and_then(Value::as_table_mut);
    for (_, pool) in all.into_iter().flatten().filter(|(name, _)| pools.contains(name)) {
        let Some(pool) = pool.as_table_mut() else { continue };
        // A user's value counts before the pool's.
        pool.insert("connect_timeout".into(), timeout.clone());
        for (_, user) in pool.get_mut("users").and_then(Value::as_table_mut).into_iter().flatten() {
            let Some(user) = user.as_table_mut() else { continue };
            user.insert("connect_timeout".into(), timeout.clone());
            // RELOAD would wait for these connections.
            user.remove("min_pool_size");
        }
        for (_, shard) in pool.get_mut("shards").and_then(Value::as_table_mut).into_iter().flatten() {
            let servers = shard.get_mut("servers").and_then(Value::as_array_mut);
            for server in servers.into_iter().flatten().filter_map(Value::as_array_mut) {
                let [host, port, ..] = server.as_mut_slice() else { continue };
                let at = port.as_integer().and_then(|port| u32::try_from(port).ok());
                if at.is_some_and(|port| from.is_at(host.as_str(), port, "")) {
                    *host = "127.0.0.1".into();
                    *port = i64::from(gate).into();
                }
            }
        }
    }
    Ok(table.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"
[general]
host = "0.0.0.0"
port = 6433
admin_username = "adm"
admin_password = "secret"

[pools.shop]
pool_mode = "transaction"
[pools.shop.users.0]
username = "app"
pool_size = 9
min_pool_size = 3
connect_timeout = 500
[pools.shop.shards.0]
servers = [["10.0.0.1", 5432, "primary"], ["10.0.0.2", 5432, "replica"]]
database = "shop"

[pools.other.users.0]
username = "app"
pool_size = 9
min_pool_size = 3
[pools.other.shards.0]
servers = [["10.0.0.9", 5432, "primary"]]
database = "other"
"#;

    #[test]
    fn pools_wait_at_a_gate_and_others_stay_as_they_are() {
        let old = Endpoint { host: "10.0.0.1".into(), port: 5432, ..Endpoint::default() };
        let config = Config::read(TEXT).unwrap();
        assert_eq!(config.address(), ("127.0.0.1".to_owned(), 6433));
        let pools = ["shop".to_owned()];
        let text = at_gate(TEXT, &old, &pools, 7000, Duration::from_secs(75)).unwrap();
        let (before, held): (Table, Table) = (TEXT.parse().unwrap(), text.parse().unwrap());
        assert_eq!(before["general"], held["general"]);
        assert_eq!(before["pools"]["other"], held["pools"]["other"]);
        let wanted = r#"
connect_timeout = 75000
pool_mode = "transaction"
users.0 = { username = "app", pool_size = 9, connect_timeout = 75000 }
shards.0 = { servers = [["127.0.0.1", 7000, "primary"], ["10.0.0.2", 5432, "replica"]], database = "shop" }
"#;
        assert_eq!(held["pools"]["shop"], Value::Table(wanted.parse().unwrap()));
    }

    #[test]
    fn obstacles_are_reported() {
        let shop = ["shop".to_owned()];
        let with = |from: &str, to: &str| Config::read(&TEXT.replacen(from, to, 1)).unwrap().obstacle(&shop);
        assert_eq!(with("", ""), None);
        assert!(with("\"transaction\"", "\"session\"").unwrap().is(Code::SessionPooling));
        assert!(with("pool_size = 9", "pool_size = 9\npool_mode = \"session\"").is_some());
        assert!(
            with("port = 6433", "port = 6433\nauth_query = \"SELECT 1\"")
                .unwrap()
                .message
                .contains("auth_query")
        );
        let tls = "port = 6433\nserver_tls = true\nverify_server_certificate = true";
        assert!(with("port = 6433", tls).unwrap().message.contains("verify_server_certificate"));
    }

    #[test]
    fn pool_mode_is_read_as_pgcat_reads_it() {
        for (pool, user, is_session) in [
            ("Session", "", true),
            ("Transaction", "", false),
            ("transaction", "pool_mode = 'Session'", true),
            ("session", "pool_mode = 'Transaction'", false),
        ] {
            let text = TEXT.replace("transaction", pool).replace("connect_timeout = 500", user);
            let obstacle = Config::read(&text).unwrap().obstacle(&["shop".to_owned()]);
            assert_eq!(
                obstacle.is_some_and(|error| error.is(Code::SessionPooling)),
                is_session,
                "{pool} {user}"
            );
        }
    }
}
