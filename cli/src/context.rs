//! Which coordinators a command asks, and with which certificate: from the command line, the environment, or a
//! context of the configuration file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::{Connection, Failure, text_file};
use pgleap_core::fleet::nearest;

/// `~/.config/pgleap/config.toml`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    /// The context that counts when nobody names one.
    context: Option<String>,
    #[serde(default)]
    contexts: BTreeMap<String, Context>,
}

/// One fleet.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Context {
    coordinator: Option<String>,
    tls_dir: Option<PathBuf>,
}

/// What the environment says. An empty variable says nothing.
#[derive(Debug, Clone, Default)]
pub(super) struct Environment {
    coordinator: Option<String>,
    tls_dir: Option<PathBuf>,
    context: Option<String>,
}

impl Environment {
    pub(super) fn read() -> Environment {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        Environment {
            coordinator: variable("PGLEAP_COORDINATOR"),
            tls_dir: variable("PGLEAP_TLS_DIR").map(PathBuf::from),
            context: variable("PGLEAP_CONTEXT"),
        }
    }
}

/// The user's directory of pgleap's files.
pub(super) fn config_dir() -> PathBuf {
    home().join(".config/pgleap")
}

fn home() -> PathBuf {
    std::env::var_os("HOME").map_or_else(|| PathBuf::from("/"), PathBuf::from)
}

impl Connection {
    /// Fills in what was not typed. A context that was typed counts more than the environment, because who names a
    /// fleet must not reach another one.
    ///
    /// # Errors
    /// When the file is unsound, or has no context of that name.
    pub(super) fn resolved(self, environment: Environment) -> Result<Connection, Failure> {
        let path = config_dir().join("config.toml");
        let text = if path.exists() { text_file::read(&path)? } else { String::new() };
        let file = toml::from_str(&text)
            .map_err(|error| format!("{}: {}", path.display(), error.to_string().trim_end()))
            .and_then(|file| {
                choose(self, environment, file, &home()).map_err(|why| format!("{why} in {}", path.display()))
            });
        file.map_err(Failure::Refused)
    }

    /// The same for a service, which takes nothing from anybody's home.
    pub(super) fn of_service(mut self, environment: Environment) -> Connection {
        self.tls_dir = self.tls_dir.or(environment.tls_dir);
        self
    }
}

/// PURE.
fn choose(
    typed: Connection,
    environment: Environment,
    file: File,
    home: &Path,
) -> Result<Connection, String> {
    let named = |name: &String| {
        file.contexts.get(name).cloned().ok_or_else(|| {
            let known: Vec<&str> = file.contexts.keys().map(String::as_str).collect();
            match (nearest(name, &known), known.is_empty()) {
                (Some(near), _) => format!("there is no context {name:?}, but {near:?},"),
                (None, true) => format!(
                    "there is no context {name:?}: add [contexts.{name}] with coordinator and tls_dir"
                ),
                (None, false) => format!("there is no context {name:?}, only {},", known.join(", ")),
            }
        })
    };
    let wanted = typed.context.as_ref().map(named).transpose()?.unwrap_or_default();
    let usual = environment.context.as_ref().or(file.context.as_ref()).filter(|_| typed.context.is_none());
    let usual = usual.map(named).transpose()?.unwrap_or_default();
    let tls_dir = |context: Context| context.tls_dir.map(|dir| from_home(dir, home));
    Ok(Connection {
        coordinator: (typed.coordinator)
            .or_else(|| wanted.coordinator.clone())
            .or(environment.coordinator)
            .or_else(|| usual.coordinator.clone()),
        tls_dir: typed.tls_dir.or_else(|| tls_dir(wanted)).or(environment.tls_dir).or_else(|| tls_dir(usual)),
        context: typed.context,
    })
}

/// Shells replace `~`, files do not.
fn from_home(path: PathBuf, home: &Path) -> PathBuf {
    path.strip_prefix("~").map(|below| home.join(below)).unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "context = 'staging'\n[contexts.production]\ncoordinator = 'c1,c2'\ntls_dir = '~/production'\n\
                        [contexts.staging]\ncoordinator = 's1'\n";

    fn reach(typed: [Option<&str>; 3], environment: [Option<&str>; 3]) -> Result<(String, String), String> {
        let [coordinator, tls_dir, context] = typed.map(|value| value.map(str::to_owned));
        let typed = Connection { coordinator, tls_dir: tls_dir.map(PathBuf::from), context };
        let [coordinator, tls_dir, context] = environment.map(|value| value.map(str::to_owned));
        let environment = Environment { coordinator, tls_dir: tls_dir.map(PathBuf::from), context };
        let chosen = choose(typed, environment, toml::from_str(FILE).unwrap(), Path::new("/home/alice"))?;
        let dir = chosen.tls_dir.unwrap_or_default().display().to_string();
        Ok((chosen.coordinator.unwrap_or_default(), dir))
    }

    #[test]
    fn what_is_typed_counts_most() {
        let is = |coordinator: &str, dir: &str| Ok((coordinator.to_owned(), dir.to_owned()));
        let (none, variables) = ([None; 3], [Some("e1"), Some("/env"), None]);
        assert_eq!(reach(none, none), is("s1", ""));
        assert_eq!(reach(none, variables), is("e1", "/env"));
        assert_eq!(reach([None, None, Some("production")], variables), is("c1,c2", "/home/alice/production"));
        assert_eq!(reach([Some("t1"), None, Some("production")], none), is("t1", "/home/alice/production"));
        assert_eq!(reach(none, [None, None, Some("production")]), is("c1,c2", "/home/alice/production"));
    }

    #[test]
    fn an_unknown_context_is_refused_with_the_known_ones() {
        let error = |name| reach([None, None, Some(name)], [None; 3]).unwrap_err();
        assert_eq!(error("prodution"), "there is no context \"prodution\", but \"production\",");
        assert_eq!(error("x"), "there is no context \"x\", only production, staging,");
        assert!(
            toml::from_str::<File>("[contexts.a]\nport = 1")
                .unwrap_err()
                .to_string()
                .contains("unknown field")
        );
    }
}
