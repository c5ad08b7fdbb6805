//! Monitors the apply workers on the subscriber's primary: whether they run, since when they have been
//! failing, and what the server logged about a failure.
//!
//! `pg_stat_subscription_stats` (15 and later) counts failures. An origin that advances proves that a worker
//! applies changes, since the publisher sends a heartbeat every second. Only the server's log says why a
//! worker fails. This module is read-only.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::subscriptions::readable;
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{ApplyConflict, ApplyState};
use pgleap_system::error::redact::redacted;
use pgleap_system::error::{Result, WithContext};
use serde_json::Value;

use crate::pg::log_entries::{self, Entry};
use crate::pg::{log_files, server_log};

/// A worker that has run this long without a failure counts as healthy, even if nothing arrives: the
/// publisher's heartbeat may be missing.
const HEALTHY_AFTER_US: i64 = 3_000_000;
/// The same limit after a failure. A worker may apply a change for this long before it fails at that change
/// again.
const RECOVERED_AFTER_US: i64 = 60_000_000;

const SUBSCRIPTIONS: &str = "SELECT s.oid, d.datname::text AS database, s.subenabled AS enabled, \
    coalesce(s.subslotname::text, '') AS slot, o.remote_lsn::text AS remote, \
    EXISTS (SELECT 1 FROM pg_stat_subscription w WHERE w.subid = s.oid AND w.relid IS NULL \
      AND w.pid IS NOT NULL) AS running, \
    ARRAY(SELECT DISTINCT blocker.pid FROM pg_stat_subscription w JOIN pg_stat_activity worker USING (pid), \
        unnest(CASE worker.wait_event_type WHEN 'Lock' THEN pg_blocking_pids(worker.pid) END) AS holder(pid) \
        JOIN pg_stat_activity blocker USING (pid) \
      WHERE worker.datid = s.subdbid AND strpos(w.subname, s.subname) = 1 AND blocker.client_port IS NOT NULL \
        AND blocker.application_name !~ '^pgleap(_|$)' ORDER BY 1) AS blockers \
    FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
    LEFT JOIN pg_replication_origin_status o ON o.external_id = 'pg_' || s.oid \
    WHERE s.subname::text = $1 AND (s.subenabled OR s.subslotname IS NOT NULL) ORDER BY 2";
const HAS_STATS: &str = "SELECT to_regclass('pg_catalog.pg_stat_subscription_stats') IS NOT NULL AS counted";
/// The columns differ between majors, so the row is read as JSON.
const COUNTS: &str = "SELECT subid, to_jsonb(t)::text AS counts FROM pg_stat_subscription_stats t";
/// Conflicts after which the worker continues without the change. Conflicts that stop the worker show as
/// failures. `…_origin_differs` means nothing here, because both clusters have accepted writes in turn.
const SKIPPING_CONFLICTS: [&str; 3] = ["update_missing", "delete_missing", "update_deleted"];
/// Words in messages of workers that could not start to apply. Such messages name no origin.
const STARTUP_FAILURE_WORDS: [&str; 5] = [
    "the publisher",
    "WAL stream",
    "WAL streaming",
    "logical replication worker slots",
    "background worker slots",
];

/// Begins the errors of pgleap's triggers.
const OWN_PREFIX: &str = "pgleap: ";

/// One observation of a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct WorkerObservation {
    running: bool,
    /// The position up to which the worker has applied.
    origin: Lsn,
    /// Failures that the server has counted; 0 on a server that does not count.
    errors: u64,
}

/// Follows a subscription from one observation to the next.
#[derive(Debug, Clone, Default)]
struct Track {
    last: Option<WorkerObservation>,
    /// Since when the worker runs, as far as the observations show.
    running_us: Option<i64>,
    failing_us: Option<i64>,
    failures: u64,
}

impl Track {
    /// Adds an observation. Returns `true` if it shows a new failure.
    fn observe(&mut self, now_us: i64, observation: WorkerObservation) -> bool {
        let before = self.last.replace(observation).unwrap_or(observation);
        self.running_us = observation.running.then(|| self.running_us.unwrap_or(now_us));
        let healthy = if self.failures > 0 { RECOVERED_AFTER_US } else { HEALTHY_AFTER_US };
        let steady = self.running_us.is_some_and(|since| now_us - since >= healthy);
        if observation.origin != before.origin || steady {
            (self.failing_us, self.failures) = (None, 0);
        }
        // The count is lower than before if the statistics were reset.
        let new = observation.errors.saturating_sub(before.errors);
        let missing = !observation.running && self.failing_us.is_none();
        self.failures += new;
        if new > 0 || missing {
            self.failing_us.get_or_insert(now_us);
            if new > 0 {
                self.running_us = observation.running.then_some(now_us);
            }
        }
        new > 0 || missing
    }
}

/// One database's subscription.
#[derive(Debug, Default)]
struct Subscription {
    track: Track,
    /// The latest failure, in the server's words.
    error: Option<Entry>,
    conflicts: BTreeMap<String, (u64, BTreeSet<String>)>,
}

/// Tracks all subscriptions of a node from one observation to the next.
#[derive(Debug, Default)]
pub struct ApplyWatch {
    counted: Option<bool>,
    /// By the subscription's oid, so that a subscription that was created again starts afresh.
    subscription: BTreeMap<u32, Subscription>,
}

impl ApplyWatch {
    /// As [`ApplyWatch::observe`], for any node. The failures of a remote one have no message and no table.
    pub async fn observe_node(
        &mut self,
        session: &Session,
        name: &str,
        node: &Node,
        now_us: i64,
    ) -> Result<Vec<ApplyState>> {
        self.observe(session, name, Path::new(&node.data_dir), now_us).await
    }

    /// Observes the subscriptions once. Omits subscriptions that are stopped because their cluster accepts
    /// writes.
    pub async fn observe(
        &mut self,
        session: &Session,
        name: &str,
        data_dir: &Path,
        now_us: i64,
    ) -> Result<Vec<ApplyState>> {
        let context = || format!("could not check the workers of subscription {name}");
        let rows = session.fetch(&readable(session, SUBSCRIPTIONS), &[&name]).await.with_context(context)?;
        let counted = match self.counted {
            Some(counted) => counted,
            None => session.fetch_one(HAS_STATS, &[]).await.with_context(context)?.get("counted"),
        };
        self.counted = Some(counted);
        let mut counts = BTreeMap::new();
        if counted && !rows.is_empty() {
            for row in session.fetch(COUNTS, &[]).await.with_context(context)? {
                let value: Value = serde_json::from_str(row.get("counts")).unwrap_or_default();
                counts.insert(row.get::<_, u32>("subid"), value);
            }
        }
        let mut log = if session.is_remote() { Log::of_provider() } else { Log::of(data_dir) };
        let mut states = Vec::new();
        let mut known = BTreeSet::new();
        for row in &rows {
            let (oid, enabled, slot): (u32, bool, String) =
                (row.get("oid"), row.get("enabled"), row.get("slot"));
            known.insert(oid);
            let counts = counts.get(&oid);
            let observation = WorkerObservation {
                running: row.get("running"),
                origin: sql::lsn(row, "remote")?,
                errors: count(counts, "apply_error_count"),
            };
            let subscription = self.subscription.entry(oid).or_default();
            if !enabled {
                subscription.track = Track::default();
            }
            let failed = enabled && subscription.track.observe(now_us, observation);
            let failing = subscription.track.failing_us;
            let healthy = enabled && failing.is_none();
            subscription.error.take_if(|error| !counted && error.mentions(OWN_PREFIX));
            // Each failure may have its own reason. The server may also write its log a moment after it has
            // counted the failure.
            if !counted
                && !healthy
                && let Some(own) = own_failure(log.entries().await)
            {
                subscription.error = Some(own.clone());
            } else if failed || !healthy && subscription.error.is_none() {
                let found = log.newest_failure(oid, &slot).await;
                subscription.error = found.or(subscription.error.take());
            } else if healthy {
                subscription.error = None;
            }
            subscription.count_conflicts(oid, counts, &mut log).await;
            states.push(ApplyState {
                database: row.get("database"),
                subscription: name.to_owned(),
                disabled: !enabled,
                running: observation.running,
                failing_ms: failing
                    .map_or(0, |since| u64::try_from((now_us - since) / 1000).unwrap_or(0).max(1)),
                failures: subscription.track.failures,
                error: subscription.error.iter().flat_map(Entry::lines).map(redacted).collect(),
                table: subscription.error.as_ref().and_then(Entry::table).unwrap_or_default().to_owned(),
                sqlstate: subscription.error.as_ref().map(|entry| entry.sqlstate.clone()).unwrap_or_default(),
                log: log.place.clone(),
                behind_ms: None,
                blocking_pids: row.get("blockers"),
                conflicts: subscription.conflicts(),
            });
        }
        self.subscription.retain(|oid, _| known.contains(oid));
        Ok(states)
    }
}

impl Subscription {
    async fn count_conflicts(&mut self, oid: u32, counts: Option<&Value>, log: &mut Log) {
        for kind in SKIPPING_CONFLICTS {
            let now = count(counts, &format!("confl_{kind}"));
            let known = self.conflicts.get(kind).map_or(0, |(count, _)| *count);
            if now == known {
                continue;
            }
            // A lower count means that an administrator has reset it, which acknowledges earlier conflicts.
            let (count, tables) = self.conflicts.entry(kind.to_owned()).or_default();
            if now < known {
                tables.clear();
            }
            *count = now;
            if now > 0 {
                tables.extend(log.tables_in_conflict(oid, kind).await);
            }
        }
    }

    fn conflicts(&self) -> Vec<ApplyConflict> {
        let counted = self.conflicts.iter().filter(|(_, (count, _))| *count > 0);
        counted
            .map(|(kind, (count, tables))| ApplyConflict {
                kind: kind.clone(),
                count: *count,
                tables: tables.iter().cloned().collect(),
            })
            .collect()
    }
}

/// The error with which the last worker has exited, if pgleap has raised it. Before PostgreSQL 15, it names no origin.
fn own_failure(entries: &[Entry]) -> Option<&Entry> {
    let exit = entries
        .iter()
        .rposition(|entry| entry.mentions("logical replication worker") && entry.mentions("(PID "))?;
    entries[..exit].iter().rfind(|entry| entry.is_failure()).filter(|entry| entry.mentions(OWN_PREFIX))
}

/// The error right before the last exit of this subscription's worker. Only PostgreSQL 10 names the subscription there.
fn failure_before_exit(entries: &[Entry], oid: u32) -> Option<&Entry> {
    let exit = format!("worker for subscription {oid} (PID ");
    let at = entries.iter().rposition(|entry| entry.mentions(&exit))?;
    entries[..at].last().filter(|entry| entry.is_failure())
}

/// The same for pglogical, whose worker logs its own exit in between. Its detail would show the row.
fn pglogical_failure(entries: &[Entry], oid: u32) -> Option<Entry> {
    let exit = format!("pglogical apply {oid}:{oid}");
    let at = entries.iter().rposition(|entry| entry.mentions(&exit) && entry.mentions("(PID "))?;
    let mut failure = entries[..at].iter().rev().take(3).find(|entry| entry.is_failure())?.clone();
    failure.parts.retain(|(_, text)| !text.contains(" tuple {"));
    Some(failure)
}

fn count(counts: Option<&Value>, key: &str) -> u64 {
    counts.and_then(|counts| counts.get(key)).and_then(Value::as_u64).unwrap_or(0)
}

/// The end of a server's log, read when it is needed.
struct Log {
    files: Vec<(PathBuf, log_files::Format)>,
    /// The location of the log, for display.
    place: String,
    entries: Option<Vec<Entry>>,
}

impl Log {
    fn of_provider() -> Log {
        Log { files: Vec::new(), place: "the provider's console".to_owned(), entries: Some(Vec::new()) }
    }

    fn of(data_dir: &Path) -> Log {
        let found = log_files::current(data_dir);
        let place = match &found {
            Ok(files) => files.first().map(|(path, _)| path.display().to_string()).unwrap_or_default(),
            Err(elsewhere) => elsewhere.clone(),
        };
        Log { files: found.unwrap_or_default(), place, entries: None }
    }

    /// The newest messages of the first log file that contains any.
    async fn entries(&mut self) -> &[Entry] {
        if self.entries.is_none() {
            let files = std::mem::take(&mut self.files);
            let read = tokio::task::spawn_blocking(move || {
                let parsed = files
                    .iter()
                    .map(|(path, format)| log_entries::parse(&server_log::tail(path, 0), *format));
                parsed.into_iter().find(|entries| !entries.is_empty()).unwrap_or_default()
            });
            self.entries = Some(read.await.unwrap_or_default());
        }
        self.entries.as_deref().unwrap_or_default()
    }

    /// The newest failure of a subscription's worker. Messages about applying name the worker's origin;
    /// others name its slot or the other cluster.
    async fn newest_failure(&mut self, oid: u32, slot: &str) -> Option<Entry> {
        let origin = format!("pg_{oid}");
        let about = |entry: &&Entry| {
            let upstream = || STARTUP_FAILURE_WORDS.iter().any(|words| entry.mentions(words));
            entry.mentions_word(&origin) || entry.mentions_word(slot) || upstream()
        };
        let entries = self.entries().await;
        let named = || entries.iter().filter(|entry| entry.is_failure()).rfind(about);
        pglogical_failure(entries, oid).or_else(|| failure_before_exit(entries, oid).or_else(named).cloned())
    }

    async fn tables_in_conflict(&mut self, oid: u32, kind: &str) -> BTreeSet<String> {
        let (origin, kind) = (format!("pg_{oid}"), format!("conflict={kind}"));
        let entries = self.entries().await.iter();
        let about = entries.filter(|entry| entry.mentions_word(&origin) && entry.mentions_word(&kind));
        about.filter_map(|entry| entry.table().map(str::to_owned)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000;

    fn observation(running: bool, origin: u64, errors: u64) -> WorkerObservation {
        WorkerObservation { running, origin: Lsn(origin), errors }
    }

    #[test]
    fn own_error_explains_only_the_exit_that_follows_it() {
        let exit = "LOG:  background worker \"logical replication worker\" (PID 7) exited with exit code 1\n";
        let own = format!("LOG:  started\nERROR:  pgleap: this change is waiting\n{exit}ERROR:  other\n");
        for (log, is_own) in [(own.clone(), true), (own + exit, false)] {
            assert_eq!(
                own_failure(&log_entries::parse(&log, log_files::Format::Text)).is_some(),
                is_own,
                "{log}"
            );
        }
    }

    #[test]
    fn version_10_names_the_subscription_after_its_error() {
        let log = "ERROR:  duplicate key\nDETAIL:  Key (id)=(1) already exists.\nLOG:  worker process: logical \
            replication worker for subscription 20553 (PID 7) exited with exit code 1\nERROR:  other\n";
        let entries = log_entries::parse(log, log_files::Format::Text);
        assert!(failure_before_exit(&entries, 20553).is_some_and(|entry| entry.mentions("duplicate key")));
        assert_eq!(failure_before_exit(&entries, 2055), None);
    }

    #[test]
    fn a_worker_fails_until_it_applies_something() {
        let mut track = Track::default();
        assert!(!track.observe(0, observation(true, 5, 3)), "earlier failures do not count");
        assert!(track.observe(SECOND, observation(false, 5, 4)));
        assert!(!track.observe(2 * SECOND, observation(false, 5, 4)));
        assert!(track.observe(6 * SECOND, observation(false, 5, 5)), "each failure may have another reason");
        // The worker tries again, which proves nothing yet.
        assert!(!track.observe(11 * SECOND, observation(true, 5, 5)));
        assert!(!track.observe(20 * SECOND, observation(true, 5, 5)));
        assert_eq!((track.failing_us, track.failures), (Some(SECOND), 2));
        assert!(!track.observe(21 * SECOND, observation(true, 6, 5)));
        assert_eq!((track.failing_us, track.failures), (None, 0));
    }

    #[test]
    fn a_failure_after_an_applied_change_counts() {
        let mut track = Track::default();
        track.observe(0, observation(true, 5, 0));
        assert!(track.observe(SECOND, observation(false, 6, 1)));
        assert_eq!((track.failing_us, track.failures), (Some(SECOND), 1));
    }

    #[test]
    fn a_steady_worker_is_healthy_even_if_nothing_arrives() {
        let mut track = Track::default();
        assert!(track.observe(0, observation(false, 5, 0)), "it has no worker yet");
        track.observe(SECOND, observation(true, 5, 0));
        assert!(track.failing_us.is_some(), "it may exit immediately");
        track.observe(SECOND + HEALTHY_AFTER_US, observation(true, 5, 0));
        assert_eq!(track.failing_us, None);
        track.observe(5 * SECOND, observation(true, 5, 1));
        track.observe(5 * SECOND + HEALTHY_AFTER_US, observation(true, 5, 1));
        assert!(track.failing_us.is_some(), "it may still be applying the change that fails");
        track.observe(5 * SECOND + RECOVERED_AFTER_US, observation(true, 5, 1));
        assert_eq!(track.failing_us, None);
    }
}
