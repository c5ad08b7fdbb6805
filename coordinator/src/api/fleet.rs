//! `fleet apply` and `fleet show`.

use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use pgleap_common::tls::Peer;
use pgleap_proto::agent::HelloRequest;
use pgleap_proto::fleet::{AgentStatus, ApplyFleetReply, ApplyFleetRequest, ShowFleetReply};
use tonic::Status;

use super::error::{given, invalid, refused, reused};
use super::{Api, routes};
use crate::explain::{explain_status, no_response};
use pgleap_core::fleet::{FleetSpec, diff, parse, parse_new};
use pgleap_core::state::{Command, Reply};

/// Longest wait for one agent's reply to `Hello`.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);

impl Api {
    pub(super) async fn apply(
        &self,
        peer: &Peer,
        request: ApplyFleetRequest,
    ) -> Result<ApplyFleetReply, Status> {
        let ApplyFleetRequest { toml, source, request_id } = request;
        let spec = parse_new(&toml, &source).map_err(|error| invalid(error.diagnostic()))?;
        let state = self.raft.read().await.map_err(refused)?.state;
        let before = match &state.fleet {
            None => FleetSpec::default(),
            // An active file that a rule rejects counts as empty: everything in the new one is new.
            Some(fleet) => parse(&fleet.toml, "the active fleet file").unwrap_or_default(),
        };
        let changes = Vec::from_iter(
            state.active().map(|operation| (operation, routes::change(operation, &before, &spec))),
        );
        let mut changed = Vec::new();
        // Otherwise the log refuses the file.
        if changes
            .iter()
            .all(|(operation, change)| change.is_some() || !before.touches(&spec, &operation.plan.cluster))
        {
            for (operation, change) in changes {
                let Some(change) = change else { continue };
                Box::pin(self.change_routes(peer, operation, change)).await?;
                changed.push(&operation.plan.cluster);
            }
        }
        // The file is already active, so a repeated request does no harm.
        if let Some(fleet) = state.fleet.as_ref().filter(|fleet| *fleet.toml == *toml) {
            return Ok(ApplyFleetReply { generation: fleet.generation, changes: Vec::new() });
        }
        let names = spec.clusters.iter().map(|cluster| cluster.name.clone());
        let keeps = names.filter(|name| !before.touches(&spec, name) || changed.contains(&name)).collect();
        let generation = state.generation() + 1;
        let policy = spec.policy(Timestamp::now());
        let command = Command::ApplyFleet { toml, generation, keeps, policy };
        let reply = self.raft.propose(&peer.to_string(), given(&request_id), command).await;
        match reply.map_err(refused)? {
            Reply::Fleet { generation } => Ok(ApplyFleetReply { generation, changes: diff(&before, &spec) }),
            _ => Err(reused(&request_id)),
        }
    }

    pub(super) async fn show(&self) -> Result<ShowFleetReply, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let Some(fleet) = &state.fleet else { return Ok(ShowFleetReply::default()) };
        let agents = parse(&fleet.toml, "the active fleet file").unwrap_or_default().agents();
        let agents = agents.into_iter().map(|(host, address)| self.agent_status(host, address));
        Ok(ShowFleetReply {
            generation: fleet.generation,
            toml: fleet.toml.to_string(),
            applied_by: fleet.by.clone(),
            applied_at: fleet.at.to_string(),
            agents: join_all(agents).await,
        })
    }

    async fn agent_status(&self, host: String, address: String) -> AgentStatus {
        let hello = async {
            let mut client = self.agents.client(&host, &address).await.map_err(|e| e.cause.to_string())?;
            let reply = client.hello(HelloRequest { known: None, offers: true }).await.map_err(|status| {
                self.agents.forget(&host, &address);
                explain_status(&status)
            })?;
            Ok::<String, String>(reply.into_inner().version)
        };
        let result = tokio::time::timeout(HELLO_TIMEOUT, hello).await;
        let late = || Err(no_response(HELLO_TIMEOUT));
        let (reachable, version, error) = match result.unwrap_or_else(|_| late()) {
            Ok(version) => (true, version, String::new()),
            Err(error) => (false, String::new(), error),
        };
        AgentStatus { host, address, reachable, version, error }
    }
}
