//! Discovers how clients reach the member: its PgBouncer processes, and HAProxy.

use std::collections::BTreeSet;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use pgleap_agent::config::AgentConfig;
use pgleap_agent::error::{Result, WithContext};
use pgleap_agent::host::program::Program;
use pgleap_agent::pooler::Installed;
use tokio_postgres::error::SqlState;

use super::member::Member;
use super::service::Process;
use super::{DIRECTORY, read};

pub(super) struct Pooler {
    pid: Pid,
    pub installed: Installed,
    pub has_session_pools: bool,
    /// The values of `auth_user` that can log in only on the socket.
    pub local_auth_users: BTreeSet<String>,
}

impl Pooler {
    /// Fails if the replication role may not run `auth_query`. `check` reports a login that fails.
    pub async fn check_auth_query(&self, member: &Member) -> Result<()> {
        let (Member { node, config, .. }, settings) = (member, &self.installed.settings);
        let query = settings
            .get("auth_query")
            .map_or("SELECT FROM pg_catalog.pg_authid WHERE rolname = $1", String::as_str);
        let sql = "SELECT datname::text FROM pg_database WHERE datallowconn AND datname::text = coalesce($1, datname::text) AND NOT datistemplate";
        for row in member
            .session
            .query(sql, &[&settings.get("auth_dbname")])
            .await
            .with_context(|| "could not list the databases")?
        {
            let psql = Program::new(format!("{}/psql", node.bin_dir))
                .args([
                    "-Xw",
                    "-v",
                    "VERBOSITY=verbose",
                    "-h",
                    &node.address,
                    "-p",
                    &node.port.to_string(),
                    "-U",
                    &config.replicator,
                ])
                .args(["-c", &format!("PREPARE q AS {query}; EXECUTE q('')")])
                .env("PGDATABASE", row.get::<_, &str>(0))
                .env("PGPASSFILE", format!("{DIRECTORY}/pgpass"));
            if let Some(error) = psql
                .run()
                .await
                .err()
                .filter(|error| error.message.contains(SqlState::INSUFFICIENT_PRIVILEGE.code()))
            {
                return Err(error
                    .context(format!(
                        "role {} cannot run PgBouncer's auth_query in database \"{}\"",
                        config.replicator,
                        row.get::<_, &str>(0)
                    ))
                    .with_hint("Grant it that privilege, or put the password of auth_user into auth_file."));
            }
        }
        Ok(())
    }

    pub fn reload(&self) -> Result<()> {
        kill(self.pid, Signal::SIGHUP).with_context(|| "could not reload PgBouncer")
    }
}

/// The processes that lead to the member, and that its user can control.
pub(super) fn poolers(member: &Member) -> Result<Vec<Pooler>> {
    let (config, mut found) = (AgentConfig::of_host(&member.node.host), Vec::new());
    for process in Process::named("pgbouncer").into_iter().filter(|process| process.uid == geteuid().as_raw())
    {
        let Some(file) = process.arguments[1..].iter().rev().find_map(|argument| process.file(argument))
        else {
            continue;
        };
        let installed = Installed::load(&config, &file)?;
        let [modes, users] =
            ["pool_mode", "auth_user"].map(|option| installed.values(&config, &member.node, option));
        if !modes.is_empty() {
            found.push(Pooler {
                pid: process.pid,
                has_session_pools: modes.iter().any(|mode| ["", "session"].contains(&mode.as_str())),
                local_auth_users: users
                    .into_iter()
                    .filter(|user| !user.is_empty() && installed.lacks_password(user))
                    .collect(),
                installed,
            });
        }
    }
    found.sort_by(|a, b| a.installed.files.cmp(&b.installed.files));
    Ok(found)
}

/// The clients that a switchover would not move.
pub(super) fn notes(member: &Member, poolers: &[Pooler]) -> Vec<String> {
    let mut notes = Vec::new();
    if poolers.is_empty() {
        let (user, name) = (&member.service.user, &member.node.name);
        notes.push(format!("warning: no PgBouncer of user {user} leads to member {name}: its clients cannot reach a primary between a switchover and \"finish\""));
    }
    for name in ["confd", "consul-template", "vip-manager"]
        .into_iter()
        .filter(|name| !Process::named(name).is_empty())
    {
        notes.push(format!("warning: {name} may follow the DCS, where the cluster has no members for a part of \"finish\"; see docs/prepare.md"));
    }
    for process in Process::named("haproxy") {
        for path in
            process.arguments.windows(2).filter(|pair| pair[0] == "-f").map(|pair| Path::new(&pair[1]))
        {
            let files = path
                .read_dir()
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path())
                .chain([path.to_owned()]);
            for text in files
                .filter(|file| file.extension().is_some_and(|end| end == "cfg") && file.is_file())
                .flat_map(read)
            {
                notes.extend(direct_services(&text, member.node.port).into_iter().map(|name| {
                    format!("warning: HAProxy's service {name} bypasses PgBouncer: its clients cannot reach a primary between a switchover and \"finish\"")
                }));
            }
        }
    }
    notes
}

/// The sections of an HAProxy configuration with a server on this port.
fn direct_services(text: &str, port: u32) -> BTreeSet<&str> {
    let (mut section, mut found) = ("", BTreeSet::new());
    for line in text.lines() {
        match Vec::from_iter(line.split_whitespace())[..] {
            ["listen" | "backend", name, ..] => section = name,
            ["server", _, address, ..] if address.ends_with(&format!(":{port}")) => found.extend([section]),
            _ => {}
        }
    }
    found
}
