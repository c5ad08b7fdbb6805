//! How far the target of a switchover may be behind: by an amount of WAL, or by what the source has written recently.

use std::collections::VecDeque;
use std::time::Duration;

use pgleap_proto::Lsn;
use tokio::time::Instant;

pub(super) struct LagLimit {
    bytes: u64,
    time: Duration,
    /// Positions of the source, each with the time at which it was requested.
    recent: VecDeque<(Instant, Lsn)>,
}

impl LagLimit {
    pub fn new(bytes: u64, ms: u64) -> LagLimit {
        LagLimit { bytes, time: Duration::from_millis(ms), recent: VecDeque::new() }
    }

    /// The limit in bytes, given a position that the source had between `requested` and `now`.
    pub fn update(&mut self, requested: Instant, now: Instant, position: Lsn) -> u64 {
        self.recent.push_back((requested, position));
        self.recent.retain(|(at, _)| now - *at < self.time);
        self.recent.front().map_or(0, |(_, oldest)| position.since(*oldest)).max(self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limits in MB at these milliseconds, with 100 MB of WAL a second.
    fn limits(max_ms: u64, times: [u64; 5]) -> [u64; 5] {
        let start = Instant::now();
        let mut limit = LagLimit::new(16 << 20, max_ms);
        times.map(|ms| {
            let now = start + Duration::from_millis(ms);
            limit.update(now, now, Lsn((ms / 10) << 20)) >> 20
        })
    }

    #[test]
    fn only_wal_that_is_known_to_be_recent_raises_the_limit() {
        let times = [0, 500, 900, 1_300, 5_000];
        assert_eq!(limits(1_000, times), [16, 50, 90, 80, 16]);
        assert_eq!(limits(0, times), [16; 5]);
    }
}
