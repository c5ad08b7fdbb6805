//! On each primary: migrates the functions that an earlier release has installed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::statements::ddl as statements;
use pgleap_host::fence;
use pgleap_host::task::Task;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::{ddl, shared};
use pgleap_proto::traffic::Cluster;
use pgleap_system::error::{Result, StepError, WithContext, required};
use pgleap_system::wait::Wait;

use crate::monitor::node::MonitoredNode;
use crate::monitor::tasks::ddl_upkeep::SESSION_SETTINGS;
use crate::replication::{globals, migration};

/// How long a round waits for open transactions.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The open transactions of this database that are older than a transaction ID.
const OLDER_TRANSACTIONS: &str = "SELECT FROM (SELECT backend_xid, datname FROM pg_stat_activity \
      UNION ALL SELECT transaction, database FROM pg_prepared_xacts) \
    AS open(id, database) WHERE database = current_database() AND age(id) > age($1::text::xid)";

pub(super) struct Migration {
    monitored: Arc<MonitoredNode>,
    /// For each database that is to be migrated, a transaction ID from after its tables were listed.
    listed: HashMap<String, String>,
}

impl Migration {
    pub fn new(monitored: Arc<MonitoredNode>) -> Migration {
        Migration { monitored, listed: HashMap::new() }
    }
}

#[async_trait]
impl Task for Migration {
    async fn round(&mut self) -> Result<()> {
        let mut result = Ok(());
        for database in self.monitored.cluster.databases.clone() {
            result = result.and(self.migrate(&database.database).await);
        }
        result.map_err(|error| error.context("pgleap's SQL functions are outdated"))
    }
}

impl Migration {
    async fn migrate(&mut self, database: &str) -> Result<()> {
        let schema = &self.monitored.cluster.tag;
        let version =
            async { ddl::version(&*shared::session(&self.monitored.node, database).await?, schema).await };
        // The monitor reports a database that does not respond.
        let Ok(version @ 1..statements::VERSION) = version.await else { return Ok(()) };
        let session = sql::connect(&self.monitored.node, database).await?;
        if sql::in_recovery(&session).await? {
            return Ok(());
        }
        if version > 1 {
            let old = required(&required(&self.monitored.cluster.old_leader, "old_leader")?.node, "node")?;
            return migration::run(&self.monitored.node, database, schema, old.major)
                .await
                .map(|()| self.record(database));
        }
        session.batch_execute(SESSION_SETTINGS).await.with_context(|| "could not set timeouts")?;
        let exclusive = fence::exclude_switchovers(&self.monitored.node)?;
        let protected = session.batch_execute(&statements::protect_previous(schema)).await;
        protected.with_context(|| "could not revoke privileges on trigger functions")?;
        drop(exclusive);
        // The subscriber gets this migration by replication, and then needs an agent that replicates roles.
        if fence::state_by(&session).await?.keeps_writes_out() {
            return Ok(());
        }
        if !globals::peer_is_current(&self.monitored.cluster, self.monitored.side, &self.monitored.tls)
            .await?
        {
            return Err(StepError::unspecified("the agent of the other primary has not been upgraded"));
        }
        self.list_tables(&session, database).await?;
        self.migrate_first_version(&session, database).await
    }

    fn record(&self, database: &str) {
        self.monitored.record_event(&format!("migrated pgleap's SQL functions in database \"{database}\""));
    }

    /// Lists the publication's tables, and waits for the transactions that were open then. The migration
    /// would lose their changes (`list_all_tables` in `publication.sql`).
    async fn list_tables(&mut self, session: &Session, database: &str) -> Result<()> {
        let context = || "could not list the publication's tables for the migration";
        if !self.listed.contains_key(database) {
            let _exclusive = fence::exclude_switchovers(&self.monitored.node)?;
            let list =
                statements::list_previous([&self.monitored.cluster.tag, &self.monitored.cluster.reverse_tag]);
            session.batch_execute(&list).await.with_context(context)?;
            let next = session.query_one("SELECT (txid_current() & 4294967295)::text", &[]).await;
            self.listed.insert(database.to_owned(), next.with_context(context)?.get(0));
        }
        let (horizon, wait) = (self.listed.get(database), Wait::of(TRANSACTION_TIMEOUT));
        while session.execute(OLDER_TRANSACTIONS, &[&horizon]).await.with_context(context)? > 0 {
            if !wait.again().await {
                return Err(StepError::unspecified(
                    "the migration is waiting for a long-running transaction",
                ));
            }
        }
        Ok(())
    }

    async fn migrate_first_version(&self, session: &Session, database: &str) -> Result<()> {
        let Cluster { operation, tag, reverse_tag, databases, .. } = &self.monitored.cluster;
        let _exclusive = fence::exclude_switchovers(&self.monitored.node)?;
        let Some(_unfenced) = crate::switchover::may_write(&self.monitored.node, session).await? else {
            return Ok(());
        };
        if globals::home(databases.iter().map(|database| database.database.as_str())) == Some(database) {
            // In this order, a change in between is sent twice instead of never.
            globals::record_initial_state(&self.monitored.config.state_dir, operation, &self.monitored.node)
                .await?;
            globals::legacy::share(session, tag, self.monitored.side.name()).await?;
        }
        let migrated = session.batch_execute(&statements::migrate(tag, [tag, reverse_tag])).await;
        migrated.with_context(|| "could not migrate the functions of release d7a66c2")?;
        self.record(database);
        Ok(())
    }
}
