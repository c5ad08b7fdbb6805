//! The agent's own configuration file.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Component, Path, PathBuf};

use pgleap_proto::Diagnostic;
use serde::{Deserialize, Serialize};

use crate::error::{Code, Result as StepResult, StepError};
use crate::installation::Installation;

/// `agent.toml`. Unknown keys are refused.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentConfig {
    /// Name of this host in the fleet file. Must equal the name in the agent's certificate.
    pub host: String,
    /// Address and port to serve gRPC on.
    pub listen: SocketAddr,
    /// Directory for the journal, the jobs and other state of the agent. Only the agent's user may read it.
    pub state_dir: PathBuf,
    /// Directory with `ca.crt`, `tls.crt` and `tls.key`.
    pub tls_dir: PathBuf,
    /// Directories below which steps may create, change, read and remove files. Everything else is refused.
    pub roots: Vec<PathBuf>,
    /// Directories below which PostgreSQL's binaries have to be. Without any, the binaries may be wherever the
    /// fleet file specifies.
    #[serde(default)]
    pub programs: Vec<PathBuf>,
    /// Address of the health endpoints of the nodes, over plain HTTP. Without it there are none.
    #[serde(default)]
    pub health_listen: Option<SocketAddr>,
    /// Address on which the agent serves HAProxy's `agent-check`, if any.
    #[serde(default)]
    pub agent_check_listen: Option<SocketAddr>,
    /// The largest table or database that is saved before it is replaced.
    #[serde(default, deserialize_with = "size")]
    pub max_saved_size: Option<u64>,
    /// For a data directory: the file whose change makes a systemd path unit start the distribution's service for it.
    #[serde(default)]
    pub start_triggers: BTreeMap<String, PathBuf>,
    /// `[[patroni]]`: how to reach a protected REST API of a Patroni, and how to start a Patroni that takes
    /// over a new node.
    #[serde(default)]
    pub patroni: Vec<PatroniConfig>,
    /// `[[hook]]`: applications of this host that hold connections themselves and take part in a switchover.
    #[serde(default)]
    pub hook: Vec<HookConfig>,
    /// `[[archive]]`: the WAL archives that the fleet file may name for a new cluster.
    #[serde(default)]
    pub archive: Vec<ArchiveConfig>,
    /// `[installation]`, which the playbook `prepare` writes.
    #[serde(default)]
    pub installation: Installation,
}

fn size<'de, D: serde::Deserializer<'de>>(text: D) -> Result<Option<u64>, D::Error> {
    pgleap_common::units::parse_size(&String::deserialize(text)?).map(Some).map_err(serde::de::Error::custom)
}

/// One `[[archive]]`. The server passes the command to a shell, so it must not come from a coordinator.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ArchiveConfig {
    /// The archive's name in the fleet file.
    pub name: String,
    /// The value of `archive_command`.
    pub command: String,
}

/// One `[[hook]]`: a name, and either `exec` or `url`. docs/hooks.md describes the messages to it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HookConfig {
    /// The hook's name in the fleet file.
    pub name: String,
    /// An executable by absolute path, and its arguments.
    #[serde(default)]
    pub exec: Vec<String>,
    /// `http://host:port/path`.
    #[serde(default)]
    pub url: Option<String>,
    /// The roles whose sessions it redirects.
    #[serde(default)]
    pub roles: Vec<String>,
}

/// One `[[patroni]]`, so that secrets stay on the host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PatroniConfig {
    /// The cluster that the entry is for. Without it, the entry is for every cluster that has no entry of its
    /// own.
    #[serde(default)]
    pub scope: Option<String>,
    /// CAs for its certificate (PEM); without it, those of the system.
    #[serde(default)]
    pub ca: Option<PathBuf>,
    /// Certificate to show to Patroni (PEM).
    #[serde(default)]
    pub cert: Option<PathBuf>,
    /// Key of that certificate (PEM).
    #[serde(default)]
    pub key: Option<PathBuf>,
    /// User of `restapi.authentication`.
    #[serde(default)]
    pub user: Option<String>,
    /// File with that user's password.
    #[serde(default)]
    pub password_file: Option<PathBuf>,
    /// The member's own configuration (`patroni.yml`), if Patroni takes over a new node.
    #[serde(default)]
    pub config: Option<PathBuf>,
    /// Command that starts Patroni: a program by absolute path, and its arguments. No shell interprets them.
    #[serde(default)]
    pub start: Vec<String>,
    /// Command that stops Patroni. It has to succeed if Patroni does not run.
    #[serde(default)]
    pub stop: Vec<String>,
    /// The Patroni that creates a new node as a member of a standby cluster.
    #[serde(default)]
    pub seed: Option<SeedConfig>,
    /// How this Patroni's member takes over the service, file and scope of the old one.
    #[serde(default)]
    pub takeover: Option<TakeoverConfig>,
}

/// `[patroni.takeover]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TakeoverConfig {
    /// The program that removes a cluster's keys from the DCS.
    pub patronictl: PathBuf,
    /// Texts in the old member's file, such as its directories, and what they become.
    pub replace: BTreeMap<String, String>,
    /// What changes in the files of a backup tool.
    #[serde(default)]
    pub option: Vec<IniOption>,
    /// The command that keeps the leader's virtual address on this host while the old scope has no leader.
    #[serde(default)]
    pub hold_address: Vec<String>,
    /// The command after which that address follows the leader again.
    #[serde(default)]
    pub release_address: Vec<String>,
    /// Links that lead to the old directories, and their new targets.
    #[serde(default)]
    pub links: BTreeMap<String, String>,
    /// The command that changes these links.
    #[serde(default)]
    pub move_links: Vec<String>,
    /// Patroni's Python, if the new cluster's keys in etcd are below those of the old one.
    #[serde(default)]
    pub nested_python: Option<PathBuf>,
}

/// One `[[patroni.takeover.option]]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IniOption {
    /// An INI file.
    pub file: PathBuf,
    /// The name in brackets.
    pub section: String,
    /// The option.
    pub name: String,
    /// Its value.
    pub value: String,
}

/// `[patroni.seed]`: another Patroni, with a configuration that pgleap writes. The agent reaches it with the
/// same settings as the first one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SeedConfig {
    /// The operator's template (YAML) with everything that pgleap does not know. Not needed if a standby
    /// cluster is only adopted.
    #[serde(default)]
    pub template: Option<PathBuf>,
    /// Directory that pgleap creates, with the template and its own part. Patroni starts with it instead of a
    /// file.
    #[serde(default)]
    pub config: Option<PathBuf>,
    /// Command that starts Patroni: a program by absolute path, and its arguments. No shell interprets them.
    pub start: Vec<String>,
    /// Command that stops Patroni. It has to succeed if Patroni does not run, and PostgreSQL has to keep running if
    /// Patroni is paused.
    pub stop: Vec<String>,
}

impl SeedConfig {
    fn validate(&self, scope: &str) -> Result<(), String> {
        let wrong = |what: String| Err(format!("patroni {scope}: seed: {what}"));
        for (key, command) in [("start", &self.start), ("stop", &self.stop)] {
            match command.first() {
                Some(program) if Path::new(program).is_absolute() => {}
                Some(program) => {
                    return wrong(format!("{key} must begin with an absolute path, not {program}"));
                }
                None => return wrong(format!("{key} is empty. Specify the command to run.")),
            }
        }
        let (template, config) = match (&self.template, &self.config) {
            (None, None) => return Ok(()),
            (Some(template), Some(config)) => (template, config),
            _ => return wrong("template and config must be specified together".to_owned()),
        };
        for (key, path) in [("template", template), ("config", config)] {
            let climbs = path.components().any(|part| part == Component::ParentDir);
            if !path.is_absolute() || climbs {
                return wrong(format!("{key} must be an absolute path without .., not {}", path.display()));
            }
        }
        if template.starts_with(config) {
            return wrong(format!(
                "template is located in \"{}\", which pgleap creates and removes. Move it elsewhere.",
                config.display()
            ));
        }
        Ok(())
    }
}

impl PatroniConfig {
    fn validate(&self) -> Result<(), String> {
        let scope = self.scope.as_deref().unwrap_or("(any)");
        if self.cert.is_some() != self.key.is_some() {
            return Err(format!("patroni {scope}: cert and key must be specified together"));
        }
        if self.user.is_some() != self.password_file.is_some() {
            return Err(format!("patroni {scope}: user and password_file must be specified together"));
        }
        if [self.config.is_some(), !self.start.is_empty(), !self.stop.is_empty()]
            .iter()
            .any(|one| *one != self.config.is_some())
        {
            return Err(format!("patroni {scope}: config, start and stop must be specified together"));
        }
        let programs = [("start", &self.start), ("stop", &self.stop)];
        let programs = programs.iter().filter_map(|(key, command)| Some((*key, Path::new(command.first()?))));
        let programs =
            programs.chain(self.takeover.iter().map(|own| ("patronictl", own.patronictl.as_path())));
        let mut paths = programs.chain(self.config.iter().map(|path| ("config", path.as_path())));
        if let Some((key, path)) = paths.find(|(_, path)| !path.is_absolute()) {
            return Err(format!(
                "patroni {scope}: {key} must begin with an absolute path, not {}",
                path.display()
            ));
        }
        self.seed.as_ref().map_or(Ok(()), |seed| seed.validate(scope))
    }
}

impl HookConfig {
    fn validate(&self) -> Result<(), String> {
        let HookConfig { name, exec, url, .. } = self;
        let wrong = |what: &str| Err(format!("hook \"{name}\": {what}"));
        match (exec.first(), url) {
            _ if name.is_empty() => wrong("name is empty. Use the name from the fleet file."),
            (Some(program), None) if Path::new(program).is_absolute() => Ok(()),
            (Some(_), None) => wrong("exec must begin with the absolute path of a program"),
            (None, Some(url)) if url.starts_with("http://") => Ok(()),
            (None, Some(_)) => {
                wrong("url must begin with http://. Hooks are meant for this host or a private network.")
            }
            _ => wrong("specify either exec or url"),
        }
    }
}

/// The configuration file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file could not be read.
    #[error("{0}")]
    Read(Diagnostic),
    /// The content is wrong. The message has line and column.
    #[error("invalid configuration file \"{path}\": {message}")]
    Invalid {
        /// The file.
        path: PathBuf,
        /// The problem, its location, and how to fix it.
        message: String,
    },
}

impl AgentConfig {
    /// A configuration that allows no changes, for reading files before an agent is installed.
    pub fn of_host(host: &str) -> AgentConfig {
        AgentConfig {
            host: host.to_owned(),
            listen: ([127, 0, 0, 1], 0).into(),
            state_dir: PathBuf::new(),
            tls_dir: PathBuf::new(),
            roots: Vec::new(),
            programs: Vec::new(),
            health_listen: None,
            agent_check_listen: None,
            max_saved_size: None,
            start_triggers: BTreeMap::new(),
            patroni: Vec::new(),
            hook: Vec::new(),
            archive: Vec::new(),
            installation: Installation::default(),
        }
    }

    /// Reads and validates the file.
    pub fn load(path: &Path) -> Result<AgentConfig, ConfigError> {
        let hint = "Specify the file with --config; \"pgleap-agent run --help\" describes its contents.";
        let text = crate::text_file::read(path).map_err(|error| ConfigError::Read(error.with_hint(hint)))?;
        let invalid = |message: String| ConfigError::Invalid { path: path.to_owned(), message };
        let config: AgentConfig = toml::from_str(&text).map_err(|e| invalid(e.to_string()))?;
        config.validate().map_err(invalid)?;
        Ok(config)
    }

    fn validate(&self) -> Result<(), String> {
        // The name becomes part of the DNS name in the certificate.
        let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
        if self.host.is_empty() || !self.host.chars().all(plain) {
            return Err(format!(
                "host = \"{}\" is not a host name. Use only letters, digits and - . _ as in the fleet file.",
                self.host
            ));
        }
        let named = [("state_dir", &self.state_dir), ("tls_dir", &self.tls_dir)];
        let named = named.into_iter().chain(self.roots.iter().map(|root| ("roots", root)));
        for (key, directory) in named.chain(self.programs.iter().map(|programs| ("programs", programs))) {
            let climbs = directory.components().any(|part| part == Component::ParentDir);
            if directory.is_relative() || climbs {
                return Err(format!(
                    "{key}: \"{}\" must be an absolute path without ..",
                    directory.display()
                ));
            }
        }
        if self.roots.is_empty() {
            return Err(
                "roots is empty, so the agent could not access any directory. List the directories that \
                        contain the data directories."
                    .to_owned(),
            );
        }
        if self.roots.iter().any(|root| root == Path::new("/")) {
            return Err(
                "roots: \"/\" would allow steps to remove anything. List the directories that contain \
                 PostgreSQL's data instead."
                    .to_owned(),
            );
        }
        for (at, one) in self.patroni.iter().enumerate() {
            one.validate()?;
            if self.patroni.iter().skip(at + 1).any(|other| other.scope == one.scope) {
                let scope = one.scope.as_deref().unwrap_or("(any)");
                return Err(format!(
                    "patroni {scope} is specified twice. Use one [[patroni]] for each scope."
                ));
            }
        }
        for (at, ArchiveConfig { name, command }) in self.archive.iter().enumerate() {
            if command.trim().is_empty() || command.contains(['\n', '\r']) {
                return Err(format!("archive \"{name}\": command must be one line that is not empty"));
            }
            if self.archive.iter().skip(at + 1).any(|other| other.name == *name) {
                return Err(format!("archive \"{name}\" is specified twice. Archive names must be unique."));
            }
        }
        for (at, hook) in self.hook.iter().enumerate() {
            hook.validate()?;
            if self.hook.iter().skip(at + 1).any(|other| other.name == hook.name) {
                return Err(format!("hook \"{}\" is specified twice. Hook names must be unique.", hook.name));
            }
        }
        Ok(())
    }

    /// Refuses a path outside the roots.
    pub fn confine<'p>(&self, path: &'p str) -> StepResult<&'p Path> {
        let candidate = Path::new(path);
        if self.allows(candidate) {
            return Ok(candidate);
        }
        let roots: Vec<_> = self.roots.iter().map(|root| root.display().to_string()).collect();
        let message =
            format!("\"{path}\" on host {} is outside the directories that this agent may access", self.host);
        Err(StepError::new(Code::DirectoryNotPermitted, message)
            .with_detail(format!("The allowed directories are {}.", roots.join(", ")))
            .with_hint(
                "Add its parent directory to \"roots\" in agent.toml, restart the agent, then retry. If the path \
                 is wrong, cancel the operation, correct and apply the fleet file, and start again.",
            ))
    }

    /// Whether a step may touch this path: it is below a root and contains no `..`.
    pub fn allows(&self, path: &Path) -> bool {
        let climbs = path.components().any(|part| part == Component::ParentDir);
        path.is_absolute() && !climbs && self.roots.iter().any(|root| path.starts_with(root) && path != root)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = r#"
        host = "db1"
        listen = "127.0.0.1:7420"
        state_dir = "/var/lib/pgleap"
        tls_dir = "/etc/pgleap/tls"
        roots = ["/srv/pg"]
    "#;

    fn load(text: &str) -> Result<AgentConfig, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        let result = AgentConfig::load(file.path());
        result.map_err(|e| e.to_string()).inspect_err(|text| {
            assert!(text.contains(&file.path().display().to_string()), "the file is not named: {text}");
        })
    }

    #[test]
    fn error_names_the_invalid_setting() {
        load(GOOD).unwrap();
        let wrong = [
            (("\"db1\"", "\"\""), "host"),
            (("\"db1\"", "\"a b\""), "not a host name"),
            (("\"/var/lib/pgleap\"", "\"var\""), "state_dir"),
            (("\"/etc/pgleap/tls\"", "\"/etc/../tls\""), "tls_dir"),
            (("[\"/srv/pg\"]", "[]"), "roots is empty"),
            (("[\"/srv/pg\"]", "[\"/\"]"), "remove anything"),
            (("[\"/srv/pg\"]", "[\"srv\"]"), "roots"),
            (("host", "hots"), "hots"),
            (("7420", "x"), "listen"),
            (
                ("[\"/srv/pg\"]", "[\"/srv/pg\"]\n[[patroni]]\nstart = [\"/bin/true\"]"),
                "config, start and stop",
            ),
            (
                (
                    "[\"/srv/pg\"]",
                    "[\"/srv/pg\"]\n[[patroni]]\nconfig = \"/p.yml\"\nstart = [\"systemctl\"]\nstop = [\"/bin/true\"]",
                ),
                "start must begin with an absolute path, not systemctl",
            ),
            (
                ("[\"/srv/pg\"]", "[\"/srv/pg\"]\n[[patroni]]\n[patroni.seed]\nstart = [\"/a\"]"),
                "missing field `stop`",
            ),
            (
                (
                    "[\"/srv/pg\"]",
                    "[\"/srv/pg\"]\n[[patroni]]\n[patroni.seed]\nstart = [\"/a\"]\nstop = [\"b\"]",
                ),
                "seed: stop must begin with an absolute path, not b",
            ),
            (
                (
                    "[\"/srv/pg\"]",
                    "[\"/srv/pg\"]\n[[patroni]]\n[patroni.seed]\nstart = [\"/a\"]\nstop = [\"/b\"]\nconfig = \"/c\"",
                ),
                "template and config",
            ),
            (
                (
                    "[\"/srv/pg\"]",
                    "[\"/srv/pg\"]\n[[patroni]]\n[patroni.seed]\nstart = [\"/a\"]\nstop = [\"/b\"]\nconfig = \"/c\"\ntemplate = \"/c/t.yml\"",
                ),
                "located in \"/c\"",
            ),
            (("[\"/srv/pg\"]", "[\"/srv/pg\"]\n[[hook]]\nname = \"a\""), "either exec or url"),
            (("[\"/srv/pg\"]", "[\"/srv/pg\"]\n[[hook]]\nname = \"a\"\nexec = [\"sh\"]"), "absolute path"),
            (("[\"/srv/pg\"]", "[\"/srv/pg\"]\n[[hook]]\nname = \"a\"\nurl = \"https://x\""), "http://"),
            (("[\"/srv/pg\"]", "[\"/srv/pg\"]\n[[hook]]\nname = \"a\"\nuri = \"http://x\""), "uri"),
        ];
        for ((old, new), expected) in wrong {
            let error = load(&GOOD.replace(old, new)).unwrap_err();
            assert!(error.contains(expected), "{new}: {error}");
        }
        assert!(AgentConfig::load(Path::new("/nonexistent/agent.toml")).is_err());
    }

    #[test]
    fn hooks_are_read() {
        let hooks = "\n[[hook]]\nname = \"shop\"\nexec = [\"/opt/shop/flip\", \"-v\"]\n\n[[hook]]\nname = \"web\"\n\
                     url = \"http://127.0.0.1:8080/db\"\n";
        let config = load(&format!("{GOOD}{hooks}")).unwrap();
        assert_eq!(config.hook.iter().map(|hook| hook.name.as_str()).collect::<Vec<_>>(), ["shop", "web"]);
        let twice = hooks.replace("web", "shop");
        assert!(load(&format!("{GOOD}{twice}")).unwrap_err().contains("twice"));
    }

    #[test]
    fn only_paths_below_a_root_are_allowed() {
        let config = load(GOOD).unwrap();
        for path in ["/srv/pg/15/main", "/srv/pg/x"] {
            assert!(config.allows(Path::new(path)), "{path}");
        }
        for path in ["/srv/pg", "/srv/pgx/a", "/srv/pg/../x", "srv/pg/x", "/", ""] {
            assert!(!config.allows(Path::new(path)), "{path}");
        }
    }
}
