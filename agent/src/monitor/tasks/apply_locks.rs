//! Reports an apply worker that is blocked, fails or is missing. From the phase `route` on, the samples show that.

use std::sync::Arc;

use async_trait::async_trait;
use pgleap_host::pg::apply::ApplyWatch;
use pgleap_host::task::Task;
use pgleap_postgres::sql;
use pgleap_proto::traffic::ApplyState;
use pgleap_system::clock::now_us;
use pgleap_system::error::{Result, StepError};

use crate::monitor::node::MonitoredNode;

pub(super) struct Stalls {
    monitored: Arc<MonitoredNode>,
    workers: ApplyWatch,
}

impl Stalls {
    pub fn new(monitored: Arc<MonitoredNode>) -> Stalls {
        Stalls { monitored, workers: ApplyWatch::default() }
    }
}

#[async_trait]
impl Task for Stalls {
    async fn round(&mut self) -> Result<()> {
        let MonitoredNode { node, cluster, .. } = &*self.monitored;
        let session = sql::connect_any(node).await?;
        let states = self.workers.observe_node(&session, &cluster.tag, node, now_us()).await?;
        states.iter().try_for_each(|state| check_locks(state, &node.name))?;
        states.iter().try_for_each(|state| check_worker(state, &node.name))
    }
}

fn check_worker(state: &ApplyState, node: &str) -> Result<()> {
    let ApplyState { database, subscription, log, .. } = state;
    let mut hint = format!("Fix the cause on node {node}; see its server log: {log}.");
    let cause = if state.disabled {
        hint = format!("In that database on node {node}, run ALTER SUBSCRIPTION {subscription} ENABLE.");
        "its subscription is disabled"
    } else if state.failing_ms > 0 {
        state.error.first().map_or("its apply worker is not running", String::as_str)
    } else {
        return Ok(());
    };
    Err(StepError::unspecified(format!("replication of database \"{database}\" has stopped: {cause}"))
        .with_detail(state.error.join("\n"))
        .with_hint(hint))
}

fn check_locks(state: &ApplyState, node: &str) -> Result<()> {
    let (database, Some(pid)) = (&state.database, state.blocking_pids.first()) else { return Ok(()) };
    let message = format!("replication of database \"{database}\" is waiting for a lock of process {pid}");
    Err(StepError::unspecified(message).with_hint(format!("End its transaction on node {node}.")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_missing_and_disabled_workers_are_reported() {
        let missing = ApplyState { failing_ms: 1, ..ApplyState::default() };
        for (state, text) in [
            (ApplyState { error: vec!["ERROR: duplicate key".into()], ..missing.clone() }, "duplicate key"),
            (missing, "not running"),
            (ApplyState { disabled: true, ..ApplyState::default() }, "disabled"),
        ] {
            assert!(check_worker(&state, "n1").unwrap_err().message.contains(text), "{text}");
        }
        assert!(check_worker(&ApplyState { running: true, ..ApplyState::default() }, "n1").is_ok());
    }
}
