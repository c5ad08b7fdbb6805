//! Selects the coordinators and the certificate: from the command line, the environment, or a context in the
//! configuration file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pgleap_proto::Diagnostic;
use pgleap_system::text_file;
use serde::Deserialize;

use super::{Connection, Failure};
use pgleap_core::fleet::nearest;

/// The context that `pgleap local setup` provides. It is the default unless there is another one.
const LOCAL: &str = "local";

/// `~/.config/pgleap/config.toml`.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    /// The default context.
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

/// The environment variables. An empty variable counts as unset.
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

/// The user's configuration directory.
pub(super) fn config_dir() -> PathBuf {
    home().join(".config/pgleap")
}

pub(super) fn home() -> PathBuf {
    std::env::var_os("HOME").map_or_else(|| PathBuf::from("/"), PathBuf::from)
}

impl Connection {
    /// Fills in the options that were not given. `--context` takes precedence over the environment, so that a
    /// command that names one fleet cannot reach another.
    pub(super) fn resolved(self, environment: Environment) -> Result<Connection, Failure> {
        let path = config_dir().join("config.toml");
        let text = if path.exists() { text_file::read(&path)? } else { String::new() };
        let mut file: File = toml::from_str(&text).map_err(|error| {
            let error = error.to_string();
            Diagnostic::unspecified(format!(
                "could not parse file \"{}\": {}",
                path.display(),
                error.trim_end()
            ))
        })?;
        if let Some(Connection { coordinator, tls_dir, .. }) = super::local::connection()? {
            file.contexts.entry(LOCAL.to_owned()).or_insert(Context { coordinator, tls_dir });
            file.context =
                file.context.or_else(|| (!config_dir().join("tls").exists()).then(|| LOCAL.to_owned()));
        }
        let has_certificate =
            self.tls_dir.is_some() || environment.tls_dir.is_some() || config_dir().join("tls").exists();
        if file.contexts.len() == 1 && !has_certificate {
            file.context = file.context.or_else(|| file.contexts.keys().next().cloned());
        }
        choose(self, environment, file, &home()).map_err(|error| error.context(path.display()).into())
    }

    /// Fills in the options for a service, which reads nothing from a home directory.
    pub(super) fn for_service(mut self, environment: Environment) -> Connection {
        self.tls_dir = self.tls_dir.or(environment.tls_dir);
        self
    }
}

fn choose(
    options: Connection,
    environment: Environment,
    file: File,
    home: &Path,
) -> Result<Connection, Diagnostic> {
    let named = |name: &String| {
        file.contexts.get(name).or(file.contexts.get(&name.to_ascii_lowercase())).cloned().ok_or_else(|| {
            let known: Vec<&str> = file.contexts.keys().map(String::as_str).collect();
            let hint = match (nearest(name, &known), known.is_empty()) {
                (Some(near), _) => format!("Did you mean \"{near}\"?"),
                (None, true) => format!("Add [contexts.{name}] with the keys coordinator and tls_dir."),
                (None, false) => format!("Valid contexts: {}.", known.join(", ")),
            };
            Diagnostic::unspecified(format!("context \"{name}\" does not exist")).with_hint(hint)
        })
    };
    let explicit = options.context.as_ref().map(named).transpose()?.unwrap_or_default();
    let fallback =
        environment.context.as_ref().or(file.context.as_ref()).filter(|_| options.context.is_none());
    let fallback = fallback.map(named).transpose()?.unwrap_or_default();
    let tls_dir = |context: Context| context.tls_dir.map(|dir| from_home(dir, home));
    Ok(Connection {
        coordinator: (options.coordinator)
            .or_else(|| explicit.coordinator.clone())
            .or(environment.coordinator)
            .or_else(|| fallback.coordinator.clone()),
        tls_dir: options
            .tls_dir
            .or_else(|| tls_dir(explicit))
            .or(environment.tls_dir)
            .or_else(|| tls_dir(fallback)),
        context: options.context,
    })
}

/// Expands `~`, as a shell would.
fn from_home(path: PathBuf, home: &Path) -> PathBuf {
    path.strip_prefix("~").map(|below| home.join(below)).unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "context = 'staging'\n[contexts.production]\ncoordinator = 'c1,c2'\ntls_dir = '~/production'\n\
                        [contexts.staging]\ncoordinator = 's1'\n";

    fn resolve(
        options: [Option<&str>; 3],
        environment: [Option<&str>; 3],
    ) -> Result<(String, String), Diagnostic> {
        let [coordinator, tls_dir, context] = options.map(|value| value.map(str::to_owned));
        let options = Connection { coordinator, tls_dir: tls_dir.map(PathBuf::from), context };
        let [coordinator, tls_dir, context] = environment.map(|value| value.map(str::to_owned));
        let environment = Environment { coordinator, tls_dir: tls_dir.map(PathBuf::from), context };
        let chosen = choose(options, environment, toml::from_str(FILE).unwrap(), Path::new("/home/alice"))?;
        let dir = chosen.tls_dir.unwrap_or_default().display().to_string();
        Ok((chosen.coordinator.unwrap_or_default(), dir))
    }

    #[test]
    fn options_take_precedence_over_environment_and_file() {
        let is = |coordinator: &str, dir: &str| Ok((coordinator.to_owned(), dir.to_owned()));
        let (none, variables) = ([None; 3], [Some("e1"), Some("/env"), None]);
        assert_eq!(resolve(none, none), is("s1", ""));
        assert_eq!(resolve(none, variables), is("e1", "/env"));
        assert_eq!(
            resolve([None, None, Some("production")], variables),
            is("c1,c2", "/home/alice/production")
        );
        assert_eq!(resolve([Some("t1"), None, Some("production")], none), is("t1", "/home/alice/production"));
        assert_eq!(resolve(none, [None, None, Some("production")]), is("c1,c2", "/home/alice/production"));
    }

    #[test]
    fn unknown_context_is_refused_with_the_known_ones() {
        let hint = |name| resolve([None, None, Some(name)], [None; 3]).unwrap_err().hint;
        assert!(hint("prodution").contains("\"production\"") && !hint("prodution").contains("staging"));
        assert!(hint("x").contains("production, staging"));
        assert!(
            toml::from_str::<File>("[contexts.a]\nport = 1")
                .unwrap_err()
                .to_string()
                .contains("unknown field")
        );
    }
}
