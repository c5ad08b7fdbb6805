//! Decides when the tables of a database are split over several streams, and when these are folded. `streams.sql` does both.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::statements::schema_of;
use pgleap_host::fence::{self, pause_window};
use pgleap_host::state::events;
use pgleap_host::task::{Scope, Task, table};
use pgleap_postgres::sql::{self, Session, ident};
use pgleap_postgres::{shared, subscriptions};
use pgleap_proto::step::{DatabaseSlot, Subscribe};
use pgleap_proto::traffic::Streams;
use pgleap_system::error::redact::redacted;
use pgleap_system::error::{Result, StepError, WithContext};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Replication;
use super::workers::Workers;
use crate::replication::continuity::{self, Publisher};
use crate::replication::migrate;

/// The time over which the tables' write volumes are measured.
const WEIGHING_TIME: Duration = Duration::from_secs(3);
/// How long the others continue after one stream has stopped, or has not started.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(15);
/// The launcher starts workers within five seconds. Those that stop at their first change may appear in no sample.
const START_TIMEOUT: Duration = Duration::from_secs(7);
/// The first and the longest time between a fold and the next split. It doubles while splits last less than four times as long.
const SPLIT_DELAY: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(600));
/// Automatic streams are folded after this long without load.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Interval at which the database's own slot follows the slowest stream.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(5);

/// A row costs about as much as five index entries. Heap-only updates and deletes write none.
const WORK: &str = "SELECT c.oid, \
    5 * (inserted + updated + deleted) + (inserted + updated - heap_only) * (SELECT count(*) FROM pg_index \
      WHERE indrelid = c.oid) \
    FROM pg_class c, pg_stat_get_tuples_inserted(c.oid) inserted, pg_stat_get_tuples_updated(c.oid) updated, \
      pg_stat_get_tuples_deleted(c.oid) deleted, pg_stat_get_tuples_hot_updated(c.oid) heap_only \
    WHERE c.oid IN (SELECT srrelid FROM pg_subscription_rel) AND relkind = 'r' \
      AND relnamespace::regnamespace::text !~ '^pgleap_'";

/// The result of one round.
#[derive(Debug, Clone, Default)]
pub(super) struct Load {
    pub workers: Workers,
    pub is_active: bool,
    pub is_loaded: bool,
    pub is_cpu_bound: bool,
}

/// A database whose tables are split.
struct Split {
    since: Instant,
    /// The first worker of each stream. One that has exited may be failing at DDL, however often it restarts.
    first: HashMap<u32, i32>,
    all_ran: Instant,
    loaded: Instant,
    advanced: Instant,
}

impl Split {
    fn new(now: Instant) -> Split {
        Split { since: now, first: HashMap::new(), all_ran: now, loaded: now, advanced: now }
    }

    fn has_ended(&mut self, load: &Load, streams: Streams, now: Instant) -> bool {
        let is_first = |(id, pid): &(&u32, &Option<i32>)| {
            pid.is_some_and(|pid| *self.first.entry(**id).or_insert(pid) == pid)
        };
        let running = load.workers.iter().filter(is_first).count();
        if running == load.workers.len() {
            self.all_ran = now;
        }
        if load.is_loaded || !streams.is_automatic {
            self.loaded = now;
        }
        running == 0 && (!self.first.is_empty() || now - self.since >= START_TIMEOUT)
            || now - self.all_ran >= STOP_GRACE_PERIOD
            || now - self.loaded >= IDLE_TIMEOUT
    }
}

struct Controller {
    replication: Arc<Replication>,
    slot: DatabaseSlot,
    split: Option<Split>,
    /// Whether the guards or the slots of streams may exist.
    needs_cleanup: bool,
    delay: Duration,
    next_split: Instant,
    /// Why the latest split failed.
    obstacle: Option<StepError>,
    loads: watch::Receiver<Load>,
    problem: watch::Sender<Option<String>>,
}

/// Acts on each measurement, if the operation has streams.
pub(super) fn start(
    scope: &Scope,
    replication: Arc<Replication>,
    slot: DatabaseSlot,
    loads: watch::Receiver<Load>,
    problem: watch::Sender<Option<String>>,
) {
    scope.spawn(&table::STREAMS, move |_| Controller {
        replication: replication.clone(),
        slot: slot.clone(),
        split: None,
        needs_cleanup: true,
        delay: Duration::ZERO,
        next_split: Instant::now(),
        obstacle: None,
        loads: loads.clone(),
        problem: problem.clone(),
    });
}

#[async_trait]
impl Task for Controller {
    async fn round(&mut self) -> Result<()> {
        // A measurement from before this round may show the earlier state.
        self.loads.mark_unchanged();
        if self.is_off() || self.loads.changed().await.is_err() {
            return Ok(());
        }
        let load = self.loads.borrow().clone();
        let result = self.control(&load).await;
        self.problem.send_replace(
            result.as_ref().err().or(self.obstacle.as_ref()).map(|error| redacted(&error.message)),
        );
        result
    }

    fn next(&self, period: Duration) -> Option<Duration> {
        (!self.is_off()).then_some(period)
    }
}

impl Controller {
    fn is_off(&self) -> bool {
        self.request().is_ok_and(|request| request.is_some_and(|request| request.streams.is_none()))
    }

    fn record(&self, action: &str) {
        let Replication { state_dir, operation, .. } = &*self.replication;
        events::record(state_dir, operation, format!("{action} in database \"{}\"", self.slot.database));
    }

    fn request(&self) -> Result<Option<Subscribe>> {
        continuity::request(
            &self.replication.state_dir,
            &self.replication.operation,
            self.replication.node()?,
        )
    }

    async fn control(&mut self, load: &Load) -> Result<()> {
        let (replication, slot, now) = (self.replication.clone(), self.slot.clone(), Instant::now());
        let (node, request) = (replication.node()?, self.request()?);
        // A switchover needs the slots until its decision.
        let Some(request) = request.filter(|_| !pause_window::is_active(node)) else { return Ok(()) };
        let (streams, publisher) = (request.streams.unwrap_or_default(), Publisher::of(&request, &slot)?);
        if load.workers.len() > 1 {
            self.needs_cleanup = true;
            let sql = format!(
                "SELECT {0}.gap() IS NOT NULL OR {0}.streams_have_conflicts()",
                ident(schema_of(&request.subscription))
            );
            let split = self.split.get_or_insert_with(|| Split::new(now));
            let session = shared::session(node, &slot.database).await?;
            if !split.has_ended(load, streams, now)
                && !session
                    .query_one(&sql, &[])
                    .await
                    .with_context(|| "could not check the streams")?
                    .get::<_, bool>(0)
            {
                if now - split.advanced >= ADVANCE_INTERVAL {
                    // A failover drops the streams' slots under this lock, before it rewinds the database's.
                    let _held = fence::hold_subscriptions(node).await;
                    split.advanced = now;
                    publisher.follow_streams(streams.count).await?;
                }
                return Ok(());
            }
        }
        if self.needs_cleanup {
            subscriptions::fold(&sql::connect(node, &slot.database).await?, &request.subscription).await?;
            if let Some(split) = self.split.take() {
                self.record("folded the streams");
                let delay = if now - split.since < 4 * self.delay { 2 * self.delay } else { Duration::ZERO };
                self.delay = delay.clamp(SPLIT_DELAY.0, SPLIT_DELAY.1);
                self.next_split = now + self.delay;
            }
            publisher.drop_streams().await?;
            self.needs_cleanup = false;
        } else if !(if streams.is_automatic { load.is_cpu_bound } else { load.is_active }) {
            self.obstacle = None;
        } else if now >= self.next_split && load.workers.values().any(Option::is_some) {
            self.obstacle = self
                .begin(&request, &publisher, streams.count)
                .await
                .err()
                .map(|error| error.context("could not split the tables"));
            self.next_split = now + SPLIT_DELAY.0;
        }
        Ok(())
    }

    async fn begin(&mut self, request: &Subscribe, publisher: &Publisher<'_>, count: u32) -> Result<()> {
        let (node, schema, total) =
            (self.replication.node()?, ident(schema_of(&request.subscription)), count.cast_signed());
        let (session, context) =
            (sql::connect(node, &self.slot.database).await?, || "the subscriber refused");
        if migrate::is_pending(&session, schema_of(&request.subscription)).await? {
            return Ok(());
        }
        if let Some(obstacle) = session
            .query_one(&format!("SELECT {schema}.split_obstacle($1)"), &[&total])
            .await
            .with_context(context)?
            .get::<_, Option<&str>>(0)
        {
            return Err(StepError::unspecified(obstacle));
        }
        let before = work(&session).await?;
        sleep(WEIGHING_TIME).await;
        let weights = Vec::from_iter(
            work(&session)
                .await?
                .into_iter()
                .map(|(table, now)| (table, now.saturating_sub(*before.get(&table).unwrap_or(&0)))),
        );
        if weights.iter().filter(|(_, weight)| *weight > 0).count() < 2 {
            return Err(StepError::unspecified("fewer than two are being written to"));
        }
        let (tables, numbers): (Vec<u32>, Vec<i32>) = balance(weights, total).unzip();
        let _held = fence::hold_subscriptions(node).await;
        if self.request()?.as_ref() != Some(request) {
            return Ok(());
        }
        self.needs_cleanup = true;
        publisher.create_streams(count).await?;
        let _not_preparing = fence::hold(node).await;
        if !pause_window::is_active(node) {
            session
                .execute(&format!("SELECT {schema}.split($1, $2, $3)"), &[&total, &tables, &numbers])
                .await
                .with_context(context)?;
            self.record(&format!("split the tables over {count} streams"));
            // The next sample that shows the streams sets it again. An older one must not undo the split.
            self.needs_cleanup = false;
        }
        Ok(())
    }
}

async fn work(session: &Session) -> Result<HashMap<u32, u64>> {
    let rows = session.fetch(WORK, &[]).await.with_context(|| "could not read the tables' statistics")?;
    Ok(rows.iter().map(|row| (row.get(0), row.get::<_, i64>(1).unsigned_abs())).collect())
}

/// Gives each table, the heaviest first, to the stream with the least work. Quiet tables are spread too.
fn balance(mut weights: Vec<(u32, u64)>, count: i32) -> impl Iterator<Item = (u32, i32)> {
    weights.sort_by_key(|(table, weight)| (Reverse(*weight), *table));
    let mut streams = Vec::from_iter((1..=count).map(|number| (0, number)));
    weights.into_iter().filter_map(move |(table, weight)| {
        let (work, number) = streams.iter_mut().min()?;
        *work += weight.max(1);
        Some((table, *number))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heavy_table_gets_a_stream_of_its_own() {
        let streams = Vec::from_iter(balance(vec![(1, 30), (2, 100), (3, 40), (4, 20), (5, 0)], 3));
        assert_eq!(streams, [(2, 1), (3, 2), (1, 3), (4, 3), (5, 2)]);
    }

    #[test]
    fn streams_end_when_all_have_stopped_or_one_has_for_long() {
        let ends = |is_automatic, rounds: &[(u64, [Option<i32>; 2])]| {
            let mut split = Split::new(Instant::now());
            rounds.iter().position(|(second, pids)| {
                let load = Load { workers: (1..).zip(*pids).collect(), ..Load::default() };
                split.has_ended(
                    &load,
                    Streams { count: 2, is_automatic },
                    split.since + Duration::from_secs(*second),
                )
            })
        };
        let both = [Some(1), Some(2)];
        assert_eq!(
            ends(false, &[(1, [None; 2]), (5, both), (6, [Some(3), Some(2)]), (7, [Some(3), None])]),
            Some(3)
        );
        assert_eq!(ends(false, &[(1, both), (9, [None, Some(2)]), (16, [Some(3), Some(2)])]), Some(2));
        assert_eq!(ends(false, &[(1, [None; 2]), (7, [None; 2])]), Some(1));
        assert_eq!(
            [false, true].map(|is_automatic| ends(is_automatic, &[(1, both), (600, both)])),
            [None, Some(1)]
        );
    }
}
