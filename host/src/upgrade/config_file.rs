//! Writes the configuration of a new node to its `config_file`, if the operator has put none there.
//!
//! The source is the configuration in the node's data directory, which is not in effect then. A configuration
//! of the operator's is used as it is.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use pgleap_common::pg_version::PgVersion;
use pgleap_proto::node::Node;
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::new_dir::copy_included;
use super::settings::{TAKEN_OVER, line};
use crate::fence::{Content, HbaFile};
use crate::patroni::disowned;
use crate::pg::hba::carried_over;
use crate::pg::settings::configured;

/// First words of every file that this module writes. The name of the operation follows.
const HEADER: &str = "# Written by pgleap, operation ";

const RULES: [(&str, &str); 2] = [("hba_file", "pg_hba.conf"), ("ident_file", "pg_ident.conf")];

/// Whether pgleap has to write the node's configuration, or has started to.
pub fn is_wanted(cx: &Context, node: &Node) -> Result<bool> {
    Ok(!node.config_file.is_empty() && is_free(cx, Path::new(&node.config_file))?)
}

/// Whether the file is missing or was written by this operation.
fn is_free(cx: &Context, path: &Path) -> Result<bool> {
    match std::fs::read(path) {
        Ok(text) => Ok(text.starts_with(header(cx).as_bytes())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error).with_context(|| format!("could not access \"{}\"", path.display())),
    }
}

fn header(cx: &Context) -> String {
    format!("{HEADER}{}\n", cx.operation)
}

fn directory(node: &Node) -> &Path {
    Path::new(&node.config_file).parent().unwrap_or(Path::new("/"))
}

/// Writes `postgresql.conf`, `pg_hba.conf` and `pg_ident.conf` from those in `from`. `postgresql.conf` comes
/// last. After a crash it can be called again.
pub fn write(cx: &Context, node: &Node, from: &Path) -> Result<()> {
    cx.confine(&node.config_file)?;
    let to = directory(node);
    let context =
        || format!("could not write the configuration of node {} to \"{}\"", node.name, to.display());
    pgleap_system::durable::private_directory(to).with_context(context)?;
    let mut settings = format!("\n# Places of this server.\n{}", line("data_directory", &node.data_dir));
    for (setting, name) in RULES {
        let path = to.join(name);
        if !is_free(cx, &path)? {
            return Err(StepError::new(
                Code::NewDirectoryUnusable,
                format!("file \"{}\" already exists, but \"{}\" does not", path.display(), node.config_file),
            )
            .with_hint(format!(
                "Move the existing file away, or write the missing one for PostgreSQL {}, then \
                     retry.",
                node.major
            )));
        }
        let text = std::fs::read_to_string(from.join(name)).with_context(context)?;
        copy_included(&text, node.major, from, to)?;
        put(&path, &format!("{}{text}", header(cx)))?;
        settings.push_str(&line(setting, &path.to_string_lossy()));
    }
    if let Some(start) = debian_start(node) {
        // Debian's units would start the cluster at the next boot, also in the middle of the upgrade.
        put(&start, &manual(cx))?;
    }
    let text = std::fs::read_to_string(from.join("postgresql.conf")).with_context(context)?;
    put(Path::new(&node.config_file), &format!("{}{text}{settings}", header(cx)))?;
    cx.report.log("pgleap", format!("wrote the configuration of node {} to \"{}\"", node.name, to.display()));
    Ok(())
}

/// Gives a node that Patroni is about to clone the rules of the `member` that it replaces.
pub async fn copy_rules(cx: &Context, member: &Node, node: &Node) -> Result<()> {
    let to = directory(node);
    pgleap_system::durable::private_directory(to)
        .with_context(|| format!("could not create directory \"{}\"", to.display()))?;
    debian_start(node).map_or(Ok(()), |start| put(&start, &manual(cx)))?;
    // pg_hba.conf comes last, and shows that this is done.
    for (setting, name) in RULES.into_iter().rev().filter(|(_, name)| !to.join(name).exists()) {
        let file = HbaFile::at(&configured(member, setting).await?)?;
        let text = file.original()?;
        copy_included(&text, member.major, &file.path().with_file_name(""), to)?;
        put(&to.join(name), &(header(cx) + &carried_over(disowned(&text), member.major, node.major)))?;
    }
    Ok(())
}

/// Fails if the data directory has only initdb's configuration, because the primary uses a user-provided one.
pub fn check_source(node: &Node, data_dir: &Path) -> Result<()> {
    let source = data_dir.join("postgresql.conf");
    let text = std::fs::read_to_string(&source)
        .with_context(|| format!("could not access \"{}\"", source.display()))?;
    if text.contains(TAKEN_OVER) {
        return Ok(());
    }
    Err(StepError::new(
        Code::NewDirectoryUnusable,
        format!("config_file \"{}\" of node {} does not exist", node.config_file, node.name),
    )
    .with_detail("The new primary uses a configuration file that pgleap did not write.")
    .with_hint(format!("Write one for PostgreSQL {} on host {} as well, then retry.", node.major, node.host)))
}

fn put(path: &Path, text: &str) -> Result<()> {
    pgleap_system::durable::write(path, text.as_bytes())
        .with_context(|| format!("could not write \"{}\"", path.display()))
}

/// `start.conf` of Debian's packages, if the configuration is where they look for clusters.
fn debian_start(node: &Node) -> Option<PathBuf> {
    let directory = directory(node);
    let major = directory.parent()?;
    let is_one = major.file_name()? == PgVersion(node.major).to_string().as_str()
        && major.parent()?.file_name()? == "postgresql"
        && Path::new(&node.config_file).file_name()? == "postgresql.conf";
    is_one.then(|| directory.join("start.conf"))
}

/// The name of the cluster for Debian's tools, if they know it.
pub fn debian_name(node: &Node) -> Option<&str> {
    debian_start(node).and(directory(node).file_name()?.to_str())
}

/// The text of a file without the line that lets a cancel remove it.
pub fn without_header(text: &str) -> &str {
    text.strip_prefix(HEADER).and_then(|rest| rest.split_once('\n')).map_or(text, |(_, rest)| rest)
}

/// Leaves the configuration to the operator at the end of an operation. Debian's units start the cluster at
/// boot from now on, unless a Patroni runs it or `start.conf` was edited.
pub fn start_at_boot(cx: &Context, node: &Node) -> Result<()> {
    let is_ours = |start: &PathBuf| std::fs::read_to_string(start).is_ok_and(|text| text == manual(cx));
    match debian_start(node).filter(|start| node.patroni.is_none() && is_ours(start)) {
        Some(start) => put(&start, "auto\n"),
        None => Ok(()),
    }
}

/// The same for a new primary as soon as it admits clients. A cancel still removes the file.
pub fn start_at_boot_if_open(operation: &str, node: &Node) -> Result<()> {
    let text = |mode| format!("{HEADER}{operation}\n{mode}\n");
    let is_manual =
        |start: &PathBuf| std::fs::read_to_string(start).is_ok_and(|found| found == text("manual"));
    let Some(start) = debian_start(node).filter(|start| node.patroni.is_none() && is_manual(start)) else {
        return Ok(());
    };
    match HbaFile::at(&directory(node).join("pg_hba.conf").to_string_lossy())?.content()? {
        Content::Open => put(&start, &text("auto")),
        Content::Fenced { .. } => Ok(()),
    }
}

fn manual(cx: &Context) -> String {
    format!("{}manual\n", header(cx))
}

/// Removes what [`write`] has written for this operation.
pub fn remove(cx: &Context, node: &Node) -> Result<()> {
    if node.config_file.is_empty() {
        return Ok(());
    }
    let directory = directory(node);
    // Patroni has renamed the file, and written one that includes it.
    let base = directory.join("postgresql.base.conf");
    if base.exists() && is_free(cx, &base)? {
        pgleap_system::durable::rename(&base, node.config_file.as_ref())
            .with_context(|| format!("could not rename \"{}\"", base.display()))?;
    }
    let rules = RULES.into_iter().map(|(_, name)| directory.join(name));
    let files = std::iter::once(PathBuf::from(&node.config_file)).chain(rules).chain(debian_start(node));
    for file in files {
        if file.exists() && is_free(cx, &file)? {
            pgleap_system::durable::remove(&file)
                .with_context(|| format!("could not remove \"{}\"", file.display()))?;
        }
    }
    // The directory remains if it contains other files.
    let _ = std::fs::remove_dir(directory);
    Ok(())
}

/// Keeps Debian's units from starting a retired node at boot.
pub fn disable_start(cx: &Context, node: &Node) -> Result<()> {
    let Some(file) = debian_start(node).filter(|file| file.exists()) else { return Ok(()) };
    cx.confine(&file.to_string_lossy())?;
    pgleap_system::durable::rewrite(&file, format!("{}manual\n", header(cx)).as_bytes())
        .with_context(|| format!("could not write file \"{}\"", file.display()))
}
