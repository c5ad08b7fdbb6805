//! On the subscriber's primary: sees the repair of a gap through. `continuity.sql` has queued a comparison of every
//! table, and [`super::resync`] runs those tasks.

use std::sync::Arc;
use std::time::Duration;

use pgleap_common::statements::ddl::GAP;
use pgleap_common::tls::TlsIdentity;
use pgleap_proto::step::Validate;

use super::nodes::MonitoredNode;
use super::resync::replication;
use crate::config::AgentConfig;
use crate::error::{Result, WithContext, required};
use crate::pg::sql::{self, ident};
use crate::report::Reporter;
use crate::resync::Resync;
use crate::validate::request::Compare;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn watch(monitored: Arc<MonitoredNode>, config: Arc<AgentConfig>, tls: TlsIdentity) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for gap in monitored.left_ddl().into_iter().filter(|left| left.tag == GAP) {
            if let Err(error) = repair(&monitored, &config, &tls, &gap.database).await {
                tracing::warn!(database = gap.database, reason = %error, "could not repair a gap in replication");
            }
        }
    }
}

/// Closes the gap if it is repaired. Until then, resynchronizes a table on which the apply worker fails: the
/// comparisons wait for that worker.
async fn repair(
    monitored: &MonitoredNode,
    config: &AgentConfig,
    tls: &TlsIdentity,
    database: &str,
) -> Result<()> {
    let (node, cluster) =
        (required(&monitored.record.node, "node")?, required(&monitored.record.cluster, "cluster")?);
    let states = monitored.sample().map(|sample| sample.apply).unwrap_or_default();
    let failing = states.into_iter().find(|state| state.database == database && !state.table.is_empty());
    let failing = failing.map(|state| state.table);
    let sql = format!("SELECT {0}.close_gap(), {0}.needs_resync_after_gap($1)", ident(&cluster.tag));
    let row = sql::connect(node, database).await?.query_one(&sql, &[&failing]).await;
    let row = row.with_context(|| "could not read the state of the repair")?;
    if let Some(tables) = row.get::<_, Option<Vec<String>>>(0) {
        tracing::warn!(database, resynchronized = ?tables, "repaired a gap in replication");
    } else if let Some(table) = failing.filter(|_| row.get(1)) {
        let mut params = Validate {
            node: Some(node.clone()),
            tables: vec![table],
            ..replication(cluster, monitored.side)
        };
        params.slots.retain(|slot| slot.database == database);
        let compare = Compare { config, tls, operation: &cluster.operation, report: &Reporter::default() };
        Resync { compare, params: &params }.begin().await?;
    }
    Ok(())
}
