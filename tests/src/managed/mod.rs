//! The fleets of scenarios with a [managed service](crate::harness::managed).

use crate::harness::TrafficOptions;
use crate::harness::patroni::{Hba, PatroniOptions};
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
