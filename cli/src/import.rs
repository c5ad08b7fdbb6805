//! `pgleap fleet import`: queries Patroni, PostgreSQL or RDS about a cluster and prints the cluster's part of a
//! fleet file. It needs no coordinator and changes nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use pgleap_common::patroni::{Access, Address, Cluster, Rest, Status};
use pgleap_proto::{Code, Diagnostic};
use pgleap_system::text_file;
use serde_json::Value;

use super::output::Out;
use super::{Failure, Outcome, import_postgres, import_rds, remote};
use pgleap_core::patroni::{Config, ImportedCluster, SameHosts, Sources, discover, toml_with};

/// Environment variable that holds the password of the REST API.
const PASSWORD: &str = "PGLEAP_PATRONI_PASSWORD";

#[derive(Debug, Args)]
pub struct Import {
    /// A Patroni member's configuration file (patroni.yml) or REST API address: http://10.0.0.1:8008,
    /// https://db1:8008, http://[fd00::1]:8008. Without Patroni, a connection string for the primary:
    /// postgresql://postgres@db1. For an upgrade from a snapshot, an RDS instance or Aurora cluster:
    /// rds:IDENTIFIER, or its ARN
    source: String,
    /// Also write a new cluster of this major version, side by side on the same hosts. For RDS: the new
    /// instance's version, which is required
    #[arg(long, value_name = "MAJOR", value_parser = super::values::new_major())]
    to: Option<u32>,
    /// With --to and Patroni: borrow a standby instead, which needs no disk space for a copy
    #[arg(long, requires = "to")]
    borrow: bool,
    /// With --to: the source is a managed service, or another server without an agent. The new cluster is on this host
    #[arg(long, requires = "to", conflicts_with = "borrow")]
    remote: bool,
    /// Connection string of an empty managed instance, to which the source is copied; neither has an agent
    #[arg(long, value_name = "CONNECTION", conflicts_with_all = ["to", "remote"])]
    target: Option<String>,
    /// For RDS: the AWS region [default: that of the ARN, or of your AWS configuration]
    #[arg(long)]
    region: Option<String>,
    /// For RDS: the new instance or Aurora cluster [default: SOURCE-MAJOR, or SOURCE-new in the same major version]
    #[arg(long, value_name = "IDENTIFIER")]
    new_identifier: Option<String>,

    /// CA certificates for verifying the REST API (PEM) [default: ctl.cacert in patroni.yml, or the system
    /// CAs]
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,

    /// Client certificate for the REST API (PEM) [default: ctl.certfile in patroni.yml]
    #[arg(long, value_name = "FILE")]
    cert: Option<PathBuf>,

    /// Private key of the client certificate (PEM) [default: ctl.keyfile in patroni.yml]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,

    /// User name, if the REST API requires one [default: restapi.authentication in patroni.yml]. For RDS:
    /// pgleap's database login [default: pgleap]
    #[arg(long, value_name = "USER")]
    user: Option<String>,

    /// File containing that user's password. If omitted, `PGLEAP_PATRONI_PASSWORD` is used
    #[arg(long, value_name = "FILE", requires = "user")]
    password_file: Option<PathBuf>,
}

/// Whether the source looks like a file name rather than a host.
fn names_a_file(source: &str) -> bool {
    let ends = [".yml", ".yaml", ".json"].iter().any(|end| source.to_ascii_lowercase().ends_with(end));
    !source.contains("://") && (source.contains('/') || ends)
}

impl Import {
    pub(super) async fn run(self, out: &mut Out) -> Outcome {
        if let Some(source) = import_rds::Source::parse(&self.source)? {
            return self.describe_rds(source, out).await;
        }
        let for_rds =
            [("--region", self.region.is_some()), ("--new-identifier", self.new_identifier.is_some())];
        if let Some((option, _)) = for_rds.iter().find(|(_, is_given)| *is_given) {
            let error =
                Diagnostic::new(Code::ImportFailed, format!("{option} applies only to RDS and Aurora"));
            return Err(error.with_hint("Specify the source as rds:IDENTIFIER, or by its ARN.").into());
        }
        if self.remote || self.target.is_some() {
            return self.describe_remote(out).await;
        }
        if import_postgres::is_connection_string(&self.source) {
            let imported = import_postgres::query(&self.source).await?;
            return self.print(&imported, out);
        }
        let mut sources = Sources::default();
        let first = match self.config()? {
            Some(config) => {
                let first = config.rest.clone();
                sources.config = Some(config);
                first
            }
            None => Some(self.source.parse().map_err(|error: pgleap_common::patroni::AddressError| {
                Diagnostic::unspecified(error.to_string())
                    .with_detail("There is no file with that name either.")
            })?),
        };
        let access = self.access(sources.config.as_ref())?;
        if let Some(first) = first {
            query(&mut sources, first, &access).await?;
        }
        let imported = discover(&sources).map_err(|error| error.context(&self.source))?;
        self.print(&imported, out)
    }

    async fn describe_remote(&self, out: &mut Out) -> Outcome {
        let source = remote::Server::query(&self.source).await?;
        let major = self.to.unwrap_or_default();
        let target = match &self.target {
            Some(target) => remote::Target::Remote(
                remote::Server::query(target).await.map_err(|error| error.context("--target"))?,
            ),
            None => remote::Target::Own {
                major,
                superuser: source.superuser("postgres"),
                address: source.client_address.clone(),
                port: 5432,
                data_dir: format!("/var/lib/postgresql/{major}/{}", source.cluster_name()),
                socket_dir: "/var/run/postgresql".to_owned(),
            },
        };
        let cluster = remote::copy(&source, &target, Path::new("/etc/pgleap/role-passwords"));
        let (name, text) = on_this_host(cluster, target.installed_programs(), target.major())?;
        if out.json {
            return Ok(out.value(&serde_json::json!({ "source": source, "fleet_file": text }))?);
        }
        out.line(text.trim_end())?;
        out.notice(&format!(
            "note: the agent on {name} must be able to read sslrootcert, passfile and role_passwords; its unit hides /home and /root"
        ));
        out.notice("next: review the output, add the poolers, then run \"pgleap fleet apply FILE\"; see docs/managed.md");
        Ok(())
    }

    async fn describe_rds(&self, source: import_rds::Source, out: &mut Out) -> Outcome {
        let others = [
            ("--borrow", self.borrow),
            ("--remote", self.remote),
            ("--target", self.target.is_some()),
            ("--cacert", self.cacert.is_some()),
            ("--cert", self.cert.is_some()),
            ("--key", self.key.is_some()),
            ("--password-file", self.password_file.is_some()),
        ];
        if let Some((option, _)) = others.iter().find(|(_, is_given)| *is_given) {
            let error = Diagnostic::new(
                Code::ImportFailed,
                format!("{option} does not apply to an upgrade from a snapshot"),
            );
            return Err(error
                .with_hint("Omit it. For a logical copy, specify a connection string as the source.")
                .into());
        }
        let major = self.to.ok_or_else(|| {
            Diagnostic::new(Code::ImportFailed, "an upgrade from a snapshot requires --to")
                .with_hint("Specify the new major version, which may equal the current one.")
        })?;
        let source = source.in_region(self.region.as_deref())?;
        let instances = source.discover(major, self.new_identifier.as_deref()).await?;
        let user = self.user.as_deref().unwrap_or("pgleap");
        let cluster = import_rds::cluster(&instances, user);
        let snapshot = cluster["snapshot"].clone();
        let (name, text) = on_this_host(cluster, remote::client_programs(major), major)?;
        if out.json {
            return Ok(out.value(&serde_json::json!({ "snapshot": snapshot, "fleet_file": text }))?);
        }
        out.line(text.trim_end())?;
        for note in import_rds::notes(&instances, user, &name) {
            out.notice(&format!("note: {note}"));
        }
        out.notice("next: review the output, add the poolers, then run \"pgleap fleet apply FILE\"; see docs/snapshot.md");
        Ok(())
    }

    fn print(&self, imported: &ImportedCluster, out: &mut Out) -> Outcome {
        if out.json {
            return Ok(out.value(imported)?);
        }
        // A connection string may have a password.
        let source = if imported.without_patroni { "PostgreSQL" } else { &self.source };
        if self.to.is_some_and(|to| to <= imported.major) {
            return Err(Diagnostic::unspecified(format!(
                "--to must be newer than the cluster's version {}",
                imported.major
            ))
            .into());
        }
        if self.borrow && (imported.without_patroni || imported.members.len() < 2) {
            return Err(Diagnostic::unspecified("--borrow requires a Patroni cluster with a standby").into());
        }
        // Pigsty's HAProxy services, and the usual health_listen.
        let used_ports =
            if imported.without_patroni { Vec::new() } else { vec![5433, 5434, 5436, 5438, 8009] };
        let new =
            self.to.map(|major| SameHosts { major, used_ports, borrow: self.borrow, ..SameHosts::default() });
        out.line(toml_with(imported, source, new.as_ref()).trim_end())?;
        for note in &imported.notes {
            out.notice(&format!("note: {note}"));
        }
        if !imported.without_patroni {
            out.notice("note: passfile must not be the file in postgresql.pgpass, which Patroni overwrites");
        }
        let missing = if new.is_some() { "the poolers" } else { "[fleet] and the new cluster" };
        out.notice(&format!("next: review the output, add {missing}, then run \"pgleap fleet apply FILE\""));
        Ok(())
    }

    fn config(&self) -> Result<Option<Config>, Failure> {
        let path = Path::new(&self.source);
        if !path.exists() && names_a_file(&self.source) {
            return Err(Diagnostic::unspecified(format!("file \"{}\" does not exist", self.source)).into());
        }
        if self.source.contains("://") || !path.exists() {
            return Ok(None);
        }
        if path.is_dir() {
            // Patroni would read all *.yml files of the directory in order, but the user means one of them.
            let error = Diagnostic::unspecified(format!("\"{}\" is a directory", path.display()));
            return Err(error.with_hint("Specify the file in it that sets \"scope\" and \"name\".").into());
        }
        let text = text_file::read(path)?;
        let config = Config::parse(&text, &self.source);
        Ok(Some(config.map_err(|error| Diagnostic::new(Code::ImportFailed, error.to_string()))?))
    }

    fn access(&self, config: Option<&Config>) -> Result<Access, Failure> {
        let of_file = config.map(access_of).unwrap_or_default();
        let cert = self.cert.clone().or(of_file.identity.map(|(cert, _)| cert));
        let key = self
            .key
            .clone()
            .or_else(|| config?.ctl.keyfile.as_ref().map(PathBuf::from))
            .or_else(|| cert.clone());
        let login = match &self.user {
            Some(user) => Some((user.clone(), self.password()?)),
            None => of_file.login,
        };
        Ok(Access { ca: self.cacert.clone().or(of_file.ca), identity: cert.zip(key), login })
    }

    fn password(&self) -> Result<String, Failure> {
        if let Some(path) = &self.password_file {
            let text = std::fs::read_to_string(path).map_err(|error| text_file::unreadable(path, &error))?;
            return Ok(text.trim_end_matches(['\r', '\n']).to_owned());
        }
        std::env::var(PASSWORD).map_err(|_| {
            Diagnostic::new(Code::ImportFailed, "--user requires a password")
                .with_hint(format!("Use --password-file, or set the environment variable {PASSWORD}."))
                .into()
        })
    }
}

/// This host's name, and a fleet file in which its agent serves the cluster.
fn on_this_host(cluster: Value, bin_dir: Option<String>, major: u32) -> Result<(String, String), Diagnostic> {
    let name = import_postgres::host_name().to_ascii_lowercase();
    let bin_dir = &bin_dir.unwrap_or(format!("/usr/lib/postgresql/{major}/bin"));
    let text =
        remote::fleet_file(cluster, &remote::Host { name: &name, agent: &format!("{name}:7432"), bin_dir })?;
    Ok((name, text))
}

/// How `patronictl` connects to the REST API with this file.
pub(super) fn access_of(Config { ctl, rest_user, rest_password, .. }: &Config) -> Access {
    // Patroni reads the key from the certificate's file if no other file is named.
    let identity =
        ctl.certfile.as_ref().map(|cert| (cert.into(), ctl.keyfile.as_ref().unwrap_or(cert).into()));
    let login = (!rest_user.is_empty()).then(|| (rest_user.clone(), rest_password.clone()));
    Access { ca: ctl.cacert.as_ref().map(PathBuf::from), identity, login }
}

/// Gets the list of members from the first one, then each member's status. Without a configuration file, the
/// first member must be reachable.
pub(super) async fn query(sources: &mut Sources, first: Address, access: &Access) -> Result<(), Diagnostic> {
    let rest = Rest::new(first, access).map_err(|error| error.diagnostic())?;
    let cluster = match rest.get::<Cluster>("/cluster").await {
        Ok(cluster) => cluster,
        Err(error) if sources.config.is_some() => {
            let name = sources.config.as_ref().map(|config| config.name.clone()).unwrap_or_default();
            sources.unreachable.insert(name, error.to_string());
            return Ok(());
        }
        Err(error) => return Err(error.diagnostic()),
    };
    match rest.get::<Value>("/config").await {
        Ok(dynamic) => sources.dynamic = Some(dynamic),
        Err(error) => drop(sources.unreachable.insert("(dynamic configuration)".into(), error.to_string())),
    }
    sources.cluster = Some(cluster.clone());
    let requests = cluster.members.iter().map(|member| async {
        let status = match member.api_url.parse::<Address>() {
            Ok(address) => match Rest::new(address, access) {
                Ok(rest) => rest.get::<Status>("/patroni").await.map_err(|error| error.to_string()),
                Err(error) => Err(error.to_string()),
            },
            Err(error) => Err(error.to_string()),
        };
        (member.name.clone(), status)
    });
    let answers: BTreeMap<_, _> = futures::future::join_all(requests).await.into_iter().collect();
    for (name, answer) in answers {
        match answer {
            Ok(status) => drop(sources.statuses.insert(name, status)),
            Err(why) => drop(sources.unreachable.insert(name, why)),
        }
    }
    Ok(())
}
