//! Switchovers of clusters that share a pooler's host take turns there. This only saves attempts and spares
//! clients a pause that cannot be completed: it is the pooler's agent that refuses a second switchover.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use jiff::Timestamp;
use pgleap_proto::Diagnostic;
use tokio::time::Instant;

use super::super::live::TrafficWait;
use super::Attempt;
use pgleap_core::plan::Side;

/// The agents restore a pooler's own settings within this time after an attempt.
const COOLDOWN: Duration = Duration::from_millis(2500);
/// An attempt that takes longer blocks no other, so that a rollback elsewhere never depends on its end.
const MAX_TURN: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The name under which the status shows the wait.
const WAIT_KEY: &str = "turn";

/// Who has the hosts of poolers, and who waits for them.
#[derive(Debug, Default)]
pub(in crate::driver) struct Turns(Mutex<Queue>);

#[derive(Debug, Default)]
struct Queue {
    /// By host: whose turn it is, and until when.
    taken: HashMap<String, (String, Instant)>,
    /// Rollbacks first, otherwise in the order of arrival.
    waiting: Vec<Waiter>,
}

#[derive(Debug)]
struct Waiter {
    operation: String,
    hosts: Vec<String>,
    to: Side,
}

/// The turn of one attempt. When it is dropped, it leaves the queue, or ends if it has started.
pub(super) struct Turn<'t> {
    turns: &'t Turns,
    operation: &'t str,
    begun: bool,
}

impl Turns {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A turn that has neither started nor a place in the queue.
    pub(super) fn of<'t>(&'t self, operation: &'t str) -> Turn<'t> {
        Turn { turns: self, operation, begun: false }
    }
}

impl Turn<'_> {
    /// Takes all hosts or none, so that two operations never wait for each other. Otherwise it keeps a place in the
    /// queue, and the error has a host and the operation that comes first there.
    pub(super) fn begin(&mut self, hosts: &[&str], to: Side) -> Result<(), (String, String)> {
        let (mut queue, now, operation) = (self.turns.lock(), Instant::now(), self.operation);
        let Queue { taken, waiting } = &mut *queue;
        taken.retain(|_, (_, until)| *until > now);
        if !waiting.iter().any(|waiter| waiter.operation == operation) {
            let hosts = hosts.iter().map(|&host| host.to_owned()).collect();
            waiting.push(Waiter { operation: operation.to_owned(), hosts, to });
            waiting.sort_by_key(|waiter| waiter.to != Side::Old);
        }
        let holders = taken.iter().map(|(host, (other, _))| (host, other));
        let earlier = waiting.iter().take_while(|waiter| waiter.operation != operation);
        let earlier = earlier.flat_map(|waiter| waiter.hosts.iter().map(|host| (host, &waiter.operation)));
        let first = holders
            .chain(earlier)
            .filter(|(host, other)| *other != operation && hosts.contains(&host.as_str()));
        if let Some((host, other)) = first.min_by_key(|(host, _)| *host) {
            return Err((host.clone(), other.clone()));
        }
        waiting.retain(|waiter| waiter.operation != operation);
        taken.extend(hosts.iter().map(|&host| (host.to_owned(), (operation.to_owned(), now + MAX_TURN))));
        self.begun = true;
        Ok(())
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut queue = self.turns.lock();
        queue.waiting.retain(|waiter| waiter.operation != self.operation);
        for (_, until) in queue.taken.values_mut().filter(|(whose, _)| self.begun && whose == self.operation)
        {
            *until = Instant::now() + COOLDOWN;
        }
    }
}

impl Attempt<'_> {
    /// Waits until no other switchover uses a host of the poolers. Clients are not paused. Returns whether it waited.
    pub(super) async fn wait_for_turn(&self, turn: &mut Turn<'_>) -> bool {
        let (live, operation) = (&self.task.context.live, &self.token.operation);
        let hosts: Vec<&str> = self.poolers().map(|at| at.host.as_str()).collect();
        let (since, mut waited) = (Timestamp::now(), false);
        loop {
            match turn.begin(&hosts, self.switchover.to) {
                Ok(()) => {
                    live.traffic(operation, |now| drop(now.waiting.remove(WAIT_KEY)));
                    return waited;
                }
                Err((host, other)) => {
                    let why = Diagnostic::unspecified(format!(
                        "waiting for the switchover of operation {other} on host {host} (clients are not paused)"
                    ));
                    live.traffic(operation, |now| {
                        drop(now.waiting.insert(WAIT_KEY.to_owned(), TrafficWait { since, why }))
                    });
                }
            }
            waited = true;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn begun<'t>(turns: &'t Turns, operation: &'t str, hosts: &[&str]) -> Result<Turn<'t>, (String, String)> {
        let mut turn = turns.of(operation);
        turn.begin(hosts, Side::New).map(|()| turn)
    }

    #[tokio::test(start_paused = true)]
    async fn turn_takes_all_hosts_or_none_and_always_ends() {
        let turns = Turns::default();
        let first = begun(&turns, "a", &["p1", "p2"]).unwrap();
        assert_eq!(begun(&turns, "b", &["p3", "p2"]).err(), Some(("p2".into(), "a".into())));
        let _stuck = begun(&turns, "c", &["p3"]).unwrap();
        drop(first);
        assert!(begun(&turns, "b", &["p2"]).is_err() && begun(&turns, "a", &["p2"]).is_ok());
        advance(COOLDOWN).await;
        assert!(begun(&turns, "b", &["p2"]).is_ok() && begun(&turns, "b", &["p3"]).is_err());
        advance(MAX_TURN).await;
        assert!(begun(&turns, "b", &["p3"]).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn rollback_comes_first_and_a_retry_last() {
        let turns = Turns::default();
        let first = begun(&turns, "retried", &["p"]).unwrap();
        let mut waiting = vec![(turns.of("forward"), Side::New), (turns.of("back"), Side::Old)];
        assert!(waiting.iter_mut().all(|(turn, to)| turn.begin(&["p"], *to).is_err()));
        assert!(begun(&turns, "elsewhere", &["q"]).is_ok());
        drop(first);
        waiting.insert(0, (turns.of("retried"), Side::New));
        assert!(waiting.iter_mut().all(|(turn, to)| turn.begin(&["p"], *to).is_err()));
        for next in ["back", "forward", "retried"] {
            advance(COOLDOWN).await;
            let at = waiting.iter_mut().position(|(turn, to)| turn.begin(&["p"], *to).is_ok());
            assert_eq!(waiting.remove(at.unwrap()).0.operation, next);
        }
    }
}
