//! How the seeds are cloned. The plan and the forecast agree on this.

use pgleap_common::pg_version::{Feature, PgVersion};

use super::View;
use super::estimate::is_cloned;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Cloning {
    /// The new primary's seed gets data checksums before it is cloned, and so before the logical slots exist.
    pub has_early_checksums: bool,
    /// Standbys serve further clones.
    pub is_tree: bool,
    parallel: usize,
}

impl Cloning {
    pub fn of(view: &View<'_>) -> Cloning {
        let cluster = view.cluster;
        let are_base_backups = cluster.is_cloned()
            && view.new.iter().all(|node| {
                is_cloned(node)
                    && cluster.neighbor(node.spec).is_none()
                    && cluster.seed_patroni(node.spec).is_none()
            });
        let is_on = |name: &str| {
            view.leader()
                .and_then(|leader| leader.server()?.settings.get(name))
                .is_some_and(|value| value == "on")
        };
        let nodes = &cluster.new.nodes;
        Cloning {
            // Without wal_log_hints, the WAL lacks the images that repair a page that was torn by a change of hints.
            has_early_checksums: are_base_backups
                && cluster.new.enable_checksums
                && is_on("wal_log_hints")
                && !is_on("data_checksums")
                && PgVersion(cluster.old.version).has(Feature::EnableChecksums),
            is_tree: are_base_backups
                && nodes.windows(2).all(|pair| pair[0].tablespaces == pair[1].tablespaces)
                && nodes.iter().skip(1).all(|node| cluster.seed(node).config_file.is_empty()),
            parallel: cluster.options.parallel_clones as usize,
        }
    }

    /// The standby whose clone this one waits for. Both are numbered from 0.
    pub fn earlier(self, standby: usize) -> Option<usize> {
        if self.is_tree {
            (standby / self.parallel).checked_sub(1)
        } else {
            standby.checked_sub(self.parallel)
        }
    }

    /// How many clones of standbys follow each other.
    pub fn turns(self, standbys: usize) -> usize {
        std::iter::successors(standbys.checked_sub(1), |standby| self.earlier(*standby)).count()
    }
}
