//! `statements`: the query plans of the most expensive statements on both major versions.

use std::time::Duration;

use pgleap_proto::Diagnostic;
use pgleap_proto::agent::{StatementsReply, StatementsRequest};
use pgleap_proto::fleet::{CompareStatementsReply, CompareStatementsRequest};
use pgleap_proto::node::Node;
use tonic::Status;

use super::Api;
use super::diff::comparable;
use super::error::{find, invalid, precondition, refused};
use crate::driver::status_diagnostic;
use crate::explain::no_response;
use crate::raft::audit::Authorized;
use pgleap_core::plan::{OnHost, Side};
use pgleap_core::statements::compare;

/// Longest wait for one agent. The given SQL may run for a long time.
const RPC_TIMEOUT: Duration = Duration::from_secs(3600);
/// Statements that are compared unless the request says otherwise.
const DEFAULT_STATEMENTS: u32 = 50;
const MAX_STATEMENTS: u32 = 500;

impl Api {
    pub(super) async fn show_statements(
        &self,
        caller: &Authorized,
        request: CompareStatementsRequest,
    ) -> Result<CompareStatementsReply, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let operation = find(&state, &request.name)?;
        let topology = comparable(operation).map_err(precondition)?;
        let top = if request.top == 0 { DEFAULT_STATEMENTS } else { request.top };
        if top > MAX_STATEMENTS {
            return Err(invalid(Diagnostic::unspecified(format!(
                "cannot compare more than {MAX_STATEMENTS} statements"
            ))));
        }
        self.audit.done(caller).await?;
        // Only the cluster that accepts writes has the clients' statements in `pg_stat_statements`.
        let writer = operation.traffic.writer;
        let query = StatementsRequest { top, ..StatementsRequest::default() };
        let known = self.planned(topology.leader(writer), query).await?;
        let query = StatementsRequest {
            statements: known.statements.iter().filter_map(|one| one.statement.clone()).collect(),
            sql: request.sql,
            database: request.database,
            role: request.role,
            ..StatementsRequest::default()
        };
        let other = self.planned(topology.leader(writer.other()), query).await?;
        let pairs = known.statements.iter().zip(&other.statements);
        let compared = pairs.filter_map(|(here, there)| match writer {
            Side::Old => compare(here, there),
            Side::New => compare(there, here)
                .map(|one| pgleap_proto::fleet::StatementComparison { calls: here.calls, ..one }),
        });
        Ok(CompareStatementsReply {
            old_major: operation.plan.old_major,
            new_major: operation.plan.new_major,
            statements: compared.collect(),
            sql_seconds: other.seconds,
        })
    }

    async fn planned(
        &self,
        at: &OnHost<Node>,
        request: StatementsRequest,
    ) -> Result<StatementsReply, Status> {
        let OnHost { host, agent, what: node } = at;
        let context = format!("node {} on host {host}", node.name);
        let call = async {
            let mut client = self.agents.client(host, agent).await.map_err(|error| error.diagnostic())?;
            let request = StatementsRequest { node: Some(node.clone()), ..request };
            client
                .statements(request)
                .await
                .map(tonic::Response::into_inner)
                .map_err(|status| status_diagnostic(&status).context(&context))
        };
        let timed_out = |_| Err(Diagnostic::unspecified(no_response(RPC_TIMEOUT)).context(&context));
        tokio::time::timeout(RPC_TIMEOUT, call).await.unwrap_or_else(timed_out).map_err(precondition)
    }
}
