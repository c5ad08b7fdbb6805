//! A PgBouncer as its files describe it, and the password that it needs during an operation to reach other hosts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pgleap_proto::node::Node;
use pgleap_system::config::AgentConfig;
use pgleap_system::durable;
use pgleap_system::error::{Result, WithContext};

use super::files::Files;
use super::ini::pairs;
use super::quoted;
use super::repoint::reached;
use crate::pooler::endpoint::Endpoint;

/// PgBouncer ignores what follows a password.
const MARK: &str = " ; added by pgleap\n";
/// The `auth_file` of a pooler that has none.
const OWN_FILE: &str = "pgleap-userlist.txt";

/// The configuration of one process.
#[derive(Debug)]
pub struct Installed {
    /// The main file, then those that it includes.
    pub files: Vec<PathBuf>,
    /// The section `[pgbouncer]`.
    pub settings: BTreeMap<String, String>,
    /// The connection strings of `[databases]`.
    entries: Vec<String>,
    /// The options in `[users]`.
    users: Vec<String>,
}

impl Installed {
    /// Reads the files.
    pub fn load(config: &AgentConfig, path: &str) -> Result<Installed> {
        let all = Files::load(config, path)?;
        Ok(Installed {
            entries: all.entries().map(|(_, value)| value.to_owned()).collect(),
            files: all.files.into_iter().map(|file| file.path).collect(),
            settings: all.settings.into_iter().collect(),
            users: all.users,
        })
    }

    /// The directory of its own socket.
    pub fn socket_dir(&self) -> &str {
        self.settings.get("unix_socket_dir").map_or("/tmp", |path| path.trim_end_matches('/'))
    }

    /// The value of an option for each entry that leads to this node. Empty if it is not set.
    pub fn values(&self, config: &AgentConfig, node: &Node, option: &str) -> Vec<String> {
        let value = |entry: &String| {
            let (host, port) = reached(entry);
            let own = pairs(entry).ok()?.into_iter().rfind(|pair| pair.key == option).map(|pair| pair.value);
            Endpoint::of(config, node)
                .is_at(host.as_deref(), port, self.socket_dir())
                .then(|| own.or_else(|| self.settings.get(option).cloned()).unwrap_or_default())
        };
        self.entries.iter().filter_map(value).collect()
    }

    /// Whether a user has a pool in session mode, whatever the mode of the entry is.
    pub fn has_session_user(&self) -> bool {
        let mut options = self.users.iter().filter_map(|options| pairs(options).ok()).flatten();
        options.any(|pair| pair.key == "pool_mode" && pair.value == "session")
    }

    /// Its `auth_file`, or the one that it would get.
    pub fn auth_file(&self) -> PathBuf {
        let named = self.settings.get("auth_file").filter(|path| !path.is_empty()).map(PathBuf::from);
        named.map_or_else(|| self.own_file(), |path| path.canonicalize().unwrap_or(path))
    }

    fn own_file(&self) -> PathBuf {
        self.files[0].with_file_name(OWN_FILE)
    }

    fn own_setting(&self) -> String {
        format!("auth_file = {}\n", self.own_file().display())
    }

    /// Whether this `auth_user` could not log in with a password, apart from one that was added.
    pub fn lacks_password(&self, auth_user: &str) -> bool {
        let text = std::fs::read_to_string(self.auth_file()).unwrap_or_default();
        super::logins::lacks_password(&without_added(&text), auth_user, auth_user)
    }

    /// Adds a password, which the process reads with its next `RELOAD`.
    pub fn add_password(&self, user: &str, password: &str) -> Result<()> {
        edit(&self.auth_file(), |text| {
            format!("{}\n{} {}{MARK}", without_added(text), quoted(user), quoted(password))
        })?;
        // A second section would reset all other settings to their defaults.
        let line = |line: &str| {
            if line.trim() == "[pgbouncer]" {
                format!("{line}{}", self.own_setting())
            } else {
                line.to_owned()
            }
        };
        for file in self.files.iter().filter(|_| self.auth_file() == self.own_file()) {
            edit(file, |text| {
                text.replace(&self.own_setting(), "").split_inclusive('\n').map(line).collect()
            })?;
        }
        Ok(())
    }

    /// Undoes [`Installed::add_password`].
    pub fn remove_password(&self) -> Result<()> {
        if std::fs::read_to_string(self.auth_file()).is_ok() {
            edit(&self.auth_file(), without_added)?;
        }
        // The operator may have added users.
        if std::fs::read(self.own_file()).unwrap_or_default().is_empty() {
            self.files
                .iter()
                .try_for_each(|file| edit(file, |text| text.replace(&self.own_setting(), "")))?;
            if self.own_file().exists() {
                durable::remove(&self.own_file())
                    .with_context(|| format!("could not remove file \"{OWN_FILE}\""))?;
            }
        }
        Ok(())
    }
}

fn without_added(text: &str) -> String {
    let Some((before, after)) = text.split_once(MARK) else { return text.to_owned() };
    let before = before.rsplit_once('\n').map_or("", |(before, _)| before);
    let is_joined = !before.is_empty() && !before.ends_with('\n') && !after.is_empty();
    [before, after].join(if is_joined { "\n" } else { "" })
}

fn edit(path: &Path, change: impl Fn(&str) -> String) -> Result<()> {
    let context = || format!("could not change file \"{}\"", path.display());
    let before =
        if path.exists() { std::fs::read_to_string(path).with_context(context)? } else { String::new() };
    let after = change(&before);
    if after == before { Ok(()) } else { durable::rewrite(path, after.as_bytes()).with_context(context) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_password_leaves_no_trace() {
        for users in [None, Some(""), Some("\"a\" \"b\""), Some("\"a\" \"b\"\n")] {
            let root = tempfile::tempdir().unwrap();
            let (ini, list) = (root.path().join("p.ini"), root.path().join("users"));
            let setting = users.map(|_| format!("auth_file = {}", list.display())).unwrap_or_default();
            std::fs::write(&ini, format!("[pgbouncer]\n{setting}\n[databases]")).unwrap();
            std::fs::write(&list, users.unwrap_or_default()).unwrap();
            let all = || {
                let paths = std::fs::read_dir(root.path()).unwrap().map(|entry| entry.unwrap().path());
                BTreeMap::from_iter(paths.map(|path| (path.clone(), std::fs::read_to_string(path).unwrap())))
            };
            let (before, load) =
                (all(), || Installed::load(&AgentConfig::of_host("h"), ini.to_str().unwrap()).unwrap());
            load().add_password("r", "first").unwrap();
            load().add_password("r", "x\"y").unwrap();
            let text = std::fs::read_to_string(&load().settings["auth_file"]).unwrap();
            assert!(text.contains("\n\"r\" \"x\"\"y\" ;") && !text.contains("first"), "{text}");
            assert_eq!(all()[&ini].matches("[pgbouncer]").count(), 1);
            load().remove_password().unwrap();
            assert_eq!(all(), before);
        }
    }
}
