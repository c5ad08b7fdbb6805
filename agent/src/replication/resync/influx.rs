//! Notices that new tables prolong a wait which ends only in a moment when no table is left to copy.

use std::time::SystemTime;

/// When the tasks of the unfinished resynchronizations were created, as the earliest and the latest time.
pub const RESYNCS: &str = "SELECT array_remove(ARRAY[min(at), max(at)], NULL) FROM {schema}.ddl \
    WHERE outcome <> 'done' AND outcome = 'pending' AND facts ->> 'step' IN ('stale', 'copying')";

/// The same, with the tables of the initial copy.
pub const ALL_COPIES: &str = "SELECT array_remove(ARRAY[min(at), max(at)], NULL) FROM {schema}.ddl \
    WHERE outcome <> 'done' AND outcome = 'pending' AND facts ->> 'step' IN ('stale', 'copying', 'unloaded', 'loaded')";

/// The advice is shown when the wait would have ended this often, had no table been added.
const MAX_PROLONGATIONS: u32 = 3;

#[derive(Debug, Default)]
pub struct Influx {
    /// The tasks up to this time are those that the wait is currently for.
    awaited: Option<SystemTime>,
    prolongations: u32,
}

impl Influx {
    /// Takes the results of [`RESYNCS`] or [`ALL_COPIES`], of any number of databases.
    pub fn note(&mut self, created: &[SystemTime]) {
        if created.iter().min().copied() > self.awaited {
            self.prolongations += u32::from(self.awaited.is_some());
            self.awaited = created.iter().max().copied();
        }
    }

    /// The activity for the status, with advice if that is due.
    pub fn describe(&self, activity: &str) -> String {
        if self.prolongations < MAX_PROLONGATIONS {
            return activity.to_owned();
        }
        format!(
            "{activity}; tables are created faster than they are copied, so suspend the application's DDL"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::Influx;

    fn advises(rounds: &[&[u64]]) -> bool {
        let mut influx = Influx::default();
        for round in rounds {
            influx
                .note(&Vec::from_iter(round.iter().map(|&second| UNIX_EPOCH + Duration::from_secs(second))));
        }
        influx.describe("copying").contains("suspend")
    }

    #[test]
    fn advises_only_when_later_tables_keep_prolonging_the_wait() {
        assert!(advises(&[&[1, 2], &[3, 3], &[], &[4, 5], &[6, 6]]));
        assert!(!advises(&[&[1, 2], &[3, 3], &[4, 5], &[5, 6]]));
        // One large table outlasts many new ones.
        assert!(!advises(&[&[1, 2], &[1, 3], &[1, 4], &[1, 5], &[1, 6]]));
        // The tables that were known at the start finish one by one.
        assert!(!advises(&[&[1, 5], &[2, 5], &[3, 5], &[4, 5], &[5, 5]]));
    }
}
