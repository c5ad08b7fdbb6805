//! Writes the cluster's part of a fleet file: TOML for a user to review, with comments where something
//! needs attention.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use pgleap_common::pg_version::PgVersion;

use super::SameHosts;
use super::discover::{ImportedCluster, ImportedMember};
use crate::fleet::{MAX_LABEL_LENGTH, MAX_NODE_NAME_LENGTH};

/// The default port of agents.
const AGENT_PORT: u16 = 7432;

/// The TOML text. An unknown value is written as a comment, so that `fleet apply` reports the key until the
/// operator fills it in.
pub fn toml(imported: &ImportedCluster, source: &str) -> String {
    toml_with(imported, source, None)
}

/// As [`toml()`]. With `new`, the text is a whole fleet file.
pub fn toml_with(imported: &ImportedCluster, source: &str, new: Option<&SameHosts>) -> String {
    let mut out = String::new();
    // Writing to a string cannot fail.
    let _ = write(&mut out, imported, source, new);
    out
}

fn write(
    out: &mut String,
    imported: &ImportedCluster,
    source: &str,
    new: Option<&SameHosts>,
) -> std::fmt::Result {
    writeln!(
        out,
        "# Cluster {}, imported from {source}. Review it, fill in the commented keys, and add",
        imported.scope
    )?;
    writeln!(
        out,
        "# {}. Then run: pgleap fleet apply FILE",
        if new.is_some() { "the poolers" } else { "[fleet] and the new cluster" }
    )?;
    if !imported.patroni_versions.is_empty() {
        writeln!(out, "# Patroni {}", imported.patroni_versions.join(", "))?;
    }
    if !imported.store.is_empty() {
        writeln!(out, "# DCS: {}, namespace {}", imported.store, imported.namespace)?;
    }
    for note in &imported.notes {
        writeln!(out, "# NOTE: {}", note.replace('\n', " "))?;
    }
    if new.is_some() {
        writeln!(out, "\n[fleet]\nname = {}", quoted(&valid_name(&imported.scope, '_', MAX_LABEL_LENGTH)))?;
    }
    // Members with the same address share a host, because they share its agent.
    let mut hosts: Vec<(&str, String)> = Vec::new();
    let (mut host_names, mut node_names) = (BTreeSet::new(), BTreeSet::new());
    let mut nodes = Vec::new();
    for member in &imported.members {
        let known = hosts.iter().find(|(address, _)| !address.is_empty() && *address == member.address);
        let host = match known {
            Some((_, host)) => host.clone(),
            None => {
                let name = if imported.without_patroni { &member.address } else { &member.name };
                let host =
                    unique(&valid_name(name, '.', MAX_LABEL_LENGTH), MAX_LABEL_LENGTH, &mut host_names);
                hosts.push((&member.address, host.clone()));
                host
            }
        };
        let name = valid_name(&member.name, '_', MAX_NODE_NAME_LENGTH);
        nodes.push((member, unique(&name, MAX_NODE_NAME_LENGTH, &mut node_names), host));
    }
    for (address, name) in hosts {
        writeln!(
            out,
            "\n[[host]]\nname = {}   # assumed; must match the agent's certificate",
            quoted(&name)
        )?;
        let agent =
            pgleap_common::patroni::Address { tls: false, host: address.to_owned(), port: AGENT_PORT };
        writeln!(out, "agent = {}   # assumed; the address of the agent", quoted(&agent.host_port()))?;
    }
    let name = valid_name(&imported.scope, '_', MAX_LABEL_LENGTH);
    writeln!(out, "\n[[cluster]]\nname = {}\n\n[cluster.old]", quoted(&name))?;
    match imported.major {
        0 => writeln!(out, "# version = 15   # unknown, because no member is running")?,
        major => writeln!(out, "version = {}", PgVersion(major))?,
    }
    let example = format!(
        "/usr/lib/postgresql/{}/bin",
        PgVersion(if imported.major == 0 { 15 } else { imported.major })
    );
    key(out, "bin_dir", &imported.bin_dir, &example, "")?;
    key(out, "superuser", &imported.superuser, "postgres", "")?;
    let passfile = "passfile = \"/var/lib/postgresql/.pgpass\"";
    if imported.replicator.is_empty() {
        writeln!(
            out,
            "# replication = {{ user = \"ROLE\", {passfile} }}   # unknown; use a role with LOGIN and REPLICATION"
        )?;
    } else {
        let user = quoted(&imported.replicator);
        writeln!(
            out,
            "replication = {{ user = {user}, {passfile} }}   # the passfile must exist on the new hosts"
        )?;
    }
    if !imported.without_patroni {
        writeln!(out, "\n[cluster.old.patroni]\nscope = {}", quoted(&imported.scope))?;
    }
    for (member, name, host) in &nodes {
        node(out, member, name, host)?;
        if !imported.without_patroni {
            key(out, "rest", &member.rest, "http://10.0.0.1:8008", "")?;
        }
    }
    if let Some(new) = new {
        return new.write(out, imported, nodes);
    }
    let new = if imported.major == 0 { 18 } else { imported.major.max(17) + 1 };
    writeln!(
        out,
        "\n# [cluster.new]\n# version = {new}\n# bin_dir = \"/usr/lib/postgresql/{new}/bin\"\n#\n# [[cluster.new.node]]   # the first one becomes the new primary\n# name = …, host = …, port, socket_dir, seed_dir and data_dir: see docs/upgrade-guide.md"
    )
}

/// A name that the fleet file accepts: lower-case letters and digits, with `-` and `separator` between them.
fn valid_name(text: &str, separator: char, max_length: usize) -> String {
    let valid =
        |c: char| if c.is_ascii_alphanumeric() || c == separator { c.to_ascii_lowercase() } else { '-' };
    let name: String = text.chars().map(valid).take(max_length).collect();
    match name.trim_matches(['-', separator]) {
        "" => "unnamed".to_owned(),
        name => name.to_owned(),
    }
}

/// Appends a number to a name that is in use. Names must differ in more than `-` and `_`, because slot names
/// are derived from them.
fn unique(name: &str, max_length: usize, used: &mut BTreeSet<String>) -> String {
    let (mut candidate, mut number) = (name.to_owned(), 1);
    while !used.insert(candidate.replace('-', "_")) {
        number += 1;
        let suffix = format!("-{number}");
        candidate = name.chars().take(max_length - suffix.len()).chain(suffix.chars()).collect();
    }
    candidate
}

fn node(out: &mut String, member: &ImportedMember, name: &str, host: &str) -> std::fmt::Result {
    let role = if member.role.is_empty() { "role unknown" } else { &member.role };
    let tags =
        if member.tags.is_empty() { String::new() } else { format!("; tags: {}", member.tags.join(", ")) };
    writeln!(out, "\n[[cluster.old.node]]   # {role}{tags}")?;
    writeln!(out, "name = {}\nhost = {}", quoted(name), quoted(host))?;
    key(out, "address", &member.address, "10.0.0.1", "")?;
    match member.port {
        0 => writeln!(out, "# port = 5432   # unknown")?,
        port => writeln!(out, "port = {port}")?,
    }
    let assumed = if member.assumed { "   # assumed from another node; verify it" } else { "" };
    key(out, "socket_dir", &member.socket_dir, "/var/run/postgresql", assumed)?;
    key(out, "data_dir", &member.data_dir, "/var/lib/postgresql/15/main", assumed)?;
    if !member.config_file.is_empty() {
        key(out, "config_file", &member.config_file, "", assumed)?;
    }
    Ok(())
}

pub(super) fn key(
    out: &mut String,
    key: &str,
    value: &str,
    example: &str,
    comment: &str,
) -> std::fmt::Result {
    if value.is_empty() {
        return writeln!(out, "# {key} = {}   # unknown; fill it in", quoted(example));
    }
    writeln!(out, "{key} = {}{comment}", quoted(value))
}

pub(super) fn quoted(text: &str) -> String {
    toml::Value::String(text.to_owned()).to_string()
}
