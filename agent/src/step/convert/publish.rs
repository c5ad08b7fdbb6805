//! Creates a publication of all tables in every database of a primary, before the slots. Transactions at the
//! beginning of a slot cannot see a later publication, and decoding them would fail.
//!
//! The step creates an event trigger first, and its undo drops the trigger last. The trigger keeps UPDATE and
//! DELETE working in every published table, whenever the table is created.

pub(super) mod listing;

use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements;
use pgleap_host::state::readers;
use pgleap_postgres::ddl;
use pgleap_postgres::pglogical;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::{identities, truncates};
use pgleap_proto::node::Node;
use pgleap_proto::step::{Output, Publish};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use crate::replication::wal_guard;
use crate::step::{Probe, Step};

/// Publishing locks no table of a local node. These limits apply to catalogs that another session has locked.
const SET_TIMEOUTS: &str = "SET lock_timeout = '10s'; SET statement_timeout = '60s'";

/// How long to wait for transactions that change tables, if the coordinator gives no limit.
const DEFAULT_WAIT_TIMEOUT: Duration = Duration::from_secs(600);

/// See [`Publish`].
pub struct PublishStep(pub Publish);

/// The publication with pgleap's name in a database.
#[derive(PartialEq, Eq)]
enum PublicationState {
    Missing,
    Ours,
    Foreign,
}

impl PublishStep {
    fn node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.node, "node")
    }

    async fn connect(&self, database: &str) -> Result<Session> {
        let session = sql::connect(self.node()?, database).await?;
        session.batch_execute(SET_TIMEOUTS).await.with_context(|| "could not set timeouts")?;
        Ok(session)
    }

    async fn check_server(&self, undo: bool) -> Result<()> {
        let node = self.node()?;
        let session = sql::connect_any(node).await?;
        if sql::in_recovery(&session).await? {
            return Err(crate::step::not_primary(node, "create or drop publications", undo));
        }
        Ok(())
    }

    async fn check_wal_level(&self) -> Result<()> {
        let session = sql::connect_any(self.node()?).await?;
        let row = session.query_one("SELECT current_setting('wal_level')", &[]).await;
        let level: String = row.with_context(|| "could not read wal_level")?.get(0);
        // From 19 on, the first logical slot raises the level.
        if level == "logical"
            || level == "replica" && PgVersion(self.node()?.major).has(Feature::DynamicWalLevel)
        {
            return Ok(());
        }
        Err(StepError::new(
            Code::CannotPublish,
            format!("logical replication requires wal_level = logical on node {}", self.node()?.name),
        )
        .with_detail(format!("The current value is \"{level}\"."))
        .with_hint(
            "Run ALTER SYSTEM SET wal_level = logical (with Patroni, use \"patronictl \
                 edit-config\"), restart the server, then retry.",
        ))
    }

    async fn publication_state(&self, session: &Session, database: &str) -> Result<PublicationState> {
        // Where DDL is replicated, the publication lists its tables.
        let listed = identities::is_there(session, &self.0.publication).await?;
        let sql = "SELECT (puballtables AND @pubtruncate(pg_publication) OR $2) \
            AND pubinsert AND pubupdate AND pubdelete \
            AND NOT @pubviaroot(pg_publication) \
                   AND pg_get_userbyid(pubowner) = current_user FROM pg_publication WHERE pubname::text = $1";
        let row = session.query_opt(&session.expand(sql), &[&self.0.publication, &listed]).await;
        let row =
            row.with_context(|| format!("could not look up publications in database \"{database}\""))?;
        Ok(match row.map(|row| row.get(0)) {
            None => PublicationState::Missing,
            Some(true) => PublicationState::Ours,
            Some(false) => PublicationState::Foreign,
        })
    }

    /// Whether the publication exists. Fails if one of that name does not belong to pgleap.
    async fn is_published(&self, session: &Session, database: &str) -> Result<bool> {
        match self.publication_state(session, database).await? {
            PublicationState::Missing => Ok(false),
            PublicationState::Ours => Ok(true),
            PublicationState::Foreign => Err(StepError::new(
                Code::DuplicateObject,
                format!(
                    "publication \"{}\" already exists in database \"{database}\" on node {}",
                    self.0.publication,
                    self.node()?.name
                ),
            )
            .with_detail("It has a different owner, or is not FOR ALL TABLES with all actions.")
            .with_hint(
                "Drop the publication, or cancel the operation and start a new one, which uses a \
                     different name.",
            )),
        }
    }

    /// Undoes the step in one database.
    pub(crate) async fn remove_from(&self, cx: &Context, database: &str) -> Result<()> {
        let session = self.connect(database).await?;
        if session.uses_pglogical() {
            return pglogical::publication::remove(&session, &self.0.publication).await;
        }
        // A publication that does not belong to pgleap was refused by the probe, and pgleap must not drop
        // it.
        if self.publication_state(&session, database).await? == PublicationState::Ours {
            if session.is_remote() {
                listing::remove(&session, &self.0.publication).await?;
            } else {
                let drop = statements::drop_publication(&self.0.publication);
                session.batch_execute(&drop).await.with_context(|| {
                    format!(
                        "could not drop publication \"{}\" in database \"{database}\"",
                        self.0.publication
                    )
                })?;
            }
            cx.report.log("pgleap", format!("dropped the publication in database \"{database}\""));
        }
        identities::let_go(&session, &self.0.publication, database, &cx.report).await?;
        Ok(())
    }

    async fn missing(&self) -> Result<Vec<&String>> {
        let mut missing = Vec::new();
        for database in &self.0.databases {
            let session = self.connect(database).await?;
            if session.uses_pglogical() {
                let is_complete = pglogical::publication::is_complete(&session, &self.0.publication).await?;
                missing.extend((!is_complete).then_some(database));
            } else if !self.is_published(&session, database).await?
                || !identities::is_kept(&session, &self.0.publication).await?
                || listing::is_incomplete(&session, &self.0.publication).await?
                || truncates::missing(&session, statements::schema_of(&self.0.publication)).await?.is_some()
            {
                missing.push(database);
            }
        }
        Ok(missing)
    }
}

#[async_trait]
impl Step for PublishStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        self.check_server(false).await?;
        self.check_wal_level().await?;
        if self.missing().await?.is_empty() {
            return Ok(Probe::Done(Output::default()));
        }
        // The slots are created next and retain WAL until replication starts. So this is the last step that
        // can wait for disk space.
        Ok(wal_guard::holds_back(cx, self.node()?).await.map_or(Probe::Ready, Probe::Blocked))
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let total = self.0.databases.len() as u64;
        let limit = if self.0.timeout_ms == 0 {
            DEFAULT_WAIT_TIMEOUT
        } else {
            Duration::from_millis(self.0.timeout_ms)
        };
        for (done, database) in self.0.databases.iter().enumerate() {
            cx.report.progress(done as u64, total, "databases", database);
            let session = self.connect(database).await?;
            if session.uses_pglogical() {
                pglogical::publication::create(&session, &self.0.publication, database, limit, &cx.report)
                    .await?;
                continue;
            }
            let published = self.is_published(&session, database).await?;
            identities::keep(&session, &self.0.publication, database, limit, &cx.report).await?;
            let context = || {
                format!("could not create publication \"{}\" in database \"{database}\"", self.0.publication)
            };
            if session.is_remote() {
                if !published {
                    let create = format!("CREATE PUBLICATION {}", sql::ident(&self.0.publication));
                    session.batch_execute(&create).await.with_context(context)?;
                }
                // Without the marker's schema, the step that creates it lists the tables.
                if listing::is_incomplete(&session, &self.0.publication).await? {
                    identities::wait_for_older_changes(&session, database, limit, &cx.report).await?;
                    listing::fill(&session, &self.0.publication).await?;
                }
                continue;
            }
            let schema = statements::schema_of(&self.0.publication);
            truncates::watch(&session, schema).await?;
            if published {
                continue;
            }
            let create = statements::create_publication(session.version(), &self.0.publication);
            if !ddl::has_functions(&session, schema).await? {
                session.batch_execute(&create).await.with_context(context)?;
                continue;
            }
            let list = statements::ddl::list_all_tables(schema);
            session.batch_execute(&format!("{create}; {list}")).await.with_context(context)?;
            // Older transactions could not add their new tables to the list.
            identities::wait_for_older_changes(&session, database, limit, &cx.report).await?;
            session.batch_execute(&list).await.with_context(context)?;
        }
        cx.report.progress(total, total, "databases", "");
        Ok(())
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        let missing = self.missing().await?;
        if missing.is_empty() {
            return Ok(Output::default());
        }
        Err(StepError::new(
            Code::CannotPublish,
            format!("publication \"{}\" or its event trigger is missing", self.0.publication),
        )
        .with_detail(format!("Affected databases: {missing:?}."))
        .with_hint("Retry the operation."))
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        readers::withdraw(&cx.config.state_dir, &cx.operation, &self.node()?.name)?;
        if crate::step::is_gone(cx, self.node()?).await? {
            return Ok(());
        }
        self.check_server(true).await?;
        for database in sql::with_copies(self.node()?, &self.0.databases, &self.0.publication).await? {
            self.remove_from(cx, &database).await?;
        }
        Ok(())
    }
}
