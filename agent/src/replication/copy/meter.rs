//! Counts what has been copied, reports it, and limits the rate.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use pgleap_common::units::{bytes, count};
use pgleap_host::state::records;
use pgleap_proto::agent::Progress;
use pgleap_system::error::Result;
use serde::{Deserialize, Serialize};

use crate::replication::validate::limit::RateLimit;
pub use crate::replication::validate::side::MaxRate;

const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// The rate is the average over this many reports.
const RATE_SAMPLES: usize = 20;
/// Timers are too coarse to wait after every batch.
const MIN_DELAY: Duration = Duration::from_millis(10);

/// Tables, and their size on the old cluster.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Amount {
    pub tables: u64,
    pub bytes: u64,
}

impl std::iter::Sum for Amount {
    fn sum<I: Iterator<Item = Amount>>(all: I) -> Amount {
        all.fold(Amount::default(), |sum, one| Amount {
            tables: sum.tables + one.tables,
            bytes: sum.bytes + one.bytes,
        })
    }
}

struct Item {
    started: Instant,
    size: u64,
    expected_rows: u64,
    earlier_rows: u64,
    rows: u64,
    sent: u64,
}

impl Item {
    /// Without statistics, the bytes stand for the rows.
    fn share(&self, rows: u64) -> f64 {
        if self.expected_rows > 0 {
            rows as f64 / self.expected_rows as f64
        } else {
            self.sent as f64 / self.size.max(1) as f64
        }
        .min(0.99)
    }

    fn line(&self, name: &str) -> String {
        // Users choose the names, and terminals show them.
        let (name, seconds) = (name.replace(char::is_control, "?"), self.started.elapsed().as_secs_f64());
        if self.sent == 0 {
            return name;
        }
        let share = self.share(self.earlier_rows + self.rows);
        let left = seconds * (1.0 - share) / self.share(self.rows).max(1e-9);
        let left = if left < 120.0 { format!("{left:.0} s") } else { format!("{:.0} min", left / 60.0) };
        format!(
            "{name}: {:.0}% of {}, {}/s, about {left} left",
            share * 100.0,
            bytes(self.size),
            bytes((self.sent as f64 / seconds) as u64)
        )
    }
}

struct State {
    left: Amount,
    activity: String,
    items: BTreeMap<String, Item>,
    sent: u64,
    max_rate: u64,
    limit: RateLimit,
}

impl State {
    fn details(&self) -> Vec<String> {
        self.items.iter().map(|(name, item)| item.line(name)).collect()
    }
}

pub struct Meter {
    started: Instant,
    total: Amount,
    state: Mutex<State>,
}

/// A line of the progress, until it is dropped.
pub struct Line<'a> {
    meter: &'a Meter,
    name: String,
}

impl Meter {
    pub fn new(total: Amount, max_rate: u64) -> Meter {
        let state = State {
            left: total,
            activity: String::new(),
            items: BTreeMap::new(),
            sent: 0,
            max_rate,
            limit: RateLimit::new(max_rate),
        };
        Meter { started: Instant::now(), total, state: state.into() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn set_left(&self, left: Amount) {
        self.state().left = left;
    }

    pub fn set_activity(&self, activity: String) {
        self.state().activity = activity;
    }

    pub fn table_done(&self, size: u64) {
        let left = &mut self.state().left;
        *left = Amount { tables: left.tables.saturating_sub(1), bytes: left.bytes.saturating_sub(size) };
    }

    pub fn line(&self, name: String, size: u64, (earlier_rows, expected_rows): (u64, u64)) -> Line<'_> {
        self.state().items.insert(
            name.clone(),
            Item { started: Instant::now(), size, expected_rows, earlier_rows, rows: 0, sent: 0 },
        );
        Line { meter: self, name }
    }

    /// The present lines of the progress.
    pub fn details(&self) -> Vec<String> {
        self.state().details()
    }

    /// Counts bytes, and waits for as long as the limit requires.
    pub async fn pass(&self, bytes: u64) {
        let (until, max_rate) = {
            let (mut state, now) = (self.state(), self.started.elapsed());
            state.sent += bytes;
            state.limit.charge(now, bytes);
            (now + state.limit.wait(now), state.max_rate)
        };
        while let Some(delay) = until
            .checked_sub(self.started.elapsed())
            .filter(|delay| *delay > MIN_DELAY && self.state().max_rate == max_rate)
        {
            tokio::time::sleep(delay.min(REPORT_INTERVAL)).await;
        }
    }

    /// Reports the progress, and follows changes of the limit.
    pub async fn run(
        &self,
        state_dir: &Path,
        operation: &str,
        node: &str,
        publish: impl Fn(Progress),
    ) -> Result<Infallible> {
        let mut samples = VecDeque::new();
        loop {
            let wanted = records::load::<MaxRate>(state_dir, operation, node)?;
            publish(self.progress(wanted, &mut samples));
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    fn progress(&self, wanted: Option<MaxRate>, samples: &mut VecDeque<(Instant, u64)>) -> Progress {
        let mut state = self.state();
        if let Some(MaxRate(rate)) = wanted.filter(|wanted| wanted.0 != state.max_rate) {
            (state.max_rate, state.limit) = (rate, RateLimit::new(rate));
        }
        let rate =
            samples.back().map_or(0.0, |(at, sent)| (state.sent - sent) as f64 / at.elapsed().as_secs_f64());
        samples.push_front((Instant::now(), state.sent));
        samples.truncate(RATE_SAMPLES);
        let partial: f64 = state
            .items
            .values()
            .map(|item| item.size as f64 * item.share(item.earlier_rows + item.rows))
            .sum();
        let limit =
            if state.max_rate > 0 { format!(" (limit {}/s)", bytes(state.max_rate)) } else { String::new() };
        Progress {
            done: (self.total.bytes.saturating_sub(state.left.bytes) + partial as u64).min(self.total.bytes),
            total: self.total.bytes,
            unit: "bytes".to_owned(),
            message: format!(
                "{}/s{limit}, {} left, {}",
                bytes(rate as u64),
                count(state.left.tables, "table", "tables"),
                state.activity
            ),
            details: state.details(),
            diagnostic: None,
        }
    }
}

impl Line<'_> {
    pub async fn pass(&self, rows: u64, bytes: u64) {
        if let Some(item) = self.meter.state().items.get_mut(&self.name) {
            (item.rows, item.sent) = (item.rows + rows, item.sent + bytes);
        }
        self.meter.pass(bytes).await;
    }
}

impl Drop for Line<'_> {
    fn drop(&mut self) {
        self.meter.state().items.remove(&self.name);
    }
}
