//! Runs [`crate::replication::throughput`] for each primary: from the step `catch_up` on, and then from the node's own record.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};

use pgleap_common::tls::TlsIdentity;
use pgleap_host::state::records::{self, CatchingUp};
use pgleap_host::task::Scope;
use pgleap_proto::step::Validate;
use pgleap_proto::traffic::ApplyRate;
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

use super::node::MonitoredNode;
use super::tasks::resync::replication;
use crate::replication::throughput::{self, Replication};

/// Operation and node.
type Key = (String, String);

#[derive(Debug)]
struct Task {
    params: Validate,
    rates: watch::Receiver<Vec<ApplyRate>>,
    _guard: DropGuard,
}

#[derive(Debug, Default)]
pub(super) struct Tasks(Mutex<HashMap<Key, Task>>);

impl Tasks {
    /// Starts and stops tasks to match these monitored nodes, and the records of those that are catching up.
    pub fn update<'a>(
        &self,
        host: &Scope,
        tls: &TlsIdentity,
        monitored: impl Iterator<Item = (&'a Key, &'a MonitoredNode)>,
    ) {
        let mut wanted = HashMap::new();
        let state_dir = &host.config.state_dir;
        for (key, one) in monitored.filter(|(_, one)| one.record.leader) {
            wanted.insert(
                key.clone(),
                Validate { node: Some(one.node.clone()), ..replication(&one.cluster, one.side) },
            );
        }
        for key in records::list::<CatchingUp>(state_dir) {
            if !wanted.contains_key(&key)
                && let Ok(Some(CatchingUp(params))) = records::load(state_dir, &key.0, &key.1)
            {
                wanted.insert(key, params);
            }
        }
        let mut tasks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        tasks.retain(|key, task| wanted.get(key).is_some_and(|params| is_same(params, &task.params)));
        for (key, params) in wanted {
            tasks.entry(key).or_insert_with_key(|(operation, node)| {
                let (sender, rates) = watch::channel(Vec::new());
                let replication = Replication {
                    state_dir: state_dir.to_owned(),
                    operation: operation.clone(),
                    tls: tls.clone(),
                    params: params.clone(),
                };
                let (scope, guard) = host.child(operation, node, None);
                if !params.node.as_ref().is_some_and(|node| node.pglogical) {
                    throughput::start(&scope, replication, sender);
                }
                Task { params, rates, _guard: guard }
            });
        }
    }

    pub fn rates(&self, key: &Key) -> Vec<ApplyRate> {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(key)
            .map(|task| task.rates.borrow().clone())
            .unwrap_or_default()
    }
}

/// The two records differ in details. The task continues, so that the figures of the first catch-up remain.
fn is_same(a: &Validate, b: &Validate) -> bool {
    let [a, b] = [a, b].map(|params| {
        let slots = Vec::from_iter(params.slots.iter().map(|slot| (&slot.database, &slot.slot)));
        (params.publisher_node.as_ref().map(|node| &node.name), &params.publisher_agent, slots)
    });
    a == b
}
