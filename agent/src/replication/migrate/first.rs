//! Replaces version 1, of release 0.2. The publisher sends the current functions as one statement, so both clusters
//! change at the same position in the stream. Until then, roles and settings travel through the table `shared`.

use std::time::Duration;

use pgleap_common::statements::ddl::migrate as statements;
use pgleap_host::fence::{self, may_write};
use pgleap_host::upgrade::altered_settings::{self, Change, NOTICE_PREFIX, Outcome};
use pgleap_postgres::sql::{Session, ident};
use pgleap_proto::node::Node;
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
    pub(super) async fn replace_first(&mut self, session: &Session, database: &str) -> Result<Progress> {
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
            self.apply_last_settings(session).await?;
            // In this order, a change in between is sent twice instead of never.
            globals::record_initial_state(&self.config.state_dir, operation, &self.node).await?;
            self.share(session).await?;
        }
        let replaced = session.batch_execute(&statements::replace_first(tag, [tag, reverse_tag])).await;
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

    /// On a publisher that has just stopped subscribing. It cannot record outcomes, because that would be published.
    /// So only recent rows count: the operator may have undone an earlier one.
    async fn apply_last_settings(&self, home: &Session) -> Result<()> {
        for (_, change) in left_settings(home, &self.cluster.tag, "at > now() - interval '1 min'").await? {
            apply(home, &self.node, &change).await?;
        }
        Ok(())
    }
}

/// On the subscriber, before its first merge of roles and settings: applies the changes by `ALTER SYSTEM` that version 1
/// has left as rows of the table `ddl`. They are older than any that the agent pulls.
pub(crate) async fn apply_left_settings(home: &Session, node: &Node, schema: &str) -> Result<()> {
    let record = format!("UPDATE {}.ddl SET outcome = $1 WHERE id::text = $2", ident(schema));
    for (id, change) in left_settings(home, schema, "true").await? {
        let outcome = apply(home, node, &change).await?;
        let recorded = home.execute(&record, &[&outcome, &id]).await;
        recorded.with_context(|| "could not record the outcome of ALTER SYSTEM")?;
    }
    Ok(())
}

/// The changes whose rows meet a `condition`, with the id of each row.
async fn left_settings(home: &Session, schema: &str, condition: &str) -> Result<Vec<(String, Change)>> {
    let sql = format!(
        "SELECT id::text, facts ->> 'object', facts ->> 'was', facts ->> 'now' FROM {}.ddl \
         WHERE tag = 'ALTER SYSTEM' AND outcome = 'later' AND {condition} ORDER BY at",
        ident(schema)
    );
    let rows = home.query(&sql, &[]).await.with_context(|| "could not list the ALTER SYSTEM changes")?;
    Ok(rows
        .iter()
        .map(|row| (row.get(0), Change { name: row.get(1), was: row.get(2), now: row.get(3) }))
        .collect())
}

/// Returns the outcome for the change's row.
async fn apply(home: &Session, node: &Node, change: &Change) -> Result<String> {
    Ok(match altered_settings::apply(home, change, node.major).await? {
        Outcome::Unchanged => "done".to_owned(),
        Outcome::Altered => altered_settings::reload(home).await.map(|()| "done".to_owned())?,
        Outcome::Notice(reason) => format!("{NOTICE_PREFIX}{reason}"),
        Outcome::NotApplied(reason) => reason,
    })
}
