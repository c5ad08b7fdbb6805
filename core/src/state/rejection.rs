//! Why the state refused a command. A refused command changes nothing but the audit log.

/// One variant for each reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// Somebody applied another fleet file meanwhile.
    #[error(
        "the fleet file was changed by someone else meanwhile (generation {current} now); \
         look at it with `pgleap fleet show` and apply yours again"
    )]
    FleetChanged {
        /// Generation of the fleet file in force.
        current: u64,
    },
    /// The fleet file changes or omits a cluster that is being upgraded.
    #[error(
        "cluster {cluster} is in operation {operation}, and the fleet file changes it or leaves it out; \
         leave it as it is, or cancel the operation first: `pgleap cancel {operation}`"
    )]
    ClusterInUse {
        /// The cluster.
        cluster: String,
        /// Its operation.
        operation: String,
    },
    /// The cluster has another operation. It can have one at a time.
    #[error("cluster {cluster} is in operation {operation} already; look with `pgleap status {cluster}`")]
    ClusterBusy {
        /// The cluster.
        cluster: String,
        /// Its operation.
        operation: String,
    },
    /// Another operation uses the host. A host serves one at a time.
    #[error(
        "host {host} is used by operation {operation}; wait for it, or cancel it with `pgleap cancel {operation}`"
    )]
    HostBusy {
        /// The host.
        host: String,
        /// The operation that uses it.
        operation: String,
    },
    /// The operation may begin later.
    #[error("cluster {cluster} cannot go on now: {why}")]
    NotNow {
        /// The cluster.
        cluster: String,
        /// What it waits for, and until when if that is known.
        why: String,
    },
    /// The command does not fit the rollout's state.
    #[error("rollout {rollout}: {why}")]
    Rollout {
        /// The rollout.
        rollout: String,
        /// Why.
        why: String,
    },
    /// Another coordinator greeted the agent meanwhile, so the log knows another identity than this greeting
    /// asked about.
    #[error("the agent of host {host} was greeted by another coordinator meanwhile; it is greeted again")]
    OtherAgentKnown {
        /// The host.
        host: String,
    },
    /// An operation with this id exists.
    #[error("there is an operation {0} already")]
    OperationExists(String),
    /// The plan cannot run in its own order.
    #[error("the plan is not usable: {0}; this is a defect of pgleap, please report it")]
    BadPlan(String),
    /// There is no such operation.
    #[error("there is no operation {0}; see `pgleap status`")]
    UnknownOperation(String),
    /// The operation has no such step.
    #[error("operation {operation} has no step {step}")]
    UnknownStep {
        /// The operation.
        operation: String,
        /// The step.
        step: String,
    },
    /// The command is not allowed in the operation's status.
    #[error("operation {operation} is {status}: {why}")]
    Illegal {
        /// The operation.
        operation: String,
        /// Its status.
        status: &'static str,
        /// What is wrong, and when the command would be allowed.
        why: String,
    },
    /// The answer belongs to an earlier start of the step, not to the newest one.
    #[error("step {step}: attempt {attempt} is not the current one; its answer is ignored")]
    StaleAttempt {
        /// The step.
        step: String,
        /// The attempt that was answered.
        attempt: u64,
    },
    /// Another request has used this request id.
    #[error("request id {0} was used before for another request; use a new one")]
    RequestReused(String),
    /// The link does not log anybody in.
    #[error("this link was used already, or is too old; `pgleap web` makes another one")]
    LinkVoid,
    /// Another coordinator has led in between.
    #[error("another coordinator has notified {0} meanwhile")]
    NotifiedMeanwhile(String),
}

impl Rejection {
    /// Whether the obstacle may disappear without anybody's doing. The operation can then be queued.
    pub fn is_for_now(&self) -> bool {
        matches!(self, Rejection::NotNow { .. } | Rejection::HostBusy { .. })
    }

    /// Whether the operation or step named does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Rejection::UnknownOperation(_) | Rejection::UnknownStep { .. })
    }
}
