//! On each primary: migrates the installed SQL, and reports each database in which that is still to do.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::task::Task;
use pgleap_proto::traffic::Condition;
use pgleap_proto::traffic::condition::Severity;
use pgleap_system::error::{Code, Result};

use crate::monitor::node::{MonitoredNode, Source};
use crate::replication::migrate::{self, Migration, Progress};

/// How soon a subscriber notices that the publisher's migration has arrived.
const WAITING_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Migrate {
    monitored: Arc<MonitoredNode>,
    migration: Migration,
    is_waiting: bool,
}

impl Migrate {
    pub fn new(monitored: Arc<MonitoredNode>) -> Migrate {
        let MonitoredNode { config, tls, cluster, side, node, is_early, .. } = &*monitored;
        let migration = Migration::new(config, tls, cluster, *side, node, !is_early);
        Migrate { monitored, migration, is_waiting: false }
    }
}

#[async_trait]
impl Task for Migrate {
    async fn round(&mut self) -> Result<()> {
        let monitored = &self.monitored;
        let mut result = Ok(());
        let mut is_waiting = false;
        for database in monitored.databases() {
            let left = match self.migration.advance(database).await {
                Ok(Progress::NothingToDo) => None,
                Ok(Progress::Migrated) => {
                    monitored
                        .record_event(&format!("migrated pgleap's SQL functions in database \"{database}\""));
                    None
                }
                Ok(Progress::Waiting(cause)) => {
                    is_waiting = true;
                    Some((Severity::Waiting, cause.to_owned()))
                }
                Err(error) => {
                    tracing::warn!(database, reason = %error, "could not migrate the SQL functions");
                    let cause = error.message.clone();
                    result = result.and(Err(error));
                    Some((Severity::Error, cause))
                }
            };
            let condition = left.map(|(severity, cause)| Condition {
                severity: severity.into(),
                cause,
                ..Condition::notice(Code::MigrationDelayed, database, migrate::not_migrated(&monitored.node))
            });
            monitored.set_conditions(Source::Migration(database.to_owned()), condition);
        }
        self.is_waiting = is_waiting && result.is_ok() && !monitored.is_early;
        // The status has the conditions only from the phase `route` on.
        if monitored.is_early { result } else { Ok(()) }
    }

    fn next(&self, period: Duration) -> Option<Duration> {
        Some(if self.is_waiting { WAITING_INTERVAL } else { period })
    }
}
