//! Changes the tables of a remote node's subscription. `ddl/remote/subscribe.sql` decides which.

use std::time::Duration;

use pgleap_common::statements::schema_of;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::error::{Code, Result, StepError, WithContext, required};
use pgleap_system::wait::Wait;
use serde_json::json;
use tokio_postgres::error::SqlState;

use super::remote::{self, Upstream};
use crate::sql::{self, Session, ident};

/// How long locks and DDL may delay [`Refresh::run`].
const TIMEOUT: Duration = Duration::from_secs(60);

/// Long enough to cancel autovacuum. The wait delays only DDL.
const LIST_TIMEOUT: &str = "SELECT set_config('lock_timeout', (2 * setting::int)::text, false) \
    FROM pg_settings WHERE name = 'deadlock_timeout'";

/// In a deadlock, the refresh gives way to the apply worker.
const REFRESH_TIMEOUTS: &str = "SET lock_timeout = '500ms'; SET statement_timeout = '20s'";

/// Which tables a refresh adds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Add {
    /// All, as they are. Only for a disabled subscription that has skipped no change.
    All,
    /// Those whose tasks wait for a copy.
    ToCopy,
}

/// A refresh of one subscription against its own server. It is atomic, and does not interrupt the apply worker.
#[derive(Debug, Clone, Copy)]
pub struct Refresh<'a> {
    /// The subscriber.
    pub node: &'a Node,
    /// The publisher's address and port. The subscriber's own record could name any server whose password this host has.
    pub publisher: (&'a str, u32),
    /// The subscription's.
    pub name: &'a str,
    /// See [`Add`].
    pub add: Add,
}

impl Refresh<'_> {
    /// Returns when the subscription of the session's database has the wanted tables.
    pub async fn run(&self, session: &Session) -> Result<()> {
        let wait = Wait::of(TIMEOUT);
        while let Some(obstacle) = self.attempt(session).await? {
            if !wait.again().await {
                return Err(obstacle);
            }
        }
        Ok(())
    }

    /// Tries once, if that is needed. Returns the lock or the concurrent change that was in the way.
    pub async fn attempt(&self, session: &Session) -> Result<Option<StepError>> {
        let sql = format!(
            "SELECT current_database()::text WHERE {}.needs_refresh($1)",
            ident(schema_of(self.name))
        );
        let row = session.query_opt(&sql, &[&(self.add == Add::All)]).await;
        let Some(row) = row.with_context(|| "could not read the subscribed tables")? else { return Ok(None) };
        let (database, own): (&str, _) = (row.get(0), self.node.remote_login());
        let own = required(&own, "remote")?;
        let Err(error) = Box::pin(self.change(own, database)).await else { return Ok(None) };
        let context = format!(
            "could not change the tables of subscription \"{}\" in database \"{database}\" on node {}",
            self.name, self.node.name
        );
        // A table that is dropped while its name is read has a number instead, which is a syntax error.
        let concurrent = ["55P03", "40001", "40P01", "42P01", "3F000", "42601", "42704", "42710", "23505"];
        if concurrent.contains(&error.sqlstate.as_str()) {
            return Ok(Some(error.with_sqlstate(&SqlState::LOCK_NOT_AVAILABLE).context(context)));
        }
        if error.has_sqlstate(&SqlState::OUT_OF_MEMORY) {
            return Err(error
                .context(context)
                .with_hint("This locks every table. Raise max_locks_per_transaction."));
        }
        let session = sql::connect(self.node, database).await?;
        remote::check_reaches(&session, own, database, self.name).await.with_context(|| context.clone())?;
        // Concurrent DDL has no code of its own if it happens to the server's second connection.
        let is_passing = error.is_transient() || error.has_sqlstate(&SqlState::INTERNAL_ERROR);
        if is_passing { Ok(Some(error.context(context))) } else { Err(error.context(context)) }
    }

    /// Where the subscription connects, and the comment that says so.
    pub(super) async fn upstream(&self, session: &Session) -> Result<(Conninfo, String)> {
        let found =
            Upstream::read(session, self.name).await?.map(|(found, comment)| (found.publisher, comment));
        found.filter(|(login, _)| (login.host.as_str(), login.port) == self.publisher).ok_or_else(|| {
            StepError::new(Code::SubscriptionChanged, "its comment does not name the publisher")
        })
    }

    /// In a session of its own, which holds the passwords.
    async fn change(&self, own: &Conninfo, database: &str) -> Result<()> {
        let (session, name, is_idle) =
            (sql::connect(self.node, database).await?, self.name, self.add == Add::All);
        let failure = |error: tokio_postgres::Error| StepError::from_error(&error);
        let (publisher, comment) = self.upstream(&session).await?;
        session.batch_execute(LIST_TIMEOUT).await.map_err(failure)?;
        let changes = format!("SELECT {}.list_changes($1)", ident(schema_of(name)));
        for row in session.query(&changes, &[&is_idle]).await.map_err(failure)? {
            session.batch_execute(row.get(0)).await.map_err(failure)?;
        }
        let request = json!({
            "name": name,
            "is_idle": is_idle,
            "comment": comment,
            "own": remote::with_password(own, database, "pgleap")?,
            "publisher": remote::with_password(&publisher, database, name)?,
        });
        // Without both triggers, the statement would take the publisher's list, or leave the subscription redirected.
        let arm = "SELECT set_config('pgleap.refresh', $1, false) IS NULL FROM pg_event_trigger \
            WHERE evtfoid = to_regproc(quote_ident($2) || '.around_refresh') AND evtenabled = 'A' \
              AND current_setting('event_triggers', true) IS DISTINCT FROM 'off'";
        if session.execute(arm, &[&request.to_string(), &schema_of(name)]).await.map_err(failure)? != 2 {
            return Err(StepError::new(
                Code::SubscriptionChanged,
                "its event triggers are missing or disabled",
            ));
        }
        session.batch_execute(REFRESH_TIMEOUTS).await.map_err(failure)?;
        let refresh =
            format!("ALTER SUBSCRIPTION {} REFRESH PUBLICATION WITH (copy_data = {})", ident(name), !is_idle);
        session.batch_execute(&refresh).await.map_err(failure)
    }
}
