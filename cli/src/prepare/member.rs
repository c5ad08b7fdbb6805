//! The running Patroni member of this host.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;

use pgleap_common::patroni::{Access, Config};
use pgleap_core::check::archives_nothing;
use pgleap_core::patroni::{ImportedCluster, Sources, discover};
use pgleap_host::patroni::keys::{self, NESTED};
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, StepError, WithContext};
use pgleap_system::program::Program;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::layout::Versions;
use super::service::Service;
use super::surroundings::Surroundings;
use super::{Input, parent, read, refusal};
use crate::import;

pub(super) struct Member {
    pub service: Service,
    pub config: Config,
    /// Its file, as Patroni reads it.
    pub file: Value,
    pub dynamic: Value,
    pub access: Access,
    pub cluster: ImportedCluster,
    pub node: Node,
    pub session: Session,
    /// The settings of the running server.
    pub settings: BTreeMap<String, String>,
    pub surroundings: Surroundings,
}

impl Member {
    pub async fn find(input: &Input) -> Result<Member> {
        let surroundings = Surroundings::find().await?;
        let service = Service::enter(&input.unit).await?;
        let text = read(&service.file)?;
        let config =
            Config::parse(&text, &service.file).with_context(|| "could not read Patroni's configuration")?;
        let file =
            python(&service, "json.dump(yaml.safe_load(sys.stdin), sys.stdout, default=str)", &text).await?;
        let (mut sources, access) =
            (Sources { config: Some(config.clone()), ..Sources::default() }, import::access_of(&config));
        if let Some(address) = config.rest.clone() {
            import::query(&mut sources, address, &access).await?;
        }
        if let Some((name, error)) = sources.unreachable.first_key_value() {
            return Err(refusal(
                format!("could not query member {name}: {error}"),
                "All members must be running.",
            ));
        }
        let mut cluster = discover(&sources)?;
        let versions = Versions { old: cluster.major, new: input.to };
        for own in cluster.members.iter_mut().filter(|member| member.name == config.name) {
            own.data_dir = versions.lasting(&own.data_dir, &input.directories);
            if !own.config_file.is_empty() {
                let directory =
                    versions.lasting(&parent(&own.config_file).to_string_lossy(), &input.directories);
                own.config_file = format!("{directory}/postgresql.conf");
            }
        }
        let node = running(&config, &cluster)?;
        let session = sql::connect_any(&node).await.map_err(|error| {
            error.with_hint("The agent needs a rule in pg_hba.conf that admits the superuser on the socket without a password, such as peer.")
        })?;
        let rows = session
            .query("SELECT name, setting FROM pg_settings", &[])
            .await
            .with_context(|| "could not read the settings")?;
        let tablespaces =
            "SELECT path FROM pg_tablespace, pg_tablespace_location(oid) AS path WHERE path LIKE '/%'";
        let tablespaces =
            session.query(tablespaces, &[]).await.with_context(|| "could not list the tablespaces")?;
        cluster.tablespaces = tablespaces.iter().map(|row| row.get(0)).collect();
        (cluster.bin_dir, cluster.superuser) = (node.bin_dir.clone(), node.superuser.clone());
        cluster.members.iter_mut().for_each(|member| member.socket_dir.clone_from(&node.socket_dir));
        Ok(Member {
            file: serde_json::from_str(&file).with_context(|| "could not read Patroni's configuration")?,
            dynamic: sources.dynamic.unwrap_or_default(),
            settings: rows.iter().map(|row| (row.get(0), row.get(1))).collect(),
            service,
            config,
            access,
            cluster,
            node,
            session,
            surroundings,
        })
    }

    /// `None` if the server archives nothing by a command.
    pub fn archive_command(&self) -> Option<&str> {
        let command =
            self.settings.get("archive_command").filter(|_| self.settings["archive_mode"] != "off")?;
        (!command.is_empty() && !archives_nothing(command)).then_some(command)
    }

    /// A namespace among the cluster's own keys.
    pub fn nested_namespace(&self) -> String {
        format!("/{}/{}/{NESTED}/", self.config.namespace.trim_matches('/'), self.config.scope)
            .replace("//", "/")
    }

    /// Fails unless the login in Patroni's `file` can read the keys of this scope.
    pub async fn list_cluster(&self, file: &str, scope: &str) -> Result<()> {
        let list = Program::new(self.service.patronictl()).args(["-c", file, "list", "--", scope]);
        list.env("LC_ALL", "C.UTF-8").env("HOME", "/").run().await.map(drop)
    }

    /// Whether the new cluster's keys have to be below those of the old one. Pigsty's user of etcd has no others.
    pub async fn needs_nested_keys(&self, new_scope: &str) -> Result<bool> {
        let Err(error) = self.list_cluster(&self.service.file, new_scope).await else { return Ok(false) };
        let nested = async {
            keys::beside_nested(self.service.command[0].as_ref(), &self.service.file).run().await?;
            let mut file = self.file.clone();
            file["namespace"] = json!(self.nested_namespace());
            let copy = tempfile::NamedTempFile::new_in("/tmp")
                .with_context(|| "could not create a temporary file")?;
            std::fs::write(copy.path(), file.to_string())
                .with_context(|| "could not write a temporary file")?;
            self.list_cluster(&copy.path().to_string_lossy(), new_scope).await
        };
        if self.config.store == "etcd3" && nested.await.is_ok() {
            return Ok(true);
        }
        let prefix = format!("/{}/{}-", self.config.namespace.trim_matches('/'), self.config.scope);
        Err(error.context(format!("Patroni's login to the DCS cannot read the keys that begin with \"{prefix}\"")).with_hint(
            format!("Grant it these keys. With etcd: etcdctl role grant-permission ROLE --prefix=true readwrite {prefix}"),
        ))
    }

    /// A key of `postgresql.authentication`, such as the `password` of `replication`. Empty if it is not set.
    pub fn login(&self, kind: &str, key: &str) -> String {
        match &self.file["postgresql"]["authentication"][kind][key] {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        }
    }

    pub async fn to_yaml(&self, file: &Value) -> Result<String> {
        python(
            &self.service,
            "yaml.safe_dump(json.load(sys.stdin), sys.stdout, default_flow_style=False, width=9999)",
            &file.to_string(),
        )
        .await
    }
}

/// Converts with Patroni's own YAML library, for which `no`, `010` and `1:30` are not text.
async fn python(service: &Service, statement: &str, input: &str) -> Result<String> {
    let context = || "could not convert the configuration with Patroni's Python";
    let mut child = tokio::process::Command::new(&service.command[0])
        .args(["-c", &format!("import json, sys, yaml; {statement}")])
        .env_remove("HOME")
        .env("PYTHONIOENCODING", "utf-8")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        // Its errors quote the file.
        .stderr(Stdio::null())
        .spawn()
        .with_context(context)?;
    if let Some(mut pipe) = child.stdin.take() {
        pipe.write_all(input.as_bytes()).await.with_context(context)?;
    }
    let output = child.wait_with_output().await.with_context(context)?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
        .ok_or_else(|| StepError::unspecified(context()))
}

/// The server, as its `postmaster.pid` describes it.
fn running(config: &Config, cluster: &ImportedCluster) -> Result<Node> {
    let text = read(Path::new(&config.data_dir).join("postmaster.pid"))?;
    let node = || {
        let [pid, _, _, port, socket_dir, ..] = Vec::from_iter(text.lines())[..] else { return None };
        let own = cluster.members.iter().find(|member| member.name == config.name)?;
        Some(Node {
            name: own.name.clone(),
            address: own.address.clone(),
            port: port.parse().ok()?,
            socket_dir: socket_dir.starts_with('/').then(|| socket_dir.trim_end_matches('/').to_owned())?,
            data_dir: own.data_dir.clone(),
            config_file: own.config_file.clone(),
            bin_dir: std::fs::read_link(format!("/proc/{pid}/exe")).ok()?.parent()?.to_str()?.to_owned(),
            superuser: if config.superuser.is_empty() {
                "postgres".to_owned()
            } else {
                config.superuser.clone()
            },
            major: cluster.major,
            ..Node::default()
        })
    };
    node().ok_or_else(|| {
        refusal(
            format!("member {} has no running server with a socket", config.name),
            "Start it, with an absolute path first in unix_socket_directories.",
        )
    })
}
