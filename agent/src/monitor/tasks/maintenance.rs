//! On the subscriber's primary: runs the scripts of `pgleap ddl run`, one at a time.

use std::sync::Arc;

use pgleap_system::error::{Code, Result};

use crate::monitor::node::MonitoredNode;
use crate::replication::resync::maintenance;

pub(super) async fn round(monitored: Arc<MonitoredNode>) -> Result<()> {
    let Some(next) = monitored.conditions().into_iter().find(|one| one.is(Code::MaintenanceInProgress))
    else {
        return Ok(());
    };
    let MonitoredNode { node, cluster, .. } = &*monitored;
    if let Some(outcome) = Box::pin(maintenance::run(node, &next.database, &cluster.tag, &next.id)).await? {
        monitored.record_event(&format!(
            "ran maintenance {} in database \"{}\": {outcome}",
            next.id, next.database
        ));
    }
    super::ddl::list(monitored).await
}
