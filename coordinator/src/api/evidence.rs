//! `evidence`: what messages about an operation leave out because it contains rows of tables. The coordinator
//! reads it from the operation's hosts on request, and does not store it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::agent::EvidenceRequest as AgentRequest;
use pgleap_proto::fleet::{EvidenceReply, EvidenceRequest, HostEvidence};
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use tonic::{Request, Status};

use super::Api;
use super::error::{find, refused};
use crate::explain::{explain_status, no_response};
use crate::raft::audit::Authorized;
use pgleap_core::plan::Plan;

/// Longest wait for a host's agent.
const RPC_TIMEOUT: Duration = Duration::from_secs(10);

impl Api {
    pub(super) async fn show_evidence(
        &self,
        caller: &Authorized,
        request: EvidenceRequest,
    ) -> Result<EvidenceReply, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let operation = find(&state, &request.name)?;
        // Write the audit entry first. If that fails, show nothing.
        self.audit.done(caller).await?;
        let hosts = hosts(&operation.plan).into_iter().map(async |((host, agent), nodes)| {
            let call = async {
                let mut client =
                    self.agents.client(&host, &agent).await.map_err(|error| error.to_string())?;
                let mut request = Request::new(AgentRequest { operation: operation.id.clone(), nodes });
                request.set_timeout(RPC_TIMEOUT);
                let reply = client.evidence(request).await.map_err(|status| explain_status(&status))?;
                Ok::<_, String>(reply.into_inner().lines)
            };
            let late = || Err(no_response(RPC_TIMEOUT));
            match tokio::time::timeout(RPC_TIMEOUT, call).await.unwrap_or_else(|_| late()) {
                Ok(lines) => HostEvidence { host, lines, error: String::new() },
                Err(error) => HostEvidence { host, lines: Vec::new(), error },
            }
        });
        Ok(EvidenceReply { operation: operation.id.clone(), hosts: join_all(hosts).await })
    }
}

/// The hosts, with their agents' addresses, on which rows are compared or applied, and the nodes there that
/// apply them.
fn hosts(plan: &Plan) -> BTreeMap<(String, String), Vec<Node>> {
    let mut hosts: BTreeMap<_, Vec<Node>> = BTreeMap::new();
    for step in &plan.steps {
        let node = match &step.action.kind {
            Some(Kind::Subscribe(subscribe)) => subscribe.node.clone(),
            Some(Kind::Validate(_)) => None,
            _ => continue,
        };
        hosts.entry((step.host.clone(), step.agent.clone())).or_default().extend(node);
    }
    hosts
}
