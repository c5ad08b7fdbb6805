//! Simulated operators. They try coordinators until they reach the leader, and retry a request with the same
//! id. During the faults they issue random commands. Afterwards they bring every operation to its gate or end.

use std::time::Duration;

use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::coordinator::{RPC_TIMEOUT, back_off};
use super::fleet;
use super::invariants::heals;
use super::network::transmit;
use super::sim::Shared;
use super::world::cluster_of;
use crate::raft::{ProposeError, View};
use pgleap_core::plan::Phase;
use pgleap_core::state::{
    Command, NewOperation, NewRollout, Operation, Rejection, Reply, Side, Status, Wave,
};

/// The id of the rollout, in runs that have one.
const ROLLOUT: &str = "rollout-000001";

/// The operator of one cluster.
pub(super) struct Operator {
    sim: Shared,
    cluster: String,
    requests: u64,
    operations_started: u32,
    operation: Option<String>,
    /// The coordinator that replied last.
    coordinator: u64,
}

impl Operator {
    pub(super) fn new(sim: &Shared, cluster: &str) -> Operator {
        Operator {
            sim: sim.clone(),
            cluster: cluster.to_owned(),
            requests: 0,
            operations_started: 0,
            operation: None,
            coordinator: 1,
        }
    }

    /// Starts a rollout of all clusters if the run has one: the first cluster alone, then the others. Returns
    /// an operator for each cluster.
    pub(super) async fn roll_out(sim: &Shared) -> Vec<Operator> {
        let spec = fleet::spec(&sim.fleet);
        let clusters: Vec<&str> = spec.clusters.iter().map(|cluster| cluster.name.as_str()).collect();
        let mut operators: Vec<Operator> = clusters.iter().map(|name| Operator::new(sim, name)).collect();
        if !sim.profile.rollout {
            return operators;
        }
        let (toml, policy) = (sim.fleet.clone(), spec.policy(sim.wall("operator")));
        let mut starter = Operator::new(sim, "rollout");
        let _ = starter.submit(Command::ApplyFleet { toml, generation: 1, keeps: vec![], policy }).await;
        let id = |cluster: &str| format!("{cluster}-000001");
        let new = spec.clusters.iter().map(|cluster| NewOperation {
            id: id(&cluster.name),
            cluster: cluster.name.clone(),
            old_major: cluster.old.version,
            new_major: cluster.new.version,
            hosts: cluster.agents().into_keys().collect(),
            rehearsal: false,
        });
        let soak_ms = sim.between(0, 20_000).as_millis() as u64;
        let wave = |of: &[&str]| Wave { operations: of.iter().map(|name| id(name)).collect(), soak_ms };
        let waves = vec![wave(&clusters[..1]), wave(&clusters[1..])];
        let rollout = Some(NewRollout { id: ROLLOUT.to_owned(), waves });
        let queue =
            Command::Queue { operations: new.collect(), rollout, generation: 1, accept_warnings: true };
        if starter.submit(queue).await.is_ok() {
            for operator in &mut operators {
                operator.operations_started = 1;
                operator.operation = Some(id(&operator.cluster));
            }
            tokio::spawn(async move { starter.oversee().await });
        }
        operators
    }

    /// Holds the rollout and lets it proceed, until faults end.
    async fn oversee(mut self) {
        while !self.sim.is_healing() {
            sleep(self.sim.between(5_000, 30_000)).await;
            let name = ROLLOUT.to_owned();
            let command = if self.sim.chance(0.3) {
                Command::Hold { name, at: None }
            } else {
                Command::Proceed { name }
            };
            let _ = self.submit(command).await;
        }
    }

    /// Works until faults end.
    pub(super) async fn work(&mut self) {
        while !self.sim.is_healing() {
            let pause = self.sim.between(self.sim.profile.think_time / 2, self.sim.profile.think_time * 2);
            match self.read_operation().await {
                None => self.begin().await,
                Some(operation) => match self.choose_command(&operation) {
                    Some(Command::Cancel { .. } | Command::Finish { .. }) if self.sim.profile.failovers => {}
                    Some(command) => drop(self.submit(command).await),
                    None if operation.status == Status::Cancelled => self.operation = None,
                    None => {}
                },
            }
            sleep(pause).await;
        }
    }

    /// After the faults: issues commands until none is needed. False: it timed out.
    pub(super) async fn conclude(&mut self) -> bool {
        let stays = self.sim.chance(0.3);
        for _ in 0..400 {
            let Some(operation) = self.read_operation().await else { return true };
            let id = operation.id.clone();
            let command = match operation.status {
                _ if operation.place.hold.is_some() => Some(Command::Proceed { name: id }),
                Status::Queued | Status::Running if self.lost().is_some() => {
                    Some(Command::Cancel { operation: id })
                }
                Status::Queued => operation.place.rollout.clone().map(|name| Command::Proceed { name }),
                _ if self.waits_for_lost(&operation) => self.abandon(&operation),
                Status::Stopped(_) => Some(Command::Retry { operation: id }),
                Status::Ready if stays => return true,
                Status::Ready => match operation.traffic.writer {
                    Side::Old if self.sim.chance(0.5) => Some(Command::Cancel { operation: id }),
                    _ => Some(Command::Finish {
                        operation: id,
                        takeover: Default::default(),
                        decommission: self.sim.chance(0.5),
                    }),
                },
                _ if heals::at_rest(&operation) => return true,
                _ => None,
            };
            if let Some(command) = command {
                let _ = self.submit(command).await;
            }
            sleep(Duration::from_secs(2)).await;
        }
        false
    }

    /// The permanently lost host of the cluster.
    fn lost(&self) -> Option<String> {
        self.sim.world.lock().unwrap().clusters[&self.cluster].lost.clone()
    }

    /// Whether the operation waits to undo a step on the lost host.
    fn waits_for_lost(&self, operation: &Operation) -> bool {
        let (cancelling, finishing) = match &operation.status {
            Status::Stopped(stop) => (stop.cancelling, stop.finishing),
            status => (*status == Status::Cancelling, *status == Status::Finishing),
        };
        let Some(lost) = self.lost().filter(|host| !operation.abandoned.contains(host)) else { return false };
        let mut left = operation.touched().map(|(id, _)| id).chain(operation.to_retire());
        (cancelling || finishing)
            && left.any(|id| operation.plan.step(id).is_some_and(|step| step.host == lost))
    }

    fn abandon(&self, operation: &Operation) -> Option<Command> {
        Some(Command::Abandon { operation: operation.id.clone(), host: self.lost()? })
    }

    /// A random command for an operation in this state.
    fn choose_command(&self, operation: &Operation) -> Option<Command> {
        let id = operation.id.clone();
        let writer = operation.traffic.writer;
        let (lost, phases) = (self.lost(), [Phase::Convert, Phase::Upgrade, Phase::Replicate, Phase::Route]);
        let stuck = self.waits_for_lost(operation);
        let abandon = self.abandon(operation);
        self.sim.draw(|rng| {
            let roll = rng.random_range(0..100);
            let begin =
                Command::BeginSwitchover { operation: id.clone(), to: writer.other(), accepted: vec![] };
            let hold = |at| Some(Command::Hold { name: id.clone(), at });
            match &operation.status {
                _ if operation.place.hold.is_some() && roll < 40 => Some(Command::Proceed { name: id }),
                _ if stuck && roll < 50 => abandon,
                Status::Queued | Status::Running if lost.is_some() && roll < 30 => {
                    Some(Command::Cancel { operation: id })
                }
                Status::Queued if roll < 2 => Some(Command::Cancel { operation: id }),
                Status::Queued | Status::Running | Status::Ready if roll >= 97 => hold(None),
                Status::Running if roll >= 94 => hold(Some(phases[rng.random_range(0..phases.len())])),
                Status::Running if roll < 4 => Some(Command::Cancel { operation: id }),
                Status::Running if roll < 6 => Some(begin),
                Status::Stopped(_) if roll < 60 => Some(Command::Retry { operation: id }),
                Status::Stopped(_) if roll < 70 => Some(Command::Cancel { operation: id }),
                Status::Ready if roll < 60 => Some(begin),
                Status::Ready if roll < 75 => {
                    Some(Command::SetReads { operation: id, percent: rng.random_range(0..=100) })
                }
                Status::Ready if roll < 80 => Some(Command::Cancel { operation: id }),
                Status::Ready if roll < 83 => Some(Command::Finish {
                    operation: id,
                    takeover: Default::default(),
                    decommission: rng.random_bool(0.5),
                }),
                Status::Switching if roll < 10 => Some(Command::Cancel { operation: id }),
                _ => None,
            }
        })
    }

    async fn begin(&mut self) {
        // A cluster that is upgraded already is not upgraded again.
        let finished = {
            let ledger = self.sim.ledger.lock().unwrap();
            let of_cluster = |id: &str| cluster_of(id) == self.cluster;
            ledger.state.operations.iter().any(|(id, op)| of_cluster(id) && op.status == Status::Finished)
        };
        if finished || self.lost().is_some() {
            return;
        }
        self.operations_started += 1;
        let id = format!("{}-{:06}", self.cluster, self.operations_started);
        let hold = self.sim.between(2_000, 15_000).as_millis() as u64;
        let plan = self.sim.world.lock().unwrap().of(&id).plan(&id, hold);
        self.operation = Some(id.clone());
        let generation = self.sim.ledger.lock().unwrap().state.generation();
        let _ = self.submit(Command::StartOperation { id, plan, generation }).await;
    }

    /// The operation according to the leader. `None`: it does not exist yet. Checks that the read contains
    /// every acknowledged command.
    async fn read_operation(&mut self) -> Option<Operation> {
        let id = self.operation.clone()?;
        loop {
            let acknowledged = self.sim.ledger.lock().unwrap().acknowledged.clone();
            if let Some(view) = self.read().await {
                let kept = super::invariants::commands_kept::check(&acknowledged, &view.state);
                self.sim.check("reads contain acknowledged commands", kept);
                return view.state.operations.get(&id).map(|operation| Operation::clone(operation));
            }
            back_off(&self.sim).await;
            self.coordinator = self.sim.draw(|rng| rng.random_range(1..=self.sim.profile.members));
        }
    }

    async fn read(&self) -> Option<View> {
        let at = &self.sim.coordinators[self.coordinator as usize - 1];
        if !transmit(&self.sim, "operator", &at.name).await {
            return None;
        }
        let read = timeout(RPC_TIMEOUT, at.raft()?.clone().read()).await.ok()?.ok()?;
        transmit(&self.sim, &at.name, "operator").await.then_some(read)
    }

    /// Retries a request until a coordinator accepts or rejects it.
    pub(super) async fn submit(&mut self, command: Command) -> Result<Reply, Rejection> {
        self.requests += 1;
        let id = format!("{}-request-{}", self.cluster, self.requests);
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.submit_once(&id, &command).await {
                Some(Ok(reply)) => {
                    self.sim.count("commands accepted", format_args!("{id}: {reply:?} after {attempts}"));
                    if attempts > 1 {
                        self.sim.trace.count("commands repeated");
                    }
                    self.sim.ledger.lock().unwrap().acknowledged.insert(id, reply.clone());
                    return Ok(reply);
                }
                Some(Err(ProposeError::Rejected(rejection))) => {
                    self.sim.count("commands refused", format_args!("{id}: {rejection}"));
                    return Err(rejection);
                }
                _ => {}
            }
            back_off(&self.sim).await;
            self.coordinator = self.sim.draw(|rng| rng.random_range(1..=self.sim.profile.members));
        }
    }

    async fn submit_once(&self, id: &str, command: &Command) -> Option<Result<Reply, ProposeError>> {
        let at = &self.sim.coordinators[self.coordinator as usize - 1];
        if !transmit(&self.sim, "operator", &at.name).await {
            return None;
        }
        let raft = at.raft()?;
        let proposed = raft.propose("operator sim", Some(id.to_owned()), command.clone());
        let reply = timeout(RPC_TIMEOUT, proposed).await.ok()?;
        // The command may have been applied although its reply is lost.
        transmit(&self.sim, &at.name, "operator").await.then_some(reply)
    }
}
