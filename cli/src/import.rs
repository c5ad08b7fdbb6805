//! `pgleap fleet import`: asks Patroni or PostgreSQL about a cluster and prints the cluster's part of a fleet
//! file. It needs no coordinator and changes nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use pgleap_common::patroni::{Access, Address, Cluster, Rest, Status};
use serde_json::Value;

use super::output::Out;
use super::{Failure, Outcome, import_postgres, text_file};
use pgleap_core::patroni::{Config, Found, Told, find, toml};

/// Environment variable that holds the password of the REST API.
const PASSWORD: &str = "PGLEAP_PATRONI_PASSWORD";

#[derive(Debug, Args)]
pub struct Import {
    /// A Patroni member's configuration file (patroni.yml) or REST API address: http://10.0.0.1:8008,
    /// https://db1:8008, http://[fd00::1]:8008. Without Patroni, a connection string for the primary:
    /// postgresql://postgres@db1
    source: String,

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

    /// User name, if the REST API requires one [default: restapi.authentication in patroni.yml]
    #[arg(long, value_name = "USER")]
    user: Option<String>,

    /// File containing that user's password. If omitted, `PGLEAP_PATRONI_PASSWORD` is used
    #[arg(long, value_name = "FILE", requires = "user")]
    password_file: Option<PathBuf>,
}

/// Whether somebody means a file by this text, and no host.
fn names_a_file(source: &str) -> bool {
    let ends = [".yml", ".yaml", ".json"].iter().any(|end| source.to_ascii_lowercase().ends_with(end));
    !source.contains("://") && (source.contains('/') || ends)
}

impl Import {
    pub(super) async fn run(self, out: &mut Out) -> Outcome {
        if import_postgres::is_meant(&self.source) {
            let found = import_postgres::ask(&self.source).await?;
            return self.print(&found, out);
        }
        let mut told = Told::default();
        let first = match self.config()? {
            Some(config) => {
                let first = config.rest.clone();
                told.config = Some(config);
                first
            }
            None => Some(self.source.parse().map_err(|error: pgleap_common::patroni::AddressError| {
                Failure::Refused(format!("{error}; nor is there a file of that name"))
            })?),
        };
        let access = self.access(told.config.as_ref())?;
        if let Some(first) = first {
            self.ask(&mut told, first, &access).await?;
        }
        let found = find(&told).map_err(|why| Failure::Refused(format!("{}: {why}", self.source)))?;
        self.print(&found, out)
    }

    fn print(&self, found: &Found, out: &mut Out) -> Outcome {
        if out.json {
            return Ok(out.value(found)?);
        }
        // A connection string may have a password.
        let source = if found.without_patroni { "PostgreSQL" } else { &self.source };
        out.line(toml(found, source).trim_end())?;
        for note in &found.notes {
            out.talk(&format!("note: {note}"));
        }
        out.talk("next: review it, add [fleet] and the new side, then: pgleap fleet apply FILE");
        Ok(())
    }

    fn config(&self) -> Result<Option<Config>, Failure> {
        let path = Path::new(&self.source);
        let refused = |why: String| Failure::Refused(why);
        if !path.exists() && names_a_file(&self.source) {
            return Err(refused(format!("there is no file {}", self.source)));
        }
        if self.source.contains("://") || !path.exists() {
            return Ok(None);
        }
        let path = if path.is_dir() {
            // Patroni would read all *.yml files of the directory in order, but the user means one of them.
            return Err(refused(format!(
                "{} is a directory; name the file in it that has scope and name",
                path.display()
            )));
        } else {
            path
        };
        let text = text_file::read(path)?;
        Config::parse(&text, &self.source).map(Some).map_err(|error| refused(error.to_string()))
    }

    fn access(&self, config: Option<&Config>) -> Result<Access, Failure> {
        let of_file = |value: Option<&Option<String>>| value.cloned().flatten().map(PathBuf::from);
        let ctl = config.map(|config| &config.ctl);
        let cert = self.cert.clone().or_else(|| of_file(ctl.map(|ctl| &ctl.certfile)));
        // Patroni reads the key from the certificate's file if no other file is named.
        let key = self.key.clone().or_else(|| of_file(ctl.map(|ctl| &ctl.keyfile))).or_else(|| cert.clone());
        let login = match &self.user {
            Some(user) => Some((user.clone(), self.password()?)),
            None => config
                .filter(|config| !config.rest_user.is_empty())
                .map(|config| (config.rest_user.clone(), config.rest_password.clone())),
        };
        Ok(Access {
            ca: self.cacert.clone().or_else(|| of_file(ctl.map(|ctl| &ctl.cacert))),
            identity: cert.zip(key),
            login,
        })
    }

    fn password(&self) -> Result<String, Failure> {
        if let Some(path) = &self.password_file {
            let text = std::fs::read_to_string(path)
                .map_err(|error| Failure::Refused(format!("{}: {error}", path.display())))?;
            return Ok(text.trim_end_matches(['\r', '\n']).to_owned());
        }
        std::env::var(PASSWORD).map_err(|_| {
            Failure::Refused(format!(
                "--user is given without a password: put it into a file and name that with --password-file, or into the environment as {PASSWORD}"
            ))
        })
    }

    /// Asks the first member for all members, then each member for its own part. Without a configuration file
    /// the first one has to answer.
    async fn ask(&self, told: &mut Told, first: Address, access: &Access) -> Outcome {
        let open = |address: Address| {
            Rest::new(address, access).map_err(|error| Failure::Refused(error.to_string()))
        };
        let rest = open(first)?;
        let cluster = match rest.get::<Cluster>("/cluster").await {
            Ok(cluster) => cluster,
            Err(error) if told.config.is_some() => {
                let name = told.config.as_ref().map(|config| config.name.clone()).unwrap_or_default();
                told.unanswered.insert(name, error.to_string());
                return Ok(());
            }
            Err(error) => return Err(Failure::Refused(error.to_string())),
        };
        match rest.get::<Value>("/config").await {
            Ok(dynamic) => told.dynamic = Some(dynamic),
            Err(error) => drop(told.unanswered.insert("(dynamic configuration)".into(), error.to_string())),
        }
        told.cluster = Some(cluster.clone());
        let asked = cluster.members.iter().map(|member| async {
            let status = match member.api_url.parse::<Address>() {
                Ok(address) => match Rest::new(address, access) {
                    Ok(rest) => rest.get::<Status>("/patroni").await.map_err(|error| error.to_string()),
                    Err(error) => Err(error.to_string()),
                },
                Err(error) => Err(error.to_string()),
            };
            (member.name.clone(), status)
        });
        let answers: BTreeMap<_, _> = futures::future::join_all(asked).await.into_iter().collect();
        for (name, answer) in answers {
            match answer {
                Ok(status) => drop(told.statuses.insert(name, status)),
                Err(why) => drop(told.unanswered.insert(name, why)),
            }
        }
        Ok(())
    }
}
