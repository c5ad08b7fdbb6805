//! Creates a publication of all tables in every database of a leader, before the slots. Transactions at the
//! beginning of a slot cannot see a later publication, and decoding them would fail.
//!
//! The step creates an event trigger first, and its undo drops the trigger last. The trigger keeps UPDATE and
//! DELETE working in every published table, whenever the table is created.

use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::statements;
use pgleap_proto::node::Node;
use pgleap_proto::step::{Output, Publish};

use crate::context::Context;
use crate::error::{Code, Result, StepError, WithContext};
use crate::pg::ddl::{self, Installed};
use crate::pg::identities;
use crate::pg::sql::{self, Session};
use crate::state::readers;
use crate::step::{Probe, Step};
use crate::wal_guard;

/// Publishing locks no table. These limits apply to catalogs that somebody else has locked.
const LIMITS: &str = "SET lock_timeout = '10s'; SET statement_timeout = '60s'";

/// How long to wait for transactions that change tables, if the coordinator gives no limit.
const WAIT: Duration = Duration::from_secs(600);

/// See [`Publish`].
pub struct PublishStep(pub Publish);

/// What has the publication's name in a database.
#[derive(PartialEq, Eq)]
enum Found {
    Nothing,
    Ours,
    Another,
}

impl PublishStep {
    fn node(&self) -> Result<&Node> {
        crate::error::required(&self.0.node, "node")
    }

    async fn connect(&self, database: &str) -> Result<Session> {
        let session = sql::connect(self.node()?, database).await?;
        session.batch_execute(LIMITS).await.with_context(|| "setting timeouts")?;
        Ok(session)
    }

    async fn check_server(&self, undo: bool) -> Result<()> {
        let node = self.node()?;
        let session = sql::connect_any(node).await?;
        if sql::in_recovery(&session).await? {
            return Err(crate::step::not_leading(node, "publications are made and dropped", undo));
        }
        Ok(())
    }

    async fn check_wal_level(&self) -> Result<()> {
        let session = sql::connect_any(self.node()?).await?;
        let row = session.query_one("SELECT current_setting('wal_level')", &[]).await;
        let level: String = row.with_context(|| "reading wal_level")?.get(0);
        // From 19 on, the first logical slot raises the level.
        if level == "logical" || level == "replica" && self.node()?.major >= 19 {
            return Ok(());
        }
        Err(StepError::new(
            Code::CannotPublish,
            format!(
                "wal_level of node {} is {level}, but logical replication needs logical; \
             run ALTER SYSTEM SET wal_level = logical (under Patroni: patronictl edit-config), restart it, then retry",
                self.node()?.name
            ),
        ))
    }

    async fn found(&self, session: &Session, database: &str) -> Result<Found> {
        // Where DDL is replicated, the publication lists its tables.
        let listed = identities::is_there(session, &self.0.publication).await?;
        let sql = "SELECT (puballtables OR $2) AND pubinsert AND pubupdate AND pubdelete AND pubtruncate AND NOT pubviaroot \
                   AND pg_get_userbyid(pubowner) = current_user FROM pg_publication WHERE pubname::text = $1";
        let row = session.query_opt(sql, &[&self.0.publication, &listed]).await;
        let row = row.with_context(|| format!("looking for publications in database \"{database}\""))?;
        Ok(match row.map(|row| row.get(0)) {
            None => Found::Nothing,
            Some(true) => Found::Ours,
            Some(false) => Found::Another,
        })
    }

    /// Whether the publication exists. Fails if one of that name belongs to somebody else.
    async fn is_published(&self, session: &Session, database: &str) -> Result<bool> {
        match self.found(session, database).await? {
            Found::Nothing => Ok(false),
            Found::Ours => Ok(true),
            Found::Another => Err(StepError::new(
                Code::DuplicateObject,
                format!(
                    "database \"{database}\" of node {} has another publication named {} already (another owner, or not \
                 FOR ALL TABLES with all actions); drop it, or cancel and start anew, which takes another name",
                    self.node()?.name,
                    self.0.publication
                ),
            )),
        }
    }

    async fn missing(&self) -> Result<Vec<&String>> {
        let mut missing = Vec::new();
        for database in &self.0.databases {
            let session = self.connect(database).await?;
            if !self.is_published(&session, database).await?
                || !identities::is_kept(&session, &self.0.publication).await?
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
        // Slots follow, and from them on only going on frees WAL again. So this is the last step that can wait
        // for room.
        Ok(wal_guard::holds_back(cx, self.node()?).await.map_or(Probe::Ready, Probe::Blocked))
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let total = self.0.databases.len() as u64;
        let limit = if self.0.timeout_ms == 0 { WAIT } else { Duration::from_millis(self.0.timeout_ms) };
        for (done, database) in self.0.databases.iter().enumerate() {
            cx.report.progress(done as u64, total, "databases", database);
            let session = self.connect(database).await?;
            let published = self.is_published(&session, database).await?;
            identities::keep(&session, &self.0.publication, database, limit, &cx.report).await?;
            if published {
                continue;
            }
            let doing = || format!("creating publication {} in database \"{database}\"", self.0.publication);
            let create = statements::create_publication(&self.0.publication);
            let schema = statements::schema_of(&self.0.publication);
            if ddl::installed(&session, schema).await? != Installed::Current {
                session.batch_execute(&create).await.with_context(doing)?;
                continue;
            }
            let list = statements::ddl::list_all_tables(schema);
            session.batch_execute(&format!("{create}; {list}")).await.with_context(doing)?;
            // Older transactions could not add their new tables to the list.
            identities::wait_for_older_changes(&session, database, limit, &cx.report).await?;
            session.batch_execute(&list).await.with_context(doing)?;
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
            format!(
                "publication {} or its event trigger is missing in {missing:?}: retry",
                self.0.publication
            ),
        ))
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        readers::withdraw(&cx.config.state_dir, &cx.operation, &self.node()?.name)?;
        if crate::step::is_gone(cx, self.node()?).await? {
            return Ok(());
        }
        self.check_server(true).await?;
        for database in sql::existing(self.node()?, &self.0.databases).await? {
            let session = self.connect(&database).await?;
            // A publication that belongs to somebody else was refused by the probe, and pgleap must not drop
            // it.
            if self.found(&session, &database).await? == Found::Ours {
                let drop = statements::drop_publication(&self.0.publication);
                session.batch_execute(&drop).await.with_context(|| {
                    format!("dropping publication {} in database \"{database}\"", self.0.publication)
                })?;
                cx.report.log("pgleap", format!("publication dropped in database \"{database}\""));
            }
            identities::let_go(&session, &self.0.publication, &database, &cx.report).await?;
        }
        Ok(())
    }
}
