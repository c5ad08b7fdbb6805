//! Creates the marker table and the objects for DDL replication in every database. The marker table has one
//! row for each cluster, and only the cluster that accepts writes updates its row. The step creates the table
//! on the old primary before the slots exist. So the new cluster receives it physically and subscribes to it
//! like any other table; there the step only checks it. The step also saves the schema of the new primary at
//! its first start, for `pgleap diff`, and on both clusters the baseline for replicating roles and settings.

use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::ddl::{self, Access, Policy};
use pgleap_common::statements::{self, MARKER_COMMENT};
use pgleap_postgres::ddl::has_functions;
use pgleap_postgres::sql::{self, Session, ident};
use pgleap_postgres::{identities, truncates};
use pgleap_proto::agent::definitions_request::State;
use pgleap_proto::node::Node;
use pgleap_proto::step::{CreateMarker, DdlPolicy, Output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::publish::listing;
use crate::replication::definitions;
use crate::replication::globals;
use crate::step::{Probe, Step};

/// Longest wait for transactions that were running DDL when the event triggers were created.
const OLDER_DDL_TIMEOUT: Duration = Duration::from_secs(600);

/// See [`CreateMarker`].
pub struct CreateMarkerStep(pub CreateMarker);

/// The schema with pgleap's name in a database.
#[derive(Debug, PartialEq, Eq)]
enum SchemaState {
    Missing,
    /// pgleap's schema, and whether it is complete.
    Ours {
        marker: bool,
        ddl: bool,
    },
    Foreign,
}

impl CreateMarkerStep {
    fn node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.node, "node")
    }

    async fn connect(&self, database: &str) -> Result<Session> {
        let session = sql::connect(self.node()?, database).await?;
        // Waits for no standby, because one that hangs must not delay this step. Later steps check the rows
        // where it matters.
        let settings =
            "SET lock_timeout = '10s'; SET statement_timeout = '60s'; SET synchronous_commit = local";
        session.batch_execute(settings).await.with_context(|| "could not set timeouts")?;
        Ok(session)
    }

    async fn check_server(&self, undo: bool) -> Result<()> {
        let node = self.node()?;
        if sql::in_recovery(&sql::connect_any(node).await?).await? {
            return Err(crate::step::not_primary(node, "create or drop the marker table", undo));
        }
        Ok(())
    }

    async fn schema_state(&self, session: &Session, database: &str) -> Result<SchemaState> {
        let context = || format!("could not look up schema \"{}\" in database \"{database}\"", self.0.tag);
        let sql = "SELECT pg_get_userbyid(n.nspowner) = current_user AND obj_description(n.oid, 'pg_namespace') = $2, \
                   to_regclass($3) IS NOT NULL, to_regclass($4) IS NOT NULL FROM pg_namespace n \
                   WHERE n.nspname::text = $1";
        let table = format!("{}.marker", ident(&self.0.tag));
        let ddl = format!("{}.ddl", ident(&self.0.tag));
        let row = session
            .query_opt(sql, &[&self.0.tag, &MARKER_COMMENT, &table, &ddl])
            .await
            .with_context(context)?;
        let Some(row) = row else { return Ok(SchemaState::Missing) };
        if row.get::<_, Option<bool>>(0) != Some(true) {
            return Ok(SchemaState::Foreign);
        }
        let ddl = row.get(2);
        if !row.get::<_, bool>(1) {
            return Ok(SchemaState::Ours { marker: false, ddl });
        }
        let sql = format!("SELECT count(*) FROM {table} WHERE side IN ('old', 'new')");
        let rows: i64 = session.query_one(&sql, &[]).await.with_context(context)?.get(0);
        Ok(SchemaState::Ours { marker: rows == 2, ddl })
    }

    /// The DDL policy. `None` if the operation does not replicate DDL.
    fn policy(&self) -> Option<Policy> {
        match self.0.ddl() {
            DdlPolicy::Unspecified => None,
            DdlPolicy::Carry => Some(Policy::Carry),
            DdlPolicy::Warn => Some(Policy::Warn),
            DdlPolicy::Refuse => Some(Policy::Refuse),
        }
    }

    /// The policy of the functions to install. pglogical's publication refuses DDL itself.
    fn installed_policy(&self) -> Option<Policy> {
        self.policy().filter(|_| !self.0.node.as_ref().is_some_and(|node| node.pglogical))
    }

    /// Whether the publication has yet to get the list of tables that DDL replication needs.
    async fn lacks_list(&self, session: &Session) -> Result<bool> {
        if session.is_remote() {
            return Ok(!self.0.inherited && listing::is_incomplete(session, &self.0.tag).await?);
        }
        let sql = "SELECT FROM pg_publication p WHERE pubname::text = $1 AND (puballtables OR NOT EXISTS ( \
            SELECT FROM pg_publication_rel \
            WHERE prpubid = p.oid AND prrelid = to_regclass(quote_ident($1) || '.marker')))";
        Ok(!self.0.inherited
            && has_functions(session, &self.0.tag).await?
            && session
                .execute(sql, &[&self.0.tag])
                .await
                .with_context(|| "could not read the publication")?
                > 0)
    }

    /// Undoes the step in one database.
    pub(crate) async fn remove_from(&self, cx: &Context, database: &str) -> Result<()> {
        let session = self.connect(database).await?;
        let context = || format!("could not drop schema \"{}\" in database \"{database}\"", self.0.tag);
        session.batch_execute(&ddl::drop_event_triggers(&self.0.tag)).await.with_context(context)?;
        match self.schema_state(&session, database).await? {
            SchemaState::Missing | SchemaState::Foreign => return Ok(()),
            SchemaState::Ours { ddl: false, .. } => {}
            SchemaState::Ours { ddl: true, .. } => {
                if has_functions(&session, &self.0.tag).await? {
                    truncates::unwatch(&session, &self.0.tag).await?;
                    session.batch_execute(&ddl::clean_up(&self.0.tag)).await.with_context(context)?;
                }
                session.batch_execute(&ddl::restore_timeouts(&self.0.tag)).await.with_context(context)?;
            }
        }
        let sql = "SELECT c.relname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
                       WHERE n.nspname::text = $1 AND c.relkind NOT IN ('i', 'c') AND c.relname::text <> ALL ($2)";
        let foreign =
            session.query(sql, &[&self.0.tag, &ddl::TABLES.as_slice()]).await.with_context(context)?;
        if let Some(row) = foreign.first() {
            return Err(StepError::new(
                Code::CleanupForeignDirectory,
                format!("cannot drop schema \"{}\" in database \"{database}\"", self.0.tag),
            )
            .with_detail(format!("It contains \"{}\", which pgleap did not create.", row.get::<_, &str>(0)))
            .with_hint("Move that object to another schema, then retry."));
        }
        let drop = format!(
            "SET client_min_messages = error; DROP SCHEMA {} CASCADE; {}",
            ident(&self.0.tag),
            statements::event_triggers::restore(&self.0.tag)
        );
        session.batch_execute(&drop).await.with_context(context)?;
        cx.report.log("pgleap", format!("dropped the marker table in database \"{database}\""));
        Ok(())
    }

    async fn missing(&self) -> Result<Vec<&String>> {
        let mut missing = Vec::new();
        for database in &self.0.databases {
            let session = self.connect(database).await?;
            match self.schema_state(&session, database).await? {
                SchemaState::Ours { .. }
                    if self.lacks_list(&session).await?
                        || !self.0.inherited
                            && truncates::missing(&session, &self.0.tag).await?.is_some() =>
                {
                    missing.push(database)
                }
                SchemaState::Ours { marker: true, ddl } if ddl || self.installed_policy().is_none() => {}
                SchemaState::Missing | SchemaState::Ours { .. } => missing.push(database),
                SchemaState::Foreign => {
                    return Err(StepError::new(
                        Code::DuplicateObject,
                        format!(
                            "schema \"{}\" already exists in database \"{database}\" on node {}",
                            self.0.tag,
                            self.node()?.name
                        ),
                    )
                    .with_detail("The schema was not created by pgleap.")
                    .with_hint(
                        "Drop the schema, or cancel the operation and start a new one, which uses \
                             a different name.",
                    ));
                }
            }
        }
        Ok(missing)
    }

    fn check_none_missing(&self, missing: &[&String]) -> Result<()> {
        match missing.first() {
            None => Ok(()),
            Some(database) if self.0.inherited => Err(StepError::new(
                Code::MarkerMissingInCopy,
                format!(
                    "table \"{}.marker\" is missing or incomplete in database \"{database}\" on node \
                     {}",
                    self.0.tag,
                    self.node()?.name
                ),
            )
            .with_detail("The table and its two rows should have been copied with the data.")
            .with_hint("Cancel the operation and start a new one.")),
            Some(_) => Err(StepError::new(Code::MarkerDropped, "the marker table is missing")
                .with_detail(format!("Affected databases: {missing:?}."))
                .with_hint("Retry the operation.")),
        }
    }
}

#[async_trait]
impl Step for CreateMarkerStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        self.check_server(false).await?;
        let missing = self.missing().await?;
        if self.0.inherited {
            self.check_none_missing(&missing)?;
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
                && globals::are_replicated(&self.connect(home).await?, &self.0.tag).await?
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
            if self.0.is_cloned {
                statements = format!("{statements}; {}", statements::record_positions(&self.0.tag));
            }
            let schema_state = self.schema_state(&session, database).await?;
            if schema_state == SchemaState::Missing {
                // A user who knows the name could create the schema at this moment.
                statements = format!(
                    "{}; CREATE SCHEMA {}; {statements}",
                    statements::event_triggers::mute(),
                    ident(&self.0.tag)
                );
            }
            if let Some(policy) = self.installed_policy()
                && !matches!(schema_state, SchemaState::Ours { ddl: true, .. })
            {
                let logins: Vec<&str> = self.0.logins.iter().map(String::as_str).collect();
                let subscriptions = [self.0.tag.as_str(), self.0.reverse_tag.as_str()];
                let old = match self.0.old_major.max(self.0.remote_major) {
                    0 => session.version(),
                    major => PgVersion(major),
                };
                let create = ddl::create_with(
                    Access::new(node.is_remote(), self.0.remote_major != 0),
                    old,
                    &self.0.tag,
                    subscriptions,
                    &logins,
                    policy,
                    !self.0.manual_resync,
                );
                statements = format!("{statements};\n{create}");
                if session.version().has(Feature::Jit) && !old.has(Feature::Jit) {
                    statements += &ddl::disable_jit(&self.0.tag);
                }
            }
            // The probe has refused a schema that does not belong to pgleap.
            if schema_state != SchemaState::Foreign {
                let created = session.batch_execute(&format!("BEGIN; {statements}\n; COMMIT")).await;
                created.with_context(|| {
                    format!("could not create table \"{}.marker\" in database \"{database}\"", self.0.tag)
                })?;
            }
            // This is safe only before the slots exist.
            if self.lacks_list(&session).await? {
                // Older transactions have not added their new tables to the list.
                identities::wait_for_older_changes(&session, database, OLDER_DDL_TIMEOUT, &cx.report).await?;
                if session.is_remote() {
                    listing::fill(&session, &self.0.tag).await?;
                    continue;
                }
                let listed = session.batch_execute(&ddl::list_all_tables(&self.0.tag)).await;
                listed.with_context(|| {
                    format!("could not list the published tables of database \"{database}\"")
                })?;
            }
            if schema_state != SchemaState::Foreign {
                truncates::watch(&session, &self.0.tag).await?;
            }
        }
        cx.report.progress(total, total, "databases", "");
        Ok(())
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        self.check_none_missing(&self.missing().await?)?;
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
        pgleap_postgres::labels::remove(&sql::connect_any(node).await?, "").await?;
        for database in sql::with_copies(node, &self.0.databases, &self.0.tag).await? {
            self.remove_from(cx, &database).await?;
        }
        Ok(())
    }
}
