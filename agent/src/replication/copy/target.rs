//! One database that receives rows: its sessions, and the calls of `target.sql`.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pgleap_common::statements::{self, ddl};
use pgleap_postgres::run_as::restore;
use pgleap_postgres::sql::{self, Session, ident};
use pgleap_postgres::subscriptions;
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::wait::Wait;
use tokio::sync::OnceCell;
use tokio_postgres::Row;
use tokio_postgres::types::{FromSqlOwned, ToSql};

use super::meter::Amount;

pub(crate) const TABLES: &str = include_str!("target_tables.sql");
pub(crate) const FUNCTIONS: [&str; 2] = [restore::DOMAIN_CHECKS, include_str!("target.sql")];
/// Those for a remote node.
pub(crate) const REMOTE_FUNCTIONS: &str = include_str!("tablesync.sql");

const WORKER_STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// A crash loses only whole transactions, with their records. Replica mode keeps users' event triggers from firing.
const SETTINGS: &str = "SET synchronous_commit = off; SET session_replication_role = replica; \
    SET pgleap.local = 'internal'; \
    SET search_path = pg_catalog, pg_temp; SET array_nulls = on; SET default_tablespace = ''; SET row_security = off";

type Arguments<'a> = &'a [&'a (dyn ToSql + Sync)];

pub struct Target<'a> {
    pub node: &'a Node,
    pub database: &'a str,
    pub tag: &'a str,
    idle: Mutex<Vec<Session>>,
    /// Ends if the server crashes, even if it is back before any other session notices.
    sentinel: OnceCell<Session>,
}

pub(super) fn failure(error: tokio_postgres::Error) -> StepError {
    let is_lost = error.is_closed()
        || std::error::Error::source(&error).is_some_and(|cause| cause.is::<std::io::Error>());
    let error = StepError::from_error(&error);
    // The server may have lost its last transactions, so the wave has to read its state again.
    if is_lost || error.sqlstate.starts_with("57P") { error.with_code(Code::ServerDown) } else { error }
}

impl<'a> Target<'a> {
    pub fn new(node: &'a Node, database: &'a str, tag: &'a str) -> Target<'a> {
        Target { node, database, tag, idle: Mutex::default(), sentinel: OnceCell::new() }
    }

    pub(super) async fn session(&self) -> Result<Session> {
        if let Some(session) = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop() {
            return Ok(session);
        }
        let sentinel = self.sentinel.get_or_try_init(|| sql::connect(self.node, self.database)).await?;
        let session = sql::connect(self.node, self.database).await;
        sentinel.batch_execute("").await.map_err(failure)?;
        let session = session?;
        session.batch_execute(&format!("{}; {SETTINGS}", sql::PRINTED_ALIKE)).await.map_err(failure)?;
        Ok(session)
    }

    /// Only for a session without a transaction.
    pub(super) fn release(&self, session: Session) {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(session);
    }

    /// The script that creates the functions of the copy.
    pub(crate) fn functions(&self) -> String {
        if self.node.is_remote() {
            return self.fill(REMOTE_FUNCTIONS);
        }
        FUNCTIONS.map(|script| self.fill(script)).concat()
    }

    pub fn fill(&self, template: &'static str) -> String {
        template.replace("{copy}", &ident(&ddl::copy_schema(self.tag))).replace("{schema}", &ident(self.tag))
    }

    pub async fn query(&self, template: &'static str, arguments: Arguments<'_>) -> Result<Vec<Row>> {
        let session = self.session().await?;
        let rows = session.query(&self.fill(template), arguments).await.map_err(failure)?;
        self.release(session);
        Ok(rows)
    }

    pub async fn value<T: FromSqlOwned + Default>(&self, template: &'static str) -> Result<T> {
        self.query(template, &[])
            .await?
            .first()
            .map_or(Ok(T::default()), |row| row.try_get(0).map_err(failure))
    }

    pub async fn execute(&self, sql: &str) -> Result<()> {
        let session = self.session().await?;
        session.batch_execute(sql).await.map_err(failure)?;
        self.release(session);
        Ok(())
    }

    /// Marks the tables that have rows as waiting. `sizes` comes with the dump.
    pub async fn start(&self, sizes: &str) -> Result<()> {
        self.execute(&(self.fill(TABLES) + &self.functions())).await?;
        self.query("SELECT {copy}.start($1::text::jsonb)", &[&sizes]).await.map(drop)
    }

    pub async fn left(&self) -> Result<Amount> {
        let rows =
            self.query("SELECT count(*), coalesce(sum(bytes), 0)::bigint FROM {copy}.waiting", &[]).await?;
        Ok(rows
            .iter()
            .map(|row| Amount {
                tables: row.get::<_, i64>(0).unsigned_abs(),
                bytes: row.get::<_, i64>(1).unsigned_abs(),
            })
            .sum())
    }

    pub async fn is_seeding(&self) -> Result<bool> {
        self.value("SELECT {schema}.is_seeding()").await
    }

    /// Enables the subscription, unless a wave is in progress. Returns whether it did.
    pub async fn resume(&self) -> Result<bool> {
        if self.is_seeding().await?
            && self
                .value(
                    "SELECT true FROM {copy}.state \
            WHERE snapshots IS NOT NULL OR EXISTS (TABLE {copy}.tables)",
                )
                .await?
        {
            return Ok(false);
        }
        self.execute(&statements::set_subscription(self.tag, true)).await.map(|()| true)
    }

    /// Disables the subscription, and waits until its worker has exited.
    pub async fn pause(&self) -> Result<()> {
        self.execute(&statements::set_subscription(self.tag, false)).await?;
        let (session, wait) = (self.session().await?, Wait::of(WORKER_STOP_TIMEOUT));
        while let Some(pid) = subscriptions::find(&session, self.tag).await?.and_then(|found| found.worker) {
            session.batch_execute(&format!("SELECT pg_terminate_backend({pid})")).await.map_err(failure)?;
            if !wait.again().await {
                return Err(StepError::new(Code::CopyInterrupted, "the apply worker does not exit"));
            }
        }
        self.release(session);
        Ok(())
    }
}
