//! Writes the new cluster's configuration into its staging directory: settings, access rules, certificates,
//! identity.
//!
//! The new server's own binary checks the result (`postgres -C`), without starting a server.

use std::collections::BTreeSet;
use std::path::Path;

use pgleap_proto::node::Node;
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext};

use super::facts::SeedFacts;
use super::{config_file, settings};
use crate::patroni::disowned;
use crate::pg::preload;
use crate::pg::{auto_conf, hba, program};

/// Writes the configuration and checks it.
///
/// A configuration outside the data directory (`config_file`) is written there, too, unless the operator has
/// done that: then it is checked but not changed.
pub async fn write(cx: &Context, seed: &Node, node: &Node, facts: &SeedFacts, staging: &Path) -> Result<()> {
    let identity = [
        ("port", Some(node.port.to_string())),
        ("unix_socket_directories", Some(node.socket_dir.clone())),
        ("cluster_name", Some(node.name.clone())),
    ];
    let identity: Vec<_> = identity.iter().map(|(name, value)| (*name, value.as_deref())).collect();
    auto_conf::edit(staging, &identity)?;
    if node.config_file.is_empty() || config_file::is_wanted(cx, node)? {
        let known = known(node, staging, facts).await?;
        let translation = settings::translate(&settings::Input {
            settings: &facts.settings,
            seed_data_dir: Path::new(&seed.data_dir),
            new_data_dir: Path::new(&node.data_dir),
            old_major: seed.major,
            major: node.major,
            known: &known,
            databases: facts.databases,
            wal_segment_size: facts.origin.wal_segment_size,
        });
        for (name, value, reason) in &translation.left_out {
            cx.report.log("pgleap", format!("omitted setting {name} = {value}: {reason}"));
        }
        for change in &translation.changed {
            cx.report.log("pgleap", format!("setting {change}"));
        }
        copy_files(cx, (seed, node), facts, &translation, staging)?;
        let from = format!("node {} (PostgreSQL {})", seed.name, facts.version);
        append(&staging.join("postgresql.conf"), &translation, &from)?;
        let libraries = translation.settings.get("shared_preload_libraries").cloned().unwrap_or_default();
        preload::check(node, staging, &libraries).await?;
        if !node.config_file.is_empty() {
            cx.confine(&node.config_file)?;
            config_file::write(cx, node, staging).with_code(Code::NewDirectoryUnusable)?;
        }
    } else {
        cx.report.log(
            "pgleap",
            format!("using the existing configuration file \"{}\" unchanged", node.config_file),
        );
    }
    check(node, staging).await?;
    super::new_dir::sync_tree(staging)
}

/// Those of the seed's settings that the new binaries know. `--describe-config` leaves out some developer
/// settings, so this queries each remaining setting by name.
async fn known(node: &Node, staging: &Path, facts: &SeedFacts) -> Result<BTreeSet<String>> {
    let mut known =
        settings::described(&program(node, "postgres").arg("--describe-config").run().await?.stdout);
    for name in settings::translated_names(&facts.settings, node.major) {
        let query = program(node, "postgres").args(["-C", &name, "-D"]).arg(staging.to_string_lossy());
        if !known.contains(&name) && query.run().await.is_ok() {
            known.insert(name);
        }
    }
    Ok(known)
}

/// Copies the access rules, the files that they include, and the files that settings name.
fn copy_files(
    cx: &Context,
    (seed, node): (&Node, &Node),
    facts: &SeedFacts,
    translation: &settings::Translation,
    staging: &Path,
) -> Result<()> {
    for (source, name) in [(&facts.hba_file, "pg_hba.conf"), (&facts.ident_file, "pg_ident.conf")] {
        let to = staging.join(name);
        copy(source, &to)?;
        let text = std::fs::read_to_string(source)
            .with_context(|| format!("could not access \"{}\"", source.display()))?;
        let copied = hba::carried_over(disowned(&text), seed.major, node.major);
        std::fs::write(&to, copied).with_context(|| format!("could not write \"{}\"", to.display()))?;
        let directory = source.parent().unwrap_or(Path::new("/"));
        super::new_dir::copy_included(&text, seed.major, directory, staging)?;
    }
    for file in &translation.files {
        let from = facts.files.join(file);
        if from.is_dir() {
            super::new_dir::copy_tree(&from, &staging.join(file))?;
        } else if from.exists() {
            copy(&from, &staging.join(file))?;
        } else {
            cx.report.log(
                "pgleap",
                format!("file \"{}\" is named in a setting but does not exist", from.display()),
            );
        }
    }
    Ok(())
}

/// Copies a file with its mode, because a private key must stay private.
fn copy(from: &Path, to: &Path) -> Result<()> {
    let context = || format!("could not copy \"{}\" to \"{}\"", from.display(), to.display());
    if let Some(parent) = to.parent() {
        pgleap_system::durable::private_directory(parent).with_context(context)?;
    }
    std::fs::copy(from, to).with_context(context).map(|_| ())
}

/// Comments out the lines of `initdb`. They would change what the old cluster leaves at its default, and `pg_conftool`
/// edits the first line of a setting.
fn append(path: &Path, translation: &settings::Translation, from: &str) -> Result<()> {
    let context = || format!("could not write \"{}\"", path.display());
    let mut text = String::new();
    for line in std::fs::read_to_string(path).with_context(context)?.split_inclusive('\n') {
        if line.starts_with(|c: char| c.is_ascii_alphabetic()) {
            text.push('#');
        }
        text.push_str(line);
    }
    std::fs::write(path, text + &settings::render(translation, from)).with_context(context)
}

/// Makes the new binaries read the whole configuration, as a start would.
async fn check(node: &Node, staging: &Path) -> Result<()> {
    let mut postgres =
        program(node, "postgres").args(["-C", "data_directory", "-D"]).arg(staging.to_string_lossy());
    if !node.config_file.is_empty() {
        postgres = postgres.arg("-c").arg(format!("config_file={}", node.config_file));
    }
    postgres.run().await.map(|_| ()).map_err(|error| {
        let first = error.evidence.iter().find(|line| line.contains("LOG:") || line.contains("FATAL:"));
        StepError::new(
            Code::SettingRejected,
            format!(
                "PostgreSQL {} rejects a setting that was copied for node {} on host {}: {}",
                node.major,
                node.name,
                node.host,
                first.cloned().unwrap_or_else(|| error.to_string())
            ),
        )
        .with_detail(format!("The binaries are in \"{}\".", node.bin_dir))
        .with_hint(
            "On the old cluster, remove the setting or change it to a value that both major \
                 versions accept.",
        )
        .with_evidence(error.evidence.iter().cloned())
    })
}
