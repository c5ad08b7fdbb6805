//! Versions: the new major is not older than the old one. A newer major has its own binaries and directories.
//! In a move the major stays the same, and seed and new node are one.

use pgleap_common::pg_version::{Feature, PgVersion};

use super::super::reader::Reader;
use super::super::spec::{ClusterSpec, DdlSpec, FleetSpec};
use super::new_path;

pub(super) fn apply(spec: &FleetSpec, reader: &Reader<'_>) {
    for (c, cluster) in spec.clusters.iter().enumerate() {
        let (old, new) = (cluster.old.version, cluster.new.version);
        let path = format!("cluster[{c}].new.version");
        if old > 0 && new > 0 && new < old {
            let message = format!("{new} is older than the old version {old}");
            reader.fault(
                &path,
                message,
                format!("Use {old} for a move to other hosts, or a later major version."),
            );
        }
        if old > 0 && cluster.options.streams.is_some() && !PgVersion(old).has(Feature::NullableSlotName) {
            let message =
                format!("additional streams require PostgreSQL 13 or later, not {}", PgVersion(old));
            reader.fault(&format!("cluster[{c}].options.streams"), message, "Remove the key.");
        }
        if cluster.uses_pglogical() {
            check_pglogical(c, cluster, reader);
        } else if old > 0 && cluster.old.is_remote() && !PgVersion(old).has(Feature::ReplicatedTruncate) {
            reader.fault(
                &format!("cluster[{c}].old.version"),
                format!("an upgrade from PostgreSQL {old} needs a superuser on both clusters to replicate TRUNCATE"),
                "Run an agent on each host, or upgrade the old server to PostgreSQL 11 or later in place first.",
            );
        }
        if !cluster.has_separate_seed() {
            check_move(c, cluster, reader);
            continue;
        }
        let bin_dir = &cluster.new.bin_dir;
        let path = format!("cluster[{c}].new.bin_dir");
        if !bin_dir.is_empty() && (bin_dir == &cluster.old.bin_dir || bin_dir == &cluster.new.old_bin_dir) {
            let message = format!("{bin_dir} is also given as the directory of the old binaries");
            reader.fault(&path, message, format!("Specify the directory of the PostgreSQL {new} binaries."));
        }
    }
}

/// What needs the logical replication of PostgreSQL itself.
fn check_pglogical(c: usize, cluster: &ClusterSpec, reader: &Reader<'_>) {
    let (remote, remove) = (cluster.old.is_remote(), "Remove the key.");
    for (key, is_set, what, hint) in [
        ("old.version", remote, "a node that has a connection string", "Run an agent on each host."),
        ("method", !remote && !cluster.is_cloned(), "this method", remove),
        ("options.ddl", cluster.options.ddl != DdlSpec::Refuse, "DDL during the operation", remove),
        ("options.resync", !cluster.options.manual_resync, "resynchronization", remove),
    ] {
        if is_set {
            let message = format!("an upgrade from PostgreSQL 9.6 does not support {what}");
            reader.fault(&format!("cluster[{c}].{key}"), message, hint);
        }
    }
}

/// Keys that a move may leave out must agree with the others if they are there.
fn check_move(c: usize, cluster: &ClusterSpec, reader: &Reader<'_>) {
    let same = |key: String, seed: &str, node: &str, name: &str| {
        if seed != node && !seed.is_empty() && !reader.is_faulty(&key) {
            let message = format!(
                "{seed} differs from {name}, but a move (old and new version are the same) has only one"
            );
            reader.fault(&key, message, "Remove the key.");
        }
    };
    let new = &cluster.new;
    same(format!("cluster[{c}].new.old_bin_dir"), &new.old_bin_dir, &new.bin_dir, "bin_dir");
    for (n, node) in new.nodes.iter().enumerate() {
        let path = new_path(c, n);
        same(format!("{path}.seed_dir"), &node.seed_dir, &node.data_dir, "data_dir");
        same(format!("{path}.seed_config_file"), &node.seed_config_file, &node.config_file, "config_file");
    }
}
