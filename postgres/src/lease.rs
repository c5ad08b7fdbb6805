//! Sessions that print every value alike on every major, kept for a few seconds between requests.
//!
//! A chunk takes tens of milliseconds, and opening a connection takes a good part of that. So a running
//! validation uses its sessions again. If a caller abandons a session in the middle of a statement, the
//! statement is cancelled on the server.

use std::ops::Deref;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};
use tokio::time::Instant;

use crate::sql::{self, Session};
use crate::{Server, ServerId};

/// How long to keep an unused session. This is short, because an idle session delays DROP DATABASE and a
/// smart shutdown.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Keeps a reader from disturbing others: no parallel workers, and no server-side limits, which suit
/// web requests better than scans.
const SETTINGS: &str = "SET quote_all_identifiers = off; SET max_parallel_workers_per_gather = 0; \
    SET default_transaction_deferrable = off; SET row_security = off; SET search_path = ''";

/// From PostgreSQL 14 on, a scan ends when its agent is gone.
const CHECK_CLIENT: &str = "SET client_connection_check_interval = '10s'";

/// No session in this database is kept, since it would block CREATE DATABASE.
const TEMPLATE: &str = "template1";

static IDLE: Mutex<Vec<Idle>> = Mutex::new(Vec::new());

struct Idle {
    address: DatabaseAddress,
    session: Session,
    since: Instant,
}

/// The database that a session belongs to.
#[derive(Clone, PartialEq, Eq)]
struct DatabaseAddress {
    server: ServerId,
    port: u32,
    superuser: String,
    database: String,
}

/// A session leased for one request. Call [`Lease::release`] when the request is done. Otherwise its
/// statement is cancelled, and the session is closed.
pub struct Lease {
    address: DatabaseAddress,
    session: Option<Session>,
}

/// Leases a session with that database.
pub async fn lease(node: &Node, database: &str) -> Result<Lease> {
    let address = DatabaseAddress {
        server: node.id(),
        port: node.port,
        superuser: node.superuser.clone(),
        database: database.to_owned(),
    };
    if let Some(session) = take(&address) {
        return Ok(Lease { address, session: Some(session) });
    }
    let session = sql::connect(node, database).await?;
    let later = (PgVersion(node.major).has(Feature::ConnectionCheck)).then_some(CHECK_CLIENT);
    let settings =
        [sql::PRINTED_ALIKE, SETTINGS, sql::NO_VIEWS].into_iter().chain(later).collect::<Vec<_>>().join("; ");
    session.batch_execute(&settings).await.with_context(|| {
        format!("could not prepare a session for row hashes in database \"{database}\" on node {}", node.name)
    })?;
    Ok(Lease { address, session: Some(session) })
}

/// Leases a session for server-wide queries. Database `postgres` may have been dropped.
pub async fn lease_any(node: &Node) -> Result<Lease> {
    match lease(node, "postgres").await {
        Ok(lease) => Ok(lease),
        Err(error) => lease(node, TEMPLATE).await.map_err(|_| error),
    }
}

fn take(address: &DatabaseAddress) -> Option<Session> {
    let mut idle = IDLE.lock().unwrap_or_else(PoisonError::into_inner);
    idle.retain(|i| i.since.elapsed() < IDLE_TIMEOUT && !i.session.is_closed());
    // Takes the newest, so that surplus sessions expire.
    let at = idle.iter().rposition(|i| i.address == *address)?;
    Some(idle.remove(at).session)
}

impl Lease {
    /// Returns the session to the pool, so that it can serve the next request.
    pub fn release(mut self) {
        let Some(session) = self.session.take().filter(|_| self.address.database != TEMPLATE) else { return };
        IDLE.lock().unwrap_or_else(PoisonError::into_inner).push(Idle {
            address: self.address.clone(),
            session,
            since: Instant::now(),
        });
        // The last task closes the sessions that were not reused.
        tokio::spawn(async {
            tokio::time::sleep(IDLE_TIMEOUT + Duration::from_millis(100)).await;
            IDLE.lock().unwrap_or_else(PoisonError::into_inner).retain(|i| i.since.elapsed() < IDLE_TIMEOUT);
        });
    }
}

impl Deref for Lease {
    type Target = Session;

    fn deref(&self) -> &Session {
        match &self.session {
            Some(session) => session,
            // `session` is only taken by `release` and `drop`, which consume the lease.
            None => unreachable!("a lease holds its session until it is released"),
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let (Some(session), Ok(runtime)) = (self.session.take(), tokio::runtime::Handle::try_current())
        else {
            return;
        };
        runtime.spawn(async move {
            // Ignores errors, since the caller is gone. At the latest, the statement ends when
            // the session is closed below.
            session.cancel().await;
        });
    }
}
