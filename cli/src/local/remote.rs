//! `pgleap local setup --source`: this host's agent serves a remote server, and a remote or an own new one.

use std::net::TcpListener;
use std::path::PathBuf;

use clap::Args;
use pgleap_postgres::libpq::Parameters;
use pgleap_system::text_file;

use super::files::{LOOPBACK, configured_ports, free_address};
use super::{Installation, Result, Setup, failed, refusal, user};
use crate::context::home;
use crate::output::Out;
use crate::remote::{Host, Server, Target, copy, fleet_file};

const ROLE_PASSWORDS: &str = "role-passwords";
const SOURCE_CA: &str = "source-ca.crt";
const TARGET_CA: &str = "target-ca.crt";
/// The agent gets copies, because its unit cannot read home directories.
pub(super) const FILES: [&str; 3] = [ROLE_PASSWORDS, SOURCE_CA, TARGET_CA];

#[derive(Debug, Args)]
#[command(next_help_heading = "Managed services")]
pub(super) struct Options {
    /// Connection string of a server without an agent, to copy instead of upgrading a local one
    #[arg(long, value_name = "CONNECTION", conflicts_with_all = ["port", "keep_ports", "wal_dir", "enable_checksums"])]
    pub source: Option<String>,
    /// Connection string of an empty instance to copy it to, instead of a new server on this host
    #[arg(long, value_name = "CONNECTION", requires = "source")]
    #[arg(conflicts_with_all = ["to", "new_port", "superuser", "data_dir", "address"])]
    target: Option<String>,
    /// File with a line ROLE:PASSWORD for each role of the source that logs in
    #[arg(long, value_name = "FILE", requires = "source")]
    role_passwords: Option<PathBuf>,
    /// Data directory of the new server [default: MAJOR/CLUSTER in the home directory of PostgreSQL's user]
    #[arg(long, value_name = "DIR", requires = "source")]
    data_dir: Option<PathBuf>,
    /// Address at which the source and the clients reach the new server [default: the one that the source sees]
    #[arg(long, requires = "source")]
    address: Option<String>,
}

impl Options {
    /// Identifies the servers without their passwords.
    pub fn endpoints(&self) -> Vec<String> {
        let all = self.source.iter().chain(&self.target).filter_map(|text| Parameters::resolve(text).ok());
        all.map(|one| {
            format!("{}:{}", one.get("host").unwrap_or_default(), one.get("port").unwrap_or("5432"))
        })
        .collect()
    }
}

impl Installation {
    pub(super) async fn create_remote(setup: &Setup, out: &Out) -> Result<Installation> {
        let mut installation = Installation::new(setup)?;
        let options = &setup.remote;
        let passwords = options.role_passwords.as_deref().map(text_file::read).transpose()?;
        let mut private = vec![(ROLE_PASSWORDS, passwords.unwrap_or_default())];
        let mut query = async |option: &str, connection: &str, ca| -> Result<Server> {
            let mut server = Server::query(connection).await.map_err(|error| error.context(option))?;
            private.push((ca, text_file::read(&server.sslrootcert)?));
            server.sslrootcert = installation.config_dir.join(ca);
            server.passfile = installation.config_dir.join("pgpass");
            Ok(server)
        };
        let source = query("--source", options.source.as_deref().unwrap_or_default(), SOURCE_CA).await?;
        let target = match &options.target {
            Some(target) => Target::Remote(query("--target", target, TARGET_CA).await?),
            None => installation.own_server(setup, &source)?,
        };
        let (password, place) = match &target {
            Target::Remote(server) => {
                (server.password_line(&server.host, &server.port), format!("at {}", server.host))
            }
            Target::Own { address, port, data_dir, superuser, .. } => (
                source.password_line(address, &port.to_string()),
                format!(
                    "at {address}, port {port}, in \"{data_dir}\" and with the superuser \"{superuser}\""
                ),
            ),
        };
        private.push(("pgpass", source.password_line(&source.host, &source.port) + &password));
        let Some(bin_dir) = setup.bin_dir.clone().or_else(|| target.installed_programs()) else {
            return refusal(
                &format!("could not find the programs of PostgreSQL {}", target.major()),
                "Install them, or specify their directory with --bin-dir.",
            );
        };
        if installation.systemd {
            user("postgres")?;
        }
        let role_passwords = &installation.config_dir.join(ROLE_PASSWORDS);
        let host = Host { name: LOOPBACK, agent: &free_address(7432), bin_dir: &bin_dir };
        let toml = fleet_file(copy(&source, &target, role_passwords), &host)?;
        let parsed =
            pgleap_core::fleet::parse_new(&toml, "the fleet file").map_err(failed("describe the servers"))?;
        installation.cluster = source.cluster_name();
        installation.to = target.major();

        installation.save()?;
        installation.write_files(None, &parsed.clusters[0], &private)?;
        installation.complete(toml).await?;
        out.notice(&format!(
            "PostgreSQL {} at {} will be copied to {} {place}",
            source.major,
            source.host,
            target.major()
        ));
        out.notice(&format!("the roles' passwords are read from \"{}\"", role_passwords.display()));
        Ok(installation)
    }

    fn own_server(&self, setup: &Setup, source: &Server) -> Result<Target> {
        let home = if self.systemd { user("postgres")?.dir } else { home() };
        let usual = home.join(setup.to().to_string()).join(source.cluster_name());
        let data_dir = std::path::absolute(setup.remote.data_dir.as_ref().unwrap_or(&usual));
        let used = configured_ports();
        let free = || {
            (5432..u16::MAX)
                .find(|port| !used.contains(port) && TcpListener::bind(("0.0.0.0", *port)).is_ok())
        };
        let sockets = "/var/run/postgresql";
        let is_writable = nix::unistd::access(sockets, nix::unistd::AccessFlags::W_OK).is_ok();
        Ok(Target::Own {
            major: setup.to(),
            superuser: source.superuser(&setup.superuser),
            address: setup.remote.address.as_ref().unwrap_or(&source.client_address).clone(),
            port: setup.new_port.or_else(free).unwrap_or_default(),
            data_dir: data_dir.map_err(failed("find the data directory"))?.display().to_string(),
            socket_dir: if is_writable { sockets.to_owned() } else { home.display().to_string() },
        })
    }
}
