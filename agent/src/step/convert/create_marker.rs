//! Creates the marker table in every database, and what lets DDL travel between the sides. The marker has one
//! row for each side, and only the side that takes writes updates its row. The step creates the table on the
//! old leader before the slots exist. So the new side receives it physically and subscribes to it like any
//! other table; there the step only checks it. It also keeps the definitions that the new leader has at its
//! first start, for `pgleap diff`, and on both sides the state from which roles and settings are replicated.

use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::statements::ddl::{self, Policy};
use pgleap_common::statements::{self, MARKER_COMMENT};
use pgleap_proto::agent::definitions_request::State;
use pgleap_proto::node::Node;
use pgleap_proto::step::{CreateMarker, DdlPolicy, Output};

use crate::context::Context;
use crate::definitions;
use crate::error::{Code, Result, StepError, WithContext};
use crate::globals::{self, Mode};
use crate::pg::ddl::{Installed, installed};
use crate::pg::identities;
use crate::pg::sql::{self, Session, ident};
use crate::step::{Probe, Step};

/// Longest wait for transactions that were running DDL when the event triggers were created.
const OLDER_DDL: Duration = Duration::from_secs(600);

/// See [`CreateMarker`].
pub struct CreateMarkerStep(pub CreateMarker);

/// What has the schema's name in a database.
#[derive(Debug, PartialEq, Eq)]
enum Found {
    Nothing,
    /// pgleap's schema, and whether it is complete.
    Ours {
        marker: bool,
        ddl: bool,
    },
    Another,
}

impl CreateMarkerStep {
    fn node(&self) -> Result<&Node> {
        crate::error::required(&self.0.node, "node")
    }

    async fn connect(&self, database: &str) -> Result<Session> {
        let session = sql::connect(self.node()?, database).await?;
        // Waits for no standby, because one that hangs must not delay this step. Later steps check the rows
        // where it matters.
        let settings =
            "SET lock_timeout = '10s'; SET statement_timeout = '60s'; SET synchronous_commit = local";
        session.batch_execute(settings).await.with_context(|| "setting timeouts")?;
        Ok(session)
    }

    async fn check_server(&self, undo: bool) -> Result<()> {
        let node = self.node()?;
        if sql::in_recovery(&sql::connect_any(node).await?).await? {
            return Err(crate::step::not_leading(node, "the marker is made and dropped", undo));
        }
        Ok(())
    }

    async fn found(&self, session: &Session, database: &str) -> Result<Found> {
        let doing = || format!("looking for schema {} in database \"{database}\"", self.0.tag);
        let sql = "SELECT pg_get_userbyid(n.nspowner) = current_user AND obj_description(n.oid, 'pg_namespace') = $2, \
                   to_regclass($3) IS NOT NULL, to_regclass($4) IS NOT NULL FROM pg_namespace n WHERE n.nspname::text = $1";
        let table = format!("{}.marker", ident(&self.0.tag));
        let ddl = format!("{}.ddl", ident(&self.0.tag));
        let row = session
            .query_opt(sql, &[&self.0.tag, &MARKER_COMMENT, &table, &ddl])
            .await
            .with_context(doing)?;
        let Some(row) = row else { return Ok(Found::Nothing) };
        if row.get::<_, Option<bool>>(0) != Some(true) {
            return Ok(Found::Another);
        }
        let ddl = row.get(2);
        if !row.get::<_, bool>(1) {
            return Ok(Found::Ours { marker: false, ddl });
        }
        let sql = format!("SELECT count(*) FROM {table} WHERE side IN ('old', 'new')");
        let rows: i64 = session.query_one(&sql, &[]).await.with_context(doing)?.get(0);
        Ok(Found::Ours { marker: rows == 2, ddl })
    }

    /// What happens to DDL. None: the operation was begun by a release that did not carry it.
    fn policy(&self) -> Option<Policy> {
        match self.0.ddl() {
            DdlPolicy::Unspecified => None,
            DdlPolicy::Carry => Some(Policy::Carry),
            DdlPolicy::Warn => Some(Policy::Warn),
            DdlPolicy::Refuse => Some(Policy::Refuse),
        }
    }

    /// Whether the publication has yet to get the list of tables that DDL replication needs.
    async fn lacks_list(&self, session: &Session) -> Result<bool> {
        let sql = "SELECT FROM pg_publication WHERE pubname::text = $1 AND puballtables";
        Ok(!self.0.inherited
            && installed(session, &self.0.tag).await? == Installed::Current
            && session.execute(sql, &[&self.0.tag]).await.with_context(|| "reading the publication")? > 0)
    }

    async fn missing(&self) -> Result<Vec<&String>> {
        let mut missing = Vec::new();
        for database in &self.0.databases {
            let session = self.connect(database).await?;
            match self.found(&session, database).await? {
                Found::Ours { .. } if self.lacks_list(&session).await? => missing.push(database),
                Found::Ours { marker: true, ddl } if ddl || self.policy().is_none() => {}
                Found::Nothing | Found::Ours { .. } => missing.push(database),
                Found::Another => {
                    return Err(StepError::new(
                        Code::DuplicateObject,
                        format!(
                            "database \"{database}\" of node {} has a schema {} that is not pgleap's; drop it, or cancel and \
                         start anew, which takes another name",
                            self.node()?.name,
                            self.0.tag
                        ),
                    ));
                }
            }
        }
        Ok(missing)
    }

    fn check_none(&self, missing: &[&String]) -> Result<()> {
        match missing.first() {
            None => Ok(()),
            Some(database) if self.0.inherited => Err(StepError::new(
                Code::MarkerMissingInCopy,
                format!(
                    "database \"{database}\" of node {} has no table {}.marker with both rows, which should have come with \
                 the data; cancel, then start again",
                    self.node()?.name,
                    self.0.tag
                ),
            )),
            Some(_) => Err(StepError::new(
                Code::MarkerDropped,
                format!("the marker is missing in {missing:?}: retry"),
            )),
        }
    }
}

#[async_trait]
impl Step for CreateMarkerStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        self.check_server(false).await?;
        let missing = self.missing().await?;
        if self.0.inherited {
            self.check_none(&missing)?;
            let (state_dir, node) = (&cx.config.state_dir, self.node()?);
            if !definitions::is_kept(state_dir, &cx.operation, State::NewAtConversion, node) {
                return Ok(Probe::Ready);
            }
        }
        Ok(if missing.is_empty() { Probe::Done(Output::default()) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (state_dir, node) = (&cx.config.state_dir, self.node()?);
        if self.0.inherited {
            if let Some(home) = globals::home(self.0.databases.iter().map(String::as_str))
                && Mode::of(&self.connect(home).await?, &self.0.tag).await? == Mode::Agents
            {
                globals::record_copied_state(state_dir, &cx.operation, node).await?;
            }
            definitions::keep(cx, node, State::NewAtConversion).await;
            return Ok(());
        }
        if self.policy().is_some() {
            globals::record_first_state(state_dir, &cx.operation, node).await?;
        }
        let total = self.0.databases.len() as u64;
        for (done, database) in self.0.databases.iter().enumerate() {
            cx.report.progress(done as u64, total, "databases", database);
            let session = self.connect(database).await?;
            let mut statements = statements::create_marker(&self.0.tag).join("; ");
            let found = self.found(&session, database).await?;
            if let Some(policy) = self.policy()
                && !matches!(found, Found::Ours { ddl: true, .. })
            {
                let logins: Vec<&str> = self.0.logins.iter().map(String::as_str).collect();
                let subscriptions = [self.0.tag.as_str(), self.0.reverse_tag.as_str()];
                let create = ddl::create(&self.0.tag, subscriptions, &logins, policy, !self.0.manual_resync);
                statements = format!("{statements};\n{create}");
            }
            // The probe has refused a schema that belongs to somebody else.
            if found != Found::Another {
                let made = session.batch_execute(&format!("BEGIN; {statements}\n; COMMIT")).await;
                made.with_context(|| format!("creating {}.marker in database \"{database}\"", self.0.tag))?;
            }
            // This is safe only before the slots exist.
            if self.lacks_list(&session).await? {
                // Older transactions have not added their new tables to the list.
                identities::wait_for_older_changes(&session, database, OLDER_DDL, &cx.report).await?;
                let listed = session.batch_execute(&ddl::list_all_tables(&self.0.tag)).await;
                listed.with_context(|| format!("listing the published tables of database \"{database}\""))?;
            }
        }
        cx.report.progress(total, total, "databases", "");
        Ok(())
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        self.check_none(&self.missing().await?)?;
        Ok(Output::default())
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        if self.0.inherited {
            definitions::remove(&cx.config.state_dir, &cx.operation, State::NewAtConversion, node)?;
        }
        globals::forget_node(&cx.config.state_dir, &cx.operation, node)?;
        if crate::step::is_gone(cx, node).await? {
            return Ok(());
        }
        self.check_server(true).await?;
        for database in sql::existing(node, &self.0.databases).await? {
            let session = self.connect(&database).await?;
            let doing = || format!("dropping schema {} in database \"{database}\"", self.0.tag);
            session.batch_execute(&ddl::drop_event_triggers(&self.0.tag)).await.with_context(doing)?;
            match self.found(&session, &database).await? {
                Found::Nothing | Found::Another => continue,
                Found::Ours { ddl: false, .. } => {}
                Found::Ours { ddl: true, .. } => {
                    if installed(&session, &self.0.tag).await? == Installed::Current {
                        session.batch_execute(&ddl::clean_up(&self.0.tag)).await.with_context(doing)?;
                    }
                    session.batch_execute(&ddl::give_timeouts_back(&self.0.tag)).await.with_context(doing)?;
                }
            }
            let sql = "SELECT c.relname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
                       WHERE n.nspname::text = $1 AND c.relkind NOT IN ('i', 'c') AND c.relname::text <> ALL ($2)";
            let strange =
                session.query(sql, &[&self.0.tag, &ddl::TABLES.as_slice()]).await.with_context(doing)?;
            if let Some(row) = strange.first() {
                return Err(StepError::new(
                    Code::CleanupForeignDirectory,
                    format!(
                        "schema {} in database \"{database}\" contains {}, which pgleap did not make: move it elsewhere, then retry",
                        self.0.tag,
                        row.get::<_, &str>(0)
                    ),
                ));
            }
            let drop = format!("SET client_min_messages = error; DROP SCHEMA {} CASCADE", ident(&self.0.tag));
            session.batch_execute(&drop).await.with_context(doing)?;
            cx.report.log("pgleap", format!("marker dropped in database \"{database}\""));
        }
        Ok(())
    }
}
