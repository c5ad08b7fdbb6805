//! Discovers how clients reach the member: its PgBouncer processes, and HAProxy.

use std::collections::BTreeSet;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use pgleap_host::pooler::Installed;
use pgleap_host::service;
use pgleap_proto::agent::ServiceQuery;
use pgleap_proto::fleet::Finding;
use pgleap_proto::node::Conninfo;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::installation::Serves;
use pgleap_system::program::Program;
use serde_json::{Value, json};
use tokio_postgres::error::SqlState;

use super::findings::{Change, Kind, Topic};
use super::member::Member;
use super::service::Process;
use super::surroundings::{self, Effects};
use super::{DIRECTORY, Input, haproxy, refusal};

pub(super) struct Pooler {
    pid: Pid,
    pub installed: Installed,
    pub has_session_pools: bool,
    /// The values of `auth_user` that can log in only on the socket.
    pub local_auth_users: BTreeSet<String>,
}

impl Pooler {
    pub fn port(&self) -> u32 {
        self.installed.settings.get("listen_port").and_then(|port| port.parse().ok()).unwrap_or(6432)
    }

    /// Fails if the replication role may not run `auth_query`. `check` reports a login that fails.
    pub async fn check_auth_query(&self, member: &Member) -> Result<()> {
        let (Member { node, config, .. }, settings) = (member, &self.installed.settings);
        let query = settings
            .get("auth_query")
            .map_or("SELECT FROM pg_catalog.pg_authid WHERE rolname = $1", String::as_str);
        let sql = "SELECT datname::text FROM pg_database \
            WHERE datallowconn AND datname::text = coalesce($1, datname::text) AND NOT datistemplate";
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

    /// PgBouncer 1.18 exits at the next login if `auth_file` gets a user that has a pool through `auth_query`.
    pub async fn check_can_add(&self, member: &Member) -> Result<()> {
        let user = &member.config.replicator;
        let lists = async |command: &str, column| {
            let psql = Program::new(format!("{}/psql", member.node.bin_dir))
                .args(["-XAtw", "-U", "pgbouncer", "-c", command, "-p", &self.port().to_string(), "-h"])
                .arg(self.installed.socket_dir());
            psql.run()
                .await
                .map(|printed| printed.stdout.lines().any(|row| row.split('|').nth(column) == Some(user)))
        };
        if lists("SHOW POOLS", 1).await? && !lists("SHOW USERS", 0).await? {
            let message = format!(
                "PgBouncer would crash with role {user} in auth_file, because that role has logged in through it"
            );
            return Err(refusal(
                message,
                "Put the password of auth_user into auth_file, or restart PgBouncer.",
            ));
        }
        Ok(())
    }

    /// Its part of the plan.
    pub fn changes(&self) -> Vec<Change> {
        let sessions =
            if self.has_session_pools { ". Clients in session mode are disconnected once" } else { "" };
        let effect = format!(
            "Clients wait for a moment at each switchover or rollback, and for a restart at the finish{sessions}"
        );
        let files = self.installed.files.iter().map(|file| file.display());
        let mut all = Vec::from_iter(files.map(|file| {
            Kind::Files.change(
                file,
                "Its hosts and ports change until the finish, if it has entries for this cluster",
            )
        }));
        all.push(Kind::Clients.change(format!("PgBouncer on port {}", self.port()), effect));
        let auth_file = self.installed.auth_file();
        all.extend((!self.local_auth_users.is_empty()).then(|| {
            Kind::Files.change(auth_file.display(), "Has the replication role's password until the finish")
        }));
        all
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
                has_session_pools: installed.has_session_user()
                    || modes.iter().any(|mode| ["", "session"].contains(&mode.as_str())),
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
pub(super) fn findings(member: &Member, poolers: &[Pooler]) -> Vec<Finding> {
    let mut all = Vec::new();
    let services = &member.surroundings.haproxy.services;
    if poolers.is_empty() && !services.iter().any(|one| one.targets.contains(&member.node.port)) {
        all.push(Topic::Clients.warning(
            format!("no PgBouncer of user {} and no HAProxy leads to this member: its clients cannot reach a primary between a switchover and \"finish\"", member.service.user),
            "Put one of them in front of the members, or give the clients the new port at the switchover.",
        ));
    }
    if Process::named("haproxy").is_empty() {
        all.push(Topic::Clients.warning(
            "a load balancer on another host follows only through the members' poolers, and only while the old cluster has a leader",
            "If confd or consul-template configures it, name its host in prepare_balancers. Have its direct services use the new ports from the switchover until \"finish\".",
        ));
    }
    all
}

/// The `[[cluster.service]]` of HAProxy and the poolers. Those that admit no login now get a note instead. These logins
/// must come after the change of `auth_file`; see [`Pooler::check_can_add`].
pub(super) async fn services(member: &Member, input: &Input) -> Result<Value> {
    let (poolers, (cluster, old)) = (poolers(member)?, input.cluster(member)?);
    if input.is_preview() && poolers.iter().any(|pooler| !pooler.local_auth_users.is_empty()) {
        return Ok(json!({"fleet": "", "findings": []}));
    }
    // The pooler of a member that leaves, now or at the finish, is meant to lead nowhere.
    let has_successor = cluster.new.nodes.iter().any(|node| node.host == old.host);
    let has_own = has_successor && !cluster.is_borrowed(&old);
    let members = surroundings::members(&cluster)?;
    let backends = surroundings::haproxy(member, (&old.host, &members), &poolers, &mut Effects::default());
    let backends = backends.map(|haproxy| haproxy.backends).unwrap_or_default();
    let follows = |one: &&haproxy::Service| {
        poolers.iter().any(|pooler| one.targets.contains(&pooler.port()))
            || backends
                .iter()
                .any(|backend| backend.name == one.name && surroundings::moves(backend, &members))
    };
    let balanced = member.surroundings.haproxy.services.iter().filter(follows);
    let balanced = balanced.map(|one| (one.address.clone(), one.port, one.serves == Serves::Primary));
    let own = poolers.iter().filter(|_| has_own).map(|pooler| (None, pooler.port(), false));
    let sql =
        "SELECT datname::text FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY oid LIMIT 3";
    let databases = member.session.query(sql, &[]).await.with_context(|| "could not list the databases")?;
    let (mut found, mut notes) = (String::new(), Vec::new());
    'services: for (address, port, writes) in balanced.chain(own).filter(|(_, port, _)| *port > 0) {
        let (host, mut error) = (address.unwrap_or_else(|| member.node.address.clone()), String::new());
        let login = Conninfo {
            host: host.clone(),
            port,
            user: member.config.replicator.clone(),
            sslmode: "prefer".to_owned(),
            ..Conninfo::default()
        };
        for database in &databases {
            let query = ServiceQuery {
                node: Some(member.node.clone()),
                login: Some(login.clone()),
                database: database.get(0),
            };
            let reached = service::facts(&query, &member.login("replication", "password")).await;
            if reached.major == member.node.major {
                let keys = json!({"node": old.name, "address": host, "port": port, "database": query.database, "sslmode": login.sslmode, "writes": writes});
                found += "\n[[cluster.service]]\n";
                found += &toml::to_string(&keys).with_context(|| "could not describe a service")?;
                continue 'services;
            }
            error = reached.error;
        }
        let message = format!(
            "\"status\" and \"finish\" will not log in at port {port}, where role {} does not reach the cluster",
            login.user
        );
        notes.push(Finding {
            why: format!("{}.", error.trim_end_matches('.')),
            ..Topic::Clients.note(
                message,
                "They still test HAProxy's servers, and the poolers' logins to the servers. For a login too, admit the role in PgBouncer's auth_file and rules.",
            )
        });
    }
    Ok(json!({"fleet": found, "findings": notes}))
}
