//! What running steps report, in memory only: progress, lines of tools, and what a step waits for. People
//! read it; no guarantee rests on it, and a restart loses it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use jiff::Timestamp;
use pgleap_proto::Diagnostic;
use pgleap_proto::agent::{LogLine, Progress, TaskState};
use pgleap_proto::traffic::{KeptWal, ObserveReply, RouteReadsReply};
use tokio::sync::broadcast;
use tokio::time::Instant;

use super::freshness::{Fact, Freshness, STALE};
use super::replay::Replay;
use super::switchover::Turns;

/// Lines kept for each step: at least as many as an agent repeats to a coordinator that joins a running step.
const LINES_KEPT: usize = 400;
/// The estimate of the remaining time uses the rate within this time.
const RATE_WINDOW: Duration = Duration::from_secs(60);

/// One line that a tool printed.
#[derive(Debug, Clone, PartialEq)]
pub struct LiveLine {
    /// Operation id.
    pub operation: String,
    /// Step id.
    pub step: String,
    /// When this coordinator received it.
    pub at: Timestamp,
    /// The line and the name of its tool.
    pub log: LogLine,
}

/// What is known of a running step beyond the replicated state.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct LiveStatus {
    /// The newest progress report.
    pub progress: Option<Progress>,
    /// Seconds left at the present rate. None: unknown.
    pub remaining: Option<f64>,
    /// Why the step does not continue. None: it does.
    pub waiting: Option<Diagnostic>,
}

#[derive(Debug, Default)]
struct LiveStep {
    progress: Option<Progress>,
    samples: VecDeque<(Instant, u64)>,
    lines: VecDeque<LiveLine>,
    replay: Replay,
    waiting: Option<Waiting>,
}

#[derive(Debug)]
struct Waiting {
    since: Timestamp,
    reason: Diagnostic,
}

/// What is known of an operation's traffic beyond the replicated state.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct TrafficNow {
    /// What a switchover waits for, by the name of the pooler or primary.
    pub waiting: BTreeMap<String, TrafficWait>,
    /// The latest response of each balancer's agent, or why there is none.
    pub balancers: BTreeMap<String, Result<RouteReadsReply, String>>,
    /// The latest state of each node, or why its agent did not report it.
    pub nodes: BTreeMap<String, Result<ObserveReply, String>>,
    /// The nodes whose agent has last reported that the server does not respond.
    pub hung: std::collections::BTreeSet<String>,
    /// The WAL that the operation's slots retain, by node.
    pub wal: BTreeMap<String, KeptWal>,
    /// Why a failover is not adopted, with the operation's `status_since` at the time. An operation that is ready
    /// for switchover stops instead.
    pub adoption_error: Option<(Timestamp, Diagnostic)>,
    /// The background tasks of the agents that responded to the last poll.
    pub tasks: std::sync::Arc<[TaskState]>,
    /// How old all of this is.
    pub freshness: Freshness,
}

impl TrafficNow {
    /// Stores the result of polling a node.
    pub(crate) fn record_node(&mut self, name: &str, reply: Result<ObserveReply, String>, now: Instant) {
        for fact in [Fact::Sample, Fact::Server, Fact::Lag, Fact::Apply, Fact::Wal] {
            self.record_fact(fact, name, &reply, now);
        }
        self.nodes.insert(name.to_owned(), reply);
    }

    /// Records whether the result of polling a node has a fact.
    pub(super) fn record_fact(
        &mut self,
        fact: Fact,
        name: &str,
        reply: &Result<ObserveReply, String>,
        now: Instant,
    ) {
        let age = reply.as_ref().map_err(String::clone).and_then(|reply| age_in(reply, fact));
        self.freshness.record(fact, name, age, now);
    }

    /// Stores the result of calling a balancer's agent.
    pub(crate) fn record_balancer(
        &mut self,
        name: &str,
        reply: Result<RouteReadsReply, String>,
        now: Instant,
    ) {
        let age = reply.as_ref().map(|_| Duration::ZERO).map_err(String::clone);
        self.freshness.record(Fact::Reads, name, age, now);
        self.balancers.insert(name.to_owned(), reply);
    }

    /// Removes the values that are too old to be shown as current.
    pub(crate) fn without_stale(mut self, now: Instant) -> TrafficNow {
        let freshness = &self.freshness;
        for (name, reply) in &mut self.nodes {
            if reply.is_ok() && freshness.is_stale(Fact::Sample, name, now) {
                *reply = Err(STALE.to_owned());
            }
        }
        for (name, reply) in &mut self.balancers {
            if reply.is_ok() && freshness.is_stale(Fact::Reads, name, now) {
                *reply = Err(STALE.to_owned());
            }
        }
        // Dropped slots stay dropped, and a report without figures says why it has none.
        self.wal.retain(|name, kept| {
            kept.released.is_some() || !kept.unknown.is_empty() || !freshness.is_stale(Fact::Wal, name, now)
        });
        self
    }
}

/// The age of a fact in an agent's reply, or why the reply lacks it.
fn age_in(reply: &ObserveReply, fact: Fact) -> Result<Duration, String> {
    let age = Duration::from_millis(reply.sample_age_ms);
    match fact {
        Fact::Server if !reply.running => Err(reply.reason.clone()),
        Fact::Lag if reply.lag_bytes < 0 => Err(reply.reason.clone()),
        Fact::Apply => {
            match reply.following.iter().find(|name| reply.apply.iter().all(|state| state.database != **name))
            {
                Some(name) => Err(format!("the agent could not check the worker of database \"{name}\"")),
                None => Ok(age),
            }
        }
        // These figures are not part of the sample.
        Fact::Wal => match &reply.wal {
            Some(kept) if !kept.unknown.is_empty() => Err(kept.unknown.clone()),
            _ => Ok(Duration::ZERO),
        },
        _ => Ok(age),
    }
}

/// Something a switchover waits for.
#[derive(Debug, Clone, PartialEq)]
pub struct TrafficWait {
    /// When the wait started.
    pub since: Timestamp,
    /// What is waited for, on which host, and why it takes so long.
    pub why: Diagnostic,
}

type Key = (String, String);

/// Shared memory: the driver writes, the API reads.
#[derive(Debug)]
pub struct Live {
    /// The pauses of completed switchovers, by part.
    pub(crate) pauses: pgleap_common::metrics::Durations,
    /// Which switchover is in progress on each host of poolers.
    pub(super) turns: Turns,
    steps: Mutex<BTreeMap<Key, LiveStep>>,
    traffic: Mutex<BTreeMap<String, TrafficNow>>,
    lines: broadcast::Sender<LiveLine>,
}

impl Default for Live {
    fn default() -> Self {
        Live {
            pauses: Default::default(),
            turns: Turns::default(),
            steps: Mutex::default(),
            traffic: Mutex::default(),
            lines: broadcast::Sender::new(1024),
        }
    }
}

impl Live {
    /// Returns what is known of a step.
    pub fn status(&self, operation: &str, step: &str) -> LiveStatus {
        let steps = self.lock();
        let Some(step) = steps.get(&(operation.to_owned(), step.to_owned())) else {
            return LiveStatus::default();
        };
        let total = step.progress.as_ref().map_or(0, |progress| progress.total);
        LiveStatus {
            progress: step.progress.clone(),
            remaining: remaining(&step.samples, total),
            waiting: step.waiting.as_ref().map(|waiting| waiting.reason.clone()),
        }
    }

    /// Returns the lines kept (of one operation, or of all) in order of arrival, and a receiver of the lines
    /// to come (of all operations). No line is lost between the two.
    pub fn lines(&self, only: Option<&str>) -> (Vec<LiveLine>, broadcast::Receiver<LiveLine>) {
        let steps = self.lock();
        let receiver = self.lines.subscribe();
        let shown = steps.iter().filter(|((of, _), _)| only.is_none_or(|only| only == of));
        let mut lines: Vec<LiveLine> = shown.flat_map(|(_, step)| step.lines.iter().cloned()).collect();
        lines.sort_by_key(|line| line.at);
        (lines, receiver)
    }

    /// Notes that the coordinator joined a running step. The agent repeats the step's newest lines, and
    /// [`Replay`] drops those already known.
    pub(super) fn joined(&self, operation: &str, step: &str) {
        self.with(operation, step, |live| {
            live.waiting = None;
            live.replay = Replay::new(live.lines.iter().map(|line| line.log.clone()).collect());
        });
    }

    /// Stores a progress report of a step.
    pub(super) fn progress(&self, operation: &str, step: &str, progress: Progress) {
        self.with(operation, step, |live| {
            let same = live.progress.as_ref().is_some_and(|before| {
                before.total == progress.total && before.unit == progress.unit && before.done <= progress.done
            });
            if !same {
                live.samples.clear();
            }
            let now = Instant::now();
            live.samples.push_back((now, progress.done));
            while live.samples.len() > 2
                && live.samples.front().is_some_and(|(at, _)| now - *at > RATE_WINDOW)
            {
                live.samples.pop_front();
            }
            live.progress = Some(progress);
        });
    }

    /// Stores a line of a step, unless it repeats a known one.
    pub(super) fn line(&self, operation: &str, step: &str, log: LogLine) {
        self.with(operation, step, |live| {
            let new_lines = live.replay.push(log);
            self.keep(operation, step, live, new_lines);
        });
    }

    /// Notes that the step ended or that its stream broke.
    pub(super) fn left(&self, operation: &str, step: &str) {
        self.with(operation, step, |live| {
            let new_lines = std::mem::take(&mut live.replay).flush();
            self.keep(operation, step, live, new_lines);
            (live.progress, live.waiting) = (None, None);
            live.samples = VecDeque::new();
            live.lines.shrink_to_fit();
        });
    }

    /// Notes that the step cannot continue. `reason` builds the message from the time since when it waits.
    pub(super) fn waits(&self, operation: &str, step: &str, reason: impl FnOnce(Timestamp) -> Diagnostic) {
        self.with(operation, step, |live| {
            let since = live.waiting.as_ref().map_or_else(Timestamp::now, |waiting| waiting.since);
            live.waiting = Some(Waiting { since, reason: reason(since) });
        });
    }

    /// Returns what is known of an operation's traffic.
    pub fn traffic_now(&self, operation: &str) -> TrafficNow {
        let traffic = self.traffic.lock().unwrap_or_else(PoisonError::into_inner);
        traffic.get(operation).cloned().unwrap_or_default()
    }

    /// Changes what is known of an operation's traffic.
    pub(super) fn traffic(&self, operation: &str, change: impl FnOnce(&mut TrafficNow)) {
        let mut traffic = self.traffic.lock().unwrap_or_else(PoisonError::into_inner);
        change(traffic.entry(operation.to_owned()).or_default());
    }

    /// Stores the response of a balancer's agent.
    pub(super) fn reads(&self, operation: &str, balancer: &str, reply: RouteReadsReply) {
        self.traffic(operation, |now| {
            now.record_balancer(balancer, Ok(reply), Instant::now());
        });
    }

    /// Removes everything kept about an operation that is over.
    pub(super) fn forget(&self, operation: &str) {
        self.traffic.lock().unwrap_or_else(PoisonError::into_inner).remove(operation);
        self.lock().retain(|(of, _), _| of != operation);
    }

    /// Returns the operations about which something is kept; an id may occur twice.
    pub(super) fn operations(&self) -> Vec<String> {
        let mut ids: Vec<String> = self.lock().keys().map(|(operation, _)| operation.clone()).collect();
        ids.dedup();
        ids.extend(self.traffic.lock().unwrap_or_else(PoisonError::into_inner).keys().cloned());
        ids
    }

    fn keep(&self, operation: &str, step: &str, live: &mut LiveStep, new_lines: Vec<LogLine>) {
        for log in new_lines {
            let (operation, step) = (operation.to_owned(), step.to_owned());
            let line = LiveLine { operation, step, at: Timestamp::now(), log };
            if live.lines.len() >= LINES_KEPT {
                live.lines.pop_front();
            }
            live.lines.push_back(line.clone());
            // An error only means that there is no receiver.
            let _ = self.lines.send(line);
        }
    }

    fn with(&self, operation: &str, step: &str, change: impl FnOnce(&mut LiveStep)) {
        change(self.lock().entry((operation.to_owned(), step.to_owned())).or_default());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, LiveStep>> {
        self.steps.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Estimates the seconds left from the rate of the samples. None: nothing moves, or there are too few
/// samples.
fn remaining(samples: &VecDeque<(Instant, u64)>, total: u64) -> Option<f64> {
    let ((first_at, first), (last_at, last)) = (samples.front()?, samples.back()?);
    let seconds = last_at.duration_since(*first_at).as_secs_f64();
    let done = last.saturating_sub(*first);
    if total == 0 || done == 0 || seconds < 0.5 {
        return None;
    }
    Some(total.saturating_sub(*last) as f64 * seconds / done as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_follows_the_rate() {
        let start = Instant::now();
        let at = |seconds: u64, done: u64| (start + Duration::from_secs(seconds), done);
        assert_eq!(remaining(&[at(0, 0), at(10, 100)].into(), 300), Some(20.0));
        assert_eq!(remaining(&[at(0, 50), at(10, 50)].into(), 300), None);
        assert_eq!(remaining(&[at(0, 50)].into(), 300), None);
        assert_eq!(remaining(&[at(0, 0), at(10, 100)].into(), 0), None);
    }

    #[test]
    fn lines_repeated_on_a_second_join_are_kept_once() {
        let live = Live::default();
        let line = |n: u32| LogLine { source: "rsync".into(), line: n.to_string() };
        live.joined("o", "s");
        (0..3).for_each(|n| live.line("o", "s", line(n)));
        live.joined("o", "s");
        (1..5).for_each(|n| live.line("o", "s", line(n)));
        live.left("o", "s");
        let kept: Vec<String> = live.lines(None).0.into_iter().map(|line| line.log.line).collect();
        assert_eq!(kept, ["0", "1", "2", "3", "4"]);
    }

    #[test]
    fn the_wait_keeps_its_beginning() {
        let live = Live::default();
        live.waits("o", "s", |since| Diagnostic::unspecified(since.to_string()));
        let first = live.status("o", "s").waiting;
        live.waits("o", "s", |since| Diagnostic::unspecified(since.to_string()));
        assert_eq!(live.status("o", "s").waiting, first);
    }
}
