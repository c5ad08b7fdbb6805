//! PURE: computes how long a reader has to wait so that it does not exceed a rate of rows. It has no clock:
//! the caller passes the times.

use std::time::Duration;

/// Rows a second, with debt. One read may exceed the rate, and the next one then waits until the debt is
/// paid. The reader pays afterwards, because it knows the size of a chunk only after reading it.
#[derive(Debug, Clone)]
pub struct RateLimit {
    /// 0: no limit.
    rows_per_second: u64,
    /// The time since the start at which everything read so far will be paid.
    paid_at: Duration,
}

impl RateLimit {
    /// A limit; 0 for none.
    pub fn new(rows_per_second: u64) -> RateLimit {
        RateLimit { rows_per_second, paid_at: Duration::ZERO }
    }

    /// Changes the rate. A change cancels the debt.
    pub fn set(&mut self, rows_per_second: u64) {
        if rows_per_second != self.rows_per_second {
            *self = RateLimit::new(rows_per_second);
        }
    }

    /// How long to wait from `now` (since the start) before the next read.
    pub fn wait(&self, now: Duration) -> Duration {
        self.paid_at.saturating_sub(now)
    }

    /// Pays for these rows. Idle time is not saved up, so the rate holds in every period, except for the last
    /// read.
    pub fn charge(&mut self, now: Duration, rows: u64) {
        if self.rows_per_second > 0 {
            let price = Duration::from_secs_f64(rows as f64 / self.rows_per_second as f64);
            self.paid_at = self.paid_at.max(now).saturating_add(price);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn excess_delays_the_next_read() {
        let mut limit = RateLimit::new(1000);
        assert_eq!(limit.wait(Duration::ZERO), Duration::ZERO);
        limit.charge(Duration::ZERO, 2500);
        assert_eq!(limit.wait(Duration::ZERO), SECOND * 5 / 2);
        assert_eq!(limit.wait(SECOND), SECOND * 3 / 2);
    }

    #[test]
    fn idle_time_is_not_saved_up() {
        let mut limit = RateLimit::new(1000);
        limit.charge(SECOND * 100, 1000);
        assert_eq!(limit.wait(SECOND * 100), SECOND);
    }

    #[test]
    fn zero_is_no_limit() {
        let mut limit = RateLimit::new(0);
        limit.charge(Duration::ZERO, u64::MAX);
        assert_eq!(limit.wait(Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn many_small_reads_respect_the_rate() {
        let mut limit = RateLimit::new(10_000);
        let mut now = Duration::ZERO;
        for _ in 0..50 {
            now += limit.wait(now);
            limit.charge(now, 1000);
        }
        now += limit.wait(now);
        assert_eq!(now, SECOND * 5);
    }
}
