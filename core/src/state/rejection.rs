//! Why the state rejected a command. A rejected command changes nothing but the audit log.

use pgleap_proto::{Code, Diagnostic};

/// One variant for each reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub enum Rejection {
    /// Another fleet file was applied concurrently.
    FleetChanged {
        /// Generation of the active fleet file.
        current: u64,
    },
    /// The fleet file changes or omits a cluster that is being upgraded.
    ClusterInUse {
        /// The cluster.
        cluster: String,
        /// Its operation.
        operation: String,
    },
    /// The cluster has another operation. It can have one at a time.
    ClusterBusy {
        /// The cluster.
        cluster: String,
        /// Its operation.
        operation: String,
    },
    /// Another operation uses the host. A host serves one at a time.
    HostBusy {
        /// The host.
        host: String,
        /// The operation that uses it.
        operation: String,
    },
    /// The operation may start later.
    NotNow {
        /// The cluster.
        cluster: String,
        /// What it waits for, and until when if that is known.
        why: Box<Diagnostic>,
    },
    /// The command is not allowed in the rollout's state.
    Rollout {
        /// The rollout.
        rollout: String,
        /// Why.
        why: Box<Diagnostic>,
    },
    /// Another coordinator recorded a handshake with the agent concurrently, so the log has another identity
    /// than this handshake asked about.
    OtherAgentKnown {
        /// The host.
        host: String,
    },
    /// An operation with this id exists.
    OperationExists(String),
    /// The plan cannot run in its own order.
    BadPlan(String),
    /// There is no such operation.
    UnknownOperation(String),
    /// The operation has no such step.
    UnknownStep {
        /// The operation.
        operation: String,
        /// The step.
        step: String,
    },
    /// The command is not allowed in the operation's status.
    Illegal {
        /// The operation.
        operation: String,
        /// Its status.
        status: &'static str,
        /// What is wrong, and when the command would be allowed.
        why: Box<Diagnostic>,
    },
    /// The result belongs to an earlier attempt of the step.
    StaleAttempt {
        /// The step.
        step: String,
        /// The attempt that the result belongs to.
        attempt: u64,
    },
    /// Another request has used this request id.
    RequestReused(String),
    /// The login link is used or expired.
    LinkVoid,
    /// Another coordinator was the leader in between.
    NotifiedMeanwhile(String),
}

impl Rejection {
    /// The error as users see it.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            Rejection::FleetChanged { current } => {
                Diagnostic::new(Code::FleetFileChanged, "the fleet file was changed concurrently")
                    .with_detail(format!("The current generation is {current}."))
                    .with_hint("Review it with \"pgleap fleet show\", then apply your file again.")
            }
            Rejection::ClusterInUse { cluster, operation } => Diagnostic::new(
                Code::ClusterDefinitionInUse,
                format!("cannot change or remove cluster \"{cluster}\" during operation \"{operation}\""),
            )
            .with_hint(format!(
                "Leave the cluster unchanged in the fleet file, or run \"pgleap cancel {operation}\" first. \
                 While it is ready for switchover, poolers and balancers can be added and removed, and the lag \
                 limits can be changed."
            )),
            Rejection::ClusterBusy { cluster, operation } => Diagnostic::new(
                Code::OperationExists,
                format!("cluster \"{cluster}\" already has operation \"{operation}\" in progress"),
            )
            .with_hint(format!("Run \"pgleap status {cluster}\" to see it.")),
            Rejection::HostBusy { host, operation } => Diagnostic::new(
                Code::HostInUse,
                format!("host \"{host}\" is in use by operation \"{operation}\""),
            )
            .with_hint(format!("Wait for that operation, or cancel it with \"pgleap cancel {operation}\".")),
            Rejection::NotNow { cluster, why } => {
                why.clone().context(format!("cluster \"{cluster}\" cannot proceed now"))
            }
            Rejection::Rollout { rollout, why } => why.clone().context(format!("rollout \"{rollout}\"")),
            Rejection::OtherAgentKnown { host } => Diagnostic::unspecified(format!(
                "another coordinator made a concurrent handshake with the agent on host \"{host}\""
            ))
            .with_detail("The handshake is repeated."),
            Rejection::OperationExists(id) => {
                Diagnostic::new(Code::OperationExists, format!("operation \"{id}\" already exists"))
            }
            Rejection::BadPlan(what) => Diagnostic::new(Code::Internal, format!("invalid plan: {what}"))
                .with_hint("This is a bug in pgleap. Please report it."),
            Rejection::UnknownOperation(id) => {
                Diagnostic::new(Code::NoSuchOperation, format!("operation \"{id}\" does not exist"))
                    .with_hint("Run \"pgleap status\" to list the operations.")
            }
            Rejection::UnknownStep { operation, step } => {
                Diagnostic::unspecified(format!("operation \"{operation}\" has no step \"{step}\""))
            }
            Rejection::Illegal { operation, status, why } => {
                why.clone().context(format!("operation \"{operation}\" is {status}"))
            }
            Rejection::StaleAttempt { step, attempt } => Diagnostic::unspecified(format!(
                "attempt {attempt} of step \"{step}\" is not the current one"
            ))
            .with_detail("Its result is ignored."),
            Rejection::RequestReused(id) => {
                Diagnostic::unspecified(format!("request id \"{id}\" was already used for another request"))
                    .with_hint("Use a new request id.")
            }
            Rejection::LinkVoid => Diagnostic::unspecified("this link was already used or has expired")
                .with_hint("Run \"pgleap web\" to create another one."),
            Rejection::NotifiedMeanwhile(receiver) => {
                Diagnostic::unspecified(format!("another coordinator has already notified \"{receiver}\""))
            }
        }
    }

    /// Whether the obstacle may disappear without intervention. The operation can then be queued.
    pub fn is_for_now(&self) -> bool {
        matches!(self, Rejection::NotNow { .. } | Rejection::HostBusy { .. })
    }

    /// Whether the operation or step named does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Rejection::UnknownOperation(_) | Rejection::UnknownStep { .. })
    }
}
