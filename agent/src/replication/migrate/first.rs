//! Replaces version 1, of release 0.2. The publisher sends the current functions as one statement, so both clusters
//! change at the same position in the stream. Until then, roles and settings travel through the table `shared`.

use std::time::Duration;

use pgleap_common::pg_version::PgVersion;
use pgleap_common::statements::ddl::migrate as statements;
use pgleap_host::fence::{self, may_write};
use pgleap_postgres::sql::Session;
use pgleap_proto::traffic::Cluster;
use pgleap_system::error::{Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::{Migration, Progress};
use crate::replication::globals::{self, Link};

/// The application's DDL waits behind the locks of the migration.
const SESSION_SETTINGS: &str = "SET lock_timeout = '200ms'; SET synchronous_commit = local";

/// How long one attempt waits for open transactions.
const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The open transactions of this database that are older than a transaction ID.
const OLDER_TRANSACTIONS: &str = "SELECT FROM (SELECT backend_xid, datname FROM pg_stat_activity \
      UNION ALL SELECT transaction, database FROM pg_prepared_xacts) \
    AS open(id, database) WHERE database = current_database() AND age(id) > age($1::text::xid)";

impl Migration {
    /// `session` belongs to a primary whose database has version 1.
    pub(super) async fn replace_first(
        &mut self,
        session: &Session,
        database: &str,
        old: PgVersion,
    ) -> Result<Progress> {
        session.batch_execute(SESSION_SETTINGS).await.with_context(|| "could not set timeouts")?;
        let protected = session.batch_execute(&statements::protect_first(&self.cluster.tag)).await;
        protected.with_context(|| "could not revoke privileges on trigger functions")?;
        if !self.is_routed {
            return Ok(Progress::Waiting("that happens in the phase \"route\""));
        }
        if fence::state_by(session).await?.keeps_writes_out() {
            return Ok(Progress::Waiting("the publisher's migration arrives by replication"));
        }
        let databases = self.cluster.databases.iter().map(|one| one.database.as_str());
        let is_home = globals::home(databases) == Some(database);
        // New passwords must not wait for a migration that is delayed.
        if is_home && let Some(_unfenced) = may_write(&self.node, session).await? {
            self.share(session).await?;
        }
        // Afterwards, only a current agent of the subscriber replicates roles. No other one answers.
        Link::connect(&self.cluster, self.side, &self.tls).await?.globals("", "").await?;
        self.list_tables(session, database).await?;

        let Some(_unfenced) = may_write(&self.node, session).await? else {
            return Ok(Progress::Waiting("the node has been fenced"));
        };
        let Cluster { operation, tag, reverse_tag, .. } = &self.cluster;
        if is_home {
            globals::apply_last_settings(session, &self.node, tag).await?;
            // In this order, a change in between is sent twice instead of never.
            globals::record_initial_state(&self.config.state_dir, operation, &self.node).await?;
            self.share(session).await?;
        }
        let replaced = session.batch_execute(&statements::replace_first(old, tag, [tag, reverse_tag])).await;
        replaced.with_context(|| "could not replace the functions of release 0.2")?;
        Ok(Progress::Migrated)
    }

    async fn share(&self, home: &Session) -> Result<()> {
        let shared = home.batch_execute(&statements::share_first(&self.cluster.tag, self.side.name())).await;
        shared.with_context(|| "could not record the changes of roles")
    }

    /// Lists the publication's tables, and waits for the transactions that were open then. The migration
    /// would lose their changes (`list_all_tables` in `publication.sql`).
    async fn list_tables(&mut self, session: &Session, database: &str) -> Result<()> {
        let context = || "could not list the publication's tables for the migration";
        if !self.listed.contains_key(database) {
            let list = statements::list_first([&self.cluster.tag, &self.cluster.reverse_tag]);
            session.batch_execute(&list).await.with_context(context)?;
            let next = session.query_one("SELECT (txid_current() & 4294967295)::text", &[]).await;
            self.listed.insert(database.to_owned(), next.with_context(context)?.get(0));
        }
        let horizon = self.listed.get(database);
        let wait = Wait::of(TRANSACTION_TIMEOUT);
        while session.execute(OLDER_TRANSACTIONS, &[&horizon]).await.with_context(context)? > 0 {
            if !wait.again().await {
                return Err(StepError::unspecified(
                    "the migration is waiting for a long-running transaction",
                ));
            }
        }
        Ok(())
    }
}
