//! Polls with a time limit, for conditions that send no notification: another server's catalogs, a process, a
//! log file.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Time between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The interval while clients wait.
const QUICK_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The interval at the start of such a wait, which is usually all that it needs, and how long it applies.
const INITIAL_POLL_INTERVAL: (Duration, Duration) = (Duration::from_micros(200), Duration::from_millis(10));

/// A wait with a time limit. The loop around it checks the condition itself.
#[derive(Debug, Clone, Copy)]
pub struct Wait {
    since: Instant,
    limit: Duration,
    interval: Duration,
}

impl Wait {
    /// A wait of at most this long, beginning now.
    pub fn of(limit: Duration) -> Wait {
        Wait { since: Instant::now(), limit, interval: POLL_INTERVAL }
    }

    /// A wait that checks its condition all the time, because clients wait, too.
    pub fn quick(limit: Duration) -> Wait {
        Wait { interval: QUICK_POLL_INTERVAL, ..Wait::of(limit) }
    }

    /// Sleeps until the next check. Returns `false` if the time limit had already expired.
    pub async fn again(&self) -> bool {
        if self.is_over() {
            return false;
        }
        self.rest().await;
        true
    }

    /// Sleeps until the next check.
    pub async fn rest(&self) {
        let (interval, span) = INITIAL_POLL_INTERVAL;
        if self.interval == QUICK_POLL_INTERVAL && self.elapsed() < span {
            #[expect(clippy::disallowed_methods, reason = "the runtime's shortest sleep takes up to 2 ms")]
            let _ = tokio::task::spawn_blocking(move || std::thread::sleep(interval)).await;
        } else {
            sleep(self.interval).await;
        }
    }

    /// The same limit, for another condition that is checked from now on.
    pub fn restarted(&self) -> Wait {
        Wait { since: Instant::now(), limit: self.left(), ..*self }
    }

    /// Whether the time limit has expired.
    pub fn is_over(&self) -> bool {
        self.since.elapsed() >= self.limit
    }

    /// Starts the time again, because there was progress.
    pub fn restart(&mut self) {
        self.since = Instant::now();
    }

    /// The time that is left.
    pub fn left(&self) -> Duration {
        self.limit.saturating_sub(self.since.elapsed())
    }

    /// Time since the wait began.
    pub fn elapsed(&self) -> Duration {
        self.since.elapsed()
    }
}
