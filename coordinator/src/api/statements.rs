//! `statements`: how both majors would carry out the statements that cost most.

use std::time::Duration;

use pgleap_proto::agent::{StatementsReply, StatementsRequest};
use pgleap_proto::fleet::{CompareStatementsReply, CompareStatementsRequest};
use pgleap_proto::node::Node;
use tonic::{Code, Status};

use super::Api;
use super::diff::comparable;
use super::error::{find, refused};
use crate::explain::explain_status;
use pgleap_core::plan::{OnHost, Side};
use crate::raft::audit::Asked;
use pgleap_core::statements::compare;

/// Longest wait for one agent. The given SQL may take its time.
const ANSWER: Duration = Duration::from_secs(3600);
/// Statements that are compared unless the request says otherwise.
const TOP: u32 = 50;
const MOST: u32 = 500;

impl Api {
    pub(super) async fn show_statements(
        &self,
        asked: &Asked,
        request: CompareStatementsRequest,
    ) -> Result<CompareStatementsReply, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let operation = find(&state, &request.name)?;
        let topology = comparable(operation).map_err(Status::failed_precondition)?;
        let top = if request.top == 0 { TOP } else { request.top };
        if top > MOST {
            return Err(Status::invalid_argument(format!("at most {MOST} statements are compared")));
        }
        self.audit.done(asked).await?;
        // What clients run is known where they are.
        let writer = operation.traffic.writer;
        let ask = StatementsRequest { top, ..StatementsRequest::default() };
        let known = self.planned(topology.leader(writer), ask).await?;
        let ask = StatementsRequest {
            statements: known.statements.iter().filter_map(|one| one.statement.clone()).collect(),
            sql: request.sql,
            database: request.database,
            role: request.role,
            ..StatementsRequest::default()
        };
        let other = self.planned(topology.leader(writer.other()), ask).await?;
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
        let ask = async {
            let mut client = self.agents.client(host, agent).await.map_err(|error| error.to_string())?;
            let request = StatementsRequest { node: Some(node.clone()), ..request };
            client.statements(request).await.map(tonic::Response::into_inner).map_err(|status| {
                match status.code() {
                    Code::Unimplemented => format!("the agent of host {host} is too old for this: update it"),
                    _ => format!("node {} on host {host}: {}", node.name, explain_status(&status)),
                }
            })
        };
        let late =
            || Err(format!("node {} on host {host}: no answer within {} s", node.name, ANSWER.as_secs()));
        let answer = tokio::time::timeout(ANSWER, ask).await.unwrap_or_else(|_| late());
        answer.map_err(Status::failed_precondition)
    }
}
