//! On the subscriber's primary: runs the resynchronizations and comparisons that no command is waiting for.

use std::sync::Arc;

use pgleap_proto::side::Side;
use pgleap_proto::step::{DatabaseSlot, Validate};
use pgleap_proto::traffic::{Cluster, Condition};
use pgleap_system::clock::now_us;
use pgleap_system::error::{Code, Result};
use pgleap_system::report::Reporter;

use crate::monitor::node::MonitoredNode;
use crate::replication::continuity::is_publisher;
use crate::replication::resync::Resync;
use crate::replication::validate::request::{Compare, in_background};

/// Rounds continue for this long after a failure, so that it becomes an event.
const REPORT_FAILURE_US: i64 = 10_000_000;

/// The databases that have work for [`Resync`].
pub(super) struct Due<'a> {
    monitored: &'a MonitoredNode,
    pub params: Validate,
    report: Reporter,
}

impl Due<'_> {
    pub fn of(monitored: &MonitoredNode, is_due: fn(&Condition) -> bool) -> Option<Due<'_>> {
        let MonitoredNode { config, cluster, node, side, .. } = monitored;
        let conditions = monitored.conditions();
        let mut params = Validate { node: Some(node.clone()), ..replication(cluster, *side) };
        // The worker of a remote node may fail until a table has left its subscription.
        let workers =
            monitored.sample().filter(|_| node.is_remote()).map(|sample| sample.apply).unwrap_or_default();
        params.slots.retain(|slot| {
            conditions.iter().any(|one| one.database == slot.database && is_due(one))
                || workers.iter().any(|one| one.database == slot.database && one.failing_ms > 0)
        });
        (!params.slots.is_empty() && is_publisher(&config.state_dir, &cluster.operation, &params))
            .then(|| Due { monitored, params, report: Reporter::default() })
    }

    pub fn resync(&self) -> Resync<'_> {
        let MonitoredNode { config, tls, cluster, .. } = self.monitored;
        Resync {
            compare: Compare { config, tls, operation: &cluster.operation, report: &self.report },
            params: &self.params,
        }
    }
}

fn is_in_progress(condition: &Condition) -> bool {
    condition.is(Code::ResyncInProgress) && condition.cause.is_empty()
}

fn has_just_failed(condition: &Condition) -> bool {
    condition.is(Code::TableResyncFailed) && now_us() - condition.since_us < REPORT_FAILURE_US
}

pub(super) async fn copy(monitored: Arc<MonitoredNode>) -> Result<()> {
    let Some(due) = Due::of(&monitored, |one| is_in_progress(one) || has_just_failed(one)) else {
        return Ok(());
    };
    due.resync().advance().await
}

pub(super) async fn compare(monitored: Arc<MonitoredNode>) -> Result<()> {
    let Some(due) = Due::of(&monitored, is_in_progress) else { return Ok(()) };
    in_background(&monitored.cluster.operation, Box::pin(due.resync().compare_due())).await
}

/// The replication by which `side` subscribes.
pub fn replication(cluster: &Cluster, side: Side) -> Validate {
    let is_new = side == Side::New;
    let publisher =
        if is_new { &cluster.old_leader } else { &cluster.new_leader }.clone().unwrap_or_default();
    let slots = cluster.databases.iter().map(|database| DatabaseSlot {
        database: database.database.clone(),
        slot: if is_new { &database.forward_slot } else { &database.reverse_slot }.clone(),
        lsn: 0,
    });
    Validate {
        publisher_node: publisher.node,
        publisher_agent: publisher.agent,
        subscription: if is_new { &cluster.tag } else { &cluster.reverse_tag }.clone(),
        slots: slots.collect(),
        ..Validate::default()
    }
}
