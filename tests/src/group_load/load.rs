//! Starts all operations at once, and follows them to their gates.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use jiff::Timestamp;
use pgleap_proto::fleet::{ApplyFleetRequest, OperationStatus, PlanReply, PlanRequest, StartRequest};
use pgleap_proto::states::OperationState;

use super::layout::{Layout, PROBE, SwarmCluster};
use super::operator::{Operator, request_id};
use super::serve::Swarm;
use crate::harness::eventually;

/// The operations of a run.
#[derive(Debug)]
pub struct Load {
    /// The steps of each cluster up to its gate, including those of the probe.
    pub plans: BTreeMap<String, PlanReply>,
    /// Name of the operation, by cluster.
    pub operations: BTreeMap<String, String>,
    /// When the first `start` was sent.
    pub began: Timestamp,
    /// Seconds until the last `start` was accepted.
    pub start_seconds: f64,
    /// Number of steps that had run before, for the probe.
    before: u64,
}

/// Applies the fleet file, and brings the probe to its gate.
pub async fn prepare(operator: &Operator, layout: &Layout) -> Result<()> {
    let id = request_id();
    let request = ApplyFleetRequest { toml: layout.toml(), source: "swarm.toml".into(), request_id: id };
    operator
        .call("fleet apply", |mut client| {
            let request = request.clone();
            async move { client.apply_fleet(request).await }
        })
        .await?;
    start(operator, PROBE).await?;
    eventually("the probe at its gate", Duration::from_secs(60), || async {
        ready(&operator.operation(PROBE).await?)
    })
    .await
    .context("preparing")
}

async fn start(operator: &Operator, cluster: &str) -> Result<String> {
    let (cluster, request_id) = (cluster.to_owned(), request_id());
    // Do not accept warnings: the simulated hosts are healthy, so there must be none.
    let request = StartRequest { cluster, request_id, ..StartRequest::default() };
    let reply = operator
        .call("start", |mut client| {
            let request = request.clone();
            async move { client.start(request).await }
        })
        .await?;
    Ok(reply.operation)
}

async fn plan(operator: &Operator, cluster: &str) -> Result<PlanReply> {
    operator
        .call("plan", |mut client| {
            let request = PlanRequest { cluster: cluster.to_owned() };
            async move { client.plan(request).await }
        })
        .await
}

/// Returns `Some` if the operation is at its gate. Fails if the operation has stopped.
fn ready(status: &OperationStatus) -> Result<Option<()>> {
    if status.is(OperationState::Stopped) {
        bail!("{} stopped: {} {:?}", status.operation, status.reason, status.evidence);
    }
    Ok(status.is(OperationState::Waiting).then_some(()))
}

/// Returns the plan of every cluster.
///
/// Clusters with the same numbers of nodes have the same plan except for names. So this function asks only
/// once for each combination. Otherwise the leader would have connected to all agents before the load begins.
async fn plans(operator: &Operator, layout: &Layout) -> Result<BTreeMap<String, PlanReply>> {
    let mut shapes: BTreeMap<(usize, usize), PlanReply> = BTreeMap::new();
    let mut plans = BTreeMap::new();
    for cluster in layout.all() {
        let shape = (cluster.old.len(), cluster.new.len());
        if let std::collections::btree_map::Entry::Vacant(vacant) = shapes.entry(shape) {
            vacant.insert(plan(operator, &cluster.name).await?);
        }
        plans.extend(shapes.get(&shape).map(|plan| (cluster.name.clone(), renamed(plan, &cluster.name))));
    }
    Ok(plans)
}

fn renamed(plan: &PlanReply, cluster: &str) -> PlanReply {
    let mut plan = plan.clone();
    let (from, to) = (format!("/{}-", plan.cluster), format!("/{cluster}-"));
    for step in &mut plan.steps {
        step.id = step.id.replace(&from, &to);
        step.after.iter_mut().for_each(|after| *after = after.replace(&from, &to));
    }
    plan.cluster = cluster.to_owned();
    plan
}

impl Load {
    /// Starts an operation for every cluster except the probe, all at once.
    pub async fn begin(operator: &Operator, swarm: &Swarm) -> Result<Load> {
        let plans = plans(operator, &swarm.layout).await?;
        let before = swarm.recorder.runs_ended();
        let began = Timestamp::now();
        let clusters: Vec<&SwarmCluster> = swarm.layout.clusters.iter().collect();
        let started = clusters.iter().map(|cluster| async {
            let operation = start(operator, &cluster.name).await?;
            anyhow::Ok((cluster.name.clone(), operation))
        });
        let mut operations: BTreeMap<String, String> = try_join_all(started).await?.into_iter().collect();
        let start_seconds = Timestamp::now().duration_since(began).as_secs_f64();
        operations.insert(PROBE.to_owned(), operator.operation(PROBE).await?.operation);
        Ok(Load { plans, operations, began, start_seconds, before })
    }

    /// Returns the number of steps of all started operations, without the probe's.
    pub fn steps(&self) -> u64 {
        let plans = self.plans.iter().filter(|(cluster, _)| *cluster != PROBE);
        plans.map(|(_, plan)| plan.steps.len() as u64).sum()
    }

    /// Returns how many steps of this load have run.
    pub fn runs_ended(&self, swarm: &Swarm) -> u64 {
        swarm.recorder.runs_ended().saturating_sub(self.before)
    }

    /// Waits until this number of steps has run. Fails if an operation stops meanwhile.
    pub async fn wait_runs(
        &self,
        operator: &Operator,
        swarm: &Swarm,
        runs: u64,
        limit: Duration,
    ) -> Result<()> {
        let (mut previous, mut idle_polls) = (0, 0_u32);
        let what = format!("{runs} steps");
        let waited = eventually(&what, limit, || {
            let now = self.runs_ended(swarm);
            idle_polls = if now == previous { idle_polls + 1 } else { 0 };
            previous = now;
            // The status of all operations is large, so request it only when no step makes progress.
            let stalled = idle_polls > 0 && idle_polls.is_multiple_of(100);
            async move {
                let stopped = if stalled { stopped(operator).await? } else { None };
                Ok(stopped.map(Err).or((now >= runs).then_some(Ok(()))))
            }
        });
        waited.await.with_context(|| format!("{} steps were done", self.runs_ended(swarm)))?
    }

    /// Waits until every operation is at its gate.
    pub async fn wait_until_ready(
        &self,
        operator: &Operator,
        swarm: &Swarm,
        limit: Duration,
    ) -> Result<Vec<OperationStatus>> {
        self.wait_runs(operator, swarm, self.steps(), limit).await?;
        let statuses = eventually("all operations at their gates", limit, || async {
            let operations = operator.status("").await?.operations;
            let open = operations.iter().filter(|status| status.is(OperationState::Running)).count();
            Ok((open == 0).then_some(operations))
        })
        .await?;
        for status in &statuses {
            let state = &status.state;
            ensure!(ready(status)?.is_some(), "{} is {state}: {}", status.operation, status.reason);
        }
        ensure!(statuses.len() == self.operations.len(), "{} operations are known", statuses.len());
        Ok(statuses)
    }
}

/// Returns an operation that has stopped, as an error.
async fn stopped(operator: &Operator) -> Result<Option<anyhow::Error>> {
    let operations = operator.status("").await?.operations;
    let stopped = operations.into_iter().find(|status| status.is(OperationState::Stopped));
    Ok(stopped.map(|status| {
        anyhow::anyhow!("{} stopped: {} {:?}", status.operation, status.reason, status.evidence)
    }))
}
