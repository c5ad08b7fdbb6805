//! Reads an idle slot of a busy subscriber continuously. The SQL functions start at the slot's `restart_lsn` in every
//! call, whereas a WAL sender reads each byte once. The reader ends at a transaction that may be a local write.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pgleap_common::pg_version::Feature;
use pgleap_common::statements::SPARE_SLOTS;
use pgleap_host::task::lock;
use pgleap_postgres::Server;
use pgleap_postgres::slots::READER;
use pgleap_postgres::sql::ident;
use pgleap_postgres::wire::{Event, Wire};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::StrayRows;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::bypass::{self, Bypass};
use super::screen::Screen;
use super::sessions::Database;
use super::{local_writes, retriable, slots};
use crate::replication::view::View;

/// A reader starts when a statement would have to read more WAL than this.
const START_BYTES: u64 = 4 << 20;
/// It continues while the WAL grows by more than this between two rounds.
const CONTINUE_BYTES: u64 = 256 << 10;
/// How long a WAL sender may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// A reader that needs longer than this for a round is [bypassed](bypass), if possible.
const SLOW_ROUND: Duration = Duration::from_secs(2);
/// Decoding so little in that time is not what makes a reader slow.
const FEW_CHANGES_BYTES: usize = 1 << 20;
/// How long one switchover attempt waits for a slot. The reading continues afterwards.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(25);
/// A WAL sender that has not noticed the end of its connection by then is terminated.
const EXIT_TIMEOUT: Duration = Duration::from_millis(200);
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

const SERVER: &str = concat!(
    "SELECT ARRAY(SELECT DISTINCT subid FROM pg_stat_subscription WHERE subname ~ '^pgleap_' ORDER BY 1), \
     EXISTS (SELECT FROM ",
    local_writes::other_origins!(),
    "), current_setting('max_wal_senders')::int - (SELECT count(*) FROM pg_stat_replication)"
);

type Shared = Arc<tokio::sync::Mutex<IdleSlot>>;

/// By server and slot.
static SLOTS: Mutex<BTreeMap<(String, String), Shared>> = Mutex::new(BTreeMap::new());

/// What the agent keeps for a slot between two rounds.
#[derive(Default)]
pub(super) struct IdleSlot {
    reader: Option<Reader>,
    pub blocked: Option<Blocked>,
    pub bypass: Option<Bypass>,
}

/// The local writes before which a slot stands.
pub(super) struct Blocked {
    pub confirmed: Lsn,
    /// The count ends here at the latest.
    pub end: Lsn,
    pub rows: Vec<StrayRows>,
    pub next_count: Instant,
}

/// The result of [`IdleSlot::follow`]. Unless the position was reached, the slot is free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Followed {
    Reached,
    /// The transaction that ends here may be a local write.
    Suspect(Lsn),
    /// A reader is not worthwhile, or not possible.
    NoReader,
}

#[derive(PartialEq, Eq)]
struct Origins {
    subscriptions: Vec<u32>,
    /// The server leaves out all changes that have an origin.
    are_filtered: bool,
}

/// How far a reader has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Progress {
    sent: Lsn,
    /// The size of all changes that it has received.
    bytes: usize,
}

impl Progress {
    /// Whether the reader has mostly passed the WAL of other databases. A bypass would only read that more often.
    fn has_skimmed_since(self, earlier: Progress) -> bool {
        self.sent > earlier.sent && self.bytes - earlier.bytes < FEW_CHANGES_BYTES
    }
}

struct Reader {
    origins: Origins,
    /// It confirms nothing after this position.
    limit: watch::Sender<Lsn>,
    progress: watch::Receiver<Progress>,
    /// Returns the end of the suspect transaction.
    task: AbortOnDropHandle<Result<Lsn>>,
}

/// Whoever reads or moves the slot holds this lock, or has [released](release) the slot. To use the slot, take the
/// lock while the node is locked.
pub(super) fn of(view: &View, database: &Database) -> Shared {
    lock(&SLOTS).entry((view.node().id().0, view.own_slot(&database.facts).to_owned())).or_default().clone()
}

/// Frees the slot for as long as the caller holds the lock on the node.
pub(super) async fn release(view: &View, database: &Database) -> Result<()> {
    let slot = timeout(ATTEMPT_TIMEOUT, of(view, database).lock_owned()).await;
    slot.map_err(|_| unfinished(view))?.stop(view, database).await.map(drop)
}

pub(super) fn unfinished(view: &View) -> StepError {
    let message = format!("node {} is still checking its WAL for local writes", view.node().name);
    retriable(StepError::new(Code::TargetLagging, message))
}

/// Ends the readers of a node whose slots are no longer advanced.
pub(crate) fn end_readers(node: &Node) {
    for (_, slot) in lock(&SLOTS).iter().filter(|((server, _), _)| *server == node.id().0) {
        if let Ok(IdleSlot { reader: Some(reader), .. }) = slot.try_lock().as_deref() {
            reader.task.abort();
        }
    }
}

impl IdleSlot {
    /// Has a reader move the slot to a position that was read while the node was a fenced subscriber. Waits while it
    /// makes progress. Safe to cancel.
    pub async fn follow(
        &mut self,
        view: &View,
        database: &Database,
        position: Lsn,
        may_bypass: bool,
    ) -> Result<Followed> {
        let slot = slots::find(view, database).await?;
        self.blocked.take_if(|blocked| blocked.confirmed != slot.confirmed);
        self.bypass.take_if(|bypass| !may_bypass || slot.restart >= bypass.until);
        let is_busy = position.since(slot.restart) > START_BYTES
            || self.reader.as_ref().is_some_and(|it| position.since(*it.limit.borrow()) > CONTINUE_BYTES);
        if !is_busy || view.node().pglogical || self.blocked.is_some() || self.bypass.is_some() {
            return self.stop(view, database).await;
        }
        // After the position was read, so that this finds every origin that has written before it.
        let server = database.session.fetch_one(SERVER, &[]).await;
        let server = server.with_context(|| "could not read the replication origins")?;
        let are_filtered = database.session.version().has(Feature::OriginFilter) && !server.get::<_, bool>(1);
        let origins = Origins { subscriptions: server.get(0), are_filtered };
        if self.reader.as_ref().is_some_and(|it| it.origins != origins || it.task.is_finished())
            && let suspect @ Followed::Suspect(_) = self.stop(view, database).await?
        {
            return Ok(suspect);
        }
        if self.reader.is_none() && server.get::<_, i64>(2) > SPARE_SLOTS {
            let started = Reader::start(view, database, origins).await;
            self.reader = started.inspect_err(|error| log_failure(database, error)).ok();
        }
        let Some(reader) = &self.reader else { return Ok(Followed::NoReader) };
        reader.limit.send_replace(position);
        let mut wait = Wait::of(STALL_TIMEOUT);
        let may_bypass =
            may_bypass && bypass::is_worthwhile(database.session.version(), position.since(slot.restart));
        let mut progress = *reader.progress.borrow();
        let mut slow_at = may_bypass.then(|| (Instant::now() + SLOW_ROUND, progress));
        while !reader.task.is_finished() && self.bypass.is_none() {
            let confirmed = slots::find(view, database).await?.confirmed;
            if confirmed >= position {
                return Ok(Followed::Reached);
            }
            let previous = std::mem::replace(&mut progress, *reader.progress.borrow());
            if let Some((_, earlier)) = slow_at.take_if(|(at, _)| Instant::now() >= *at) {
                if progress.has_skimmed_since(earlier) {
                    slow_at = Some((Instant::now() + SLOW_ROUND, progress));
                } else {
                    self.bypass = Bypass::begin(view, database, position).await;
                }
            }
            if progress != previous {
                wait.restart();
            } else if wait.is_over() {
                let message = format!("replication slot \"{}\" is stuck at {confirmed}", slot.name);
                return Err(StepError::new(Code::TargetLagging, message)
                    .with_detail("It retains WAL, and later local writes are not detected.")
                    .with_hint(format!(
                        "Check what the process \"{READER}\" in pg_stat_activity waits for."
                    )));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.stop(view, database).await
    }

    async fn stop(&mut self, view: &View, database: &Database) -> Result<Followed> {
        let Some(reader) = &self.reader else { return Ok(Followed::NoReader) };
        reader.task.abort();
        let sql = "SELECT CASE WHEN $3 THEN pg_terminate_backend(pid) END FROM pg_replication_slots \
            JOIN pg_stat_activity ON pid = active_pid WHERE slot_name::text = $1 AND application_name = $2";
        let name = view.own_slot(&database.facts);
        let context = || format!("could not release replication slot \"{name}\"");
        let wait = Wait::quick(STALL_TIMEOUT);
        loop {
            let is_late = wait.elapsed() > EXIT_TIMEOUT;
            if database
                .session
                .fetch(sql, &[&name, &READER, &is_late])
                .await
                .with_context(context)?
                .is_empty()
            {
                break;
            }
            if !wait.again().await {
                return Err(StepError::new(Code::SlotInUse, context()));
            }
        }
        let Some(reader) = self.reader.take() else { return Ok(Followed::NoReader) };
        let ended = reader.task.await.ok();
        let suspect = ended.and_then(|ended| ended.inspect_err(|error| log_failure(database, error)).ok());
        Ok(suspect.map_or(Followed::NoReader, Followed::Suspect))
    }
}

/// Statements take over, and report the error if it affects them too.
fn log_failure(database: &Database, error: &StepError) {
    tracing::info!(database = database.facts.database, reason = %error, "the reader of an idle slot has ended");
}

impl Reader {
    /// Returns when the WAL sender has the slot.
    async fn start(view: &View, database: &Database, origins: Origins) -> Result<Reader> {
        let version = database.session.version();
        let options = if origins.are_filtered {
            "proto_version '1', origin 'none'"
        } else if version.has(Feature::Streaming) {
            // A large transaction is then decoded while it is applied, and not spilled to disk.
            "proto_version '2', streaming 'on'"
        } else {
            "proto_version '1'"
        };
        let command = format!(
            "START_REPLICATION SLOT {} LOGICAL 0/0 ({options}, publication_names '{}')",
            ident(view.own_slot(&database.facts)),
            ident(view.publication()).replace('\'', "''")
        );
        // No value fails to convert to SQL_ASCII. A frozen agent must not delay a shutdown indefinitely.
        let mut settings =
            vec![("replication", "database"), ("application_name", READER), ("client_encoding", "SQL_ASCII")];
        settings.extend(version.has(Feature::RoleSenderTimeout).then_some(("wal_sender_timeout", "60s")));
        let mut wire = Wire::start(view.node(), &database.facts.database, &settings, &[&command]).await?;
        timeout(STALL_TIMEOUT, wire.until_streaming())
            .await
            .with_context(|| "could not start to decode")??;
        let confirmed = slots::find(view, database).await?.confirmed;
        let screen = Screen::new(&view.cluster.tag, &origins.subscriptions);
        let limit = watch::Sender::new(confirmed);
        let (report, progress) = watch::channel(Progress::default());
        let task = tokio::spawn(read(Connection(wire), screen, confirmed, limit.subscribe(), report));
        Ok(Reader { origins, limit, progress, task: AbortOnDropHandle::new(task) })
    }
}

/// Ends without an error in the server's log.
struct Connection(Wire);

impl Drop for Connection {
    fn drop(&mut self) {
        self.0.terminate();
    }
}

async fn read(
    mut connection: Connection,
    mut screen: Screen,
    mut confirmed: Lsn,
    mut limit: watch::Receiver<Lsn>,
    progress: watch::Sender<Progress>,
) -> Result<Lsn> {
    let context = || "could not decode";
    let wire = &mut connection.0;
    let Progress { mut sent, mut bytes } = *progress.borrow();
    let mut ticks = interval(STATUS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let before = bytes;
        let mut must_reply = false;
        let events = wire.events(|event| match event {
            Event::Data(message) => {
                bytes += message.len();
                screen.take(message).map_err(std::io::Error::other)
            }
            Event::Keepalive { position, wants_reply } => {
                sent = position;
                must_reply |= wants_reply;
                screen.reach(position);
                Ok(())
            }
        });
        let is_due = tokio::select! {
            received = events => received.map(|()| false).with_context(context)?,
            changed = limit.changed() => changed.map(|()| true).with_context(context)?,
            _ = ticks.tick() => true,
        };
        if let Some(suspect) = screen.suspect {
            return Ok(suspect);
        }
        progress.send_replace(Progress { sent, bytes });
        let limit = *limit.borrow();
        let next = screen.clean.min(limit);
        if next > confirmed && (is_due || next == limit) {
            confirmed = next;
            wire.report(sent, Some(confirmed), is_due).await.with_context(context)?;
        } else if is_due || must_reply {
            wire.report(sent, None, is_due).await.with_context(context)?;
        } else if bytes == before {
            // The server sends a keepalive for each flush.
            sleep(POLL_INTERVAL).await;
        }
    }
}
