//! The path of clients as installers build it: HAProxy checks the old cluster's Patroni, and each member has a PgBouncer
//! on its socket, whose `auth_user` has no password there.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use tokio_postgres::Config;

use super::fleet::Fleet;
use super::fleet_file::PoolerEntry;
use super::pooler::CONSOLE;
use super::ports::Port;
use super::postgres::{APP, PASSWORD};
use super::process::Process;

const RULES: &str = "local all,replication postgres,pgbouncer,replicator trust\nlocal all all scram-sha-256\n\
    host all all 127.0.0.1/32 scram-sha-256\nhost replication replicator 127.0.0.1/32 scram-sha-256\n";
pub(crate) const AUTH_FUNCTION: &str = "CREATE FUNCTION public.secret_of(who text, OUT name, OUT text) SECURITY DEFINER LANGUAGE sql \
    AS 'SELECT rolname, rolpassword FROM pg_catalog.pg_authid WHERE rolname = who'; \
    REVOKE ALL ON FUNCTION public.secret_of FROM PUBLIC; GRANT EXECUTE ON FUNCTION public.secret_of TO pgbouncer";

/// The running processes.
#[derive(Debug)]
pub struct MemberPoolers {
    /// The configuration of each PgBouncer.
    pub files: Vec<PathBuf>,
    auth_file: PathBuf,
    _processes: Vec<Process>,
    /// For writes, for reads, and of each PgBouncer.
    ports: Vec<Port>,
}

impl MemberPoolers {
    /// Starts them for these databases, and declares them in the fleet file. `settings` are lines of `[pgbouncer]`.
    pub async fn start(
        fleet: &mut Fleet,
        databases: &[String],
        program: &Path,
        settings: &str,
    ) -> Result<Self> {
        let (base, primary) = (&fleet.base, fleet.old.primary());
        primary.execute("postgres", &format!("CREATE ROLE {CONSOLE} LOGIN PASSWORD 'pool'")).await?;
        for database in databases.iter().map(String::as_str).chain(["postgres"]) {
            primary.execute(database, AUTH_FUNCTION).await?;
        }
        let (mut ports, auth_file) = (vec![base.port()?, base.port()?], base.join("userlist.txt"));
        base.user.write(&auth_file, "", 0o600)?;
        let (mut files, mut processes, mut servers) = (Vec::new(), Vec::new(), String::new());
        let mut run = |name: &str, program: &Path, option: &str, file: &Path| {
            let mut command = base.command_on(name, program);
            command.args(option.split_whitespace()).arg(file);
            let log = base.join(format!("log/clients-{name}.log"));
            Process::start(name, command, log).map(|process| processes.push(process))
        };
        for member in &fleet.old.patroni.as_ref().context("no Patroni")?.members {
            let (node, port) = (&member.server, base.port()?);
            let (name, socket_dir, rules) =
                (&node.name, node.socket_dir.display().to_string(), node.data_dir.join("pg_hba.conf"));
            std::fs::write(&rules, RULES)?;
            node.execute("postgres", "SELECT pg_reload_conf()").await?;
            let (file, own) = (
                base.make_dir(format!("{name}/pgbouncer"))?.join("pgbouncer.ini"),
                format!("host={socket_dir} port={}", node.port),
            );
            let text = format!(
                "[databases]\npostgres = {own} dbname=postgres\n* = {own}\n\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {}\n\
                 unix_socket_dir = {socket_dir}\nauth_type = scram-sha-256\nauth_file = {}\nauth_user = {CONSOLE}\n\
                 auth_query = SELECT * FROM public.secret_of($1)\nadmin_users = postgres\nlog_connections = 0\n\
                 ignore_startup_parameters = extra_float_digits\n{settings}\n",
                port.number,
                auth_file.display()
            );
            base.user.write(&file, &text, 0o640)?;
            run(name, program, "", &file)?;
            let check = member.rest_address().replace(':', " port ");
            servers.push_str(&format!("  server {name} 127.0.0.1:{} check addr {check}\n", port.number));
            fleet.file.poolers.push(PoolerEntry {
                name: name.clone(),
                host: name.clone(),
                config: file.display().to_string(),
                socket_dir,
                port: port.number,
                user: CONSOLE.to_owned(),
                more: format!(", member = \"{name}\""),
            });
            files.push(file);
            ports.push(port);
        }
        let mut text = "defaults\n  mode tcp\n  timeout connect 5s\n  timeout client 60m\n  timeout server 60m\n  timeout check 15s\n".to_owned();
        for (role, port) in ["primary", "replica"].iter().zip(&ports) {
            text.push_str(&format!(
                "listen {role}\n  bind 127.0.0.1:{}\n  balance roundrobin\n  option httpchk OPTIONS /{role}\n  http-check expect status 200\n  \
                 default-server inter 3s fastinter 1s fall 3 rise 2 on-marked-down shutdown-sessions\n{servers}",
                port.number
            ));
        }
        base.user.write(&base.join("haproxy.cfg"), &text, 0o640)?;
        run("haproxy", "/usr/sbin/haproxy".as_ref(), "-f", &base.join("haproxy.cfg"))?;
        fleet.apply().await?;
        Ok(MemberPoolers { files, auth_file, _processes: processes, ports })
    }

    /// Lets `auth_user` log in over the network.
    pub fn add_password(&self) -> Result<()> {
        Ok(std::fs::write(&self.auth_file, format!("\"{CONSOLE}\" \"pool\"\n"))?)
    }

    /// How the application connects to the standbys, or to the primary.
    pub fn config(&self, database: &str, reads: bool) -> Config {
        let mut config = Config::new();
        config
            .host("127.0.0.1")
            .port(self.ports[usize::from(reads)].number)
            .user(APP)
            .password(PASSWORD)
            .dbname(database);
        config
    }
}
