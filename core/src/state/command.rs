//! The commands that the replicated log can hold: one enum, wrapped in an [`super::Envelope`].
//!
//! Randomness enters the state machine only through these values, and time only through the envelope.

use std::sync::Arc;

use pgleap_proto::agent::AgentIdentity;
use pgleap_proto::step::Output;
use pgleap_proto::traffic::{SlotAt, Timing};
use serde::{Deserialize, Serialize};

use super::Operation;
use super::databases::Change;
use super::queue::{NewOperation, NewRollout};
use super::reason::Reason;
use crate::fleet::Policy;
use crate::plan::{Phase, Plan, Side};

/// Everything that changes the state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Command {
    /// Replaces the fleet file.
    ApplyFleet {
        /// The file's text. The coordinator that proposes it has validated it.
        toml: String,
        /// The new generation. The state refuses it unless it follows the current one.
        generation: u64,
        /// Clusters that the file neither changes nor omits. Every cluster that is being upgraded must be
        /// among them.
        keeps: Vec<String>,
        /// The file's rules for many operations: limits, racks and windows.
        #[serde(default)]
        policy: Policy,
    },
    /// Starts the upgrade of a cluster.
    StartOperation {
        /// `CLUSTER-xxxxxx`
        id: String,
        /// The plan.
        plan: Arc<Plan>,
        /// Generation of the fleet file that the plan was made from.
        generation: u64,
    },
    /// As `StartOperation`, but the operation moves no traffic until `ConvertRehearsal`.
    StartRehearsal {
        /// `CLUSTER-xxxxxx`
        id: String,
        /// The plan.
        plan: Arc<Plan>,
        /// Generation of the fleet file that the plan was made from.
        generation: u64,
    },
    /// Turns a rehearsal into a real upgrade.
    ConvertRehearsal {
        /// Operation id.
        operation: String,
    },
    /// A coordinator is about to call an agent for a step. The state assigns the attempt. The fencing token's
    /// term is that of the log entry.
    StepStarted {
        /// Operation id.
        operation: String,
        /// Step id.
        step: String,
        /// Do or undo.
        verb: Verb,
    },
    /// An agent reported how a started step ended.
    StepFinished {
        /// Operation id.
        operation: String,
        /// Step id.
        step: String,
        /// The attempt that the agent answers. The state refuses any but the newest.
        attempt: u64,
        /// How it ended.
        outcome: Outcome,
        /// The agent's identity, with the position that its journal has reached with this step.
        #[serde(default)]
        agent: Option<AgentIdentity>,
    },
    /// An agent reported that it cannot do a started step now. It changed nothing, and the coordinator will
    /// ask again.
    StepBlocked {
        /// Operation id.
        operation: String,
        /// Step id.
        step: String,
        /// The attempt that the agent answers.
        attempt: u64,
        /// What the step waits for.
        reason: Reason,
    },
    /// Undo every step of an operation.
    Cancel {
        /// Operation id.
        operation: String,
    },
    /// Continue a stopped operation.
    Retry {
        /// Operation id.
        operation: String,
    },
    /// Abandon a host that is permanently lost: no further step is undone there.
    Abandon {
        /// Operation id.
        operation: String,
        /// Name of the host.
        host: String,
    },
    /// Change the share of reads that goes to the new cluster.
    SetReads {
        /// Operation id.
        operation: String,
        /// From 0 to 100.
        percent: u8,
    },
    /// Give the driver a token of its own term. It needs one to keep the balancers' share of reads and to
    /// repair fences outside a switchover.
    #[serde(rename = "take-ticket")]
    TakeToken {
        /// Operation id.
        operation: String,
    },
    /// Start a switchover or a rollback.
    BeginSwitchover {
        /// Operation id.
        operation: String,
        /// The cluster that will accept writes.
        to: Side,
        /// What the operator accepts to lose or to do by hand.
        accepted: Vec<String>,
    },
    /// A coordinator takes charge of the switchover. The state assigns the attempt. The token's term is that
    /// of the log entry.
    SwitchoverStarted {
        /// Operation id.
        operation: String,
    },
    /// The decision: changes the write owner. The state rejects it unless the attempt is running, with this
    /// number and in this term.
    Decide {
        /// Operation id.
        operation: String,
        /// The attempt of the fencing token.
        attempt: u64,
        /// The positions from which the other cluster will replicate.
        positions: Vec<SlotAt>,
    },
    /// The attempt failed and can never be decided. The coordinator aborts it.
    SwitchoverFailed {
        /// Operation id.
        operation: String,
        /// The attempt of the fencing token.
        attempt: u64,
        /// What failed, where and why.
        reason: Reason,
        /// Lines that prove it.
        evidence: Vec<String>,
        /// The cause is transient: retry if attempts are left.
        again: bool,
    },
    /// The attempt is aborted.
    SwitchoverUndone {
        /// Operation id.
        operation: String,
        /// The attempt of the token with which it was aborted.
        attempt: u64,
        /// How long clients waited in this attempt, in microseconds. None: unknown.
        #[serde(default)]
        waited_us: Option<u64>,
    },
    /// Notes for the operator that agents made while they prepared.
    SwitchoverNoted {
        /// Operation id.
        operation: String,
        /// The attempt of the fencing token.
        attempt: u64,
        /// Each note with the name of its agent.
        notes: Vec<String>,
    },
    /// After the decision the target accepts connections. From here on clients may have written there.
    SwitchoverLed {
        /// Operation id.
        operation: String,
        /// The attempt of the token with which the target was opened.
        attempt: u64,
    },
    /// Reverts a decision: makes the source the write owner again. The operator has abandoned the target's
    /// host, and the target never accepted connections.
    TakeBack {
        /// Operation id.
        operation: String,
        /// The attempt of the token with which the coordinator looked for the target.
        attempt: u64,
        /// What the coordinator found.
        evidence: Vec<String>,
    },
    /// After the decision clients are served again, but reverse replication has not started yet.
    SwitchoverServed {
        /// Operation id.
        operation: String,
        /// The attempt of the token with which the switchover is completed.
        attempt: u64,
    },
    /// Everything that follows the decision is done.
    SwitchoverDone {
        /// Operation id.
        operation: String,
        /// The attempt of the token with which the switchover was completed.
        attempt: u64,
        /// How long clients waited in this attempt, in microseconds. None: unknown.
        pause_us: Option<u64>,
        /// The parts of that time.
        timings: Vec<Timing>,
    },
    /// Drop reverse replication and remove what is needed only while both clusters exist.
    Finish {
        /// Operation id.
        operation: String,
        /// Also stop the servers of the cluster that does not accept writes.
        decommission: bool,
        /// What happens on the hosts of the old cluster.
        #[serde(default)]
        takeover: super::Takeover,
    },
    /// Records what an agent has done without a request. An event that is known already is ignored.
    AgentActed {
        /// The operation.
        operation: String,
        /// The agent's host.
        host: String,
        /// The events, the oldest first.
        events: Vec<pgleap_proto::agent::AgentEvent>,
    },
    /// Adds poolers and balancers, removes others, and changes the lag limits.
    ChangeRoutes {
        /// The operation.
        operation: String,
        /// The change.
        change: Box<super::RouteChange>,
    },
    /// Begins to convert a standby of the old cluster into one of the new cluster.
    ConvertMember {
        /// The operation.
        operation: String,
        /// The old node. Empty: the next one.
        node: String,
    },
    /// Something went wrong after the operation became ready for switchover, and an operator is needed.
    Disturbed {
        /// Operation id.
        operation: String,
        /// What is wrong, where and why, and what to do.
        reason: Reason,
        /// Lines that prove it.
        evidence: Vec<String>,
        /// True: a cluster failed over and the plan no longer fits. False: `retry` continues once the cause
        /// is fixed.
        failover: bool,
    },
    /// The old cluster failed over without a gap, and an operation that cannot repair one continues with its new
    /// primary.
    Redirected {
        /// Operation id.
        operation: String,
        /// The same plan with the new primary.
        plan: Arc<Plan>,
        /// Timeline of the new primary.
        timeline: u32,
        /// What happened, in one sentence.
        reason: String,
        /// Lines that prove that no data is missing.
        evidence: Vec<String>,
    },
    /// The subscriber's slots were dropped while the operation was stopped, so fixing the cause of that stop no
    /// longer helps. If the new cluster accepts writes, `finish` becomes possible.
    SlotsReleased {
        /// Operation id.
        operation: String,
        /// The new reason. The previous one is kept as evidence.
        reason: Reason,
    },
    /// Either cluster failed over, and the operation continues.
    FailoverAdopted {
        /// Operation id.
        operation: String,
        /// The same plan with the present primaries.
        plan: Arc<Plan>,
        /// The write owner for which the plan was changed.
        writer: Side,
        /// Timelines of the old and the new cluster's primary.
        timelines: [u32; 2],
        /// The readiness for which the plan was changed.
        readiness: super::Readiness,
        /// The state rejects the command while a step is in progress, instead of restarting that step.
        #[serde(default)]
        awaits_steps: bool,
        /// What happened, in one sentence.
        reason: String,
    },
    /// A database joins or leaves the operation, or makes progress with that.
    ChangeDatabase {
        /// Operation id.
        operation: String,
        /// The change.
        change: Box<Change>,
        /// The number of switchovers for which it was decided.
        switchovers: u64,
    },
    /// Whether new databases with matching names are replicated automatically.
    ExcludeDatabases {
        /// Operation id.
        operation: String,
        /// A name, in which `*` stands for any text.
        pattern: String,
        /// False removes the pattern.
        is_excluded: bool,
    },
    /// Queue these operations. Each is planned when its turn comes.
    Queue {
        /// In the order in which they are to begin.
        operations: Vec<NewOperation>,
        /// The rollout with its waves. None for a single operation.
        rollout: Option<NewRollout>,
        /// Generation of the fleet file that names the operations' hosts.
        generation: u64,
        /// Begin even if the check warns.
        accept_warnings: bool,
    },
    /// Begin a queued operation. The state refuses it if, at the time of the entry, it is not its turn or
    /// there is no room for it.
    Admit {
        /// Operation id.
        operation: String,
        /// The plan.
        plan: Arc<Plan>,
        /// Generation of the fleet file that the plan was made from.
        generation: u64,
    },
    /// The turn of a queued operation came, and its check found a problem.
    NotReady {
        /// Operation id.
        operation: String,
        /// What is wrong, where and why, and what to do.
        reason: Reason,
        /// What the check found.
        evidence: Vec<String>,
    },
    /// Begin nothing further of an operation or rollout.
    Hold {
        /// Id of the operation or rollout.
        name: String,
        /// The phase before which to hold. None: hold before the next step.
        at: Option<Phase>,
    },
    /// Continue what is held. For a rollout that is not held: begin the next wave although operations have
    /// failed or the soak time is not over.
    Proceed {
        /// Id of the operation or rollout.
        name: String,
    },
    /// An agent completed a handshake. An agent that does not remember what the log knows of it has lost its
    /// memory of fencing tokens.
    AgentSeen {
        /// Host name.
        host: String,
        /// The identity that the handshake asked about. The state rejects the command unless the log still has
        /// the same one.
        known: Option<AgentIdentity>,
        /// The identity in the response.
        seen: AgentIdentity,
        /// The agent says that `known` is a point of its own past or present.
        remembers: bool,
    },
    /// An audit entry for a request that was refused before it became a command, or that is no command.
    Audit {
        /// The audit entry.
        note: super::audit::Note,
    },
    /// A link for the web page was made or used, or sessions end.
    Web {
        /// Which of these.
        change: super::sessions::Change,
    },
    /// A notification is about to be sent, or could not be sent.
    Notified {
        /// Name of the receiver in the fleet file.
        receiver: String,
        /// The state refuses the command unless it still has this.
        known: Option<super::Sent>,
        /// What counts as sent from now on.
        sent: super::Sent,
    },
}

/// Whether to do or to undo a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verb {
    /// Do the step.
    Do,
    /// Undo the step.
    Undo,
}

impl From<Verb> for pgleap_proto::agent::Verb {
    fn from(verb: Verb) -> Self {
        match verb {
            Verb::Do => pgleap_proto::agent::Verb::Do,
            Verb::Undo => pgleap_proto::agent::Verb::Undo,
        }
    }
}

/// How a step ended.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// The step is done (or undone).
    Done {
        /// What the agent reported for later steps.
        output: Option<Box<Output>>,
        /// The agent found the work done already.
        already: bool,
    },
    /// The step failed.
    Failed {
        /// What failed, where and why, and what to do.
        message: Reason,
        /// Log lines and control data.
        evidence: Vec<String>,
    },
}

impl Command {
    /// The command for a change that was decided for this state of an operation.
    pub fn change_database(known: &Operation, change: Change) -> Command {
        Command::ChangeDatabase {
            operation: known.id.clone(),
            change: Box::new(change),
            switchovers: known.traffic.count,
        }
    }
}
