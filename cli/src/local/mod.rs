//! `pgleap local`: installs the ordinary coordinator and agent on loopback, for a side-by-side upgrade of one server
//! or a copy of a remote one.

mod files;
mod remote;
mod server;
mod services;

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use nix::unistd::{User, geteuid};
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::quote::literal;
use pgleap_proto::Diagnostic;
use pgleap_proto::fleet::{ApplyFleetRequest, AuditRequest, ReportRequest, ShowFleetRequest, StatusRequest};
use pgleap_system::text_file;
use pgleap_system::wait::Wait;
use serde::{Deserialize, Serialize};

use crate::client::request_id;
use crate::context::{config_dir, home};
use crate::output::Out;
use crate::{Connection, Failure, import_postgres};
pub(crate) use files::configured_ports;
use server::Server;

type Result<T> = std::result::Result<T, Failure>;

/// The role with which the two servers connect to each other.
const ROLE: &str = "pgleap";
/// How long a service may take to start or stop.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub enum Local {
    /// Discover the running server, write certificates, configuration and fleet file, and start coordinator and agent
    ///
    /// As root, it uses systemd. As the user that runs PostgreSQL, it starts plain processes; run it again after a
    /// reboot. In the server, it only creates the replication role "pgleap". With --source, it changes no server.
    Setup(Box<Setup>),
    /// Stop coordinator and agent, and remove their files and the role; PostgreSQL and its data remain
    Remove,
}

#[derive(Debug, Args)]
pub struct Setup {
    /// Major version to upgrade to
    #[arg(long, value_name = "MAJOR", value_parser = crate::values::new_major(), required_unless_present = "target")]
    to: Option<u32>,
    /// Port of the server, if several are running
    #[arg(long)]
    port: Option<u16>,
    /// Do not exchange the ports at a switchover; clients then need the new port until "finish --take-port"
    #[arg(long)]
    keep_ports: bool,
    /// Port of the new server until a switchover [default: the next free one]
    #[arg(long, value_name = "PORT")]
    new_port: Option<u16>,
    /// Directory of the new binaries [default: that of the old ones, with the new version number]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<String>,
    /// Superuser that initdb created; it must be able to log in on the socket without a password
    #[arg(long, value_name = "ROLE", default_value = "postgres")]
    superuser: String,
    /// WAL directory of the new server [default: beside the old one if that is separate]
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<String>,
    /// Enable data checksums on the new server
    #[arg(long)]
    enable_checksums: bool,
    #[command(flatten)]
    remote: remote::Options,
}

/// What `setup` has decided. It is written first, so that `remove` also cleans up after a failed `setup`.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Installation {
    systemd: bool,
    config_dir: PathBuf,
    state_dir: PathBuf,
    coordinator: String,
    /// The address of the web page. None: this installation serves none.
    web: Option<String>,
    cluster: String,
    /// Of the old and the new server.
    data_dirs: Vec<String>,
    to: u32,
    /// The hosts and ports of remote servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    sources: Vec<String>,
    superuser: String,
    /// The comment of the role, which identifies it in the old server and in its copies.
    role_comment: String,
    /// The fleet file has been applied, so there may be an operation.
    is_complete: bool,
}

/// The directory with the [`Installation`], the CA and the operator's certificate.
fn own_dir() -> PathBuf {
    config_dir().join("local")
}

/// How the command line reaches the local coordinator, if there is one.
pub(super) fn connection() -> Result<Option<Connection>> {
    Ok(Installation::load()?.map(|installation| installation.connection()))
}

impl Local {
    pub(super) async fn run(self, out: &mut Out) -> Result<()> {
        let Local::Setup(setup) = self else {
            let installation = Installation::load()?
                .ok_or_else(|| Diagnostic::unspecified("this user has not run \"pgleap local setup\""))?;
            if let Some(kept) = installation.remove(out).await? {
                out.notice(&format!("the saved data is now in \"{}\"", kept.display()));
            }
            let role = match installation.sources.is_empty() {
                true => format!(", and dropped the role \"{ROLE}\" in the running servers"),
                false => "; pgleap's login remains in the servers".to_owned(),
            };
            out.notice(&format!("removed the coordinator, the agent and their files{role}"));
            if let Some(old) =
                installation.data_dirs.first().filter(|old| Path::new(&format!("{old}-seed")).exists())
            {
                out.notice(&format!("note: \"{old}\" and the seed \"{old}-seed\" remain; never start the seed, which shares its files with the new server"));
            }
            if out.json {
                out.value(&installation)?;
            }
            return Ok(());
        };
        let installation = match Installation::load()? {
            Some(found)
                if found.is_complete
                    && setup.to.is_none_or(|to| to == found.to)
                    && found.sources == setup.remote.endpoints() =>
            {
                found
            }
            Some(_) => {
                return Err(Diagnostic::unspecified(
                    "an earlier setup is incomplete, or is for another version or server",
                )
                .with_hint("Run \"pgleap local remove\" first.")
                .into());
            }
            None if setup.remote.source.is_some() => Installation::create_remote(&setup, out).await?,
            None => Installation::create(&setup, out).await?,
        };
        let mut client = installation.connect().await?;
        let is_started = !client
            .status(StatusRequest { brief: true, ..StatusRequest::default() })
            .await?
            .get_ref()
            .operations
            .is_empty();
        let next = if is_started { "status" } else { "check" };
        until("the agent to respond", async || {
            client
                .show_fleet(ShowFleetRequest::default())
                .await
                .is_ok_and(|reply| reply.get_ref().agents.iter().any(|agent| agent.reachable))
        })
        .await?;
        let context = if config_dir().join("tls").exists() || config_dir().join("config.toml").exists() {
            " --context local"
        } else {
            ""
        };
        out.notice(&format!(
            "the fleet file is \"{}\"; next: pgleap{context} {next} {}",
            installation.config_dir.join("fleet.toml").display(),
            installation.cluster
        ));
        Ok(if out.json { out.value(&installation) } else { out.line(&installation.cluster) }?)
    }
}

impl Setup {
    /// The version of an own new server.
    fn to(&self) -> u32 {
        self.to.unwrap_or_default()
    }

    fn server(&self) -> Result<Server> {
        let is_older = |server: &Server| {
            std::fs::read_to_string(server.data_dir.join("PG_VERSION"))
                .ok()
                .and_then(|text| PgVersion::parse(&text))
                .is_some_and(|version| version.0 < self.to())
        };
        let mut servers = server::running();
        servers.retain(|server| is_older(server) && self.port.is_none_or(|port| port == server.port));
        let ports = Vec::from_iter(servers.iter().map(|server| server.port.to_string())).join(", ");
        let (message, hint) = match servers.pop() {
            None => (
                format!("found no running primary that is older than PostgreSQL {}", self.to()),
                "Start it. Unless the user postgres runs it, run this command as its user.",
            ),
            Some(_) if !servers.is_empty() => {
                (format!("several servers are running, on the ports {ports}"), "Choose one with --port.")
            }
            Some(server) if server.data_dir.join("patroni.dynamic.json").exists() => {
                ("Patroni manages the server".to_owned(), "See docs/prepare.md.")
            }
            Some(server) => return Ok(server),
        };
        Err(Diagnostic::unspecified(message).with_hint(hint).into())
    }
}

impl Installation {
    fn load() -> Result<Option<Installation>> {
        let path = own_dir().join("installation.toml");
        path.exists()
            .then(|| {
                toml::from_str(&text_file::read(&path)?)
                    .map_err(failed(&format!("parse file \"{}\"", path.display())))
            })
            .transpose()
    }

    fn save(&self) -> Result<()> {
        pgleap_system::durable::private_directory(&own_dir())
            .map_err(failed("create the configuration directory"))?;
        files::write(
            &own_dir().join("installation.toml"),
            &toml::to_string(self).map_err(failed("record the installation"))?,
        )
    }

    fn connection(&self) -> Connection {
        Connection {
            coordinator: Some(self.coordinator.clone()),
            tls_dir: Some(own_dir().join("tls")),
            context: None,
        }
    }

    /// Starts the services, and waits for the coordinator.
    async fn connect(
        &self,
    ) -> Result<pgleap_proto::fleet::fleet_client::FleetClient<pgleap_coordinator::leading::Leading>> {
        self.start()?;
        let status = async || {
            Result::Ok(self.connection().open_silently().await?.status(StatusRequest::default()).await?)
        };
        until("the coordinator to respond", async || status().await.is_ok()).await?;
        self.connection().open().await
    }

    /// Changes nothing.
    fn new(setup: &Setup) -> Result<Installation> {
        let systemd = geteuid().is_root();
        if systemd
            && ![
                "/run/systemd/system",
                "/usr/lib/systemd/system/pgleap-agent.service",
                "/usr/lib/systemd/system/pgleap-coordinator.service",
            ]
            .iter()
            .all(|path| Path::new(path).exists())
        {
            return refusal(
                "as root, this requires systemd and the packages pgleap and pgleap-agent",
                "Without them, run the command as the user that runs PostgreSQL, for example with \"sudo -u postgres\".",
            );
        }
        services::program("pgleap-agent")?;
        let (config_dir, state_dir) = if systemd {
            ("/etc/pgleap".into(), "/var/lib/pgleap".into())
        } else {
            (own_dir(), home().join(".local/state/pgleap"))
        };
        let installation = Installation {
            systemd,
            config_dir,
            state_dir,
            coordinator: files::free_address(7430),
            web: Some(files::free_address(7443)),
            cluster: String::new(),
            data_dirs: Vec::new(),
            to: setup.to(),
            sources: setup.remote.endpoints(),
            superuser: setup.superuser.clone(),
            role_comment: format!("pgleap local setup {}", request_id()),
            is_complete: false,
        };
        if let Some(path) = installation.paths().iter().find(|path| path.exists()) {
            return refusal(
                &format!("\"{}\" already exists", path.display()),
                "pgleap is installed on this host. Use that installation, or remove it.",
            );
        }
        Ok(installation)
    }

    /// Starts the services with this fleet file.
    async fn complete(&mut self, toml: String) -> Result<()> {
        let fleet_file = self.config_dir.join("fleet.toml");
        files::write(&fleet_file, &toml)?;
        let request =
            ApplyFleetRequest { toml, source: fleet_file.display().to_string(), request_id: request_id() };
        self.connect().await?.apply_fleet(request).await?;
        self.is_complete = true;
        self.save()
    }

    async fn create(setup: &Setup, out: &Out) -> Result<Installation> {
        let mut installation = Installation::new(setup)?;
        let server = setup.server()?;
        let imported = import_postgres::query_with(&mut server.psql(&setup.superuser)).await?;
        let physical = "SELECT 1 FROM pg_stat_get_activity(NULL) JOIN pg_stat_replication USING (pid) WHERE datid IS NULL";
        let has_standbys = !server.run(&setup.superuser, physical).await?.is_empty();
        if has_standbys {
            out.notice("note: the server's standbys are not upgraded; see docs/hosts.md for clusters");
        }
        // A restart would lose them.
        let options =
            "SELECT 1 FROM pg_settings WHERE source = 'command line' AND name !~ '_file$|^data_directory$'";
        let can_swap = !has_standbys && server.run(&setup.superuser, options).await?.is_empty();
        if !can_swap {
            out.notice("note: the server has standbys or settings on its command line, so it keeps its port; after a switchover, clients need the new one");
        }
        if !server.run(&setup.superuser, &format!("SELECT to_regrole('{ROLE}')")).await?.is_empty() {
            return refusal(&format!("role \"{ROLE}\" already exists"), "Rename or drop it.");
        }
        let (toml, cluster) =
            installation.fleet_file(setup, &server, imported, can_swap && !setup.keep_ports)?;
        installation.cluster.clone_from(&cluster.name);
        installation.data_dirs =
            vec![cluster.old.nodes[0].data_dir.clone(), cluster.new.nodes[0].data_dir.clone()];

        installation.save()?;
        let password = uuid::Uuid::new_v4().to_string();
        let pgpass = format!("{}:*:*:{ROLE}:{password}\n", files::LOOPBACK);
        installation.write_files(Some(&server), &cluster, &[("pgpass", pgpass)])?;
        // The check dumps the schema with this role.
        let reads = if PgVersion(cluster.old.version).has(Feature::ReadAllData) {
            "IN ROLE pg_read_all_data"
        } else {
            "SUPERUSER"
        };
        let secret = literal(&if PgVersion(cluster.old.version).has(Feature::Scram) {
            postgres_protocol::password::scram_sha_256(password.as_bytes())
        } else {
            postgres_protocol::password::md5(password.as_bytes(), ROLE)
        });
        server.run(&setup.superuser, &format!("CREATE ROLE {ROLE} LOGIN REPLICATION PASSWORD {secret} {reads}; COMMENT ON ROLE {ROLE} IS {}", literal(&installation.role_comment))).await?;
        installation.complete(toml).await?;
        let new = &cluster.new.nodes[0];
        out.notice(&format!(
            "PostgreSQL {} on port {} will be upgraded to {} on port {}, in \"{}\"",
            PgVersion(cluster.old.version),
            server.port,
            setup.to(),
            new.port,
            new.data_dir
        ));
        if cluster.swaps_ports() {
            out.notice("a switchover or rollback restarts both servers on each other's port, so clients only reconnect");
        }
        Ok(installation)
    }

    /// Writes the report and the audit log to the home directory.
    async fn keep_records(&self, operation: &str, out: &Out) -> Result<()> {
        let report = self
            .connection()
            .web()
            .await?
            .report(ReportRequest { name: operation.to_owned() })
            .await?
            .into_inner();
        let audit = self.connection().open().await?.audit(AuditRequest::default()).await?.into_inner();
        for (name, text) in
            [("report.md", report.markdown), ("audit.json", serde_json::json!(audit).to_string())]
        {
            let path = home().join(format!("pgleap-{operation}-{name}"));
            files::write(&path, &text)?;
            out.notice(&format!("kept \"{}\"", path.display()));
        }
        Ok(())
    }

    /// Returns the directory to which it has moved saved data.
    async fn remove(&self, out: &Out) -> Result<Option<PathBuf>> {
        if self.is_complete {
            let status = self.connect().await?.status(StatusRequest::default()).await?.into_inner();
            if let Some(active) = status
                .operations
                .iter()
                .find(|operation| !matches!(operation.state.as_str(), "finished" | "cancelled"))
            {
                let error = Diagnostic::unspecified(format!(
                    "the upgrade of cluster \"{}\" has not ended",
                    active.cluster
                ));
                return Err(error
                    .with_hint("Run \"pgleap finish\" or \"pgleap cancel --wait\" first.")
                    .into());
            }
            if let Some(last) = status.operations.first() {
                self.keep_records(&last.operation, out).await?;
            }
        }
        let comment = format!("SELECT shobj_description(to_regrole('{ROLE}'), 'pg_authid')");
        for server in server::running().iter().filter(|server| {
            self.data_dirs
                .iter()
                .any(|own| Path::new(own).canonicalize().is_ok_and(|own| own == server.data_dir))
        }) {
            if server.run(&self.superuser, &comment).await? == self.role_comment {
                server.run(&self.superuser, &format!("SET TRANSACTION READ WRITE; DROP ROLE {ROLE}")).await?;
            }
        }
        Installation { is_complete: false, ..self.clone() }.save()?;
        self.stop().await?;
        // It may be the only copy of committed rows.
        let saved = self.state_dir.join("agent/saved");
        let kept = saved.exists().then(|| self.state_dir.join(format!("saved-{}", request_id())));
        if let Some(kept) = &kept {
            std::fs::rename(&saved, kept).map_err(failed(&format!("move \"{}\"", saved.display())))?;
        }
        for path in self.paths().into_iter().chain([own_dir()]).filter(|path| path.exists()) {
            let removed =
                if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
            removed.map_err(failed(&format!("remove \"{}\"", path.display())))?;
            // Only if it is empty now.
            let _ = path.parent().map(std::fs::remove_dir);
        }
        Ok(kept)
    }
}

fn refusal<T>(message: &str, hint: &str) -> Result<T> {
    Err(Diagnostic::unspecified(message).with_hint(hint).into())
}

fn failed<E: Display>(action: &str) -> impl Fn(E) -> Failure {
    move |error| Diagnostic::unspecified(format!("could not {action}: {error}")).into()
}

fn user(name: &str) -> Result<User> {
    User::from_name(name)
        .ok()
        .flatten()
        .ok_or_else(|| Diagnostic::unspecified(format!("user \"{name}\" does not exist")).into())
}

fn output_of(output: std::io::Result<std::process::Output>, action: &str) -> Result<String> {
    let (output, text) =
        (output.map_err(failed(action))?, |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned());
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(failed(action)(text(&output.stderr))) }
}

async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) -> Result<()> {
    let wait = Wait::of(TIMEOUT);
    while !condition().await {
        if !wait.again().await {
            return Err(Diagnostic::unspecified(format!("timed out waiting for {what}"))
                .with_hint("See its log, in the journal or in ~/.local/state/pgleap.")
                .into());
        }
    }
    Ok(())
}
