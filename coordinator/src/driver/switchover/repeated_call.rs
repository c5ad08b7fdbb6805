//! A call that is sent again after a timeout, while the first one may still succeed.
//!
//! An agent completes a call even if its caller has left, and the next one waits for that. On a host that needs longer than
//! the timeout, no repetition would therefore ever return in time, and clients would wait for as long as the host is slow.

use std::pin::Pin;
use std::time::Duration;

use futures::future::OptionFuture;

pub(super) struct RepeatedCall<F> {
    /// The oldest call that has timed out and is still open.
    overdue: Option<Pin<Box<F>>>,
}

impl<F> Default for RepeatedCall<F> {
    fn default() -> Self {
        RepeatedCall { overdue: None }
    }
}

impl<T, E, F: Future<Output = Result<T, E>>> RepeatedCall<F> {
    /// Returns the result of this call, or the success of an overdue one. `None`: neither has arrived within `limit`.
    pub async fn send(&mut self, call: F, limit: Duration) -> Option<Result<T, E>> {
        let (mut call, deadline) = (Box::pin(call), tokio::time::Instant::now() + limit);
        loop {
            tokio::select! {
                biased;
                Some(result) = OptionFuture::from(self.overdue.as_mut()) => {
                    self.overdue = None;
                    if result.is_ok() {
                        return Some(result);
                    }
                }
                result = &mut call => return Some(result),
                () = tokio::time::sleep_until(deadline) => {
                    self.overdue.get_or_insert(call);
                    return None;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);

    async fn call(seconds: u64, result: Result<u32, u32>) -> Result<u32, u32> {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        result
    }

    #[tokio::test(start_paused = true)]
    async fn success_counts_however_late() {
        let mut calls = RepeatedCall::default();
        assert_eq!(calls.send(call(50, Ok(1)), LIMIT).await, None);
        assert_eq!(calls.send(call(80, Ok(2)), LIMIT).await, None);
        assert_eq!(calls.send(call(110, Ok(3)), LIMIT).await, Some(Ok(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn late_failure_does_not_end_the_repetition() {
        let mut calls = RepeatedCall::default();
        assert_eq!(calls.send(call(25, Err(1)), LIMIT).await, None);
        assert_eq!(calls.send(call(10, Ok(2)), LIMIT).await, Some(Ok(2)));
    }
}
