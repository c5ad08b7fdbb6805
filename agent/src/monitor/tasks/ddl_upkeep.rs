//! On each primary: does for DDL replication what no event trigger can, and looks for hazards that DDL has created.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use pgleap_host::fence::{self, pause_window};
use pgleap_host::task::Task;
use pgleap_postgres::ddl::{self, Installed};
use pgleap_postgres::hazards::{self, Hazard};
use pgleap_postgres::shared;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::traffic::Condition;
use pgleap_system::error::{Code, Result, WithContext};

use crate::monitor::node::{MonitoredNode, Source};

/// The application's DDL waits behind the locks of a round.
const SESSION_SETTINGS: &str = "SET lock_timeout = '200ms'; SET synchronous_commit = local";

/// Changes with the catalogs that a publisher's round reads. NULL on the subscriber, whose rounds always run.
const CATALOG_CHANGES: &str = "SELECT sum(pg_stat_get_tuples_inserted(id) + pg_stat_get_tuples_updated(id) + \
      pg_stat_get_tuples_deleted(id))::bigint \
    FROM unnest('{pg_class, pg_index, pg_shdepend, pg_trigger, pg_event_trigger, pg_subscription}'::regclass[]) AS id \
    WHERE current_setting('track_counts')::boolean AND NOT EXISTS (SELECT FROM pg_subscription \
      WHERE subenabled AND subname ~ '^pgleap_')";

pub(super) struct Upkeep {
    monitored: Arc<MonitoredNode>,
    /// For each database, [`CATALOG_CHANGES`] before its last complete round.
    maintained: HashMap<String, i64>,
    /// For each database, the number of statements that had arrived when it was last searched for hazards.
    searched: HashMap<String, i64>,
    rounds: usize,
}

impl Upkeep {
    pub fn new(monitored: Arc<MonitoredNode>) -> Upkeep {
        Upkeep { monitored, maintained: HashMap::new(), searched: HashMap::new(), rounds: 0 }
    }
}

#[async_trait]
impl Task for Upkeep {
    async fn round(&mut self) -> Result<()> {
        let databases = Vec::from_iter(self.monitored.databases().map(str::to_owned));
        // The statistics are delayed and can be reset, so the databases also take turns.
        self.rounds += 1;
        if let Some(turn) = databases.get(self.rounds % databases.len().max(1)) {
            self.maintained.remove(turn);
        }
        let mut result = Ok(());
        for database in &databases {
            // A switchover does this itself.
            if !pause_window::is_active(&self.monitored.node) {
                result = result.and(self.run(database).await);
            }
        }
        result
    }
}

impl Upkeep {
    async fn run(&mut self, database: &str) -> Result<()> {
        let changes =
            shared::session(&self.monitored.node, database).await?.fetch_one(CATALOG_CHANGES, &[]).await;
        let changes: Option<i64> =
            changes.with_context(|| "could not read the statistics of the catalogs")?.get(0);
        if changes.is_some() && self.maintained.get(database) == changes.as_ref() {
            return Ok(());
        }
        self.maintained.remove(database);
        let (session, schema) =
            (sql::connect(&self.monitored.node, database).await?, &self.monitored.cluster.tag);
        if sql::in_recovery(&session).await? {
            return Ok(());
        }
        session.batch_execute(SESSION_SETTINGS).await.with_context(|| "could not set timeouts")?;
        let is_publisher = !fence::state_by(&session).await?.keeps_writes_out();
        if ddl::installed(&session, schema).await? != Installed::Current {
            return Ok(());
        }
        // Neither waits for the other to succeed.
        let worker = ddl::maintain_worker(&session, schema, is_publisher).await;
        let locked = ddl::maintain(&session, schema, is_publisher).await?;
        worker?;
        self.maintained.extend(
            changes
                .filter(|_| is_publisher && locked.is_none())
                .map(|changes| (database.to_owned(), changes)),
        );
        if is_publisher { Ok(()) } else { self.search(&session, database).await }
    }

    /// Searches a database of the subscriber for hazards if statements have arrived.
    async fn search(&mut self, session: &Session, database: &str) -> Result<()> {
        let count = format!(
            "SELECT count(*) FROM {}.ddl WHERE tag NOT IN ('REASSIGN OWNED', 'TRUNCATE')",
            sql::ident(&self.monitored.cluster.tag)
        );
        let count =
            session.query_one(&count, &[]).await.with_context(|| "could not count DDL statements")?.get(0);
        if count > 0 && self.searched.get(database) != Some(&count) {
            let found = hazards::find(session, self.monitored.node.major).await?;
            let condition = |Hazard { message, fix }| Condition {
                hint: fix,
                ..Condition::notice(Code::ReplicationHazard, database, message)
            };
            self.monitored
                .set_conditions(Source::Hazards(database.to_owned()), found.into_iter().map(condition));
            self.searched.insert(database.to_owned(), count);
        }
        Ok(())
    }
}
