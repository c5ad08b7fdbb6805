//! Reviews each operation again and again while it is ready for switchover, and takes reads back from a new cluster that does
//! worse.

use std::time::Duration;

use pgleap_core::plan::{Side, TrafficTopology};
use pgleap_core::state::events::Event;
use pgleap_core::state::{Command, Operation, Status};
use pgleap_proto::Diagnostic;
use pgleap_proto::workload::Review;
use tokio::time::Instant;

use super::review::Wish;
use super::status::is_regression;
use crate::api::Api;

const TICK: Duration = Duration::from_secs(2);
/// From one review to the next: while the status is polled, while clients use the new cluster, and otherwise.
const WHILE_WATCHED: Duration = Duration::from_secs(8);
const WITH_TRAFFIC: Duration = Duration::from_secs(15);
const WHILE_IDLE: Duration = Duration::from_secs(60);
/// The pause is at least this many times as long as the last review, up to [`WHILE_IDLE`].
const REST: u32 = 10;
/// Longest wait of the status for the first review.
const FIRST_RESULT_TIMEOUT: Duration = Duration::from_secs(3);
const BY: &str = "coordinator";

fn latest_shift(operation: &Operation) -> Option<&Event> {
    operation.events.iter().rev().find(|event| event.kind == "reads")
}

/// Whether clients use the new cluster.
pub(super) fn has_traffic(operation: &Operation) -> bool {
    operation.traffic.reads > 0 || operation.traffic.writer == Side::New
}

pub(super) fn has_moved_reads_back(operation: &Operation) -> bool {
    operation.traffic.writer == Side::Old && latest_shift(operation).is_some_and(|event| event.by == BY)
}

impl Api {
    /// Runs until it is dropped. It acts only on the Raft leader.
    pub(crate) async fn watch_applications(self) {
        loop {
            tokio::time::sleep(TICK).await;
            let view = self.raft.latest();
            self.reviews.retain_current(&view.state);
            for operation in
                view.state.active().filter(|one| view.leading.is_some() && one.status == Status::Ready)
            {
                self.refresh_review(
                    operation,
                    if has_traffic(operation) { WITH_TRAFFIC } else { WHILE_IDLE },
                );
            }
        }
    }

    /// For the status: starts a review if the latest one is old, and waits briefly for the first.
    pub(in crate::api) async fn expect_review(&self, operation: &Operation) {
        self.refresh_review(operation, WHILE_WATCHED);
        let mut latest = self.reviews.of(operation).latest.subscribe();
        let first = latest.wait_for(|latest| latest.review.is_some() || latest.error.is_some());
        let _ = tokio::time::timeout(FIRST_RESULT_TIMEOUT, first).await;
    }

    fn refresh_review(&self, operation: &Operation, interval: Duration) {
        let memory = self.reviews.of(operation);
        let Ok(mut last) = memory.background.clone().try_lock_owned() else { return };
        if last.is_some_and(|(ended, took)| ended.elapsed() < interval.max((took * REST).min(WHILE_IDLE))) {
            return;
        }
        let Some(topology) = operation.plan.traffic_topology() else { return };
        let api = self.clone();
        let operation = operation.clone();
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(async move {
            let began = Instant::now();
            let result = Box::pin(api.review_and_act(&operation, &topology)).await;
            // A failure may have taken long without any work.
            *last = Some((Instant::now(), if result.is_ok() { began.elapsed() } else { Duration::ZERO }));
            if let Err(error) = result {
                memory.fail(error.to_string());
            }
        }));
    }

    async fn review_and_act(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
    ) -> Result<(), Diagnostic> {
        let reviewed =
            self.review(operation, topology, Wish { is_background: true, ..Wish::default() }).await?;
        self.act_on(operation, &reviewed.review).await?;
        // A coordinator has ended while it ran sampled reads.
        let memory = self.reviews.of(operation);
        if !reviewed.with_samples.is_empty()
            && let Ok(_alone) = memory.sampling.try_lock()
        {
            Box::pin(self.remove_samples(operation, topology, &Vec::from_iter(&reviewed.with_samples)))
                .await?;
        }
        Ok(())
    }

    async fn act_on(&self, operation: &Operation, review: &Review) -> Result<(), Diagnostic> {
        let Some(current) = self.raft.latest().state.operations.get(&operation.id).cloned() else {
            return Ok(());
        };
        let mut regressions = self.open_findings(&current, review);
        regressions.retain(|one| is_regression(one));
        // Clients may be waiting for the log during a switchover.
        if regressions.is_empty() || current.status != Status::Ready {
            return Ok(());
        }
        // What was seen before the operator shifted the reads again may have been fixed.
        let shifted_for = latest_shift(&current)
            .map_or(f64::MAX, |event| self.raft.now().duration_since(event.at).as_secs_f64());
        let is_new = regressions.iter().any(|one| one.seen_seconds_ago.is_some_and(|ago| ago < shifted_for));
        if is_new && current.traffic.writer == Side::Old && current.traffic.reads > 0 {
            let command = Command::SetReads { operation: current.id.clone(), percent: 0 };
            let moved = Box::pin(self.raft.propose(BY, None, command)).await;
            moved.map_err(|error| {
                Diagnostic::unspecified(format!("could not move the reads back: {error}"))
            })?;
        }
        self.record_review(&current, review).await;
        Ok(())
    }
}
