//! Corrects settings that name files in the data directory, after that directory was copied to another path.
//!
//! A base backup or rsync copies the configuration with the data directory, and the copied settings still
//! name the original path. On the same host, the copy would read the original's files; on another host, it
//! would find none. This module leaves paths outside the data directory alone: an operator who keeps
//! certificates in `/etc` has them there on each host.

use std::path::{Path, PathBuf};

use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};

use super::{auto_conf, settings};

/// Settings of any major whose value may be a path in the data directory. Settings of extensions are not
/// known.
const NAMES: &[&str] = &[
    "hba_file",
    "ident_file",
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_ca_file",
    "ssl_crl_file",
    "ssl_crl_dir",
    "ssl_dh_params_file",
    "krb_server_keyfile",
    "log_directory",
    "stats_temp_directory",
    "promote_trigger_file",
    "dynamic_library_path",
    "extension_control_path",
];

/// Settings whose relative values do not start at the data directory. Those of the first two start where the
/// server was started (guc.c, SelectConfigFiles). The server searches for the others, or refuses them
/// (dfmgr.c, find_in_path).
const ABSOLUTE: &[&str] = &[
    "hba_file",
    "ident_file",
    "dynamic_library_path",
    "extension_control_path",
    "shared_preload_libraries",
    "session_preload_libraries",
    "local_preload_libraries",
];

/// The value that a setting needs in a copy at `to`, if it names something below `from`; `None` if it can
/// stay.
///
/// Returns a relative path if the setting allows one. Servers work in their data directory, so a relative
/// path remains right in every further copy.
pub fn moved(name: &str, value: &str, from: &Path, to: &Path) -> Option<String> {
    if !value.contains('/') {
        return None;
    }
    let absolute = ABSOLUTE.contains(&name);
    let part = |part: &str| {
        let below = Path::new(part).strip_prefix(from).ok()?;
        let path = match (absolute, below.as_os_str().is_empty()) {
            (true, true) => to.to_owned(),
            (true, false) => to.join(below),
            (false, true) => PathBuf::from("."),
            (false, false) => below.to_owned(),
        };
        Some(path.to_string_lossy().into_owned())
    };
    if !name.ends_with("_path") {
        return part(value);
    }
    let parts: Vec<_> = value.split(':').map(|old| (old, part(old))).collect();
    let any = parts.iter().any(|(_, new)| new.is_some());
    any.then(|| {
        parts.into_iter().map(|(old, new)| new.unwrap_or(old.to_owned())).collect::<Vec<_>>().join(":")
    })
}

/// Corrects the settings of a stopped copy in its `postgresql.auto.conf`. Returns a log message for each change.
///
/// A configuration outside the data directory (`config_file`) belongs to the operator, and stays as it is.
pub async fn correct(node: &Node, from: &Path) -> Result<Vec<String>> {
    let data_dir = Path::new(&node.data_dir);
    if !node.config_file.is_empty() || from == data_dir || !mentions(data_dir, &from.to_string_lossy())? {
        return Ok(Vec::new());
    }
    let mut changes = Vec::new();
    for name in NAMES {
        let value = match settings::configured(node, name).await {
            Ok(value) => value,
            // Some major versions lack some of these settings. `postgres -C` reports no SQLSTATE, but
            // `configured` keeps its messages in English.
            Err(error) if error.evidence.iter().any(|line| line.contains("unrecognized")) => continue,
            Err(error) => return Err(error),
        };
        changes.extend(moved(name, &value, from, data_dir).map(|new| (*name, value, new)));
    }
    let new: Vec<_> = changes.iter().map(|(name, _, new)| (*name, Some(new.as_str()))).collect();
    if !new.is_empty() {
        auto_conf::edit(data_dir, &new)?;
    }
    let messages = changes.into_iter().map(|(name, old, new)| {
        format!("changed {name} from {old} to {new} because the directory was copied from {}", from.display())
    });
    Ok(messages.collect())
}

/// Whether the configuration in a data directory could contain this text. This saves time, since running the
/// server binary for each setting is slow.
pub(super) fn mentions(data_dir: &Path, wanted: &str) -> Result<bool> {
    for name in ["postgresql.conf", "postgresql.auto.conf"] {
        let path = data_dir.join(name);
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => continue,
            Err(e) => return Err(e).with_context(|| format!("could not read file \"{}\"", path.display())),
        };
        let text = String::from_utf8_lossy(&text);
        if text.contains(wanted) || text.lines().any(|line| line.trim_start().starts_with("include")) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on_a_copy(name: &str, value: &str) -> Option<String> {
        moved(name, value, Path::new("/d/15"), Path::new("/e/15"))
    }

    #[test]
    fn paths_below_become_relative_where_the_server_allows_it() {
        assert_eq!(on_a_copy("ssl_cert_file", "/d/15/certs/s.crt").unwrap(), "certs/s.crt");
        assert_eq!(on_a_copy("log_directory", "/d/15/log/").unwrap(), "log");
        assert_eq!(on_a_copy("log_directory", "/d/15").unwrap(), ".");
        assert_eq!(on_a_copy("hba_file", "/d/15/pg_hba.conf").unwrap(), "/e/15/pg_hba.conf");
        let libraries = "$libdir:/d/15/lib:/usr/lib/x";
        assert_eq!(on_a_copy("dynamic_library_path", libraries).unwrap(), "$libdir:/e/15/lib:/usr/lib/x");
    }

    #[test]
    fn other_paths_stay() {
        for (name, value) in [
            ("ssl_cert_file", "certs/s.crt"),
            ("ssl_cert_file", "/etc/s.crt"),
            // Another directory whose name begins with the same letters.
            ("log_directory", "/d/150/log"),
            ("dynamic_library_path", "$libdir:/usr/lib/x"),
            ("archive_command", "cp %p /d/15/archive/%f"),
            ("search_path", "a"),
        ] {
            assert_eq!(on_a_copy(name, value), None, "{name} = {value}");
        }
    }

    #[test]
    fn configuration_that_cannot_name_the_old_directory_is_skipped() {
        let copy = tempfile::tempdir().unwrap();
        let write = |text: &str| std::fs::write(copy.path().join("postgresql.conf"), text).unwrap();
        let is_mentioned = || mentions(copy.path(), "/d/15").unwrap();
        assert!(!is_mentioned());
        write("ssl_cert_file = 's.crt'\n#include 'x'\n");
        assert!(!is_mentioned());
        write("ssl_cert_file = '/d/15/s.crt'\n");
        assert!(is_mentioned());
        write(" include_dir 'conf.d'\n");
        assert!(is_mentioned());
    }
}
