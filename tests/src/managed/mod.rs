//! The fleets of scenarios with a [managed service](crate::harness::managed).

use crate::harness::TrafficOptions;
use crate::harness::patroni::{Hba, PatroniOptions};
use crate::harness::rds::RdsOptions;
use crate::scenario::Options;
use crate::switching;

/// From one instance of a managed service to an empty one, with one pooler. Further nodes become read replicas.
pub fn between_instances(old: &str, new: &str) -> Options {
    let mut options = Options { rows: 300, ..switching::options(&[]) };
    let fleet = &mut options.fleet;
    fleet.traffic =
        Some(TrafficOptions { pooler_hosts: vec!["p1".into()], processes: 1, ..TrafficOptions::default() });
    fleet.old.is_managed = true;
    fleet.old.version = old.into();
    fleet.old.nodes.truncate(1);
    fleet.old.tablespaces.clear();
    fleet.is_new_managed = true;
    fleet.new_version = new.into();
    fleet.new_nodes.truncate(1);
    options
}

/// More than one request can set, and none with its default.
const PARAMETERS: [(&str, &str); 21] = [
    ("autovacuum_analyze_threshold", "60"),
    ("autovacuum_max_workers", "2"),
    ("autovacuum_vacuum_threshold", "60"),
    ("bgwriter_lru_maxpages", "120"),
    ("checkpoint_timeout", "600"),
    ("default_statistics_target", "110"),
    ("effective_cache_size", "262144"),
    ("from_collapse_limit", "9"),
    ("geqo_threshold", "13"),
    ("jit", "0"),
    ("join_collapse_limit", "9"),
    ("log_autovacuum_min_duration", "60000"),
    ("log_lock_waits", "1"),
    ("log_min_duration_statement", "60000"),
    ("maintenance_work_mem", "32768"),
    ("max_locks_per_transaction", "128"),
    ("max_wal_size", "512"),
    ("random_page_cost", "1.1"),
    ("track_activity_query_size", "2048"),
    ("track_io_timing", "1"),
    ("work_mem", "8192"),
];

/// From a snapshot of PostgreSQL 15, with this many nodes in each cluster.
pub fn from_snapshot(rds: RdsOptions, new: &str, nodes: usize) -> Options {
    let mut options = between_instances("15", new);
    let fleet = &mut options.fleet;
    fleet.rds = Some(rds);
    fleet.old.settings.extend(PARAMETERS.map(|(name, value)| (name.to_owned(), value.to_owned())));
    fleet.old.nodes = (1..=nodes).map(|number| format!("o{number}")).collect();
    fleet.new_nodes = (1..=nodes).map(|number| format!("n{number}")).collect();
    options
}

/// From a managed instance with a read replica to two Patroni members.
pub fn onto_patroni() -> Options {
    let mut options = between_instances("15", "18");
    let fleet = &mut options.fleet;
    fleet.old.nodes.push("o2".into());
    fleet.is_new_managed = false;
    fleet.new_nodes.push("n2".into());
    fleet.new_patroni = Some(PatroniOptions { hba: Hba::Dynamic, ..PatroniOptions::steady().for_new() });
    options
}
