//! Neither a logical copy nor a snapshot has a physical seed, and both have to learn of all DDL while they run.

use super::super::reader::Reader;
use super::super::spec::{DdlSpec, FleetSpec};
use super::new_path;

pub(super) fn apply(spec: &FleetSpec, reader: &Reader<'_>) {
    for (c, cluster) in spec.clusters.iter().enumerate().filter(|(_, cluster)| !cluster.is_cloned()) {
        let method = if cluster.snapshot.is_some() { "snapshot" } else { "copy" };
        let refuse = |key: String, is_set: bool| {
            if is_set && !reader.is_faulty(&key) {
                reader.fault(
                    &key,
                    format!("cannot be combined with method = \"{method}\""),
                    "Remove the key.",
                );
            }
        };
        refuse(format!("cluster[{c}].options.ddl"), cluster.options.ddl == DdlSpec::Warn);
        refuse(
            format!("cluster[{c}].new.patroni.seed_scope"),
            cluster.new.patroni.as_ref().is_some_and(|patroni| !patroni.seed_scope.is_empty()),
        );
        refuse(format!("cluster[{c}].new.old_bin_dir"), cluster.new.old_bin_dir != cluster.new.bin_dir);
        for (n, node) in cluster.new.nodes.iter().enumerate() {
            let path = new_path(c, n);
            refuse(format!("{path}.seed_dir"), node.seed_dir != node.data_dir);
            refuse(format!("{path}.seed_config_file"), node.seed_config_file != node.config_file);
            refuse(format!("{path}.borrow"), node.borrow.is_some());
            refuse(format!("{path}.replace"), node.replace.is_some());
        }
    }
}
