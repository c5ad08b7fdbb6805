//! Edits `postgresql.auto.conf` of a stopped server: the settings that belong to one node (port, socket,
//! upstream).
//!
//! The server must not run, because `ALTER SYSTEM` would overwrite the file.

use std::path::Path;

use crate::error::{Result, WithContext};

/// Sets settings, or removes them (`None`). Keeps everything else and the order. The file is on disk when
/// this function returns.
pub fn edit(data_dir: &Path, changes: &[(&str, Option<&str>)]) -> Result<()> {
    let path = data_dir.join("postgresql.auto.conf");
    let old = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => String::new(),
        Err(e) => return Err(e).with_context(|| format!("could not read file \"{}\"", path.display())),
    };
    let new = edited(&old, changes);
    crate::host::durable::rewrite(&path, new.as_bytes())
        .with_context(|| format!("could not write file \"{}\"", path.display()))
}

fn edited(old: &str, changes: &[(&str, Option<&str>)]) -> String {
    let name_of = |line: &str| line.split(['=', ' ', '\t']).next().unwrap_or_default().to_ascii_lowercase();
    let mut lines: Vec<String> = old
        .lines()
        .filter(|line| !changes.iter().any(|(name, _)| name_of(line.trim_start()) == *name))
        .map(str::to_owned)
        .collect();
    for (name, value) in changes {
        if let Some(value) = value {
            lines.push(format!("{name} = '{}'", value.replace('\\', "\\\\").replace('\'', "''")));
        }
    }
    lines.push(String::new());
    lines.join("\n")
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
