//! The tasks of a monitored node. [`table`] has their periods and roles.

mod apply_locks;
mod counters;
pub(super) mod ddl;
mod ddl_upkeep;
pub(super) mod fences;
mod gaps;
mod globals;
pub(crate) mod guard;
mod handover;
mod heartbeat;
mod lost_slots;
mod maintenance;
mod migrate;
pub(super) mod own_slots;
mod promotion;
mod ranges;
mod reindex;
pub mod resync;
mod sample;
mod schema_copies;
pub(crate) mod stale_slots;

use std::sync::Arc;

use pgleap_host::task::table::{self, Spec};
use pgleap_host::task::{Scope, Task};
use pgleap_system::error::Result;

use super::node::MonitoredNode;
use super::primaries::Primaries;

pub(super) fn start(scope: &Scope, monitored: &Arc<MonitoredNode>, primaries: Option<Arc<Primaries>>) {
    if let Some(primaries) = primaries {
        let monitored = monitored.clone();
        scope.spawn(&table::SAMPLE, move |_| sample::Sampling::new(monitored.clone(), primaries.clone()));
    }
    let node = Starter(scope, monitored);
    node.repeat(&table::RESUME_JOBS, handover::recover);
    node.spawn(&table::HEARTBEAT, heartbeat::Heartbeat::new);
    if monitored.cluster.has_remote() {
        node.repeat(&table::LOST_SLOTS, lost_slots::round);
    }
    node.spawn(&table::MIGRATION, migrate::Migrate::new);
    node.spawn(&table::DDL_UPKEEP, ddl_upkeep::Upkeep::new);
    node.repeat(&table::LIST_DDL, ddl::list);
    node.spawn(&table::GLOBALS, globals::Globals::new);
    node.spawn(&table::DEFERRED_DDL, ddl::Deferred::new);
    node.repeat(&table::MAINTENANCE, maintenance::round);
    node.spawn(&table::APPLY_LOCKS, apply_locks::Stalls::new);
    node.spawn(&table::COUNTERS, counters::Lead::new);
    node.spawn(&table::RANGES, ranges::Watch::new);
    node.repeat(&table::RESYNC, resync::copy);
    node.repeat(&table::COMPARE, resync::compare);
    node.repeat(&table::GAPS, gaps::repair);
    node.spawn(&table::ADVANCE_SLOTS, own_slots::Advance::new);
    node.repeat(&table::RECREATE_SLOTS, own_slots::recreate);
    node.spawn(&table::CONSUMERS, handover::Consumers::new);
    node.spawn(&table::UNREPLICATED_DATA, handover::Copies::new);
    node.repeat(&table::GUARD, guard::round);
    node.spawn(&table::PROMOTION, promotion::Promotion::new);
    node.repeat(&table::STALE_SLOTS, stale_slots::round);
    node.spawn(&table::SCHEMA_COPIES, schema_copies::Follower::new);
}

struct Starter<'a>(&'a Scope, &'a Arc<MonitoredNode>);

impl Starter<'_> {
    fn spawn<T: Task>(&self, spec: &'static Spec, new: fn(Arc<MonitoredNode>) -> T) {
        let monitored = self.1.clone();
        self.0.spawn(spec, move |_| new(monitored.clone()));
    }

    fn repeat<F: Future<Output = Result<()>> + Send + 'static>(
        &self,
        spec: &'static Spec,
        round: fn(Arc<MonitoredNode>) -> F,
    ) {
        let monitored = self.1.clone();
        self.0.repeat(spec, move |_| round(monitored.clone()));
    }
}
