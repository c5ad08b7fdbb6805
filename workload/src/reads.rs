//! Judges reads that ran with real values on a standby of each cluster.

use pgleap_proto::workload::concern::Kind;
use pgleap_proto::workload::{Concern, Measurement, Statement};

use crate::compatibility::is_undecided;
use crate::traffic::{MIN_BUFFERS, RATIO, concern};

/// The SQLSTATE of a statement that ran out of time.
const CANCELED: &str = "57014";
/// A read that does not end in time is a regression if the old cluster needs less than this part of that time.
const TIMEOUT_SHARE: f64 = 0.2;

/// One read on both clusters.
#[derive(Debug, Clone, Copy)]
pub struct Round<'a> {
    /// On the old one.
    pub old: &'a Measurement,
    /// On the new one.
    pub new: &'a Measurement,
    /// The cluster that accepts writes gave the same answer before and after the other one, so the data did not change.
    pub is_steady: bool,
    /// The limit for each execution.
    pub timeout_ms: u32,
}

fn is_much_more(after: f64, before: f64) -> bool {
    after >= (before * RATIO).max(before + MIN_BUFFERS)
}

fn described(measurement: &Measurement) -> Vec<String> {
    if let Some(failure) = &measurement.failure {
        return vec![format!("ERROR: {}", failure.message)];
    }
    let rows = measurement
        .rows
        .map(|rows| format!(", {}", pgleap_common::units::count(rows, "row", "rows")))
        .unwrap_or_default();
    let figures =
        format!("with sampled values: {:.0} buffers, {:.2} ms{rows}", measurement.buffers, measurement.ms);
    std::iter::once(figures).chain(measurement.plan.iter().flat_map(|plan| plan.lines.clone())).collect()
}

impl Round<'_> {
    /// Whether it ran on both clusters.
    pub fn is_compared(&self) -> bool {
        self.old.failure.is_none() && !self.old.is_refused && !self.new.is_refused
    }

    /// What this round suggests. Only a finding that another round repeats is reported.
    pub fn judge(&self, statement: &Statement) -> Option<Concern> {
        let Round { old, new, is_steady, timeout_ms } = *self;
        let answer = |one: &'_ Measurement| (one.rows, one.digest.clone());
        let (kind, message) = match &new.failure {
            _ if !self.is_compared() => return None,
            Some(failure)
                if failure.sqlstate == CANCELED && old.ms < f64::from(timeout_ms) * TIMEOUT_SHARE =>
            {
                (Kind::Slower, format!("does not end within {timeout_ms} ms"))
            }
            Some(failure) if is_undecided(failure) => return None,
            Some(failure) => (Kind::OtherAnswer, format!("fails with real values: {}", failure.message)),
            None if is_steady && answer(old) != answer(new) => {
                (Kind::OtherAnswer, "returns other rows".to_owned())
            }
            None if is_much_more(new.buffers, old.buffers) => {
                (Kind::Slower, format!("uses {:.0} times the buffers", new.buffers / old.buffers.max(1.0)))
            }
            None => return None,
        };
        let statement = Statement { text: old.text.clone(), ..statement.clone() };
        Some(Concern { before: described(old), after: described(new), ..concern(kind, &statement, message) })
    }
}

/// The share that a regression adds to the buffers of all statements.
pub fn share(statement: &Statement, old: &Measurement, new: &Measurement, all: &[Statement]) -> f64 {
    let total: f64 = all.iter().filter_map(|one| one.total).map(|work| work.buffers).sum();
    let calls = all
        .iter()
        .find(|one| one.id == statement.id)
        .and_then(|one| one.total)
        .map_or(0.0, |work| work.calls);
    (new.buffers - old.buffers).max(0.0) * calls / total.max(1.0)
}

/// Whether the new cluster has come close to the old one's work.
pub fn is_restored(old: &Measurement, buffers: f64) -> bool {
    !is_much_more(buffers, old.buffers)
}

/// The settings with which it has.
pub fn helpful_settings(old: &Measurement, new: &Measurement) -> Vec<String> {
    let helpful = new.without.iter().filter(|(_, buffers)| is_restored(old, **buffers));
    helpful.map(|(name, buffers)| format!("SET {name} = off ({buffers:.0} buffers)")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_differs_only_if_the_data_has_not_changed() {
        let one = |buffers, digest: &str| Measurement {
            buffers,
            digest: Some(digest.into()),
            ..Measurement::default()
        };
        for (new, is_steady, expected) in [
            (one(9.0, "b"), true, Some(Kind::OtherAnswer)),
            (one(9.0, "b"), false, None),
            (one(90.0, "a"), true, Some(Kind::Slower)),
            (one(20.0, "a"), true, None),
        ] {
            let round = Round { old: &one(9.0, "a"), new: &new, is_steady, timeout_ms: 1000 };
            assert_eq!(round.judge(&Statement::default()).map(|found| found.kind()), expected);
        }
    }
}
