//! StopReplica: stops a standby at exactly the checkpoint at which its primary stopped, and proves that from
//! the control data.
//!
//! The primary is stopped already, and has sent everything to the connected standbys. If a standby stops at
//! another position, that is no error: the step reports it, and the standby is cloned again instead of
//! relinked.

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::pg::ctl::{self, ServerState, StopMode};
use pgleap_host::pg::{control, standby};
use pgleap_postgres::sql;
use pgleap_proto::Lsn;
use pgleap_proto::node::{ControlData, Node};
use pgleap_proto::step::{Output, StopReplica, StoppedOutput, output};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::wait::Wait;

use crate::step::{Probe, Step};

/// Longest wait without any replay for a standby that has not received the checkpoint. It cannot receive more.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// See [`StopReplica`].
pub struct StopReplicaStep(pub StopReplica);

#[async_trait]
impl Step for StopReplicaStep {
    async fn probe(&self, _cx: &Context) -> Result<Probe> {
        let node = required(&self.0.node, "node")?;
        Ok(match ctl::manager(node).state().await? {
            ServerState::Stopped => Probe::Done(self.compare().await?),
            ServerState::Running { .. } | ServerState::Remote => Probe::Ready,
        })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let node = required(&self.0.node, "node")?;
        let leader = required(&self.0.leader, "leader")?;
        let session = sql::connect_any(node).await?;
        let context = || format!("could not prepare node {} for shutdown", node.name);
        let target = Lsn(leader.checkpoint_lsn);
        let mut wait = Wait::of(STALL_TIMEOUT);
        let mut replayed = Lsn::INVALID;
        loop {
            let state = session
                .query_one(
                    "SELECT pg_catalog.pg_is_in_recovery() AS standby,
                            pg_catalog.pg_last_wal_replay_lsn()::text AS replayed,
                            CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_is_wal_replay_paused() \
                            ELSE false END AS paused",
                    &[],
                )
                .await
                .with_context(context)?;
            if !state.try_get::<_, bool>("standby").with_context(context)? {
                cx.report.log("pgleap", format!("node {} is not a standby", node.name));
                break;
            }
            if state.try_get::<_, bool>("paused").with_context(context)? {
                session
                    .batch_execute("SELECT pg_catalog.pg_wal_replay_resume()")
                    .await
                    .with_context(context)?;
            }
            let now = sql::lsn(&state, "replayed")?;
            // The checkpoint's location is the beginning of its record, and the replay position is the end of
            // the last record.
            if now > target {
                break;
            }
            if now > replayed {
                replayed = now;
                wait.restart();
                cx.report.progress(now.0, target.0, "bytes", format!("replayed {now} of {target}"));
            }
            wait.rest().await;
            if wait.is_over() && !standby::receiver(&session).await?.may_pass(target, wait.elapsed()) {
                cx.report.log(
                    "pgleap",
                    format!(
                        "replay on node {} stalled at {now}, before the primary's checkpoint at \
                         {target}",
                        node.name
                    ),
                );
                break;
            }
        }
        // On a standby this makes a restartpoint. It moves the control file to the last checkpoint record
        // that was replayed.
        session.batch_execute("CHECKPOINT").await.with_context(context)?;
        drop(session);
        ctl::manager(node).stop(StopMode::Fast).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let output = self.compare().await?;
        if let Some(output::Kind::Stopped(stopped)) = &output.kind
            && !stopped.same_checkpoint
        {
            cx.report.log(
                "pgleap",
                format!("the standby did not stop at the primary's checkpoint: {}", stopped.difference),
            );
        }
        Ok(output)
    }

    async fn undo(&self, _cx: &Context) -> Result<()> {
        // Nothing to undo: the undo of earlier steps removes the stopped new node.
        Ok(())
    }
}

impl StopReplicaStep {
    async fn compare(&self) -> Result<Output> {
        let node = required(&self.0.node, "node")?;
        let leader = required(&self.0.leader, "leader")?;
        let control = control::read(node, Path::new(&node.data_dir)).await?;
        let difference = difference(node, &control, leader);
        let stopped =
            StoppedOutput { same_checkpoint: difference.is_empty(), difference, control: Some(control) };
        Ok(Output { kind: Some(output::Kind::Stopped(stopped)) })
    }
}

/// Why the standby is not an exact copy of its primary; empty if it is.
fn difference(node: &Node, replica: &ControlData, leader: &ControlData) -> String {
    let mut found = Vec::new();
    if replica.system_identifier != leader.system_identifier {
        found.push(format!(
            "system identifier {} instead of {}",
            replica.system_identifier, leader.system_identifier
        ));
    }
    if replica.timeline != leader.timeline {
        found.push(format!("timeline {} instead of {}", replica.timeline, leader.timeline));
    }
    if replica.checkpoint_lsn != leader.checkpoint_lsn {
        let (ours, theirs) = (Lsn(replica.checkpoint_lsn), Lsn(leader.checkpoint_lsn));
        found.push(format!("latest checkpoint {ours} instead of {theirs}"));
    }
    if replica.data_checksum_version != leader.data_checksum_version {
        found.push("another setting of data checksums".to_owned());
    }
    if replica.state != "shut down in recovery" {
        found.push(format!("state \"{}\" instead of \"shut down in recovery\"", replica.state));
    }
    if found.is_empty() {
        return String::new();
    }
    format!("node {} stopped in a different state than its primary: {}", node.name, found.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn control() -> ControlData {
        ControlData {
            system_identifier: 7,
            state: "shut down in recovery".into(),
            checkpoint_lsn: 0x2DFA_9538,
            timeline: 2,
            ..Default::default()
        }
    }

    #[test]
    fn reports_each_difference_in_control_data() {
        let node = Node { name: "n2".into(), ..Default::default() };
        let leader = ControlData { state: "shut down".into(), ..control() };
        assert_eq!(difference(&node, &control(), &leader), "");
        for (changed, word) in [
            (ControlData { checkpoint_lsn: 0x2DFA_9410, ..control() }, "0/2DFA9410 instead of 0/2DFA9538"),
            (ControlData { data_checksum_version: 1, ..control() }, "data checksums"),
            (ControlData { timeline: 1, ..control() }, "timeline 1"),
            (ControlData { system_identifier: 8, ..control() }, "system identifier 8"),
            (ControlData { state: "in archive recovery".into(), ..control() }, "in archive recovery"),
        ] {
            let difference = difference(&node, &changed, &leader);
            assert!(difference.contains(word), "{difference}");
        }
    }
}
