//! How long clients waited in a try, as the poolers' agents measured it. The agents know it even if another
//! coordinator made the pause, or if they let clients continue on their own.

use std::time::Duration;

use pgleap_proto::traffic::{ResumeReply, Waited};
use tokio::time::Instant;

use super::{Attempt, micros};
use pgleap_core::state::Stage;

/// The answer of one pooler's agent, and when it arrived. None: the host was given up.
pub(super) type Answered = Option<(ResumeReply, Instant)>;

impl Attempt<'_> {
    /// Microseconds from the first pause of this try to the last resume. None: nobody knows. `answers` holds
    /// the answers of all poolers.
    pub(super) fn waited(&self, answers: &[Answered]) -> Option<u64> {
        let now = Instant::now();
        let told = answers.iter().flatten().filter_map(|(reply, at)| {
            let waited = reply.waited.as_ref()?;
            // If the times are of an earlier try, this try never prepared the pooler, so none of its clients
            // waited in this one.
            let ours = self.switchover.tried == 0 || waited.attempt == self.switchover.tried;
            Some(if ours { window(waited, now - *at) } else { None })
        });
        match (self.paused.get(), self.switchover.stage) {
            // This coordinator made the try and never asked for a pause.
            (None, Stage::Trying) => Some(0),
            // Agents of an older version do not report the times; use this coordinator's own.
            (since, _) => from_first_to_last(told).or(since.map(|since| since.elapsed())).map(micros),
        }
    }
}

/// PURE: how long ago a pause began and ended, if the answer arrived `since` ago. None: there was no pause.
fn window(waited: &Waited, since: Duration) -> Option<(Duration, Duration)> {
    let ago = |us: u64| Duration::from_micros(us) + since;
    (waited.since_pause_us > 0).then(|| (ago(waited.since_pause_us), ago(waited.since_resume_us)))
}

/// PURE: the time from the first pause to the last resume. None: no agent reported any.
fn from_first_to_last(told: impl Iterator<Item = Option<(Duration, Duration)>>) -> Option<Duration> {
    let told: Vec<_> = told.collect();
    if told.is_empty() {
        return None;
    }
    let first = told.iter().flatten().map(|(paused, _)| *paused).max();
    let last = told.iter().flatten().map(|(_, resumed)| *resumed).min();
    Some(first.unwrap_or_default().saturating_sub(last.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whole_window_counts_whenever_its_ends_are_told() {
        let waited = |pause: u64, resume: u64| Waited {
            attempt: 1,
            since_pause_us: pause * 1000,
            since_resume_us: resume * 1000,
        };
        let ms = Duration::from_millis;
        let told = |all: &[(Waited, u64)]| {
            from_first_to_last(all.iter().map(|(waited, since)| window(waited, ms(*since))))
        };
        assert_eq!(told(&[]), None);
        assert_eq!(told(&[(waited(0, 0), 5)]), Some(ms(0)));
        // The second one's agent let its clients go by itself, long before it was asked.
        assert_eq!(told(&[(waited(300, 10), 20), (waited(25_000, 9_600), 0)]), Some(ms(24_970)));
        assert_eq!(told(&[(waited(25_400, 10_000), 0), (waited(25_300, 10_100), 0)]), Some(ms(15_400)));
        assert_eq!(told(&[(waited(300, 100), 0), (waited(0, 0), 0)]), Some(ms(200)));
    }
}
