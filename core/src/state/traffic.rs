//! Which cluster gets an operation's writes and reads, and the running switchover: data, no transitions.

use std::sync::Arc;

use jiff::Timestamp;
use pgleap_proto::states::SwitchoverStage;
use pgleap_proto::traffic::{SlotAt, Timing};
use serde::{Deserialize, Serialize};

use super::databases::Databases;
use super::reason::Reason;
use super::switchover::READS;
pub use crate::plan::Side;

/// The traffic of one cluster.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// The write owner: the cluster that accepts writes. Only a decision changes it, or the reversal of one.
    pub writer: Side,
    /// Desired share of reads on the new cluster, in percent.
    pub reads: u8,
    /// The newest token. Agents refuse older ones.
    #[serde(rename = "ticket")]
    pub token: FencingToken,
    /// The running switchover.
    pub switchover: Option<Switchover>,
    /// How the latest switchover ended.
    pub last: Option<LastSwitchover>,
    /// Some before it, the latest first, without their evidence.
    pub earlier: Vec<Arc<LastSwitchover>>,
    /// Number of decisions so far.
    pub count: u64,
    /// The positions of the latest completed switchover. Empty: there was none, or they are unknown.
    pub positions: Vec<SlotAt>,
    /// The operator's order to finish. None: the operation has not been finished.
    pub finish: Option<FinishOrder>,
    /// Timeline of the old primary to which the plan was redirected. 0: it never was.
    pub timeline: u32,
    /// Timeline of the new primary when a failover was last adopted. 0: none was, or it was not known yet.
    pub new_timeline: u32,
    /// How far the operation has come, once it has adopted a failover.
    pub adopted: Option<Readiness>,
    /// The databases that are joining or leaving the operation.
    pub databases: Databases,
    /// The steps of the poolers and balancers that are joining or leaving it.
    pub routes: std::collections::BTreeMap<String, super::Verb>,
    /// Whether the lag limits have changed since the start.
    pub has_changed_limits: bool,
}

/// Whether an operation has ever been ready for switchover. That decides how it continues after a failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Readiness {
    /// It has not.
    NotYet,
    /// It has, so traffic may have moved.
    Reached,
}

/// Orders the calls that move traffic, as fencing tokens order the calls for steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct FencingToken {
    /// Raft term of the leader that requested it.
    pub term: u64,
    /// A growing number, unique within the operation. Attempts of steps use the same counter.
    pub attempt: u64,
}

/// A running switchover.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Switchover {
    /// The cluster that will accept writes.
    pub to: Side,
    /// The stage of the current attempt.
    pub stage: Stage,
    /// Number of attempts started.
    pub tries: u32,
    /// The maximum number of attempts.
    pub most: u32,
    /// The token of the current attempt. A coordinator that takes over renews it.
    #[serde(rename = "ticket")]
    pub token: FencingToken,
    /// Who requested the switchover.
    pub by: String,
    /// When it was requested.
    pub at: Timestamp,
    /// Why the latest attempt failed. Empty: none failed.
    pub reason: Reason,
    /// Lines that prove it, such as the transactions that held up the pause.
    pub evidence: Vec<String>,
    /// Whether the cause is transient, so that another attempt makes sense.
    pub again: bool,
    /// Set by the decision: the positions from which the source will replicate.
    pub positions: Vec<SlotAt>,
    /// Set after the decision: the target accepts connections.
    #[serde(default)]
    pub led: bool,
    /// The notes of agents so far, so that each is recorded once.
    #[serde(default)]
    pub notes: Vec<String>,
    /// Set after the decision: clients are served, and the switchover waits only for reverse replication.
    #[serde(default)]
    pub served: bool,
    /// Share of reads on the new cluster before the switchover. It is restored if the switchover is aborted.
    pub reads_before: u8,
    /// The operator accepts that the writes move even if the reads cannot.
    #[serde(default)]
    pub reads_may_stay: bool,
    /// What the operator accepted, by name.
    #[serde(default)]
    pub accepted: Vec<String>,
    /// Attempt of the token with which the current attempt started. 0: none has started.
    #[serde(default)]
    pub tried: u64,
    /// How long clients waited in each aborted attempt, in microseconds. None: unknown.
    #[serde(default)]
    pub waits: Vec<Option<u64>>,
}

impl Switchover {
    /// A switchover before its first attempt.
    pub fn requested(to: Side, (by, at): (&str, Timestamp), accepted: &[String]) -> Switchover {
        Switchover {
            to,
            stage: Stage::Waiting,
            tries: 0,
            most: 1,
            token: FencingToken::default(),
            by: by.to_owned(),
            at,
            reason: Reason::default(),
            evidence: Vec::new(),
            again: false,
            positions: Vec::new(),
            led: false,
            notes: Vec::new(),
            served: false,
            reads_before: 0,
            reads_may_stay: accepted.iter().any(|name| name == READS),
            accepted: accepted.to_vec(),
            tried: 0,
            waits: Vec::new(),
        }
    }
}

/// The stage of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// No attempt is running: before the first one, or between two.
    Waiting,
    /// The coordinator is calling the agents. Nothing is decided.
    Trying,
    /// It failed and can never be decided. The coordinator is aborting it.
    Undoing,
    /// The write owner has changed. The coordinator is completing the rest.
    Decided,
}

impl Stage {
    /// "waiting", "trying", "undoing" or "decided".
    pub fn name(self) -> &'static str {
        match self {
            Stage::Waiting => SwitchoverStage::Waiting.as_str(),
            Stage::Trying => SwitchoverStage::Trying.as_str(),
            Stage::Undoing => SwitchoverStage::Undoing.as_str(),
            Stage::Decided => SwitchoverStage::Decided.as_str(),
        }
    }
}

/// How a switchover ended.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LastSwitchover {
    /// The target cluster.
    pub to: Side,
    /// Whether the target accepts writes. If not, the switchover was aborted.
    pub decided: bool,
    /// When it ended.
    pub at: Timestamp,
    /// Who requested it.
    pub by: String,
    /// Number of attempts.
    pub tries: u32,
    /// Why the latest attempt failed. Empty: none failed.
    pub reason: Reason,
    /// Lines that prove it.
    pub evidence: Vec<String>,
    /// How long clients waited in all attempts together, from each first pause to its last resume, in
    /// microseconds. None: not all of it was measured.
    pub pause_us: Option<u64>,
    /// The longest of these waits, in microseconds.
    #[serde(default)]
    pub longest_us: Option<u64>,
    /// The parts of the wait, as coordinator and agents measured them.
    pub timings: Vec<Timing>,
    /// The notes of the agents.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// The operator's order to finish an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishOrder {
    /// Also stop the servers of the cluster that does not accept writes.
    pub decommission: bool,
    /// What happens on the hosts of the old cluster.
    #[serde(default)]
    pub takeover: super::Takeover,
    /// Who ordered it.
    pub by: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;

    #[test]
    fn tokens_are_stored_as_tickets() {
        let command: Command = serde_json::from_str(r#"{"kind":"take-ticket","operation":"app-1"}"#).unwrap();
        assert_eq!(command, Command::TakeToken { operation: "app-1".into() });
        let token = FencingToken { term: 3, attempt: 7 };
        let traffic = serde_json::to_value(Traffic { token, ..Traffic::default() }).unwrap();
        assert_eq!(traffic["ticket"], serde_json::json!({ "term": 3, "attempt": 7 }));
    }
}
