//! The configuration of a node in a move. The node keeps its data directory and the files in it. So pgleap
//! overrides in `postgresql.auto.conf` what must not apply to a subscriber.
//!
//! The decisions are the same as for the configuration of a new major ([`super::settings`]). This module
//! starts no server.

use std::path::Path;

use pgleap_proto::node::Node;
use pgleap_proto::step::Moved;
use pgleap_system::context::Context;
use pgleap_system::error::Result;

use super::settings::{self, Setting};
use crate::pg::settings::configured;
use crate::pg::{auto_conf, standby};

/// Settings for the old cluster's recovery, archive and standbys. PostgreSQL knows the last one only
/// since 17.
const OLD_CLUSTER_SETTINGS: [(&str, &str, u32); 7] = [
    ("restore_command", "", 0),
    ("archive_cleanup_command", "", 0),
    ("recovery_end_command", "", 0),
    ("recovery_min_apply_delay", "0", 0),
    ("synchronous_standby_names", "", 0),
    ("external_pid_file", "", 0),
    ("synchronized_standby_slots", "", 17),
];

/// The settings that determine the forced ones.
const INPUT_SETTINGS: [&str; 5] = [
    "shared_preload_libraries",
    "max_replication_slots",
    "max_wal_senders",
    "max_logical_replication_workers",
    "max_worker_processes",
];

/// Writes the settings into the data directory of a stopped node. Repeating it changes nothing.
pub async fn write(cx: &Context, node: &Node, moved: &Moved) -> Result<()> {
    let mut found = Vec::new();
    for name in INPUT_SETTINGS {
        found.push(Setting { name: name.to_owned(), value: configured(node, name).await? });
    }
    let forced = settings::forced(&found, node.major, moved.databases);
    let resets = OLD_CLUSTER_SETTINGS.iter().filter(|(_, _, since)| node.major >= *since);
    let changes: Vec<(&str, Option<&str>)> = forced
        .iter()
        .map(|(name, value)| (name.as_str(), Some(value.as_str())))
        .chain(resets.map(|(name, value, _)| (*name, Some(*value))))
        .collect();
    standby::write_identity(node)?;
    auto_conf::edit(Path::new(&node.data_dir), &changes)?;
    let assignments: Vec<String> =
        changes.iter().map(|(name, value)| format!("{name} = '{}'", value.unwrap_or_default())).collect();
    cx.report.log(
        "pgleap",
        format!("set in postgresql.auto.conf of node {}: {}", node.name, assignments.join(", ")),
    );
    Ok(())
}
