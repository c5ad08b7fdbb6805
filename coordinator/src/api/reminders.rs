//! At the gate: shows what a switchover will ask before anybody types it. Also shows which safeguards the
//! write owner lacks after a switchover.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use pgleap_proto::fleet::Reminder;
use tokio::sync::watch;

use super::Api;
use super::consents::{lost_safeguards, refused_logins, safeguards};
use pgleap_core::plan::{Side, TrafficTopology};
use pgleap_core::state::{Operation, Status};

/// Longest wait of the first caller. If the answer takes longer, the next caller gets it.
const ASK: Duration = Duration::from_secs(3);
/// Time between two looks, while somebody keeps asking. One look inspects both leaders and all poolers, which
/// may take seconds.
const AGAIN: Duration = Duration::from_secs(8);
/// How long answers are kept after nobody asks about the operation any more.
const KEEP: Duration = Duration::from_secs(60);

/// The newest answers, by operation and number of decisions.
#[derive(Debug, Default)]
pub(super) struct Reminders(Mutex<HashMap<String, Look>>);

#[derive(Debug)]
struct Look {
    begun: Instant,
    /// None until the first look has ended.
    found: watch::Receiver<Option<Vec<Reminder>>>,
}

impl Api {
    /// The reminders for an operation. Empty away from the gate.
    pub(super) async fn reminders(&self, operation: &Operation) -> Vec<Reminder> {
        let topology = operation.plan.traffic_topology().filter(|_| operation.status == Status::AtGate);
        let Some(topology) = topology else { return Vec::new() };
        // Each switchover swaps the sides, so earlier answers do not apply to the next one.
        let about = format!("{} {}", operation.id, operation.traffic.count);
        let mut found = self.look_now_and_then(about, topology, operation.traffic.writer.other());
        // If the look takes longer than `ASK`, this caller gets no reminders.
        let _ = tokio::time::timeout(ASK, found.wait_for(Option::is_some)).await;
        found.borrow().clone().unwrap_or_default()
    }

    /// Returns the newest answer. Begins another look if that answer is old.
    fn look_now_and_then(
        &self,
        about: String,
        topology: TrafficTopology,
        to: Side,
    ) -> watch::Receiver<Option<Vec<Reminder>>> {
        let mut looks = self.reminders.0.lock().unwrap_or_else(PoisonError::into_inner);
        looks.retain(|_, look| look.begun.elapsed() < KEEP);
        let known = looks.get(&about);
        let is_new = |look: &&Look| look.begun.elapsed() < AGAIN || look.found.borrow().is_none();
        if let Some(look) = known.filter(is_new) {
            return look.found.clone();
        }
        let before = known.and_then(|look| look.found.borrow().clone());
        let (tell, found) = watch::channel(before);
        looks.insert(about, Look { begun: Instant::now(), found: found.clone() });
        let api = self.clone();
        tokio::spawn(async move {
            let seen = api.look_ahead(&topology, to).await;
            tell.send_modify(|found| *found = seen.or_else(|| found.take()).or(Some(Vec::new())));
        });
        found
    }

    /// Inspects both leaders and the poolers. None: a leader could not be inspected.
    async fn look_ahead(&self, topology: &TrafficTopology, to: Side) -> Option<Vec<Reminder>> {
        let (writer, other) =
            tokio::try_join!(self.source_facts(topology, to.other()), self.source_facts(topology, to))
                .ok()?;
        let lost = lost_safeguards(&writer, &other);
        let logins = self.agents.logins(topology, to, &writer).await;
        let gap = logins.gap().map(|gap| format!("{}: {}", gap.why, gap.cure));
        let lost = lost.into_iter().chain(gap).map(|message| Reminder { accept: String::new(), message });
        let clients = self.locked_out(topology, to, &writer).await.ok().flatten();
        let asked = clients.into_iter().chain(refused_logins(&logins)).chain(safeguards(&writer, &other));
        let asked = asked.map(|asked| Reminder { accept: asked.name.to_owned(), message: asked.text });
        Some(lost.chain(asked).collect())
    }
}
