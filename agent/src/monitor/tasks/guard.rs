//! Fences a standby that was promoted outside pgleap, so that it does not bypass the fence. Client
//! authentication files are not replicated, so the standby has only one of its primary's two locks, the one
//! in the databases. Its own agent fences it while the other cluster is known to accept writes.
//!
//! The agent does not ask the coordinator, which may be unreachable at that moment. It lifts the fence
//! once the node is a standby again. Only the coordinator fences and opens
//! the planned primaries.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use pgleap_host::fence;
use pgleap_host::fence::hold;
use pgleap_host::state::records::{self, Guarded};
use pgleap_postgres::{sql, subscription_owner};
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_proto::step::KeepTraffic;
use pgleap_proto::traffic::Cluster;
use pgleap_system::clock::now_us;
use pgleap_system::error::Result;

use crate::monitor::node::MonitoredNode;
use crate::monitor::primaries::STALE_US;
use crate::monitor::sampler::Sample;

/// Timeout for terminating the clients' sessions.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(30);

/// What to do with a node that is a standby according to its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Fence,
    Lift,
}

/// An unknown fact changes nothing, because a needless fence also stops a cluster.
fn wanted(side: Side, sample: &Sample, now_us: i64) -> Option<Action> {
    let server = sample.server.as_ref().ok().filter(|_| now_us - sample.at_us <= STALE_US)?;
    match (server.in_recovery, sample.fenced?) {
        (false, false) if sample.writer == Some(side.other()) => Some(Action::Fence),
        (true, true) => Some(Action::Lift),
        _ => None,
    }
}

pub(super) async fn round(monitored: Arc<MonitoredNode>) -> Result<()> {
    let Some(action) = monitored.sample().and_then(|sample| wanted(monitored.side, &sample, now_us())) else {
        return Ok(());
    };
    let MonitoredNode { node, config, cluster: Cluster { operation, .. }, .. } = &*monitored;
    let _held = hold(node).await;
    // The undo of the record opens the node under the same lock. After that the node must not be fenced.
    if records::load::<KeepTraffic>(&config.state_dir, operation, &node.name)?
        .is_none_or(|record| record.leader)
    {
        return Ok(());
    }
    match action {
        Action::Fence => {
            // Written first: a fence without a record would stay forever.
            records::save(&config.state_dir, operation, &node.name, &Guarded {})?;
            // The subscriptions must keep applying behind the fence.
            subscription_owner::bring_over(node, &sql::connect_any(node).await?, monitored.subscription())
                .await?;
            // A step may have been faster, and its fence admits the other cluster's subscriptions.
            if fence::is_fenced(node).await? {
                return Ok(());
            }
            fence::prepare(config, node, operation, &[]).await?.ensure(TERMINATE_TIMEOUT).await?;
            monitored.record_event("fenced it after a promotion, because the other cluster accepts writes");
            Ok(())
        }
        Action::Lift => {
            // pg_rewind and base backups copy the primary's fence. On a primary's host the file may be shared.
            let primaries = monitored
                .record
                .cluster
                .iter()
                .flat_map(|cluster| [&cluster.old_leader, &cluster.new_leader]);
            if primaries
                .filter_map(|leader| leader.as_ref()?.node.as_ref())
                .all(|primary| primary.host != node.host)
            {
                records::save(&config.state_dir, operation, &node.name, &Guarded {})?;
            }
            open(&config.state_dir, node, operation).await.map(drop)
        }
    }
}

/// Opens a node if the guard has fenced it and the fence still belongs to this operation. Returns notes for
/// the operator.
pub(crate) async fn open(state_dir: &Path, node: &Node, operation: &str) -> Result<Vec<String>> {
    if records::load::<Guarded>(state_dir, operation, &node.name)?.is_none() {
        return Ok(Vec::new());
    }
    let ours = fence::state(node).await?.operation() == Some(operation);
    let notes = if ours { fence::lift(node, operation).await? } else { Vec::new() };
    records::remove::<Guarded>(state_dir, operation, &node.name)?;
    Ok(notes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::sampler::Server;
    use pgleap_proto::Lsn;

    fn sample(in_recovery: bool, fenced: Option<bool>, writer: Option<Side>) -> Sample {
        let server = Server {
            in_recovery,
            timeline: 2,
            system_identifier: 7,
            lsn: Lsn(9),
            following: Vec::new(),
            origins: Vec::new(),
            confirmed: Vec::new(),
            slots: Vec::new(),
            receiving: Vec::new(),
        };
        let (marks, apply, lag) = (Vec::new(), Vec::new(), Err("unknown".into()));
        let (server, scheduler, read_only) = (Ok(server), None, false);
        Sample {
            at_us: 0,
            server,
            fenced,
            read_only,
            scheduler,
            writer,
            lag,
            awaits_resync: false,
            marks,
            apply,
        }
    }

    #[test]
    fn a_promoted_standby_is_fenced_only_while_the_other_cluster_is_known_to_accept_writes() {
        let (open, promoted) = (Some(false), false);
        let wants = |sample: Sample| wanted(Side::Old, &sample, 1);
        assert_eq!(wants(sample(promoted, open, Some(Side::New))), Some(Action::Fence));
        assert_eq!(
            wants(sample(promoted, open, Some(Side::Old))),
            None,
            "a failover of the cluster that accepts writes"
        );
        assert_eq!(wants(sample(promoted, open, None)), None, "unknown");
        assert_eq!(wants(sample(promoted, None, Some(Side::New))), None, "unknown");
        assert_eq!(wants(sample(promoted, Some(true), Some(Side::New))), None, "done");
        assert_eq!(wants(sample(true, open, Some(Side::New))), None, "a standby");
        assert_eq!(wants(sample(true, Some(true), Some(Side::New))), Some(Action::Lift));
        let old = sample(promoted, open, Some(Side::New));
        assert_eq!(wanted(Side::Old, &old, STALE_US + 1), None, "too long ago");
        let unreachable = Sample { server: Err("away".into()), ..old };
        assert_eq!(wants(unreachable), None);
    }
}
