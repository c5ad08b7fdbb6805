//! Keeps reads available when health checks fail although PostgreSQL is running, for example because an agent
//! is down. It marks servers of the write owner as up, and never those of the subscriber.
//!
//! HAProxy's checks keep running and override this after `fall` failures. So it is repeated with every check of
//! the weights, and there is nothing to undo.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::TcpStream;

use super::haproxy::{LastCheck, ServerStatus};

/// Timeout for connecting to a server. An unreachable host delays the other servers' renewal by this long.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// The fitness of each server, because HAProxy does not show a check's response while the next one runs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fallback(HashMap<String, Fitness>);

impl Fallback {
    /// Records the result of a server's latest check.
    pub fn observe(&mut self, server: &ServerStatus) {
        let fitness = match &server.last_check {
            _ if !server.in_service => Fitness::Unfit,
            LastCheck::Absent => Fitness::Unfit,
            LastCheck::Rejected(None) => return,
            LastCheck::Rejected(Some(phrase)) => Fitness::of_phrase(phrase),
            LastCheck::Passed | LastCheck::Unanswered => Fitness::Unverified,
        };
        self.0.insert(server.name.clone(), fitness);
    }

    /// The names of the fittest among those of these servers that accept connections.
    pub async fn choose(&self, servers: Vec<&ServerStatus>) -> Vec<String> {
        let (mut candidates, mut probes) = (Vec::new(), Vec::new());
        for server in servers {
            if let (Some(&fitness), Some(address)) = (self.0.get(&server.name), server.address)
                && fitness != Fitness::Unfit
            {
                candidates.push((fitness, server.name.clone()));
                probes.push(accepts_connections(address));
            }
        }
        let mut accepting = join_all(probes).await.into_iter();
        candidates.retain(|_| accepting.next() == Some(true));
        let best = candidates.iter().map(|(fitness, _)| *fitness).min();
        candidates.into_iter().filter(|(fitness, _)| Some(*fitness) == best).map(|(_, name)| name).collect()
    }
}

async fn accepts_connections(address: SocketAddr) -> bool {
    matches!(tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)))
}

/// How suitable a node of the write owner is for reads if no node passes its check, best first. It reaches the
/// balancer's agent through HAProxy, as the reason phrase of status 503.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// A primary that accepts clients.
    Primary,
    /// Its lag or its whole state is unknown.
    Unverified,
    /// Its lag exceeds a bound.
    Lagging,
    /// It is down or fenced.
    Unfit,
}

impl Fitness {
    /// The reason phrase. It passes through HAProxy, where no protocol number is checked, so it must not change.
    pub fn phrase(self) -> &'static str {
        match self {
            Fitness::Primary => "Primary",
            Fitness::Unverified => "Service Unavailable",
            Fitness::Lagging => "Lagging",
            Fitness::Unfit => "Unfit",
        }
    }

    /// Parses a reason phrase.
    pub fn of_phrase(phrase: &str) -> Fitness {
        let known = [Fitness::Primary, Fitness::Lagging, Fitness::Unfit];
        known.into_iter().find(|fitness| fitness.phrase() == phrase).unwrap_or(Fitness::Unverified)
    }
}
