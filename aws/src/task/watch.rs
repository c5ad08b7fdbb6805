//! Decides what an old version means: the upgrade is not requested, has not begun, or has failed.
//!
//! The state is "available" in all three cases. Only an event tells of a failed precheck.

use aws_sdk_rds::types::Event;
use serde::{Deserialize, Serialize};

use crate::resource::State;

/// The seconds for which a requested upgrade may show no sign of activity.
const START_PATIENCE: u64 = 30 * 60;

/// The seconds by which the event or the new version may follow the end of an upgrade.
const END_PATIENCE: u64 = 2 * 60;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Watch {
    /// The time of the newest earlier event in milliseconds, by AWS's clock, and how many have that time.
    earlier: (i64, usize),
    has_asked: bool,
    has_begun: bool,
    idle_since: Option<u64>,
}

/// The target while it has the old version.
pub struct Sight {
    pub state: State,
    pub is_upgrading: bool,
    /// The new version is among its pending modifications.
    pub is_pending: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    Ask,
    Wait,
    Fail,
}

fn time(event: &Event) -> i64 {
    event.date().and_then(|date| date.to_millis().ok()).unwrap_or_default()
}

pub fn is_failure(message: &str) -> bool {
    let message = message.to_lowercase();
    let has_any = |words: &[&str]| words.iter().any(|word| message.contains(word));
    has_any(&["upgrade", "precheck", "pre-check"])
        && has_any(&["failed", "failure", "cannot", "can not", "can't", "could not", "couldn't", "unable"])
}

impl Watch {
    /// The events that exist now are those of an earlier attempt, or of an earlier instance of that name.
    pub fn new(events: &[Event]) -> Watch {
        let newest = events.iter().map(time).max().unwrap_or_default();
        let count = events.iter().filter(|event| time(event) == newest).count();
        Watch { earlier: (newest, count), ..Watch::default() }
    }

    /// The messages of the events since then, the oldest first.
    pub fn news<'a>(&self, events: &'a [Event]) -> Vec<&'a str> {
        let (newest, count) = self.earlier;
        let mut later: Vec<_> = events.iter().filter(|event| time(event) > newest).collect();
        later.sort_by_key(|event| time(event));
        let simultaneous = events.iter().filter(|event| time(event) == newest).skip(count);
        simultaneous.chain(later).filter_map(Event::message).collect()
    }

    pub fn next(&mut self, sight: &Sight, news: &[&str], now: u64) -> Next {
        match sight.state {
            State::Deleting | State::Broken => return Next::Fail,
            State::Busy => {
                self.idle_since = None;
                self.has_begun |= sight.is_upgrading;
                return Next::Wait;
            }
            State::Usable => {}
        }
        if news.iter().any(|message| is_failure(message)) {
            return Next::Fail;
        }
        if !self.has_asked && !self.has_begun && !sight.is_pending {
            return Next::Ask;
        }
        let patience = if self.has_begun && !sight.is_pending { END_PATIENCE } else { START_PATIENCE };
        if now < *self.idle_since.get_or_insert(now) + patience {
            Next::Wait
        } else if self.has_asked || self.has_begun {
            Next::Fail
        } else {
            Next::Ask
        }
    }

    pub fn asked(&mut self) {
        (self.has_asked, self.idle_since) = (true, None);
    }
}

#[cfg(test)]
mod tests {
    use aws_sdk_rds::primitives::DateTime;

    use super::*;

    const FAILED: &str = "Database instance is in a state that cannot be upgraded: PreUpgrade checks failed";
    const IDLE: Sight = Sight { state: State::Usable, is_upgrading: false, is_pending: false };
    const PENDING: Sight = Sight { is_pending: true, ..IDLE };
    const UPGRADING: Sight = Sight { state: State::Busy, is_upgrading: true, is_pending: true };

    fn asked() -> Watch {
        let mut watch = Watch::default();
        assert_eq!(watch.next(&IDLE, &[], 0), Next::Ask);
        watch.asked();
        watch
    }

    #[test]
    fn only_a_new_event_fails_the_upgrade() {
        let event =
            |second, message| Event::builder().date(DateTime::from_secs(second)).message(message).build();
        let mut events = vec![event(1, FAILED), event(2, FAILED)];
        let watch = Watch::new(&events);
        assert!(watch.news(&events).is_empty());
        events.extend([event(3, "later"), event(2, "simultaneous")]);
        assert_eq!(watch.news(&events), ["simultaneous", "later"]);

        assert_eq!(
            asked().next(&IDLE, &["The pre-check started for the DB engine version upgrade."], 1),
            Next::Wait
        );
        assert_eq!(asked().next(&UPGRADING, &[FAILED], 1), Next::Wait);
        assert_eq!(asked().next(&IDLE, &[FAILED], 1), Next::Fail);
    }

    #[test]
    fn a_silent_failure_is_not_requested_again() {
        let mut watch = asked();
        assert_eq!(watch.next(&IDLE, &[], 0), Next::Wait);
        assert_eq!(watch.next(&IDLE, &[], START_PATIENCE), Next::Fail);

        let mut watch = asked();
        assert_eq!(watch.next(&PENDING, &[], 0), Next::Wait);
        assert_eq!(watch.next(&UPGRADING, &[], 9000), Next::Wait);
        assert_eq!(watch.next(&IDLE, &[], 9001), Next::Wait);
        assert_eq!(watch.next(&IDLE, &[], 9001 + END_PATIENCE), Next::Fail);
    }

    #[test]
    fn a_request_from_before_a_restart_is_adopted() {
        let mut watch = Watch::default();
        assert_eq!(watch.next(&PENDING, &[], 0), Next::Wait);
        assert_eq!(watch.next(&PENDING, &[], START_PATIENCE), Next::Ask);
    }
}
