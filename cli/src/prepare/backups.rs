//! The scripts with which the new cluster is backed up until the finish, and with which the old backups expire after it.

use pgleap_common::quote::sh;
use pgleap_proto::node::Node;

use super::pgbackrest::{OldRepository, PgBackRest};
use super::{DIRECTORY, UNIT, read};

fn script(variables: &[(&str, &str)], body: &str) -> String {
    let variables =
        String::from_iter(variables.iter().map(|(name, value)| format!("{name}={}\n", sh(value))));
    format!("#!/bin/sh\n{variables}{body}")
}

/// By file name.
pub(super) fn scripts(tool: &PgBackRest, new: &Node) -> Vec<(&'static str, String)> {
    if tool.command.is_empty() {
        return Vec::new();
    }
    let mut all = vec![
        (
            "pgbackrest",
            script(&[], &format!("exec env {} {} \"$@\"\n", tool.environment.join(" "), tool.command)),
        ),
        (
            "backup",
            script(
                &[("DIRECTORY", DIRECTORY), ("DATA", &new.data_dir), ("UNIT", UNIT)],
                include_str!("backup.sh"),
            ),
        ),
    ];
    let calls =
        String::from_iter(tool.old.iter().map(|OldRepository { key, path, retention_type, retention }| {
            format!("expire {key} {} {} {retention}\n", sh(path), sh(retention_type))
        }));
    if !calls.is_empty() {
        let files = Vec::from_iter(tool.files.iter().map(|file| file.to_string_lossy())).join(" ");
        let texts = Vec::from_iter(tool.files.iter().flat_map(read));
        let retention = Vec::from_iter(
            texts.iter().flat_map(|text| text.split('\n')).filter(|line| line.contains("retention-full")),
        );
        let variables = [
            ("TOOL", &*tool.command),
            ("FILES", &files),
            ("RETENTION", &retention.join("\n")),
            ("NEW_MAJOR", &new.major.to_string()),
        ];
        let end = "! $is_done || touch \"$RUNTIME_DIRECTORY/done\"\n";
        all.push(("expire", script(&variables, &format!("{}{calls}{end}", include_str!("expire.sh")))));
    }
    all
}
