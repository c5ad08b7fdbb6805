//! Units, scales and ticks of the charts.

use pgleap_common::units::bytes;
use pgleap_core::format;

/// The labels of more intervals would touch on a phone.
const MAX_INTERVALS: i64 = 4;
/// The width of a marker's label, in percent of the narrowest chart.
const LABEL_WIDTH: f64 = 22.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    Bytes,
    ByteRate,
    Seconds,
    Rate,
    Count,
}

impl Unit {
    pub fn format(self, value: f64) -> String {
        match self {
            Unit::Bytes => bytes(value as u64),
            Unit::ByteRate => format!("{}/s", bytes(value as u64)),
            // Some sources count whole milliseconds.
            Unit::Seconds if value < 0.000_05 => "< 1 ms".to_owned(),
            Unit::Seconds if value < 0.1 => format!("{:.1} ms", value * 1000.0),
            Unit::Seconds => format::seconds(value),
            Unit::Rate => format!("{}/s", number(value)),
            Unit::Count => number(value),
        }
    }

    /// The size and suffix of the largest multiple that fits into a value.
    fn multiple(self, value: f64) -> (f64, &'static str) {
        const K: f64 = 1024.0;
        let all: &[(f64, &str)] = match self {
            Unit::Bytes => &[(K, " kB"), (K * K, " MB"), (K * K * K, " GB"), (K * K * K * K, " TB")],
            Unit::ByteRate => &[(K, " kB/s"), (K * K, " MB/s"), (K * K * K, " GB/s")],
            Unit::Seconds => &[(0.001, " ms"), (1.0, " s"), (60.0, " min"), (3600.0, " h")],
            Unit::Rate => &[(1.0, "/s"), (1000.0, "k/s")],
            Unit::Count => &[(1.0, ""), (1000.0, "k")],
        };
        *all.iter().rfind(|(size, _)| *size <= value).unwrap_or(&all[0])
    }

    /// Round values with their labels, from zero to at least `highest`, which must be positive.
    pub fn ticks(self, highest: f64) -> Vec<(f64, String)> {
        let (size, suffix) = self.multiple(highest);
        let least = highest / size / MAX_INTERVALS as f64;
        let power = 10_f64.powf(least.log10().floor());
        let step = power * [1.0, 2.0, 5.0].into_iter().find(|factor| factor * power >= least).unwrap_or(10.0);
        (0..=(highest / size / step).ceil() as u32)
            .map(|index| f64::from(index) * step)
            .map(|value| (value * size, number(value) + if value > 0.0 { suffix } else { "" }))
            .collect()
    }
}

fn number(value: f64) -> String {
    if value < 10.0 { ((value * 100.0).round() / 100.0).to_string() } else { format!("{value:.0}") }
}

/// Whole minutes or hours within a period of up to a day, in seconds since 1970.
pub(super) fn time_ticks(from: i64, to: i64) -> impl Iterator<Item = i64> {
    let steps = [1, 2, 5, 10, 15, 30, 60, 120, 180].map(|minutes| minutes * 60);
    let step = steps.into_iter().find(|step| step * MAX_INTERVALS >= to - from).unwrap_or(6 * 3600);
    ((from + step - 1) / step..=to / step).map(move |index| index * step)
}

/// The row of each marker's label, counted upward, for ascending positions in percent. A label is left of its line,
/// so no line crosses a label.
pub(super) fn label_rows(positions: impl Iterator<Item = f64>) -> Vec<usize> {
    let rows = positions.scan((f64::MIN, 0), |(previous, row), x| {
        *row = if x < *previous + LABEL_WIDTH { *row + 1 } else { 0 };
        *previous = x;
        Some(*row)
    });
    rows.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_cover_the_values() {
        for (unit, highest, expected) in [
            (Unit::Bytes, 55e9, "0, 20 GB, 40 GB, 60 GB"),
            (Unit::ByteRate, 1.2e6, "0, 0.5 MB/s, 1 MB/s, 1.5 MB/s"),
            (Unit::Seconds, 0.00055, "0, 0.2 ms, 0.4 ms, 0.6 ms"),
            (Unit::Seconds, 500.0, "0, 5 min, 10 min"),
            (Unit::Rate, 2400.0, "0, 1k/s, 2k/s, 3k/s"),
            (Unit::Count, 1.0, "0, 0.5, 1"),
        ] {
            let (values, labels): (Vec<_>, Vec<_>) = unit.ticks(highest).into_iter().unzip();
            assert_eq!(labels.join(", "), expected);
            assert!((highest..2.0 * highest).contains(values.last().unwrap()));
        }
    }

    #[test]
    fn times_are_round() {
        assert_eq!(Vec::from_iter(time_ticks(10, 70)), [60]);
        assert_eq!(Vec::from_iter(time_ticks(10, 3610)), [900, 1800, 2700, 3600]);
        assert_eq!(time_ticks(0, 86_400).count(), 5);
    }

    #[test]
    fn close_labels_are_stacked() {
        assert_eq!(label_rows([0.0, 40.0, 40.0, 45.0, 100.0].into_iter()), [0, 0, 1, 2, 0]);
    }

    #[test]
    fn truncated_time_is_not_shown_as_zero() {
        assert_eq!([0.0, 0.0004].map(|value| Unit::Seconds.format(value)), ["< 1 ms", "0.4 ms"]);
    }
}
