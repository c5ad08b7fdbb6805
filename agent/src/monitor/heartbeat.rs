//! The heartbeat: every second, the primary that accepts writes updates its own marker row in every database.
//!
//! It never writes while the primary is fenced. It writes only under the lock of
//! [`fence::may_write`], and every task that fences the primary takes the same lock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use pgleap_common::statements;
use pgleap_host::fence;
use pgleap_postgres::shared;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::in_flight::InFlight;

/// The longest time for which one heartbeat may delay a fence.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a heartbeat waits for new sessions. A slower one is used by a later heartbeat.
const CONNECT_WAIT: Duration = Duration::from_millis(500);
/// Timeout for opening a session.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The sessions for the heartbeat of one primary.
#[derive(Default)]
pub struct HeartbeatWriter {
    sessions: HashMap<String, Arc<Session>>,
    connecting: InFlight<String, Result<Session>>,
}

impl HeartbeatWriter {
    /// Writes one heartbeat in every database concurrently, if the primary accepts writes. The inner error is that of one database.
    pub(super) async fn beat_if_writing(
        &mut self,
        node: &Node,
        tag: &str,
        side: Side,
        databases: &[String],
    ) -> Result<Option<Result<()>>> {
        // Connects before it takes the lock, because connecting takes longer than a fence should wait.
        self.open(node, databases, CONNECT_WAIT).await;
        let any = databases.iter().find_map(|database| self.sessions.get(database));
        let any = any.ok_or_else(|| {
            StepError::new(
                Code::ServerDown,
                format!("could not connect to any database of node {}", node.name),
            )
        })?;
        if sql::in_recovery(any).await? {
            return Ok(None);
        }
        let Some(_may) = fence::may_write(node, any).await? else {
            return Ok(None);
        };
        Ok(Some(self.write(node, tag, side, databases).await.into_iter().collect()))
    }

    /// Writes this cluster's marker row in every database concurrently, whatever state the primary is in.
    pub async fn write_heartbeat(
        &mut self,
        node: &Node,
        tag: &str,
        side: Side,
        databases: &[String],
    ) -> Vec<Result<()>> {
        self.open(node, databases, CONNECT_TIMEOUT).await;
        self.write(node, tag, side, databases).await
    }

    /// Opens the missing sessions. The write reports the sessions that could not be opened.
    async fn open(&mut self, node: &Node, databases: &[String], wait: Duration) {
        self.sessions.retain(|database, session| !session.is_closed() && databases.contains(database));
        for database in databases.iter().filter(|database| !self.sessions.contains_key(*database)) {
            let (node, database) = (node.clone(), database.clone());
            self.connecting.start(database.clone(), async move {
                let session = tokio::time::timeout(CONNECT_TIMEOUT, prepared(&node, &database)).await;
                session.with_context(|| format!("could not connect to database \"{database}\""))?
            });
        }
        for (database, session) in self.connecting.finished(wait).await {
            match session {
                Ok(session) => shared::lend(
                    node,
                    &database.clone(),
                    self.sessions.entry(database).or_insert(Arc::new(session)),
                ),
                Err(error) => tracing::debug!(reason = %error, "could not open a heartbeat session"),
            }
        }
    }

    async fn write(&mut self, node: &Node, tag: &str, side: Side, databases: &[String]) -> Vec<Result<()>> {
        let (sessions, update) = (&self.sessions, statements::beat(tag, side.name()));
        let unflushed = format!("{update} FROM set_config('synchronous_commit', 'off', true)");
        let beat = async |database: &String, update: &str| {
            let context =
                || format!("could not write the marker of database \"{database}\" on node {}", node.name);
            let Some(session) = sessions.get(database) else {
                return Err(StepError::unspecified(format!("{}: no connection", context())));
            };
            tokio::time::timeout(2 * STATEMENT_TIMEOUT, session.fetch(update, &[]))
                .await
                .with_context(context)?
                .with_context(context)
                .map(drop)
        };
        // Every flush wakes all WAL senders, so the last commit flushes for all databases.
        let Some((last, others)) = databases.split_last() else { return Vec::new() };
        let mut done = join_all(others.iter().map(|database| beat(database, &unflushed))).await;
        done.push(beat(last, &update).await);
        for (database, result) in databases.iter().zip(&done) {
            if result.is_err() {
                // The session may still be waiting for a response that never arrives.
                self.sessions.remove(database);
            }
        }
        // An open session with template1 would make CREATE DATABASE fail.
        self.sessions.remove("template1");
        done
    }
}

async fn prepared(node: &Node, database: &str) -> Result<Session> {
    let session = sql::connect(node, database).await?;
    let limit = STATEMENT_TIMEOUT.as_millis();
    session
        .batch_execute(&format!(
            "SET synchronous_commit = local; SET statement_timeout = {limit}; SET lock_timeout = {limit}"
        ))
        .await
        .with_context(|| {
            format!("could not prepare the heartbeat in database \"{database}\" on node {}", node.name)
        })?;
    Ok(session)
}
