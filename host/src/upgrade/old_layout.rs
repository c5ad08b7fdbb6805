//! Gives a new node that takes the place of an old one the same layout of its configuration: sockets, `conf.d`, modes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pgleap_common::pg_version::PgVersion;
use pgleap_proto::node::Node;
use pgleap_system::context::Context;
use pgleap_system::durable;
use pgleap_system::error::{Result, WithContext};

use super::config_file::{debian_name, without_header};
use super::settings::TAKEN_OVER;
use crate::pg::auto_conf::{self, edited, name_of};
use crate::pg::settings::configured;

const INCLUDE: &str = "include_dir = 'conf.d'\n";
/// Raised for the subscriptions. A standby may need the higher values.
const WORKERS: [&str; 2] = ["max_worker_processes", "max_logical_replication_workers"];

/// The file that the operator edits.
fn main_file(node: &Node) -> PathBuf {
    let file = if node.config_file.is_empty() {
        Path::new(&node.data_dir).join("postgresql.conf")
    } else {
        node.config_file.clone().into()
    };
    if node.patroni.is_some() { file.with_file_name("postgresql.base.conf") } else { file }
}

fn read(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

/// Whether a node without Patroni still needs [`adopt`]. It may have the port already.
pub fn is_pending(node: &Node) -> bool {
    let own = read(&Path::new(&node.data_dir).join("postgresql.auto.conf"));
    node.patroni.is_none()
        && read(&main_file(node)).contains(TAKEN_OVER)
        && lines_by_name(&own).contains_key("port")
}

/// Moves the node's port and sockets from `postgresql.auto.conf` to that file, unless the operator has written it.
pub async fn adopt(cx: &Context, node: &Node, old: &Node, is_alone: bool) -> Result<()> {
    let (file, old_file) = (main_file(node), main_file(old));
    let (mut text, old_text) = (without_header(&read(&file)).to_owned(), read(&old_file));
    if !text.contains(TAKEN_OVER) {
        return Ok(());
    }
    cx.confine(&file.to_string_lossy())?;
    let mut settings = Vec::new();
    // The old data may have been removed.
    let sockets =
        configured(old, "unix_socket_directories")
            .await
            .or(configured(node, "unix_socket_directories").await)?;
    let is_listed = sockets.split(',').any(|one| Path::new(one.trim()) == Path::new(&node.socket_dir));
    settings.push(("unix_socket_directories", if is_listed { sockets } else { node.socket_dir.clone() }));
    if node.patroni.is_none() {
        let name = configured(old, "cluster_name").await.unwrap_or_default();
        let is_usual = debian_name(old).is_some_and(|own| name == format!("{}/{own}", PgVersion(old.major)));
        let usual = debian_name(node).filter(|_| is_usual).map(|own| format!("{}/{own}", node.major));
        settings.extend([("port", old.port.to_string()), ("cluster_name", usual.unwrap_or(name))]);
        for name in WORKERS.into_iter().filter(|_| is_alone) {
            settings.extend(configured(old, name).await.map(|value| (name, value)));
        }
    } else {
        // Otherwise a setting that is removed from Patroni's configuration would keep its value.
        let managed = read(&file.with_file_name("postgresql.conf"));
        let (managed, own) = (lines_by_name(&managed), lines_by_name(&old_text));
        let copied = managed.keys().filter(|name| !own.contains_key(*name) && !name.ends_with("_file"));
        text = edited(&text, &Vec::from_iter(copied.map(|name| (name.as_str(), None))));
    }
    text = edited(&text, &Vec::from_iter(settings.iter().map(|(name, value)| (*name, Some(value.as_str())))));
    write(&file, text, &old_file)
        .with_context(|| format!("could not write the configuration of node {}", node.name))?;
    auto_conf::edit(
        cx.confine(&node.data_dir)?,
        &["port", "unix_socket_directories", "cluster_name"].map(|name| (name, None)),
    )
}

fn write(file: &Path, mut text: String, old_file: &Path) -> std::io::Result<()> {
    let (directory, old_directory) = (file.with_file_name(""), old_file.with_file_name(""));
    let mut names = Vec::from(["", "pg_hba.conf", "pg_ident.conf", "start.conf"].map(PathBuf::from));
    let has_drop_ins =
        read(old_file).lines().any(|line| name_of(line) == "include_dir" && line.contains("'conf.d'"));
    if has_drop_ins && !text.contains(&format!("\n{INCLUDE}")) {
        durable::private_directory(&directory.join("conf.d"))?;
        let entries = std::fs::read_dir(old_directory.join("conf.d"))?.flatten();
        let mut drop_ins = Vec::from_iter(entries.map(|entry| Path::new("conf.d").join(entry.file_name())));
        drop_ins.retain(|name| {
            name.extension().is_some_and(|end| end == "conf") && !name.to_string_lossy().contains("/.")
        });
        drop_ins.sort();
        for name in drop_ins.iter().rev() {
            let moved =
                drop_in(&String::from_utf8_lossy(&std::fs::read(old_directory.join(name))?), &mut text);
            if !directory.join(name).exists() {
                durable::write(&directory.join(name), moved.as_bytes())?;
            }
        }
        names.extend(drop_ins.into_iter().chain(["conf.d".into()]));
    }
    if has_drop_ins {
        text = text.replace(&format!("\n{INCLUDE}"), "\n") + INCLUDE;
    }
    for name in ["environment", "pg_ctl.conf"] {
        if old_directory.join(name).exists() && !directory.join(name).exists() {
            std::fs::copy(old_directory.join(name), directory.join(name))?;
        }
    }
    for path in ["pg_hba.conf", "pg_ident.conf"].map(|name| directory.join(name)) {
        let rules = read(&path);
        if without_header(&rules) != rules {
            durable::rewrite(&path, without_header(&rules).as_bytes())?;
        }
    }
    durable::rewrite(file, text.as_bytes())?;
    // A data directory has the modes of initdb.
    if directory.join("PG_VERSION").exists() {
        return Ok(());
    }
    names.extend(file.file_name().map(PathBuf::from).into_iter().chain(["..".into()]));
    for name in names {
        if let Ok(model) = old_directory.join(&name).metadata() {
            // It may be missing, or belong to root.
            let _ = std::fs::set_permissions(directory.join(name), model.permissions());
        }
    }
    Ok(())
}

fn lines_by_name(text: &str) -> BTreeMap<String, &str> {
    let lines = text.lines().map(|line| (name_of(line), line));
    lines.filter(|(name, _)| name.starts_with(char::is_alphabetic) && !name.starts_with("include")).collect()
}

/// Moves the lines of `main` to where an old drop-in has their settings, and disables its others. So no value changes.
fn drop_in(old: &str, main: &mut String) -> String {
    let line = |line: &str| {
        let name = name_of(line);
        match lines_by_name(main).get(&name).map(|own| format!("{own}\n")) {
            Some(own) => {
                *main = edited(main, &[(&name, None)]);
                own
            }
            None if name.starts_with(char::is_alphabetic) => format!("#{line}\n"),
            None => format!("{line}\n"),
        }
    };
    old.lines().map(line).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn drop_in_changes_no_value() {
        let mut main = "work_mem = '8MB'\narchive_mode = 'off'\njit = 'off'\n".to_owned();
        let moved =
            super::drop_in("# ours\nWork_Mem 8MB\narchive_mode = on\nremoved = 1\ninclude 'x'", &mut main);
        assert_eq!(moved, "# ours\nwork_mem = '8MB'\narchive_mode = 'off'\n#removed = 1\n#include 'x'\n");
        assert_eq!(main, "jit = 'off'\n");
    }
}
