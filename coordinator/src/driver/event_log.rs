//! The leading coordinator writes each event of an operation to its own log, too: steps, switchovers and what
//! people asked for. So `journalctl PGLEAP_OPERATION=…` on the coordinators shows what `pgleap events` shows.
//! Nothing is decided here.

use pgleap_common::service;

use pgleap_core::state::events::Event;
use pgleap_core::state::{Operation, State};

/// Kinds of events that need attention. They are logged as warnings.
const WARNING_KINDS: [&str; 8] = [
    "failed",
    "blocked",
    "stopped",
    "disturbed",
    "try-failed",
    "given-up",
    "decision-taken-back",
    "abandoned",
];

/// Logs the events that came after entry `after` of the replicated log, in the order of the entries.
pub(super) fn log_new_events(state: &State, after: u64) {
    let mut events: Vec<(&Operation, &Event)> = Vec::new();
    for operation in state.operations.values() {
        let new = operation.events.iter().rev().take_while(|event| event.index > after);
        events.extend(new.map(|event| (operation.as_ref(), event)));
    }
    // `new` lists the newest event first. Reversing keeps the events of one entry in their order, because the
    // sort is stable.
    events.reverse();
    events.sort_by_key(|(_, event)| event.index);
    events.into_iter().for_each(|(operation, event)| line(operation, event));
}

fn line(operation: &Operation, event: &Event) {
    let Event { step, kind, message, by, .. } = event;
    let host = operation.plan.step(step).map(|step| step.host.as_str());
    let step = Some(step.as_str()).filter(|step| !step.is_empty());
    let colon = if message.is_empty() { "" } else { ": " };
    let (operation, cluster) = (operation.id.as_str(), service::cluster_of(&operation.id));
    if WARNING_KINDS.contains(&kind.as_str()) {
        tracing::warn!(operation, cluster, step, host, by, "{kind}{colon}{message}");
    } else {
        tracing::info!(operation, cluster, step, host, by, "{kind}{colon}{message}");
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::{Arc, Mutex};
    use std::thread;

    use tracing_subscriber::Layer as _;
    use tracing_subscriber::filter::{LevelFilter, Targets};
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::super::tests::Fixture;
    use crate::testing::poll;

    /// Collects what one thread logs.
    #[derive(Clone)]
    struct Lines {
        of: thread::ThreadId,
        written: Arc<Mutex<Vec<u8>>>,
    }

    impl Lines {
        fn text(&self) -> String {
            String::from_utf8_lossy(&self.written.lock().unwrap()).into_owned()
        }
    }

    impl Write for Lines {
        fn write(&mut self, part: &[u8]) -> std::io::Result<usize> {
            if thread::current().id() == self.of {
                self.written.lock().unwrap().extend_from_slice(part);
            }
            Ok(part.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test]
    async fn each_event_is_logged_once_by_the_current_leader() {
        let lines = Lines { of: thread::current().id(), written: Arc::default() };
        let written = lines.clone();
        let logged = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(move || written.clone());
        let logged = logged.with_filter(
            Targets::new().with_target("pgleap_coordinator::driver::event_log", LevelFilter::INFO),
        );
        // Global, because tracing caches a callsite's interest when any test first reaches it.
        tracing::subscriber::set_global_default(tracing_subscriber::registry().with(logged)).unwrap();
        let fixture = Fixture::new().await;
        let coordinator = fixture.coordinator();
        coordinator.begin(vec![fixture.on(1, "s.a", &[]), fixture.on(2, "s.b", &["s.a"])]).await;
        coordinator.until_ready().await;
        poll("the event to be logged", || lines.text().contains("waiting: ")).await;
        coordinator.die().await;
        let next = fixture.coordinator();
        next.until_ready().await;

        let text = lines.text();
        let logged = |what: &str| text.lines().filter(|line| line.contains(what)).collect::<Vec<_>>();
        for what in ["operation-started: ", "waiting: "] {
            assert_eq!(logged(what).len(), 1, "{what}: {text}");
        }
        let done = logged(": done ");
        assert!(done.len() == 2 && done[0].contains("step=\"s.a\" host=\"h1\""), "{text}");
    }
}
