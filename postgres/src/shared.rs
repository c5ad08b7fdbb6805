//! Lends the heartbeat's sessions for short queries, so that a primary needs only one session in each database.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use pgleap_proto::node::Node;
use pgleap_system::error::Result;

use super::sql::{self, Session};
use crate::{Server, ServerId};

/// By server and database.
static SESSIONS: Mutex<BTreeMap<(ServerId, String), Weak<Session>>> = Mutex::new(BTreeMap::new());

/// Lends a session for as long as its owner keeps it.
pub fn lend(node: &Node, database: &str, session: &Arc<Session>) {
    let mut all = SESSIONS.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|_, session| session.strong_count() > 0);
    all.insert((node.id(), database.to_owned()), Arc::downgrade(session));
}

/// The lent session, or else a new one. Use it only for single statements that take milliseconds.
pub async fn session(node: &Node, database: &str) -> Result<Arc<Session>> {
    let key = (node.id(), database.to_owned());
    let lent = SESSIONS.lock().unwrap_or_else(PoisonError::into_inner).get(&key).and_then(Weak::upgrade);
    match lent.filter(|session| !session.is_closed()) {
        Some(session) => Ok(session),
        None => sql::connect(node, database).await.map(Arc::new),
    }
}
