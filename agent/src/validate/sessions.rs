//! Sessions that print every value alike on every major, kept for a few seconds between requests.
//!
//! A chunk takes tens of milliseconds, and opening a connection takes a good part of that. So a running
//! validation uses its sessions again. If a caller abandons a session in the middle of a statement, the
//! statement is cancelled on the server.

use std::ops::Deref;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use pgleap_proto::node::Node;
use tokio::time::Instant;
use tokio_postgres::NoTls;

use crate::error::{Result, WithContext};
use crate::pg::sql::{self, Session};

/// How long to keep an unused session. This is short, because an idle session delays DROP DATABASE and a
/// smart shutdown.
const KEEP: Duration = Duration::from_secs(10);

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
    place: DatabaseAddress,
    session: Session,
    since: Instant,
}

/// The database that a session belongs to.
#[derive(Clone, PartialEq, Eq)]
struct DatabaseAddress {
    socket_dir: String,
    port: u32,
    superuser: String,
    database: String,
}

/// A session lent for one request. Give it [`back`](Lease::back) when the request is done. Otherwise its
/// statement is cancelled, and the session is closed.
pub struct Lease {
    place: DatabaseAddress,
    session: Option<Session>,
}

/// Lends a session with that database.
///
/// # Errors
/// As [`sql::connect`], or when the server refuses a setting.
pub async fn lease(node: &Node, database: &str) -> Result<Lease> {
    let place = DatabaseAddress {
        socket_dir: node.socket_dir.clone(),
        port: node.port,
        superuser: node.superuser.clone(),
        database: database.to_owned(),
    };
    if let Some(session) = take(&place) {
        return Ok(Lease { place, session: Some(session) });
    }
    let session = sql::connect(node, database).await?;
    let later = (node.major >= 14).then_some(CHECK_CLIENT);
    let settings =
        [sql::PRINTED_ALIKE, SETTINGS, sql::NO_VIEWS].into_iter().chain(later).collect::<Vec<_>>().join("; ");
    session.batch_execute(&settings).await.with_context(|| {
        format!("could not prepare a session for row hashes in database \"{database}\" on node {}", node.name)
    })?;
    Ok(Lease { place, session: Some(session) })
}

/// Lends a session for questions about the whole server. Somebody may have dropped `postgres`.
///
/// # Errors
/// As [`lease`].
pub async fn lease_any(node: &Node) -> Result<Lease> {
    match lease(node, "postgres").await {
        Ok(lease) => Ok(lease),
        Err(error) => lease(node, TEMPLATE).await.map_err(|_| error),
    }
}

fn take(place: &DatabaseAddress) -> Option<Session> {
    let mut idle = IDLE.lock().unwrap_or_else(PoisonError::into_inner);
    idle.retain(|i| i.since.elapsed() < KEEP && !i.session.is_closed());
    // The newest, so that those of a busy moment grow old.
    let at = idle.iter().rposition(|i| i.place == *place)?;
    Some(idle.remove(at).session)
}

impl Lease {
    /// Gives the session back, so that it can serve the next request.
    pub fn back(mut self) {
        let Some(session) = self.session.take().filter(|_| self.place.database != TEMPLATE) else { return };
        IDLE.lock().unwrap_or_else(PoisonError::into_inner).push(Idle {
            place: self.place.clone(),
            session,
            since: Instant::now(),
        });
        // The last task closes the sessions that nobody has used again.
        tokio::spawn(async {
            tokio::time::sleep(KEEP + Duration::from_millis(100)).await;
            IDLE.lock().unwrap_or_else(PoisonError::into_inner).retain(|i| i.since.elapsed() < KEEP);
        });
    }
}

impl Deref for Lease {
    type Target = Session;

    fn deref(&self) -> &Session {
        match &self.session {
            Some(session) => session,
            // `session` is only taken by `back` and `drop`, which consume the lease.
            None => unreachable!("a lease holds its session until it is given back"),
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
            // Ignores errors, since nobody is left to report them to. At the latest, the statement ends when
            // the session is closed below.
            let _ = session.cancel_token().cancel_query(NoTls).await;
        });
    }
}
