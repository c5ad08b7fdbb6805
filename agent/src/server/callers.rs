//! Authorizes calls. The agent accepts only coordinators of the one group to which it is bound, and calls that
//! change something must also name this very agent. This check precedes all others, including fencing tokens.

use std::sync::Arc;

use pgleap_common::tls::{Peer, Role};
use pgleap_host::state::journal::{Journal, OtherGroup};
use pgleap_proto::caller::{Caller, Meant, NOT_MEANT};
use pgleap_system::error::{Code, Diagnostic};
use tonic::{Request, Status};

use super::{journal_failure, task_failure};

/// Checks the calls of coordinators.
#[derive(Debug, Clone)]
pub(super) struct Callers {
    journal: Arc<Journal>,
    host: String,
}

impl Callers {
    pub(super) fn new(journal: Arc<Journal>, host: &str) -> Callers {
        Callers { journal, host: host.to_owned() }
    }

    /// Accepts a call that only reads. Until the agent is bound to a group, every coordinator may read.
    pub(super) fn reads<T>(&self, request: &Request<T>, action: &str) -> Result<Peer, Status> {
        let peer = Peer::of(request)?.require(&[Role::Coordinator], action)?;
        let caller = Caller::of(request);
        match self.journal.group() {
            Some(group) if group != caller.group => Err(self.other_group(&peer, &caller.group, &group)),
            _ => Ok(peer),
        }
    }

    /// Accepts a call that may change something. The first such call binds this agent to the caller's group.
    pub(super) async fn acts<T>(&self, request: &Request<T>, action: &str) -> Result<Peer, Status> {
        let peer = self.reads(request, action)?;
        let Caller { group, meant } = Caller::of(request);
        let (Some(meant), false) = (meant, group.is_empty()) else {
            let message =
                format!("the request of {peer} does not identify its coordinator group and this agent");
            return Err(Diagnostic::new(Code::IncompatibleRequest, message)
                .with_hint("Report this as a bug.")
                .into_status(tonic::Code::InvalidArgument));
        };
        let identity = self.journal.identity();
        if meant != Meant::from(&identity) {
            tracing::warn!(%peer, action, ?meant, ?identity, "rejected a request for another agent incarnation");
            let message = format!("the agent of host {} was restarted, restored or replaced", self.host);
            return Err(Diagnostic::new(Code::AgentRestarted, message)
                .with_detail(format!(
                    "The request is for incarnation {} of journal {}, but this is incarnation {} of journal {}. \
                     The coordinator must repeat the handshake first.",
                    meant.incarnation, meant.journal, identity.incarnation, identity.journal
                ))
                .into_status(NOT_MEANT));
        }
        if self.journal.group().is_some() {
            return Ok(peer);
        }
        let (journal, requested) = (self.journal.clone(), group.clone());
        let bound = tokio::task::spawn_blocking(move || journal.bind_group(&requested)).await;
        match bound.map_err(task_failure)?.map_err(journal_failure)? {
            Ok(()) => Ok(peer),
            Err(OtherGroup(bound)) => Err(self.other_group(&peer, &group, &bound)),
        }
    }

    fn other_group(&self, peer: &Peer, caller_group: &str, bound_group: &str) -> Status {
        tracing::warn!(%peer, caller_group, bound_group, "rejected a coordinator of another group");
        let caller_group = if caller_group.is_empty() { "an unnamed group" } else { caller_group };
        let message = format!(
            "the agent of host {} is bound to coordinator group {bound_group}, but {peer} belongs to {caller_group}",
            self.host
        );
        Diagnostic::new(Code::OtherGroup, message)
            .with_detail("A host cannot be controlled by two groups.")
            .with_hint(format!(
                "Remove the host from that fleet file. If group {bound_group} is permanently gone, stop the \
                 agent, run \"pgleap-agent forget-group\" on its host, and start it again."
            ))
            .into_status(tonic::Code::PermissionDenied)
    }
}
