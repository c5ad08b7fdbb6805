//! Reads the publisher's changes a little ahead of the apply worker, and looks their rows up over several connections. The
//! worker then finds its pages in the shared buffers. A failure costs only speed.

mod lookup;

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{try_join_all, try_join3};
use pgleap_common::unsplit;
use pgleap_postgres::pgoutput::{self, Message, Relation};
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::Lsn;
use pgleap_proto::step::DatabaseSlot;
use pgleap_proto::traffic::ChangesRequest;
use pgleap_system::error::{Result, StepError, WithContext};
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::Replication;
use lookup::{Connection, Lookup};

/// The most rows in one statement.
const BATCH_ROWS: usize = 32;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After this time, a table's indexes are read again.
const LOOKUP_TTL: Duration = Duration::from_secs(30);

/// The number of connections, and how many rows they may be ahead without evicting their own pages.
const LIMITS: &str = "SELECT least(16, (current_setting('max_connections')::int - count(*)) / 4)::int, \
    (SELECT least(4096, greatest(256, setting::int / 8)) FROM pg_settings WHERE name = 'shared_buffers') \
    FROM pg_stat_activity WHERE backend_type = 'client backend'";

/// The position of the slowest stream. Also terminates the lookups for which any statement waits.
const POLL: &str = concat!(
    "SELECT (array_agg(remote_lsn ORDER BY remote_lsn))[1]::text AS origin, \
     (SELECT count(pg_terminate_backend(blocker)) \
       FROM (SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_get_activity(NULL) \
         WHERE wait_event = 'relation') AS b(blocker) WHERE blocker = ANY ($2)) \
     FROM pg_subscription s JOIN pg_replication_origin_status ON external_id = 'pg_' || s.oid WHERE ",
    unsplit!("subslotname"),
    " = $1"
);

/// Changes of one table.
struct Batch {
    lookup: Arc<Lookup>,
    changes: Vec<Value>,
    /// Of the last one.
    commit: Lsn,
}

/// The rows that are ahead of the worker.
#[derive(Default)]
struct Window {
    /// Not queued yet.
    batches: Vec<Batch>,
    /// The number of rows in `batches`.
    collected: usize,
    /// The commit of each row.
    ahead: VecDeque<Lsn>,
}

impl Window {
    fn add(&mut self, change: Value, lookup: Arc<Lookup>, commit: Lsn) {
        self.ahead.push_back(commit);
        self.collected += 1;
        let has_room =
            |batch: &&mut Batch| Arc::ptr_eq(&batch.lookup, &lookup) && batch.changes.len() < BATCH_ROWS;
        match self.batches.iter_mut().rfind(has_room) {
            Some(batch) => {
                batch.changes.push(change);
                batch.commit = commit;
            }
            None => self.batches.push(Batch { lookup, changes: vec![change], commit }),
        }
    }
}

struct Prefetch<'a> {
    replication: &'a Replication,
    slot: &'a DatabaseSlot,
    origin: watch::Sender<Lsn>,
    pids: Vec<AtomicI32>,
    batches: tokio::sync::Mutex<mpsc::Receiver<Batch>>,
    /// The tables whose failure has been logged.
    failed: Mutex<HashSet<String>>,
}

/// Runs until it is dropped, or a server or the publisher's agent is lost.
pub async fn run(replication: &Replication, slot: &DatabaseSlot) -> Result<()> {
    let control = sql::connect_any(replication.node()?).await?;
    let limits = control.query_one(LIMITS, &[]).await.with_context(|| "could not read the settings")?;
    let [connections, distance] = [0, 1].map(|column| limits.get::<_, i32>(column).max(0) as usize);
    if connections < 2 {
        return Err(StepError::unspecified("max_connections is too low on the subscriber"));
    }
    let (sender, batches) = mpsc::channel(connections);
    let pids = (0..connections).map(|_| AtomicI32::new(0)).collect();
    let prefetch = Prefetch {
        replication,
        slot,
        origin: watch::Sender::default(),
        pids,
        batches: batches.into(),
        failed: Mutex::default(),
    };
    let lookups = try_join_all(prefetch.pids.iter().map(|pid| prefetch.look_up(pid)));
    // The fence of a switchover ends the changes, and clients wait for those that are queued.
    let read = async {
        let ended = prefetch.read(distance, &sender).await;
        sleep(super::ROUND).await;
        ended
    };
    try_join3(prefetch.poll(&control), read, lookups).await.map(drop)
}

impl Prefetch<'_> {
    async fn poll(&self, session: &Session) -> Result<()> {
        loop {
            let pids = Vec::from_iter(self.pids.iter().map(|pid| pid.load(Ordering::Relaxed)));
            let row = session
                .fetch_one(POLL, &[&self.slot.slot, &pids])
                .await
                .with_context(|| "could not read the replication origin")?;
            self.origin.send_replace(sql::lsn(&row, "origin")?);
            sleep(POLL_INTERVAL).await;
        }
    }

    fn is_applied(&self, commit: Lsn) -> bool {
        *self.origin.borrow() > commit
    }

    async fn until_applied(&self, commit: Lsn) -> Result<Lsn> {
        self.origin
            .subscribe()
            .wait_for(|origin| *origin > commit)
            .await
            .map(|origin| *origin)
            .with_context(|| "could not follow the apply worker")
    }

    async fn read(&self, distance: usize, sender: &mpsc::Sender<Batch>) -> Result<()> {
        let (replication, DatabaseSlot { database, slot, .. }) = (self.replication, self.slot.clone());
        let mut tables = Tables {
            connection: Connection::open(replication.node()?, &database).await?,
            known: HashMap::new(),
        };
        let (node, publication) =
            (replication.params.publisher_node.clone(), replication.params.subscription.clone());
        let charset = tables.connection.session.charset();
        let request = ChangesRequest {
            node,
            database,
            slot,
            publication,
            // As for the apply worker, so that no conversion fails here alone.
            encoding: tables.connection.session.client_encoding().to_owned(),
            from_lsn: self.until_applied(Lsn::INVALID).await?.0,
        };
        let mut received =
            replication.reply(replication.connect().await?.changes(request).await)?.into_inner();
        let mut window = Window::default();
        let mut commit = Lsn::INVALID;
        loop {
            // Each statement is planned, so small messages that have arrived together share their lookups.
            let next = if let Some(next) = received.message().now_or_never() {
                next
            } else {
                self.queue(&mut window, distance, sender).await?;
                received.message().await
            };
            let Ok(Some(next)) = next else {
                self.queue(&mut window, usize::MAX, sender).await?;
                return replication.reply(next).map(drop);
            };
            for message in &next.messages {
                match pgoutput::parse(message, &charset).with_context(|| "could not parse a change")? {
                    Message::Begin(lsn) => commit = lsn,
                    Message::Relation(relation) => {
                        drop(tables.known.insert(relation.oid, (relation, None, Instant::now())))
                    }
                    Message::Change { relation, is_insert, old, new } if !self.is_applied(commit) => {
                        let Some(lookup) = tables.lookup(relation).await? else { continue };
                        let key = old.as_deref().or(new.as_deref()).filter(|_| !is_insert);
                        window.add(lookup.change(key, new.as_deref(), &charset), lookup, commit);
                        if window.collected >= distance / 2 {
                            self.queue(&mut window, distance, sender).await?;
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    /// Passes the collected changes to the connections, and waits until the worker is within `distance` rows.
    async fn queue(&self, window: &mut Window, distance: usize, sender: &mpsc::Sender<Batch>) -> Result<()> {
        let Window { batches, collected, ahead } = window;
        *collected = 0;
        for batch in batches.drain(..) {
            sender.reserve().await.with_context(|| "could not queue a lookup")?.send(batch);
        }
        // The worker's progress within a transaction is unknown, so all rows of its present one are looked up.
        let last = ahead.back().copied();
        let passed = ahead.drain(..ahead.len().saturating_sub(distance));
        if let Some(commit) = passed.filter(|commit| Some(*commit) < last).max() {
            self.until_applied(commit).await?;
        }
        Ok(())
    }

    async fn look_up(&self, pid: &AtomicI32) -> Result<()> {
        loop {
            pid.store(0, Ordering::Relaxed);
            let mut connection = Connection::open(self.replication.node()?, &self.slot.database).await?;
            pid.store(connection.pid, Ordering::Relaxed);
            while !connection.session.is_closed() {
                let Some(Batch { lookup, changes, commit }) = self.batches.lock().await.recv().await else {
                    return Ok(());
                };
                // Errors are normal around DDL. Their messages may quote rows.
                if !self.is_applied(commit)
                    && let Err(error) = connection.run(&lookup, changes).await
                    && self.failed.lock().unwrap_or_else(PoisonError::into_inner).insert(lookup.table.clone())
                {
                    tracing::info!(
                        table = lookup.table,
                        sqlstate = error.code().map(|code| code.code()),
                        "could not prefetch some rows"
                    );
                }
            }
        }
    }
}

/// The lookups by the publisher's OIDs, each with the time until which it is used.
struct Tables {
    connection: Connection,
    known: HashMap<u32, (Relation, Option<Arc<Lookup>>, Instant)>,
}

impl Tables {
    async fn lookup(&mut self, oid: u32) -> Result<Option<Arc<Lookup>>> {
        let Some((relation, lookup, until)) = self.known.get_mut(&oid) else { return Ok(None) };
        if *until <= Instant::now() {
            *lookup = match Lookup::of(&self.connection.session, relation).await {
                Err(error) if self.connection.session.is_closed() => return Err(error),
                // DDL may have locked the table, or not have created it yet.
                found => found.ok().flatten().map(Arc::new),
            };
            *until = Instant::now() + if lookup.is_some() { LOOKUP_TTL } else { super::ROUND };
        }
        Ok(lookup.clone())
    }
}
