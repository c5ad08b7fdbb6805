//! `ddl`: shows and resolves the statements that have not run on the subscriber, and runs maintenance there.

use std::time::Duration;

use pgleap_core::state::Status as Lifecycle;
use pgleap_proto::agent::{DdlAction, DdlReply, NodeDdlRequest};
use pgleap_proto::fleet::DdlRequest;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::Cluster;
use pgleap_proto::{Code, Diagnostic};
use tonic::Status;

use super::Api;
use super::diff::comparable;
use super::error::{find, invalid, precondition, refused, require_native_replication};
use crate::driver::{greet, status_diagnostic};
use crate::explain::no_response;
use crate::raft::audit::Authorized;
use pgleap_core::plan::OnHost;

/// A statement that is replayed may take long.
const RPC_TIMEOUT: Duration = Duration::from_secs(3600);
const MAX_SCRIPT_BYTES: usize = 1 << 20;

impl Api {
    pub(super) async fn resolve_ddl(
        &self,
        caller: &Authorized,
        request: DdlRequest,
    ) -> Result<DdlReply, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let operation = find(&state, &request.name)?;
        require_native_replication(operation, Code::DdlNotResolved, "DDL")?;
        let refusal = |message: String| Diagnostic::new(Code::DdlNotResolved, message);
        let topology = comparable(operation)
            .ok()
            .filter(|_| operation.is_upgrading() && operation.status != Lifecycle::Switching);
        let topology = topology.ok_or_else(|| {
            precondition(refusal(format!(
                "operation {} is {}, and has no subscriber now",
                operation.id,
                operation.status_name()
            )))
        })?;
        let unknown = || {
            let hint = format!(
                "Take the id from \"pgleap status {0}\" or \"pgleap ddl show {0}\".",
                operation.plan.cluster
            );
            invalid(refusal(format!("there is no statement with the id \"{}\"", request.id)).with_hint(hint))
        };
        let id = match request.action() {
            DdlAction::Run | DdlAction::History => String::new(),
            DdlAction::Show if request.id.is_empty() => String::new(),
            _ => request.id.trim().parse::<uuid::Uuid>().map_err(|_| unknown())?.to_string(),
        };
        let subscriber = topology.leader(operation.traffic.writer.other());
        let show =
            NodeDdlRequest { cluster: Some(topology.cluster.clone()), id, ..NodeDdlRequest::default() };
        let direct = NodeDdlRequest {
            action: request.action,
            database: request.database.clone(),
            script: request.script.clone(),
            ..show.clone()
        };
        if request.action() == DdlAction::Poll {
            let mut found = self.call_ddl(caller, subscriber, direct).await?;
            found.statements.iter_mut().for_each(|one| one.statement.clear());
            return Ok(found);
        }
        if request.action() == DdlAction::Run {
            check_script(&request, &topology.cluster).map_err(invalid)?;
            if operation.status != Lifecycle::Ready {
                let error = Diagnostic::new(
                    Code::MaintenanceFailed,
                    format!("operation {} is {}", operation.id, operation.status_name()),
                );
                return Err(precondition(error.with_hint("Wait until it is ready for switchover.")));
            }
        }
        // A statement may contain secrets, so the audit entry comes first.
        self.audit.done(caller).await?;
        if request.action() == DdlAction::Run {
            return self.call_ddl(caller, subscriber, direct).await;
        }
        if request.action() == DdlAction::History {
            let mut statements = Vec::new();
            for primary in [subscriber, topology.leader(operation.traffic.writer)] {
                let found = self.call_ddl(caller, primary, direct.clone()).await?;
                statements.extend(found.statements.into_iter().filter(|one| one.is_maintenance));
            }
            statements.sort_by(|one, other| one.at.cmp(&other.at));
            return Ok(DdlReply { statements });
        }
        let mut found = self.call_ddl(caller, subscriber, show.clone()).await?;
        if show.id.is_empty() {
            return Ok(found);
        }
        // Only the publisher has a statement at which replication has stopped.
        if found.statements.is_empty() {
            found = self.call_ddl(caller, topology.leader(operation.traffic.writer), show.clone()).await?;
        }
        let database = found.statements.first().ok_or_else(unknown)?.database.clone();
        if request.action() == DdlAction::Show {
            return Ok(found);
        }
        self.call_ddl(caller, subscriber, NodeDdlRequest { action: request.action, database, ..show }).await
    }

    async fn call_ddl(
        &self,
        caller: &Authorized,
        at: &OnHost<Node>,
        request: NodeDdlRequest,
    ) -> Result<DdlReply, Status> {
        let call = async {
            greet(&self.raft, &self.agents, &caller.peer.to_string(), at)
                .await
                .map_err(|error| error.diagnostic())?;
            let mut client =
                self.agents.tasks(&at.host, &at.agent).await.map_err(|error| error.diagnostic())?;
            match client.ddl(NodeDdlRequest { node: Some(at.what.clone()), ..request }).await {
                Ok(reply) => Ok(reply.into_inner()),
                Err(status) => Err(status_diagnostic(&status)),
            }
        };
        let result = tokio::time::timeout(RPC_TIMEOUT, Box::pin(call)).await;
        let result = result.unwrap_or_else(|_| Err(Diagnostic::unspecified(no_response(RPC_TIMEOUT))));
        result.map_err(|error| precondition(error.context(format!("node {}", at.what.name))))
    }
}

fn check_script(
    DdlRequest { database, script, .. }: &DdlRequest,
    cluster: &Cluster,
) -> Result<(), Diagnostic> {
    let (message, hint) = if !cluster.databases.iter().any(|one| one.database == *database) {
        (format!("database \"{database:.63}\" does not exist or is not replicated"), "Check --database.")
    } else if script.len() > MAX_SCRIPT_BYTES {
        ("the script is larger than 1 MB".to_owned(), "Split it into several scripts.")
    } else if script.contains('\0') {
        ("the script contains a zero byte".to_owned(), "Save the file with encoding UTF-8.")
    } else {
        return Ok(());
    };
    Err(Diagnostic::new(Code::MaintenanceFailed, message).with_hint(hint))
}
