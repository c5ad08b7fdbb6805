//! Edits `postgresql.auto.conf`: the settings that belong to one node (port, socket, upstream).
//!
//! On a running server, a concurrent `ALTER SYSTEM` could overwrite the change.

use std::path::Path;

use pgleap_system::error::{Result, WithContext};

/// Sets settings, or removes them (`None`). Keeps everything else and the order. The file is on disk when
/// this function returns.
pub fn edit(data_dir: &Path, changes: &[(&str, Option<&str>)]) -> Result<()> {
    edit_file(&data_dir.join("postgresql.auto.conf"), changes)
}

/// As [`edit`], for any file of settings.
pub fn edit_file(path: &Path, changes: &[(&str, Option<&str>)]) -> Result<()> {
    let new = edited(&read(path)?, changes);
    pgleap_system::durable::rewrite(path, new.as_bytes())
        .with_context(|| format!("could not write file \"{}\"", path.display()))
}

/// The text of a file of settings, which may be missing.
pub fn read(path: &Path) -> Result<String> {
    match std::fs::read_to_string(path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        text => text.with_context(|| format!("could not read file \"{}\"", path.display())),
    }
}

/// The file's text with these settings replaced, or removed if their value is `None`.
pub fn edited(old: &str, changes: &[(&str, Option<&str>)]) -> String {
    let mut lines: Vec<String> = old
        .lines()
        .filter(|line| !changes.iter().any(|(name, _)| name_of(line) == *name))
        .map(str::to_owned)
        .collect();
    for (name, value) in changes {
        if let Some(value) = value {
            lines.push(line(name, value));
        }
    }
    lines.push(String::new());
    lines.join("\n")
}

/// The name of the setting on this line.
pub fn name_of(line: &str) -> String {
    line.trim_start().split(['=', ' ', '\t']).next().unwrap_or_default().to_ascii_lowercase()
}

pub(super) fn line(name: &str, value: &str) -> String {
    format!("{name} = '{}'", value.replace('\\', "\\\\").replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_removes_and_keeps() {
        let old = "# Do not edit\nport = '5432'\nwork_mem='4MB'\nprimary_conninfo = 'host=a'\n";
        let new = edited(old, &[("port", Some("6000")), ("primary_conninfo", None), ("x", Some("it's"))]);
        assert_eq!(new, "# Do not edit\nwork_mem='4MB'\nport = '6000'\nx = 'it''s'\n");
    }
}
