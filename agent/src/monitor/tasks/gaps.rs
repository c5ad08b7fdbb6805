//! On the subscriber's primary: sees the repair of a gap through. [`super::resync`] runs its comparisons and copies.

use std::sync::Arc;

use pgleap_proto::traffic::Condition;
use pgleap_system::error::{Code, Result};

use crate::monitor::node::{MonitoredNode, Source};
use crate::monitor::tasks::resync::Due;
use crate::replication::resync::gap::{Repair, summary};

pub(super) async fn repair(monitored: Arc<MonitoredNode>) -> Result<()> {
    let Some(due) = Due::of(&monitored, |condition| condition.is(Code::ReplicationGap)) else {
        return Ok(());
    };
    let mut result = Ok(());
    for slot in &due.params.slots {
        let workers = monitored.sample().map(|sample| sample.apply).unwrap_or_default();
        match due.resync().repair_gap(&slot.database, &workers).await {
            Ok(Repair::Closed(tables)) if !tables.is_empty() => {
                let notice = Condition::notice(Code::GapRepaired, &slot.database, String::new());
                monitored.set_conditions(
                    Source::Repair(slot.database.clone()),
                    [Condition { cause: summary(&tables), ..notice }],
                );
            }
            other => result = result.and(other.map(drop)),
        }
    }
    result
}
