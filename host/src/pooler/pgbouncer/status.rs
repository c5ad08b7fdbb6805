//! Reads the state of a running PgBouncer, and finds reasons not to move it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_system::error::{Code, Result, StepError};

use crate::pooler::console::{Console, column};
use crate::pooler::driver::SessionPools;
use crate::pooler::endpoint::Endpoint;

/// From this version on, PgBouncer remembers every setting that PostgreSQL reports of a client's session, and
/// sets it on each server that serves the client.
const TRACKS_ALL_SETTINGS_SINCE: (u32, u32) = (1, 26);

/// The name of the admin console among the databases.
const CONSOLE: &str = "pgbouncer";
/// How long a switchover may hold clients by default. Notes mention timeouts that are shorter.
const DEFAULT_MAX_PAUSE: Duration = Duration::from_secs(15);

/// One line of `SHOW DATABASES`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Database {
    /// The name that clients use.
    pub name: String,
    /// As in the configuration; `None` stands for PgBouncer's own socket directory.
    pub host: Option<String>,
    /// Port of the server.
    pub port: u32,
    /// Name of the database on the server.
    pub database: String,
    /// `None` if the general pool mode applies.
    pub pool_mode: Option<String>,
    /// Whether the database is paused.
    pub paused: bool,
}

impl Database {
    /// Whether the database reaches this endpoint.
    pub fn is_at(&self, place: &Endpoint, own_socket_dir: &str) -> bool {
        place.is_at(self.host.as_deref(), self.port, own_socket_dir)
    }

    /// The server that the database reaches, in words.
    pub fn target(&self) -> String {
        format!("{}:{}", self.host.as_deref().unwrap_or("its own socket directory"), self.port)
    }
}

/// The databases, without the console itself.
pub async fn databases(console: &Console) -> Result<Vec<Database>> {
    let rows = console.run("SHOW DATABASES").await?;
    let text = |row, name| column(row, name).filter(|text| !text.is_empty()).map(str::to_owned);
    let databases = rows.iter().filter_map(|row| {
        let database = Database {
            name: text(row, "name")?,
            host: text(row, "host"),
            port: column(row, "port").and_then(|port| port.parse().ok()).unwrap_or_default(),
            database: text(row, "database").unwrap_or_default(),
            pool_mode: text(row, "pool_mode"),
            paused: column(row, "paused") == Some("1"),
        };
        (database.name != CONSOLE).then_some(database)
    });
    Ok(databases.collect())
}

/// The names of the databases that have a pool.
pub async fn pooled_databases(console: &Console) -> Result<BTreeSet<String>> {
    let rows = console.run("SHOW POOLS").await?;
    Ok(rows
        .iter()
        .filter_map(|row| column(row, "database"))
        .filter(|name| *name != CONSOLE)
        .map(str::to_owned)
        .collect())
}

/// The active settings.
pub async fn settings(console: &Console) -> Result<BTreeMap<String, String>> {
    let rows = console.run("SHOW CONFIG").await?;
    let pair =
        |row| Some((column(row, "key")?.to_owned(), column(row, "value").unwrap_or_default().to_owned()));
    Ok(rows.iter().filter_map(pair).collect())
}

/// The process's version: its first two numbers.
pub async fn version(console: &Console) -> Result<(u32, u32)> {
    let rows = console.run("SHOW VERSION").await?;
    let text = rows.first().and_then(|row| row.get(0)).unwrap_or_default().to_owned();
    let mut numbers = text.split([' ', '.']).filter_map(|word| word.parse().ok());
    Ok((numbers.next().unwrap_or_default(), numbers.next().unwrap_or_default()))
}

/// Whether the second major lacks a setting that the first one reports to clients.
pub fn forgets_a_setting(from: u32, to: u32) -> bool {
    PgVersion(from).has(Feature::ScramIterations) && !PgVersion(to).has(Feature::ScramIterations)
}

/// What clients notice when they move between these majors behind a PgBouncer of this version.
pub fn loses_clients(version: (u32, u32), from: u32, to: u32) -> Option<String> {
    (version >= TRACKS_ALL_SETTINGS_SINCE && forgets_a_setting(from, to)).then(|| {
        format!(
            "when moving from PostgreSQL {from} to {to}, PgBouncer {}.{} closes every client connection once, \
             because it tracks the setting scram_iterations, which PostgreSQL {to} does not have; clients that \
             reconnect are served",
            version.0, version.1
        )
    })
}

/// Users whose own pool mode is `session`.
pub async fn session_users(console: &Console) -> Result<Vec<String>> {
    let rows = console.run("SHOW USERS").await?;
    let session = rows.iter().filter(|row| column(row, "pool_mode") == Some("session"));
    Ok(session.filter_map(|row| column(row, "name").map(str::to_owned)).collect())
}

/// The process ids of all servers that this PgBouncer is connected to.
pub async fn server_pids(console: &Console) -> Result<Vec<i32>> {
    let rows = console.run("SHOW SERVERS").await?;
    let pids = rows.iter().filter_map(|row| column(row, "remote_pid")?.parse().ok());
    Ok(pids.filter(|pid| *pid != 0).collect())
}

/// How many clients wait in databases that are paused.
pub async fn held(console: &Console) -> Result<u32> {
    let (databases, pools) = (databases(console).await?, console.run("SHOW POOLS").await?);
    let paused = pools
        .iter()
        .filter(|row| databases.iter().any(|one| one.paused && column(row, "database") == Some(&one.name)));
    Ok(paused.filter_map(|row| column(row, "cl_waiting")?.parse::<u32>().ok()).sum())
}

/// Server processes of these databases that are in use.
pub async fn busy(console: &Console, aliases: &[String]) -> Result<Vec<i32>> {
    let rows = console.run("SHOW SERVERS").await?;
    let used = rows.iter().filter(|row| {
        column(row, "database").is_some_and(|name| aliases.iter().any(|alias| alias == name))
            && column(row, "state").is_some_and(|state| state.starts_with("active"))
    });
    let pids: BTreeSet<i32> =
        used.filter_map(|row| column(row, "remote_pid")?.parse().ok()).filter(|pid| *pid != 0).collect();
    Ok(pids.into_iter().collect())
}

/// The databases in session mode.
pub fn session_databases(moved: &[&Database], settings: &BTreeMap<String, String>) -> Vec<String> {
    let general = settings.get("pool_mode").map_or("session", String::as_str);
    let is_session = |database: &&&Database| database.pool_mode.as_deref().unwrap_or(general) == "session";
    moved.iter().filter(is_session).map(|database| database.name.clone()).collect()
}

/// The databases in which one of these users holds a server connection that is not yet marked for closing.
pub async fn held_by(console: &Console, users: &[String]) -> Result<BTreeSet<String>> {
    let rows = console.run("SHOW SERVERS").await?;
    let held = rows.iter().filter(|row| {
        column(row, "user").is_some_and(|name| users.iter().any(|user| user == name))
            && column(row, "state") == Some("active")
            && column(row, "close_needed") == Some("0")
    });
    Ok(held.filter_map(|row| column(row, "database")).map(str::to_owned).collect())
}

/// Returns a note about pools in session mode, or an error if they are refused.
pub fn session_pools(
    moved: &[&Database],
    settings: &BTreeMap<String, String>,
    users: &[String],
    sessions: SessionPools,
) -> Result<Option<String>> {
    let by_database = session_databases(moved, settings);
    let mut which = Vec::new();
    if !by_database.is_empty() {
        which.push(format!("for {}", by_database.join(", ")));
    }
    if !users.is_empty() {
        which.push(format!("for user {}", users.join(", ")));
    }
    if which.is_empty() {
        return Ok(None);
    }
    let then = match sessions {
        SessionPools::Close => "client connections are closed when the pause starts",
        SessionPools::Refuse | SessionPools::Wait => "a pause waits for clients to disconnect",
    };
    let message = format!("pool_mode is \"session\" {}", which.join(" and "));
    let consequence = format!("client holds its server connection until it disconnects, so {then}");
    if sessions == SessionPools::Refuse {
        return Err(StepError::new(Code::SessionPooling, message)
            .with_detail(format!("A {consequence}."))
            .with_hint(
                "Set pool_mode = transaction and retry. Or cancel the operation, set session_pools = \
                 \"reconnect\" in the fleet file, apply it, and start again.",
            ));
    }
    Ok(Some(format!("{message}: a {consequence}")))
}

/// Timeouts after which a client that waits for the end of a pause gets an error.
pub const CLIENT_TIMEOUTS: [&str; 3] = ["query_wait_timeout", "query_timeout", "client_login_timeout"];

/// The shortest of these timeouts, and its name.
pub fn shortest_timeout(settings: &BTreeMap<String, String>) -> Option<(Duration, String)> {
    let set = CLIENT_TIMEOUTS.into_iter().filter_map(|name| {
        let seconds: f64 = settings.get(name)?.parse().ok()?;
        (seconds > 0.0).then(|| Some((Duration::try_from_secs_f64(seconds).ok()?, name.to_owned()))).flatten()
    });
    set.min()
}

/// Returns a note if this timeout is shorter than the usual hold.
pub fn short_timeout_note(settings: &BTreeMap<String, String>) -> Option<String> {
    let (shortest_timeout, name) =
        shortest_timeout(settings).filter(|(shortest_timeout, _)| *shortest_timeout < DEFAULT_MAX_PAUSE)?;
    Some(format!(
        "{name} is {} s, less than clients may have to wait in a switchover: it is raised during the pause",
        shortest_timeout.as_secs_f64()
    ))
}

/// Those of these databases for which PgBouncer is logging in to a server.
pub async fn logging_in(console: &Console, aliases: &[String]) -> Result<Vec<String>> {
    let mut pools = console.run("SHOW POOLS").await?;
    pools.retain(|pool| column(pool, "sv_login").is_some_and(|logins| logins != "0"));
    let has_login = |alias: &&String| pools.iter().any(|pool| column(pool, "database") == Some(alias));
    Ok(aliases.iter().filter(has_login).cloned().collect())
}

/// Whether a client waits for `auth_query` while a pool has waiting clients and no server connection.
pub async fn has_stranded_logins(console: &Console) -> Result<bool> {
    let is_stuck = console.run("SHOW POOLS").await?.iter().any(|row| {
        column(row, "cl_waiting") != Some("0")
            && ["sv_active", "sv_idle", "sv_used"].iter().all(|name| column(row, name) == Some("0"))
    });
    let is_login =
        |row: &_| column(row, "user") == Some("(nouser)") && column(row, "state") == Some("waiting");
    Ok(is_stuck && held(console).await? == 0 && console.run("SHOW CLIENTS").await?.iter().any(is_login))
}

/// Whether a query has waited for a server connection for a second or longer.
pub async fn has_delayed_queries(console: &Console) -> Result<bool> {
    Ok(console.run("SHOW POOLS").await?.iter().any(|row| column(row, "maxwait") != Some("0")))
}

/// Counts the idle server connections of these entries, and those of all others.
pub async fn idle_servers(console: &Console, aliases: &[String]) -> Result<(u32, u32)> {
    let (mut ours, mut others) = (0, 0);
    for row in console.run("SHOW POOLS").await? {
        let idle =
            ["sv_idle", "sv_used"].into_iter().filter_map(|name| column(&row, name)?.parse::<u32>().ok());
        let moved = column(&row, "database").is_some_and(|name| aliases.iter().any(|alias| alias == name));
        *(if moved { &mut ours } else { &mut others }) += idle.sum::<u32>();
    }
    Ok((ours, others))
}

/// Settings whose text on disk differs from the running value, so that RELOAD would change them, too.
pub fn stale_settings(disk: &[(String, String)], running: &BTreeMap<String, String>) -> Vec<String> {
    let last: BTreeMap<&str, &str> = disk.iter().map(|(key, value)| (key.as_str(), value.as_str())).collect();
    let differs = |disk: &str, running: &str| {
        let plain = |text: &str| -> Option<f64> {
            match text.to_ascii_lowercase().as_str() {
                "on" | "yes" | "true" => Some(1.0),
                "off" | "no" | "false" => Some(0.0),
                number => number.parse().ok(),
            }
        };
        match (plain(disk), plain(running)) {
            (Some(disk), Some(running)) => (disk - running).abs() > f64::EPSILON,
            _ => disk != running,
        }
    };
    // The file has this setting in octal, and the console shows it in decimal.
    let comparable = |key: &str| key != "unix_socket_mode";
    let stale = last.into_iter().filter(|(key, value)| {
        comparable(key) && running.get(*key).is_some_and(|running| differs(value, running))
    });
    stale.map(|(key, _)| key.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
    }

    fn database(name: &str, pool_mode: Option<&str>) -> Database {
        Database {
            name: name.into(),
            host: None,
            port: 1,
            database: name.into(),
            pool_mode: pool_mode.map(str::to_owned),
            paused: false,
        }
    }

    #[test]
    fn newest_pgbouncer_loses_clients_in_a_rollback() {
        assert!(loses_clients((1, 26), 18, 15).is_some() && loses_clients((2, 0), 16, 13).is_some());
        for (version, from, to) in [((1, 26), 15, 18), ((1, 26), 18, 16), ((1, 25), 18, 15)] {
            assert_eq!(loses_clients(version, from, to), None);
        }
    }

    #[test]
    fn session_pools_are_detected_wherever_they_are_set() {
        let (own, general) = (database("own", Some("session")), database("general", None));
        let transaction = database("t", Some("transaction"));
        let session = map(&[("pool_mode", "session")]);
        let error = session_pools(
            &[&own, &transaction],
            &map(&[("pool_mode", "transaction")]),
            &[],
            SessionPools::Refuse,
        )
        .unwrap_err();
        assert!(
            error.is(Code::SessionPooling)
                && error.message.ends_with(" own")
                && error.hint.contains("session_pools"),
            "{error}"
        );
        assert!(session_pools(&[&general], &session, &[], SessionPools::Refuse).is_err());
        assert!(
            session_pools(&[&transaction], &session, &["u".into()], SessionPools::Refuse)
                .unwrap_err()
                .message
                .contains("user u")
        );
        assert_eq!(session_pools(&[&transaction], &session, &[], SessionPools::Refuse).unwrap(), None);
        assert!(session_pools(&[&own], &session, &[], SessionPools::Wait).unwrap().is_some());
    }

    #[test]
    fn the_shortest_timeout_is_reported_and_zero_is_none() {
        let settings =
            [("query_wait_timeout", "120"), ("query_timeout", "0"), ("client_login_timeout", "2.5")];
        assert!(short_timeout_note(&map(&settings)).unwrap().starts_with("client_login_timeout is 2.5 s"));
        assert_eq!(short_timeout_note(&map(&settings[..2])), None);
    }

    #[test]
    fn settings_are_compared_by_what_they_mean() {
        let disk = [
            ("a", "on"),
            ("b", "60"),
            ("c", "x"),
            ("unknown", "1"),
            ("unix_socket_mode", "0777"),
            ("d", "1"),
        ]
        .map(|(key, value)| (key.to_owned(), value.to_owned()));
        let running = map(&[("a", "1"), ("b", "60.0"), ("c", "y"), ("unix_socket_mode", "511"), ("d", "1")]);
        assert_eq!(stale_settings(&disk, &running), ["c"]);
    }
}
