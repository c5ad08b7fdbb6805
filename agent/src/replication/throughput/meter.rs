//! Computes the rates and the bottleneck of one database from its latest samples.

use std::collections::VecDeque;
use std::time::Duration;

use pgleap_proto::states::Bottleneck::{self, Cpu, Decoding, Locks, Reads, Spilling, Writes};
use pgleap_proto::traffic::{ApplyRate, DecodedSlot};

use super::workers::Sample;

/// The number of rounds that the rates cover.
const WINDOW: usize = 10;
/// A database lags if it lacks this much WAL, and some of it was already written two rounds ago.
const MIN_LAG_BYTES: u64 = 256 << 10;
/// Heartbeats and statistics stay below this many rows a second.
const MIN_ROWS: u64 = 25;

/// A sample, with the publisher's state at that time.
#[derive(Debug, Clone, Default)]
pub(super) struct Reading {
    pub at: Duration,
    pub sample: Sample,
    pub written: u64,
    pub slot: DecodedSlot,
}

impl Reading {
    /// The slot also passes WAL without changes of this database.
    fn applied(&self) -> u64 {
        self.sample.origin.0.max(self.slot.confirmed_lsn)
    }
}

#[derive(Debug, Default)]
pub(super) struct Meter {
    readings: VecDeque<Reading>,
    lagging_rounds: usize,
    /// That of the latest long catch-up.
    past_bottleneck: Option<Bottleneck>,
    pub rate: ApplyRate,
}

impl Meter {
    pub fn push(&mut self, now: Reading) {
        let lag_bytes = now.written.saturating_sub(now.applied());
        let was_written =
            self.readings.iter().rev().nth(1).is_some_and(|earlier| earlier.written > now.applied());
        let is_lagging = was_written && lag_bytes >= MIN_LAG_BYTES;
        if self.readings.len() > WINDOW {
            self.readings.pop_front();
        }
        self.readings.push_back(now);
        let (rows, applied, written) = (
            self.per_second(|at| at.sample.rows),
            self.per_second(Reading::applied),
            self.per_second(|at| at.written),
        );
        let busy = self.share(WINDOW, |wait| wait != Decoding);
        // The idle rounds before a lag would look like slow decoding.
        let rounds = if is_lagging { WINDOW.min(self.lagging_rounds + 2) } else { WINDOW };
        let current = self.bottleneck(rounds).filter(|_| is_lagging || busy >= 0.5);
        self.lagging_rounds = if is_lagging { self.lagging_rounds + 1 } else { 0 };
        if self.lagging_rounds > WINDOW && rows >= MIN_ROWS {
            self.past_bottleneck = current;
        }
        // A worker that fails after each start is only ever seen waiting for the publisher.
        let is_failing =
            applied == 0 && self.readings.iter().any(|at| at.sample.workers.values().any(Option::is_none));
        (self.rate.bottleneck, self.rate.hint) = current
            .or(self.past_bottleneck)
            .filter(|_| !is_failing)
            .map(|kind| (kind.into(), hint(kind).to_owned()))
            .unwrap_or_default();
        // The samples cannot tell smaller shares apart.
        let headroom = if is_lagging { applied as f64 / written.max(1) as f64 } else { 1.0 / busy.max(0.05) };
        let catch_up = (applied > written).then(|| lag_bytes as f64 / (applied - written) as f64);
        self.rate = ApplyRate {
            rows_per_second: rows,
            peak_rows_per_second: self.rate.peak_rows_per_second.max(rows),
            applied_bytes_per_second: applied,
            written_bytes_per_second: written,
            lag_bytes,
            is_lagging,
            headroom: (is_lagging || rows >= MIN_ROWS).then_some(headroom.min(20.0)),
            catch_up_seconds: if is_lagging { catch_up } else { Some(0.0) },
            ..std::mem::take(&mut self.rate)
        };
    }

    /// Whether there is more to apply than heartbeats.
    pub fn is_active(&self) -> bool {
        self.rate.rows_per_second >= MIN_ROWS || self.rate.lag_bytes >= MIN_LAG_BYTES
    }

    pub fn needs_prefetch(&self) -> bool {
        self.rate.is_lagging && self.share(1, |wait| wait == Reads) >= 0.5 || self.is_burst_of_reads()
    }

    /// Shows two rounds before a lag: the worker is reading, and has applied less than half of the last round's WAL.
    fn is_burst_of_reads(&self) -> bool {
        let mut latest = self.readings.iter().rev();
        let Some((now, before)) = latest.next().zip(latest.next()) else { return false };
        let applied = now.applied().saturating_sub(before.applied());
        now.sample.is_reading && now.written.saturating_sub(before.written) >= 2 * applied + MIN_LAG_BYTES
    }

    /// Prefetching hides the waits that started it, but its own reads are counted.
    pub fn gains_from_prefetch(&self) -> bool {
        self.is_loaded() && self.per_second(|at| at.sample.blocks_read) * 20 > self.rate.rows_per_second
    }

    pub fn needs_streams(&self) -> bool {
        self.rate.is_lagging && self.readings.len() > WINDOW && self.share(WINDOW, |wait| wait == Cpu) >= 0.7
    }

    /// Whether the database would probably lag without its remedies.
    pub fn is_loaded(&self) -> bool {
        self.rate.is_lagging || self.share(WINDOW, |wait| wait != Decoding) >= 0.2
    }

    /// `None` without a worker.
    fn bottleneck(&self, rounds: usize) -> Option<Bottleneck> {
        let most = Bottleneck::ALL
            .iter()
            .copied()
            .max_by_key(|kind| self.waits(rounds).filter(|wait| wait == kind).count());
        match most.filter(|_| self.waits(rounds).next().is_some())? {
            Decoding if self.per_second(|at| at.slot.spilled_bytes) > 0 => Some(Spilling),
            other => Some(other),
        }
    }

    fn waits(&self, rounds: usize) -> impl Iterator<Item = Bottleneck> {
        self.readings.iter().rev().take(rounds).flat_map(|at| at.sample.waits.iter().copied())
    }

    fn share(&self, rounds: usize, matches: impl Fn(Bottleneck) -> bool) -> f64 {
        self.waits(rounds).filter(|wait| matches(*wait)).count() as f64
            / self.waits(rounds).count().max(1) as f64
    }

    fn per_second(&self, counter: impl Fn(&Reading) -> u64) -> u64 {
        let Some((first, last)) = self.readings.front().zip(self.readings.back()) else { return 0 };
        (counter(last).saturating_sub(counter(first)) as f64 / (last.at - first.at).as_secs_f64().max(1.0))
            as u64
    }
}

fn hint(bottleneck: Bottleneck) -> &'static str {
    match bottleneck {
        Decoding => {
            "Check the CPU of the publisher's WAL sender, the network, and the standbys in synchronized_standby_slots."
        }
        Spilling => "Increase logical_decoding_work_mem on the publisher.",
        Reads => "Increase shared_buffers on the subscriber, or use storage with lower latency.",
        Writes => "Increase max_wal_size and wal_buffers on the subscriber.",
        Locks => "End the session that blocks the apply worker on the subscriber.",
        Cpu => {
            "Give every large table a key. Without remote nodes, set or increase \"streams\" in [cluster.options] before the start."
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Twenty seconds in which the publisher writes 2 MB a second, and the subscriber starts `behind` MB behind.
    fn after(behind: u64, applied: u64, waits: &[Bottleneck], change: fn(&mut Reading, u64)) -> Meter {
        let mut meter = Meter::default();
        for second in 0..=20 {
            let mut reading = Reading {
                at: Duration::from_secs(second),
                written: (behind + 2 * second) << 20,
                ..Reading::default()
            };
            (reading.sample.rows, reading.sample.waits) = (1000 * second, waits.to_vec());
            reading.slot.confirmed_lsn = (applied * second) << 20;
            change(&mut reading, second);
            meter.push(reading);
        }
        meter
    }

    #[test]
    fn headroom_and_time_to_catch_up() {
        let figures = |Meter { rate, .. }| {
            (rate.rows_per_second, rate.is_lagging, rate.headroom, rate.catch_up_seconds)
        };
        assert_eq!(figures(after(100, 4, &[Cpu], |_, _| ())), (1000, true, Some(2.0), Some(30.0)));
        assert_eq!(figures(after(100, 1, &[Cpu], |_, _| ())), (1000, true, Some(0.5), None));
        assert_eq!(
            figures(after(1, 2, &[Cpu, Decoding, Decoding, Decoding], |_, _| ())),
            (1000, false, Some(4.0), Some(0.0))
        );
    }

    #[test]
    fn burst_of_reads_is_prefetched_in_its_first_round() {
        fn burst(at: &mut Reading, second: u64) {
            at.written += u64::from(second == 20) << 23;
        }
        let meter = after(0, 2, &[], |at, second| {
            burst(at, second);
            at.sample.is_reading = true;
        });
        assert!(meter.needs_prefetch() && !meter.rate.is_lagging);
        assert!(!after(0, 2, &[], burst).needs_prefetch(), "it does not read");
        assert!(!after(1, 2, &[], |at, _| at.sample.is_reading = true).needs_prefetch(), "it keeps up");
    }

    #[test]
    fn each_bottleneck_gets_its_remedy() {
        let verdict = |meter: Meter| {
            (
                meter.rate.bottleneck.parse().ok(),
                meter.needs_prefetch(),
                meter.gains_from_prefetch(),
                meter.needs_streams(),
            )
        };
        let reading: fn(&mut Reading, u64) = |at, second| at.sample.blocks_read = 2000 * second;
        assert_eq!(verdict(after(100, 1, &[Reads, Reads, Cpu], reading)), (Some(Reads), true, true, false));
        assert_eq!(verdict(after(100, 1, &[Cpu], |_, _| ())), (Some(Cpu), false, false, true));
        assert_eq!(verdict(after(100, 1, &[Decoding], |_, _| ())), (Some(Decoding), false, false, false));
        assert_eq!(
            verdict(after(100, 1, &[Decoding], |at, second| at.slot.spilled_bytes = second << 20)).0,
            Some(Spilling)
        );
        assert_eq!(verdict(after(0, 2, &[Decoding], reading)), (None, false, false, false), "it keeps up");
        assert_eq!(verdict(after(100, 0, &[], |_, _| ())).0, None, "it has no worker");
        let failing = after(100, 0, &[Decoding], |at, second| {
            at.sample.workers.insert(1, second.is_multiple_of(5).then_some(7));
        });
        assert_eq!(verdict(failing).0, None, "its worker keeps failing");
        for (behind, remembered) in [(10, None), (34, Some(Cpu))] {
            let caught_up = after(behind, 4, &[Cpu, Cpu, Decoding], |at, second| {
                if second > 15 {
                    at.sample.waits = vec![Decoding; 2]
                }
            });
            assert_eq!((caught_up.rate.is_lagging, verdict(caught_up).0), (false, remembered));
        }
    }
}
