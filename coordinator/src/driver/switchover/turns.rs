//! Switchovers of clusters that share a pooler's host take turns there. This only saves tries and spares clients a
//! pause that cannot be completed: it is the pooler's agent that refuses a second switchover.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

use super::super::live::TrafficWait;
use super::Attempt;

/// The agents give a pooler its own settings back within this time after a try.
const AFTER: Duration = Duration::from_millis(2500);
/// A try that takes longer holds nobody up here, so that a way back elsewhere never depends on its end.
const LONGEST: Duration = Duration::from_secs(120);
/// Time between two looks.
const AGAIN: Duration = Duration::from_millis(100);
/// The name under which the status shows the wait.
const WAITING: &str = "turn";

/// By host: whose turn it is, and until when.
#[derive(Debug, Default)]
pub(in crate::driver) struct Turns(Mutex<HashMap<String, (String, Instant)>>);

/// Ends the turn of an operation when it is dropped.
pub(super) struct Turn<'t> {
    turns: &'t Turns,
    operation: &'t str,
}

impl Turns {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, (String, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes all hosts or none, so that two operations never wait for each other. The error has a host and its operation.
    fn take<'t>(&'t self, operation: &'t str, hosts: &[&str]) -> Result<Turn<'t>, (String, String)> {
        let (mut turns, now) = (self.lock(), Instant::now());
        turns.retain(|_, (_, until)| *until > now);
        for &host in hosts {
            if let Some((other, _)) = turns.get(host).filter(|(other, _)| other != operation) {
                return Err((host.to_owned(), other.clone()));
            }
        }
        turns.extend(hosts.iter().map(|&host| (host.to_owned(), (operation.to_owned(), now + LONGEST))));
        Ok(Turn { turns: self, operation })
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        for (_, until) in self.turns.lock().values_mut().filter(|(whose, _)| whose == self.operation) {
            *until = Instant::now() + AFTER;
        }
    }
}

impl Attempt<'_> {
    /// Waits until no other switchover uses a host of the poolers. Clients go on meanwhile.
    pub(super) async fn wait_for_turn(&self) -> Turn<'_> {
        let (live, operation) = (&self.task.context.live, &self.token.operation);
        let hosts: Vec<&str> = self.poolers().map(|at| at.host.as_str()).collect();
        let since = Timestamp::now();
        loop {
            match live.turns.take(operation, &hosts) {
                Ok(turn) => {
                    live.traffic(operation, |now| drop(now.waiting.remove(WAITING)));
                    return turn;
                }
                Err((host, other)) => {
                    let why = format!(
                        "the switchover of operation {other} comes first on host {host}, while clients go on"
                    );
                    live.traffic(operation, |now| {
                        drop(now.waiting.insert(WAITING.to_owned(), TrafficWait { since, why }))
                    });
                }
            }
            tokio::time::sleep(AGAIN).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_turn_is_of_all_hosts_or_none_and_ends_in_any_case() {
        let turns = Turns::default();
        let first = turns.take("a", &["p1", "p2"]).unwrap();
        assert_eq!(turns.take("b", &["p3", "p2"]).err(), Some(("p2".into(), "a".into())));
        let _stuck = turns.take("c", &["p3"]).unwrap();
        drop(first);
        assert!(turns.take("b", &["p2"]).is_err() && turns.take("a", &["p2"]).is_ok());
        advance(AFTER).await;
        assert!(turns.take("b", &["p2"]).is_ok() && turns.take("b", &["p3"]).is_err());
        advance(LONGEST).await;
        assert!(turns.take("b", &["p3"]).is_ok());
    }
}
