//! Formats durations, amounts and parts of the status, for the command line and the web page.

pub use pgleap_common::units::seconds;
use pgleap_common::units::{bytes, count};
use pgleap_proto::fleet::{Blocker, HeldClients, OperationStatus, WalStatus};
use pgleap_proto::step::ValidatedOutput;
use pgleap_proto::traffic::ApplyRate;

/// The time until a disk is full is shown only below this many seconds (60 days).
const FORECAST_HORIZON: u64 = 60 * 86_400;
/// Agents cannot measure a larger headroom, and report this one instead.
const MAX_HEADROOM: f64 = 20.0;

/// A cluster's name, marked if its operation is a rehearsal.
pub fn labelled(cluster: &str, rehearsal: bool) -> String {
    if rehearsal { format!("{cluster} (rehearsal)") } else { cluster.to_owned() }
}

/// An amount such as `4 of 9 tables`, with bytes as a size. Empty if nothing is known.
pub fn amount(done: u64, total: u64, unit: &str) -> String {
    let one = |n: u64| if unit == "bytes" { bytes(n) } else { n.to_string() };
    let suffix = if unit == "bytes" || unit.is_empty() { String::new() } else { format!(" {unit}") };
    match (done, total) {
        (0, 0) => String::new(),
        (done, 0) => format!("{}{suffix}", one(done)),
        (done, total) => format!("{} of {}{suffix}", one(done), one(total)),
    }
}

/// Half of the default `autovacuum_freeze_max_age`.
const NOTABLE_XID_AGE: u32 = 100_000_000;

/// How much WAL the slots retain, and when the disk will be full.
pub fn kept_wal(wal: &WalStatus) -> String {
    let kept = wal.kept.clone().unwrap_or_default();
    let what = format!("WAL retained for the {} cluster", wal.kept_for);
    if !kept.unknown.is_empty() {
        return format!("{what}: unknown: {}", kept.unknown);
    }
    let free = bytes(kept.free_bytes);
    let left = if kept.is_budget { "left in the budget" } else { "free" };
    let mut text = format!("{what}: {}, {free} {left}", bytes(kept.bytes));
    if let Some(seconds) = kept.full_in_seconds.filter(|seconds| *seconds < FORECAST_HORIZON) {
        text.push_str(&format!(", full in {} at this rate", self::seconds(seconds as f64)));
    }
    if kept.vacuum_held_transactions >= NOTABLE_XID_AGE {
        text.push_str(&format!(
            "; slot age {} million transactions",
            kept.vacuum_held_transactions / 1_000_000
        ));
    }
    text
}

/// The age of an observation, to be appended to it. Empty if there was none.
pub fn observed(age_seconds: Option<f64>) -> String {
    age_seconds.map(|age| format!("  (observed {} ago)", seconds(age))).unwrap_or_default()
}

/// The ages of the cached checks behind the blockers in a status. None: no check has run.
pub fn check_ages(status: &OperationStatus) -> Option<String> {
    let ages = [
        ("inspection of the primaries", status.inspection_age_seconds),
        ("schema comparison", status.schema_comparison_age_seconds),
    ];
    let ages: Vec<String> =
        ages.into_iter().filter_map(|(check, age)| Some(format!("{check} {} ago", seconds(age?)))).collect();
    (!ages.is_empty()).then(|| ages.join(", "))
}

/// How many clients wait, and at which poolers. None: no pooler reports it.
pub fn held_clients(held: &[HeldClients]) -> Option<String> {
    let each: Vec<String> = held.iter().map(|one| format!("{} at {}", one.waiting, one.pooler)).collect();
    (!each.is_empty()).then(|| format!("waiting now: {}", each.join(", ")))
}

/// A blocker of a switchover: its message and code, followed by indented lines with everything else.
pub fn blocker_lines(blocker: &Blocker) -> Vec<String> {
    let diagnostic = blocker.diagnostic.clone().unwrap_or_default();
    let flags: Vec<String> = blocker.accept.iter().map(|value| format!("--accept {value}")).collect();
    let labeled = [("detail", diagnostic.detail), ("hint", diagnostic.hint), ("override", flags.join(" "))];
    let labeled = labeled.into_iter().filter(|(_, text)| !text.is_empty());
    let rest = blocker.items.iter().cloned().chain(labeled.map(|(label, text)| format!("{label}: {text}")));
    let first = crate::codes::with_code(&diagnostic.message, &diagnostic.code);
    std::iter::once(first).chain(rest.map(|line| format!("  {line}"))).collect()
}

/// Whether replication keeps up, for each database that is or was busy. The first line is followed by hints and problems.
pub fn apply_rates(rates: &[ApplyRate]) -> Vec<Vec<String>> {
    let lines = |rate: &ApplyRate| {
        let (lag, is_limited) =
            (bytes(rate.lag_bytes), rate.is_lagging || rate.headroom.is_some_and(|times| times <= 2.0));
        let parts = [
            Some(format!(
                "{}: {} rows/s (peak {})",
                rate.database, rate.rows_per_second, rate.peak_rows_per_second
            )),
            rate.headroom.map(|times| {
                if times < MAX_HEADROOM {
                    format!("can apply {times:.1} times the write rate")
                } else {
                    format!("can apply at least {MAX_HEADROOM} times the write rate")
                }
            }),
            Some(match rate.catch_up_seconds {
                _ if !rate.is_lagging => "caught up".to_owned(),
                Some(left) => format!("{lag} behind, catching up in {}", seconds(left)),
                None => format!("{lag} behind and not catching up"),
            }),
            (!rate.bottleneck.is_empty())
                .then(|| format!("{}bound by {}", if is_limited { "" } else { "was " }, rate.bottleneck)),
            rate.is_prefetching.then(|| "prefetching".to_owned()),
            (rate.streams > 1).then(|| format!("{} streams", rate.streams)),
        ];
        let hint = (!rate.hint.is_empty()).then(|| format!("hint: {}", rate.hint));
        std::iter::once(Vec::from_iter(parts.into_iter().flatten()).join(", "))
            .chain(hint)
            .chain(rate.problems.clone())
            .collect()
    };
    rates
        .iter()
        .filter(|rate| {
            rate.headroom.is_some()
                || !rate.bottleneck.is_empty()
                || rate.streams > 1
                || !rate.problems.is_empty()
        })
        .map(lines)
        .collect()
}

/// The result of a comparison of rows, in one line.
pub fn validation(output: &ValidatedOutput) -> String {
    let scope = if output.scope.is_empty() { String::new() } else { format!(" ({})", output.scope) };
    let compared = format!(
        "{} in {}{scope}",
        count(output.rows, "row", "rows"),
        count(output.tables, "table", "tables")
    );
    let names = Vec::from_iter(output.differing.iter().map(|one| format!("{}: {}", one.database, one.table)));
    match names.len() {
        0 if output.tables == 0 => format!("{compared}: {NOT_COMPARED}"),
        0 => format!("{compared}: no differences"),
        tables => {
            format!("{compared}: {} ({})", count(tables, "table differs", "tables differ"), names.join(", "))
        }
    }
}

/// The result of a validation that read no table.
pub const NOT_COMPARED: &str = "data not validated";

/// The classes of schema differences in display order, with their headings.
pub const DIFFERENCE_CLASSES: [(&str, &str); 5] = [
    ("missing", "Not replicated: changed on the publisher and missing on the subscriber"),
    ("unexplained", "Unexplained: it is unknown which cluster was changed"),
    ("closes-way-back", "Maintenance that prevents rollback once an incompatible value is written"),
    ("maintenance", "Maintenance: no action is needed"),
    ("notice", "Other differences, which do not block a switchover"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_durations_and_amounts() {
        assert_eq!(seconds(0.85), "850 ms");
        assert_eq!(seconds(12.44), "12.4 s");
        assert_eq!(seconds(185.0), "3m 05s");
        assert_eq!(seconds(7620.0), "2h 07m");
        assert_eq!(amount(4, 9, "tables"), "4 of 9 tables");
        assert_eq!(amount(1 << 30, 3 << 30, "bytes"), "1.0 GB of 3.0 GB");
    }
}
