//! How long clients waited in an attempt, as the poolers' agents measured it. The agents know it even if another
//! coordinator made the pause, or if they resumed clients on their own.

use std::time::Duration;

use pgleap_proto::traffic::{ResumeReply, Waited};
use tokio::time::Instant;

use super::{Attempt, micros};
use pgleap_core::state::Stage;

/// The reply of one pooler's agent, and when it arrived. None: the host was abandoned.
pub(super) type Answered = Option<(ResumeReply, Instant)>;

impl Attempt<'_> {
    /// Microseconds from the first pause of this attempt to the last resume. None: unknown. `answers` holds
    /// the responses of all poolers.
    pub(super) fn waited(&self, answers: &[Answered]) -> Option<u64> {
        let now = Instant::now();
        let reported = answers.iter().flatten().filter_map(|(reply, at)| {
            let waited = reply.waited.as_ref()?;
            // If the times are of an earlier attempt, this one never prepared the pooler, so none of its clients
            // waited in this one.
            let ours = waited.attempt == self.switchover.tried;
            Some(if ours { window(waited, now - *at) } else { None })
        });
        match (self.paused.get(), self.switchover.stage) {
            // This coordinator ran the attempt and never requested a pause.
            (None, Stage::Trying) => Some(0),
            // Without a pooler that reports the times, use this coordinator's own.
            (since, _) => from_first_to_last(reported).or(since.map(|since| since.elapsed())).map(micros),
        }
    }
}

/// How long ago a pause started and ended, if the reply arrived `since` ago. None: there was no pause.
fn window(waited: &Waited, since: Duration) -> Option<(Duration, Duration)> {
    let ago = |us: u64| Duration::from_micros(us) + since;
    (waited.since_pause_us > 0).then(|| (ago(waited.since_pause_us), ago(waited.since_resume_us)))
}

/// The time from the first pause to the last resume. None: no agent reported any.
fn from_first_to_last(reported: impl Iterator<Item = Option<(Duration, Duration)>>) -> Option<Duration> {
    let reported: Vec<_> = reported.collect();
    if reported.is_empty() {
        return None;
    }
    let first = reported.iter().flatten().map(|(paused, _)| *paused).max();
    let last = reported.iter().flatten().map(|(_, resumed)| *resumed).min();
    Some(first.unwrap_or_default().saturating_sub(last.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_window_counts_whenever_its_ends_are_reported() {
        let waited = |pause: u64, resume: u64| Waited {
            attempt: 1,
            since_pause_us: pause * 1000,
            since_resume_us: resume * 1000,
        };
        let ms = Duration::from_millis;
        let reported = |all: &[(Waited, u64)]| {
            from_first_to_last(all.iter().map(|(waited, since)| window(waited, ms(*since))))
        };
        assert_eq!(reported(&[]), None);
        assert_eq!(reported(&[(waited(0, 0), 5)]), Some(ms(0)));
        // The second one's agent resumed its clients automatically, long before it was called.
        assert_eq!(reported(&[(waited(300, 10), 20), (waited(25_000, 9_600), 0)]), Some(ms(24_970)));
        assert_eq!(reported(&[(waited(25_400, 10_000), 0), (waited(25_300, 10_100), 0)]), Some(ms(15_400)));
        assert_eq!(reported(&[(waited(300, 100), 0), (waited(0, 0), 0)]), Some(ms(200)));
    }
}
