//! The file `recovery.conf`, which has the recovery settings up to PostgreSQL 11. Settings that later versions get on
//! the command line are written into it, and removed again before the next start.

use std::path::{Path, PathBuf};

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::node::Node;
use pgleap_system::durable;
use pgleap_system::error::{Result, WithContext};

use super::auto_conf;

/// Precedes a line that is overridden.
const DISABLED: &str = "#pgleap# ";
/// Ends a line that overrides another.
const ADDED: &str = " #pgleap#";

/// The file's path, if the node's version uses it.
pub fn path(node: &Node) -> Option<PathBuf> {
    (!PgVersion(node.major).has(Feature::RecoverySettings))
        .then(|| Path::new(&node.data_dir).join("recovery.conf"))
}

/// The name of a setting in the file, if it belongs there.
fn name_in_file(name: &str) -> Option<&str> {
    let belongs = ["recovery_", "primary_", "restore_command", "archive_cleanup_command"]
        .iter()
        .any(|start| name.starts_with(start));
    if name == "promote_trigger_file" { Some("trigger_file") } else { belongs.then_some(name) }
}

/// Replaces the overrides of the last start with these. Returns the settings that remain for the command line.
pub fn set_overrides<'a>(node: &Node, settings: &[(&'a str, &'a str)]) -> Result<Vec<(&'a str, &'a str)>> {
    let Some(path) = path(node) else { return Ok(settings.to_vec()) };
    // A primary has no such file.
    if path.exists() {
        let context = || format!("could not update file \"{}\"", path.display());
        let text = overridden(&std::fs::read_to_string(&path).with_context(context)?, settings);
        durable::rewrite(&path, text.as_bytes()).with_context(context)?;
    }
    Ok(settings.iter().copied().filter(|(name, _)| name_in_file(name).is_none()).collect())
}

fn overridden(text: &str, settings: &[(&str, &str)]) -> String {
    let settings =
        Vec::from_iter(settings.iter().filter_map(|(name, value)| Some((name_in_file(name)?, *value))));
    let original = text
        .lines()
        .filter(|line| !line.ends_with(ADDED))
        .map(|line| line.strip_prefix(DISABLED).unwrap_or(line));
    let kept = original.map(|line| {
        let is_overridden = settings.iter().any(|(name, _)| *name == auto_conf::name_of(line));
        format!("{}{line}\n", if is_overridden { DISABLED } else { "" })
    });
    // An empty value is an error in this file.
    let added = settings.iter().filter(|(_, value)| !value.is_empty());
    kept.chain(added.map(|(name, value)| format!("{}{ADDED}\n", auto_conf::line(name, value)))).collect()
}

/// Whether pgleap has written these settings into the file. It does so only while the server is stopped.
pub fn contains(path: &Path, settings: &[(&str, &str)]) -> bool {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    settings.iter().all(|(name, value)| {
        text.lines().any(|line| line.trim_end_matches(ADDED) == auto_conf::line(name, value))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overrides_last_for_one_start() {
        let original = "standby_mode = on\n  restore_command='cp %f %p'\ntrigger_file = '/go'\n";
        let settings = [
            ("restore_command", ""),
            ("promote_trigger_file", ""),
            ("recovery_target_lsn", "0/1"),
            ("hot_standby", "on"),
        ];
        let text = overridden(original, &settings);
        let active = Vec::from_iter(text.lines().filter(|line| !line.starts_with('#')));
        assert_eq!(active, ["standby_mode = on", "recovery_target_lsn = '0/1' #pgleap#"]);
        assert_eq!(overridden(&text, &settings), text);
        assert_eq!(overridden(&text, &[]), original);
    }
}
