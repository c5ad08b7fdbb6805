//! Finds settings that are lower on a standby than on its primary, because the standby would refuse to start
//! ("insufficient parameter settings").
//!
//! The file that Patroni writes for a standby may have lower values than the running server. Patroni raises
//! such settings when it starts a standby, and writes its configuration unchanged at the next reload. So
//! pgleap raises them, too, on the command line.

use std::path::Path;

use pgleap_postgres::upstream;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::error::Result;

use super::{program, settings};
use crate::pg::standby;

/// The settings, each with the label of the primary's value in `pg_controldata` (xlogrecovery.c,
/// `CheckRequiredParameterValues`).
const LIMITS: [(&str, &str); 5] = [
    ("max_connections", "max_connections setting"),
    ("max_worker_processes", "max_worker_processes setting"),
    ("max_wal_senders", "max_wal_senders setting"),
    ("max_prepared_transactions", "max_prepared_xacts setting"),
    ("max_locks_per_transaction", "max_locks_per_xact setting"),
];

/// The settings of a stopped standby that are too low, with the primary's values. Empty for any other server.
/// Also empty if the configuration cannot be read; the start then reports why.
pub async fn missing(node: &Node) -> Result<Vec<(&'static str, u64)>> {
    if !standby::is_configured(Path::new(&node.data_dir)) {
        return Ok(Vec::new());
    }
    let printed = program(node, "pg_controldata").args(["-D", &node.data_dir]).run().await?.stdout;
    Ok(lower(node, primary(&printed)).await)
}

/// As [`missing`], but compares with the current values of the upstream. If a primary was restarted with
/// higher values, it records that in WAL that the standby does not have yet.
pub async fn missing_for(node: &Node, upstream: &Conninfo) -> Result<Vec<(&'static str, u64)>> {
    let names = LIMITS.map(|(name, _)| name);
    let values = upstream::settings(node, upstream, &names).await?;
    let wanted = names.into_iter().zip(values).filter_map(|(name, value)| Some((name, value.parse().ok()?)));
    Ok(lower(node, wanted.collect()).await)
}

async fn lower(node: &Node, wanted: Vec<(&'static str, u64)>) -> Vec<(&'static str, u64)> {
    let mut lower = Vec::new();
    for (name, wanted) in wanted {
        let Ok(configured) = settings::configured(node, name).await else { return Vec::new() };
        if configured.parse::<u64>().is_ok_and(|configured| configured < wanted) {
            lower.push((name, wanted));
        }
    }
    lower
}

fn primary(printed: &str) -> Vec<(&'static str, u64)> {
    let value = |label: &str| {
        let mut fields = printed.lines().filter_map(|line| line.split_once(':'));
        fields.find(|(field, _)| field.trim() == label).and_then(|(_, value)| value.trim().parse().ok())
    };
    LIMITS.iter().filter_map(|(name, label)| Some((*name, value(label)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_primary_values_from_control_data() {
        let printed = "wal_level setting:                    logical\nmax_connections setting:              300\n\
                       max_worker_processes setting:         24\nmax_wal_senders setting:              20\n\
                       max_prepared_xacts setting:           0\nmax_locks_per_xact setting:           64\n";
        let expected = [
            ("max_connections", 300),
            ("max_worker_processes", 24),
            ("max_wal_senders", 20),
            ("max_prepared_transactions", 0),
            ("max_locks_per_transaction", 64),
        ];
        assert_eq!(primary(printed), expected);
        assert_eq!(primary("wal_level setting: logical\n"), []);
    }
}
