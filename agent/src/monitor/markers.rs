//! Reads the marker rows of a node. Each database has its own session and timeout. This module is read-only.

use std::collections::HashMap;
use std::time::Duration;

use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_proto::traffic::Cluster;
use pgleap_system::clock::now_us;
use pgleap_system::error::{Result, WithContext};

use super::in_flight::InFlight;
use super::primaries::{Primaries, STALE_US};
use crate::switchover::left_ddl::IS_INCOMPLETE;

/// How long a sample waits for the databases. A later result goes into a later sample.
const RESULT_WAIT: Duration = Duration::from_millis(250);
/// The server cancels a blocked read, so the session remains usable.
const SET_TIMEOUT: &str = "SET statement_timeout = '5s'";
/// Timeout of one read, including the time to connect. The session is closed after it.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// One successful read of a database.
struct Reading {
    at_us: i64,
    /// The time of each cluster's row, on that cluster's clock.
    rows: Vec<(Side, i64)>,
    /// What lacks rows, however recent the marker is.
    incomplete: Option<Incomplete>,
}

enum Incomplete {
    /// Describes the table, index or gap.
    Resync(String),
    Maintenance,
}

#[derive(Default)]
struct Database {
    session: Option<Session>,
    newest: Option<Reading>,
    /// Why the latest read failed.
    error: Option<String>,
}

/// What is known of the markers of one node.
#[derive(Default)]
pub struct Markers {
    databases: HashMap<String, Database>,
    reads: InFlight<String, (Option<Session>, Result<Reading>)>,
}

impl Markers {
    /// Reads all databases concurrently.
    pub async fn refresh(&mut self, node: &Node, cluster: &Cluster) {
        self.collect(Duration::ZERO).await;
        for database in &cluster.databases {
            let (node, name, tag) = (node.clone(), database.database.clone(), cluster.tag.clone());
            let mut session = self.databases.get_mut(&name).and_then(|known| known.session.take());
            self.reads.start(name.clone(), async move {
                let result = tokio::time::timeout(READ_TIMEOUT, read(&mut session, &node, &name, &tag)).await;
                match result.with_context(|| failure(&node, &name)) {
                    // An open session with template1 would make CREATE DATABASE fail.
                    Ok(reading) => (session.filter(|_| name != "template1"), reading),
                    Err(error) => (None, Err(error)),
                }
            });
        }
        self.collect(RESULT_WAIT).await;
    }

    async fn collect(&mut self, wait: Duration) {
        for (name, (session, reading)) in self.reads.finished(wait).await {
            let known = self.databases.entry(name).or_default();
            known.session = session;
            known.error = reading.as_ref().err().map(ToString::to_string);
            known.newest = reading.ok().or(known.newest.take());
        }
    }

    /// The newest marker row whose clock is known, on this agent's clock. An old reading still counts: the
    /// database has at least what it had then.
    pub fn mark_us(&self, database: &str, primaries: &Primaries) -> Option<i64> {
        let reading = self.databases.get(database)?.newest.as_ref()?;
        reading.rows.iter().filter_map(|(side, at_us)| primaries.local_us(*side, *at_us)).max()
    }

    /// Why the database is not known to be as current as its marker.
    pub fn problem(&self, node: &Node, database: &str) -> Option<String> {
        match self.databases.get(database) {
            Some(Database { error: Some(error), .. }) => Some(error.clone()),
            Some(Database { newest: Some(reading), .. }) if now_us() - reading.at_us <= STALE_US => {
                let (what, state) = match reading.incomplete.as_ref()? {
                    Incomplete::Resync(what) => (what.as_str(), "being resynchronized"),
                    Incomplete::Maintenance => ("maintenance", "running"),
                };
                Some(format!("{what} in database \"{database}\" is {state} on node {}", node.name))
            }
            _ => Some(format!("{}: the database has not responded", failure(node, database))),
        }
    }

    /// Whether the [problem](Markers::problem) of the database is a resynchronization.
    pub fn awaits_resync(&self, database: &str) -> bool {
        let Some(Database { newest: Some(reading), error: None, .. }) = self.databases.get(database) else {
            return false;
        };
        now_us() - reading.at_us <= STALE_US && matches!(reading.incomplete, Some(Incomplete::Resync(_)))
    }
}

fn failure(node: &Node, database: &str) -> String {
    format!("could not read the marker of database \"{database}\" on node {}", node.name)
}

async fn read(kept: &mut Option<Session>, node: &Node, database: &str, tag: &str) -> Result<Reading> {
    let context = || failure(node, database);
    let session = match kept.take().filter(|session| !session.is_closed()) {
        Some(session) => session,
        None => {
            let session = sql::connect(node, database).await?;
            session.batch_execute(SET_TIMEOUT).await.with_context(context)?;
            session
        }
    };
    let session = kept.insert(session);
    let schema = sql::ident(tag);
    let statement = format!(
        "SELECT side, (extract(epoch FROM at) * 1000000)::bigint, to_regclass($1) IS NOT NULL FROM {schema}.marker \
         WHERE isfinite(at)"
    );
    let rows = session.fetch(&statement, &[&format!("{schema}.state")]).await.with_context(context)?;
    let mut incomplete = None;
    if rows.first().is_some_and(|row| row.get(2)) {
        let statement = format!(
            "SELECT tag = 'MAINTENANCE', coalesce('table ' || (settings ->> 'table'), \
               CASE tag WHEN 'GAP' THEN 'a gap' ELSE concat('index ', facts ->> 'object') END) FROM {schema}.ddl \
             WHERE outcome <> 'done' AND {IS_INCOMPLETE} LIMIT 1"
        );
        let found = session.fetch(&statement, &[]).await.with_context(context)?;
        incomplete = found
            .first()
            .map(|row| if row.get(0) { Incomplete::Maintenance } else { Incomplete::Resync(row.get(1)) });
    }
    let times = rows.iter().filter_map(|row| {
        let side = [Side::Old, Side::New].into_iter().find(|side| side.name() == row.get::<_, &str>(0))?;
        Some((side, row.get::<_, i64>(1)))
    });
    Ok(Reading { at_us: now_us(), rows: times.collect(), incomplete })
}
