//! The committed log. The ledger assembles it from the entries that members apply, replays it once in order,
//! and compares every member with the resulting state.

use std::collections::{BTreeMap, BTreeSet};

use pgleap_proto::Code;

use super::invariants::{
    cancel_restores, commands_kept, continuity, members_agree, snapshot_is_replay, waves_in_order,
};
use super::sim::Sim;
use super::world::cluster_of;
use crate::raft::simulated::{Applied, Simulated};
use pgleap_core::state::{Command, Envelope, Position, Reply, Side, State, Status, Verb};

/// How many states are retained, to compare members that lag behind.
const RETAINED_STATES: usize = 4000;
/// A member is compared once in this number of new states.
const COMPARE_INTERVAL: u64 = 16;

/// A fencing token that the log issued.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Issued {
    pub(super) term: u64,
    /// The step and the verb. `None`: the token is for switchover calls.
    pub(super) step: Option<(String, Verb)>,
}

/// The log and the state that follows from it.
#[derive(Default)]
pub(super) struct Ledger {
    /// The known entries, by index.
    entries: BTreeMap<u64, Applied>,
    /// The state after all these entries.
    pub(super) state: State,
    /// The state after each of the latest entries.
    states: BTreeMap<u64, State>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// Fencing tokens, by operation and attempt.
    pub(super) issued: BTreeMap<(String, u64), Issued>,
    /// Operators' requests that succeeded.
    pub(super) acknowledged: BTreeMap<String, Reply>,
    /// The last index at which each member was compared.
    compared: BTreeMap<u64, u64>,
    /// The index of each member's newest snapshot when it was last compared with the replay.
    snapshots: BTreeMap<u64, u64>,
    /// Operations whose end was checked.
    ended: BTreeSet<String>,
    /// Operations that an operator has excused, so that the next wave of the rollout could begin without
    /// them.
    excused: BTreeSet<String>,
}

impl Ledger {
    /// A ledger with the initial state, which every member has at index 1.
    pub(super) fn new() -> Ledger {
        let state = State { applied: 1, ..State::default() };
        Ledger { states: BTreeMap::from([(1, state.clone())]), state, ..Ledger::default() }
    }

    /// Called after a turn of a member: adds the entries that it applied, and compares its state.
    pub(super) fn observe(&mut self, sim: &Sim, id: u64, member: &mut Simulated) {
        for applied in member.applied() {
            self.record_entry(sim, id, applied);
        }
        let applied = member.state().applied;
        sim.check("members agree", members_agree::no_gap(id, self.state.applied, applied));
        if let Some(term) = member.leading() {
            let earlier = self.leaders.insert(term, id);
            sim.check("members agree", members_agree::one_leader(term, earlier, id));
            if earlier.is_none() {
                sim.count("leaders", format_args!("c{id} leads in term {term}"));
            }
            // A member that leads in an older term may not know yet that the term has ended.
            let newest = self.leaders.keys().next_back() == Some(&term);
            if newest && (earlier.is_none() || self.is_due(id, member.state().applied)) {
                self.check_acknowledged(sim, member.state());
            }
        }
        let snapshot = member.compacted();
        // The member has restarted, or received a snapshot.
        let restored = self.snapshots.insert(id, snapshot) != Some(snapshot);
        if restored || self.is_due(id, applied) {
            self.compare(sim, id, member.state(), restored);
        }
    }

    fn is_due(&self, id: u64, applied: u64) -> bool {
        self.compared.get(&id).is_none_or(|at| applied < *at || applied >= at + COMPARE_INTERVAL)
    }

    /// Checks that this state contains every command acknowledged so far.
    pub(super) fn check_acknowledged(&self, sim: &Sim, state: &State) {
        sim.check("no operator's command is lost", commands_kept::check(&self.acknowledged, state));
    }

    /// Compares a member's state with the replayed one.
    pub(super) fn compare(&mut self, sim: &Sim, id: u64, state: &State, restored: bool) {
        self.compared.insert(id, state.applied);
        let Some(expected) = self.states.get(&state.applied) else { return };
        sim.check("members agree", members_agree::same_state(id, expected, state));
        if restored {
            sim.trace.count("snapshots compared");
            sim.check("a snapshot is a replay", snapshot_is_replay::check(expected));
        }
    }

    fn record_entry(&mut self, sim: &Sim, id: u64, applied: Applied) {
        if let Some(known) = self.entries.get(&applied.index) {
            return sim.check("members agree", members_agree::same_entry(id, known, &applied));
        }
        if applied.index <= self.state.applied {
            return;
        }
        if applied.index != self.state.applied + 1 {
            // The check for gaps reports this.
            return;
        }
        self.apply(sim, &applied);
        self.entries.insert(applied.index, applied);
    }

    fn apply(&mut self, sim: &Sim, applied: &Applied) {
        let Some(bytes) = &applied.command else {
            self.state.applied = applied.index;
            applied.note_change(&mut self.state);
            return self.retain_state();
        };
        let envelope = Envelope::decode(bytes).unwrap();
        let before = self.state.clone();
        let position = Position { index: applied.index, term: applied.term };
        let result = self.state.apply(position, &envelope);
        sim.note(format_args!(
            "log {} term {}: {}",
            applied.index,
            applied.term,
            self.summary(&envelope, result.is_ok())
        ));
        if result.is_ok() {
            self.note_issued(sim, &envelope.command, result.as_ref().ok());
            self.note_rollout(sim, &before, &envelope.command);
            note_continuity(sim, &envelope.command);
        }
        self.note_changes(sim, &before);
        self.retain_state();
    }

    fn retain_state(&mut self) {
        self.states.insert(self.state.applied, self.state.clone());
        while self.states.len() > RETAINED_STATES {
            self.states.pop_first();
        }
    }

    /// Records fencing tokens that coordinators may send to agents from now on.
    fn note_issued(&mut self, sim: &Sim, command: &Command, reply: Option<&Reply>) {
        let (operation, step) = match command {
            Command::StepStarted { operation, step, verb } => (operation, Some((step.clone(), *verb))),
            Command::SwitchoverStarted { operation } | Command::TakeToken { operation } => (operation, None),
            Command::SetReads { operation, .. } | Command::FailoverAdopted { operation, .. } => {
                let token = self.state.operations[operation].traffic.token;
                let issued = Issued { term: token.term, step: None };
                self.issued.insert((operation.clone(), token.attempt), issued);
                return;
            }
            Command::Decide { .. } => return sim.trace.count("switchovers decided"),
            Command::SwitchoverFailed { .. } => return sim.trace.count("attempts failed"),
            _ => return,
        };
        let Some(Reply::Started { attempt, term }) = reply else { return };
        let earlier = self.issued.insert((operation.clone(), *attempt), Issued { term: *term, step });
        let twice = earlier
            .map_or(Ok(()), |earlier| Err(format!("{operation}: attempt {attempt} twice: {earlier:?}")));
        sim.check("tokens come from the log", twice);
    }

    /// Records and checks the commands of rollouts. `before` is the state before the command.
    fn note_rollout(&mut self, sim: &Sim, before: &State, command: &Command) {
        match command {
            Command::Admit { operation, plan, .. } => {
                sim.trace.count("admitted");
                sim.world.lock().unwrap().of(operation).plans.insert(operation.clone(), plan.clone());
                let checked = waves_in_order::check(before, operation, plan, &self.excused);
                sim.check("waves come in order", checked);
            }
            Command::Proceed { name } => {
                let Some(rollout) = before.rollouts.get(name).filter(|rollout| rollout.hold.is_none()) else {
                    return;
                };
                self.excused.extend(rollout.failed(&before.operations));
            }
            Command::Abandon { host, operation } => {
                sim.count("hosts abandoned", format_args!("{host} is abandoned in {operation}"));
            }
            _ => {}
        }
    }

    /// Checks the end of an operation as soon as the log contains it.
    fn note_changes(&mut self, sim: &Sim, before: &State) {
        for (id, operation) in &self.state.operations {
            let was = before.operations.get(id).map(|known| known.status_name()).unwrap_or("new");
            let is = operation.status_name();
            if was == is {
                continue;
            }
            sim.note(format_args!("{id}: {was} -> {is}"));
            if matches!(operation.status, Status::Stopped(_)) {
                sim.trace.count("stops");
            }
            if !operation.is_active() && self.ended.insert(id.clone()) {
                sim.trace.count(if operation.status == Status::Cancelled { "cancelled" } else { "finished" });
                let world = sim.world.lock().unwrap();
                let cluster = &world.clusters[cluster_of(id)];
                sim.check("cancel restores", cancel_restores::check(operation, cluster));
            }
        }
    }

    /// A short text for the trace.
    fn summary(&self, envelope: &Envelope, accepted: bool) -> String {
        let command = match &envelope.command {
            Command::StartOperation { id, .. } => format!("StartOperation {id}"),
            // The plan contains a random object prefix, so leave it out.
            Command::Admit { operation, .. } => format!("Admit {operation}"),
            Command::FailoverAdopted { reason, .. } => format!("FailoverAdopted: {reason}"),
            Command::ApplyFleet { generation, .. } => format!("ApplyFleet {generation}"),
            other => format!("{other:?}"),
        };
        // Coordinators choose object prefixes at random, so replace them.
        let prefixes = self.state.operations.values().map(|operation| &operation.plan.tag);
        let command =
            prefixes.filter(|tag| !tag.is_empty()).fold(command, |text, tag| text.replace(tag, "TAG"));
        let mut command: String = command.chars().take(220).collect();
        if !accepted {
            command.push_str(" (refused)");
        }
        format!("{} by {}", command, envelope.by)
    }

    /// The write owner of an operation's cluster.
    pub(super) fn write_owner(&self, operation: &str) -> Side {
        let of_cluster = |id: &str| cluster_of(id) == cluster_of(operation);
        let operations = self.state.operations.iter().filter(|(id, _)| of_cluster(id));
        let latest = operations.max_by_key(|(_, operation)| first_index(operation));
        latest.map_or(Side::Old, |(_, operation)| match operation.status {
            Status::Cancelled => Side::Old,
            _ => operation.traffic.writer,
        })
    }
}

/// Checks decisions for continuity, and counts the commands that follow failovers.
fn note_continuity(sim: &Sim, command: &Command) {
    match command {
        Command::FailoverAdopted { .. } => sim.trace.count("failovers adopted"),
        Command::SwitchoverFailed { reason, .. } if reason.diagnostic().is(Code::ReplicationGap) => {
            sim.trace.count("attempts refused for a gap");
        }
        Command::SwitchoverStarted { operation } => {
            sim.world.lock().unwrap().of(operation).replication.was_caught_up = false;
        }
        Command::Decide { operation, .. } => {
            let mut world = sim.world.lock().unwrap();
            let replication = &world.of(operation).replication;
            if !replication.was_caught_up {
                sim.check("no switchover without continuity", continuity::check(replication));
            }
            if replication.was_repaired {
                sim.trace.count("switchovers after a gap");
            }
        }
        _ => {}
    }
}

/// The log index at which an operation started. Its time is no help, because clocks jump.
fn first_index(operation: &pgleap_core::state::Operation) -> u64 {
    operation.events.iter().next().map_or(0, |event| event.index)
}
