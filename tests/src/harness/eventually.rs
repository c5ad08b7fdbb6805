//! Polls a condition until it holds. All waiting in the harness goes through this module.

use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Default interval between two polls.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Calls `poll` until it returns a value, or until `limit` has passed.
///
/// `Ok(None)` and `Err` both mean "not yet".
///
/// # Errors
/// On timeout. The error says what was waited for, for how long, and how the last poll failed.
pub async fn eventually<T, F, Fut>(what: &str, limit: Duration, poll: F) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<Option<T>>>,
{
    eventually_every(POLL_INTERVAL, what, limit, poll).await
}

/// Like [`eventually`], with this poll interval.
pub(super) async fn eventually_every<T, F, Fut>(
    interval: Duration,
    what: &str,
    limit: Duration,
    mut poll: F,
) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<Option<T>>>,
{
    let started = Instant::now();
    loop {
        let failure = match poll().await {
            Ok(Some(value)) => return Ok(value),
            Ok(None) => None,
            Err(error) => Some(error),
        };
        if started.elapsed() > limit {
            match failure {
                Some(error) => return Err(error.context(format!("waited {limit:?} for {what}"))),
                None => bail!("timed out after {limit:?} waiting for {what}"),
            }
        }
        tokio::time::sleep(interval).await;
    }
}

/// Like [`eventually`], for destructors and other code that cannot await. Returns whether the condition came
/// true.
pub fn eventually_blocking(limit: Duration, mut holds: impl FnMut() -> bool) -> bool {
    let started = Instant::now();
    loop {
        if holds() {
            return true;
        }
        if started.elapsed() > limit {
            return false;
        }
        // The kernel does not notify this process when a process exits that is not its child.
        #[allow(clippy::disallowed_methods)]
        std::thread::sleep(POLL_INTERVAL);
    }
}
