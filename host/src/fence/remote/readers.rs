//! Lets clients into a fenced cluster whose standbys serve reads, because a revoked `CONNECT` reaches those too.
//!
//! A trigger on each table and an event trigger refuse statements while the role `pgleap_fence` exists. A database admits
//! clients only once it has all of them, so a table that cannot be locked never weakens or delays a fence.

use std::time::Duration;

use pgleap_postgres::shared;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::wait::Wait;
use tokio_postgres::error::SqlState;

use super::record::{self, Change, DATABASES};
use super::{TERMINATE_TIMEOUT, evict};
use crate::fence::node_lock::hold_triggers;
use crate::fence::pause_window;

/// Clients queue behind a request for a lock.
const LOCK_TIMEOUT: &str = "50ms";
/// Autovacuum yields only after `deadlock_timeout`.
const LAST_LOCK_TIMEOUT: &str = "2s";
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

const UNPROTECTED: &str = include_str!("unprotected.sql");
const REMOVALS: &str = "SELECT format('DROP TRIGGER %I ON %s', tgname, tgrelid::regclass) \
    FROM pg_trigger WHERE tgfoid = to_regproc('pgleap_fence.refuse_write')";

/// Whether the node's fence admits clients.
pub fn are_served(node: &Node) -> bool {
    node.remote.as_ref().is_some_and(|remote| remote.serves_reads)
}

/// The entry of the record that admits clients to these databases.
pub(super) fn key(databases: &[u32]) -> String {
    format!("'readers', ARRAY{databases:?}::oid[]")
}

async fn databases(session: &Session) -> Result<Vec<(u32, String)>> {
    let sql =
        format!("SELECT oid, datname::text FROM ({DATABASES}) AS d WHERE NOT pg_is_in_recovery() ORDER BY 1");
    let rows = session.fetch(&sql, &[]).await.with_context(|| "could not list databases")?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
}

async fn is_installed(session: &Session) -> Result<bool> {
    let sql = "SELECT FROM pg_namespace WHERE nspname = 'pgleap_fence' AND pg_get_userbyid(nspowner) = session_user";
    Ok(!session.fetch(sql, &[]).await.with_context(|| "could not look for the fence's triggers")?.is_empty())
}

async fn statements(session: &Session, query: &str) -> Result<Vec<String>> {
    let rows = session.fetch(query, &[]).await.with_context(|| "could not list the fence's triggers")?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// Runs each statement of the query in a transaction of its own, and returns the first error at the end.
async fn run_each(session: &Session, query: &str, lock_timeout: &str) -> Result<()> {
    let mut result = Ok(());
    for statement in statements(session, query).await? {
        match session.batch_execute(&format!("SET LOCAL lock_timeout = '{lock_timeout}'; {statement}")).await
        {
            Err(error) if error.code() == Some(&SqlState::DUPLICATE_OBJECT) => {}
            done => result = result.and(done.with_context(|| format!("could not run {statement}"))),
        }
    }
    result
}

/// Adds the missing triggers to a database that has the functions.
pub(super) async fn complete(session: &Session) -> Result<()> {
    run_each(session, UNPROTECTED, LOCK_TIMEOUT).await
}

/// A session with each database that has all triggers.
pub(super) async fn protected(node: &Node, session: &Session) -> Result<Vec<(u32, Session)>> {
    let mut protected = Vec::new();
    for (oid, name) in databases(session).await? {
        let session = sql::connect(node, &name).await?;
        if is_installed(&session).await? && complete(&session).await.is_ok() {
            protected.push((oid, session));
        }
    }
    Ok(protected)
}

async fn install(node: &Node, database: &str) -> Result<()> {
    let session = shared::session(node, database).await?;
    let is_installed = is_installed(&session).await?;
    if is_installed && statements(&session, UNPROTECTED).await?.is_empty() {
        return Ok(());
    }
    let session = sql::connect(node, database).await?;
    if !is_installed {
        let created = session.batch_execute(include_str!("triggers.sql")).await;
        created.with_context(|| "could not create schema \"pgleap_fence\"")?;
    }
    complete(&session).await
}

/// Completes the triggers of a primary, and admits clients to these databases if it is fenced. `wanted` lists them, while
/// [`remove`] cannot run. Does nothing unless the node is remote and its standbys serve reads.
pub async fn maintain(node: &Node, wanted: impl FnOnce() -> Result<Vec<String>>) -> Result<()> {
    if !are_served(node) || pause_window::is_active(node) {
        return Ok(());
    }
    let _held = hold_triggers(node).await;
    let wanted = wanted()?;
    let Some(first) = wanted.first() else { return Ok(()) };
    let session = shared::session(node, first).await?;
    let (mut protected, mut result) = (Vec::new(), Ok(()));
    for (oid, name) in databases(&session).await? {
        if wanted.contains(&name) {
            let installed = install(node, &name).await.map(|()| protected.push(oid));
            let context = format!("could not prepare database \"{name}\" for reads behind a fence");
            result = result.and(installed.map_err(|error| error.context(context)));
        }
    }
    if let Some(admitted) = record::readers(&session).await? {
        protected.retain(|oid| !admitted.contains(oid));
        if !protected.is_empty() && !pause_window::is_active(node) {
            let key = key(&[admitted, protected].concat());
            record::change(&sql::connect_any(node).await?, Change::Amend(&key), |_| Ok(())).await?;
        }
    }
    result
}

/// Undoes [`maintain`]. A fenced cluster refuses logins afterwards.
pub async fn remove(node: &Node) -> Result<()> {
    if !are_served(node) {
        return Ok(());
    }
    let _held = hold_triggers(node).await;
    let session = sql::connect_any(node).await?;
    if !sql::in_recovery(&session).await? && record::readers(&session).await?.is_some() {
        record::change(&session, Change::Amend(&key(&[])), |_| Ok(())).await?;
        evict::readers(&session, TERMINATE_TIMEOUT).await?;
    }
    for (_, name) in databases(&session).await? {
        let (session, wait) = (sql::connect(node, &name).await?, Wait::of(REMOVAL_TIMEOUT));
        if is_installed(&session).await? {
            while run_each(&session, REMOVALS, LOCK_TIMEOUT).await.is_err() && wait.again().await {}
            run_each(&session, REMOVALS, LAST_LOCK_TIMEOUT).await?;
            let drop = "DROP EVENT TRIGGER IF EXISTS pgleap_fence; DROP FUNCTION pgleap_fence.refuse, \
                pgleap_fence.refuse_write, pgleap_fence.refuse_ddl; DROP SCHEMA pgleap_fence";
            let dropped = session.batch_execute(drop).await;
            dropped
                .with_context(|| format!("could not drop schema \"pgleap_fence\" in database \"{name}\""))?;
        }
    }
    Ok(())
}
