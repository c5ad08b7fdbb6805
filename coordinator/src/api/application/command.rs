//! `statements`: a review on request, with plans, given statements and sampled reads.

use std::collections::HashMap;
use std::time::Duration;

use pgleap_core::plan::{Side, TrafficTopology};
use pgleap_core::state::Operation;
use pgleap_proto::Diagnostic;
use pgleap_proto::bounds::MAX_SAMPLE_SECONDS;
use pgleap_proto::fleet::{CompareStatementsReply, CompareStatementsRequest, StatementComparison};
use pgleap_proto::workload::{Outcome, RunSqlRequest, Statement, Work};
use pgleap_workload::plan::is_more_expensive;
use pgleap_workload::{statement, tokens};
use tonic::Status;

use super::review::{Reviewed, Wish, databases};
use crate::api::Api;
use crate::api::diff::comparable;
use crate::api::error::{find, internal, invalid, precondition, refused};
use crate::driver::AgentCalls;
use crate::raft::audit::Authorized;

/// The given SQL may run for a long time.
const SQL_TIMEOUT: Duration = Duration::from_secs(3600);
/// Statements whose plans are compared unless the request says otherwise.
const DEFAULT_PLANS: u32 = 50;
const MAX_PLANS: u32 = 500;
/// The reply lists this many of the other statements that were not evaluated.
const MAX_UNEVALUATED: usize = 200;
/// Of a text in the reply.
const MAX_TEXT_BYTES: usize = 8 << 10;

impl Api {
    pub(in crate::api) async fn show_statements(
        &self,
        caller: &Authorized,
        request: CompareStatementsRequest,
    ) -> Result<CompareStatementsReply, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let operation = find(&state, &request.name)?.clone();
        let topology = comparable(&operation).map_err(precondition)?;
        if request.top > MAX_PLANS || request.sample_seconds > MAX_SAMPLE_SECONDS {
            let message = format!(
                "cannot compare more than {MAX_PLANS} plans, or sample for more than {MAX_SAMPLE_SECONDS} s"
            );
            return Err(invalid(Diagnostic::unspecified(message)));
        }
        if !request.database.is_empty()
            && !request.given.is_empty()
            && !databases(&topology).contains(&request.database)
        {
            return Err(invalid(Diagnostic::unspecified(format!(
                "database \"{}\" is not replicated",
                request.database
            ))));
        }
        self.audit.done(caller).await?;
        // Samples and functions have to be removed, even if the caller disconnects.
        let api = self.clone();
        let task = tokio::spawn(async move { Box::pin(api.compare(&operation, &topology, request)).await });
        task.await.map_err(internal)?.map_err(precondition)
    }

    async fn compare(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        request: CompareStatementsRequest,
    ) -> Result<CompareStatementsReply, Diagnostic> {
        let CompareStatementsRequest { top, sql, database, role, given, sample_seconds, forget, .. } =
            request;
        let writer = operation.traffic.writer;
        let mut sql_seconds = 0.0;
        if !sql.is_empty() {
            let at = topology.leader(writer.other());
            let request = RunSqlRequest { node: Some(at.what.clone()), sql, database, role };
            let call = |mut client: AgentCalls| async move { client.run_sql(request).await };
            sql_seconds = self.call_node(at, SQL_TIMEOUT, call).await?.into_inner().seconds;
        }
        let superuser = &topology.leader(writer).what.superuser;
        let given = given.iter().map(|one| {
            let role = if one.role.is_empty() { superuser } else { &one.role };
            Statement {
                is_nested: one.is_nested,
                ..statement::of(&one.database, role, &tokens::read(&one.text))
            }
        });
        let top = if top == 0 { DEFAULT_PLANS } else { top } as usize;
        let wish = Wish { top, given: given.collect(), forget, ..Wish::default() };
        let mut reviewed = Box::pin(self.review(operation, topology, wish)).await?;
        if sample_seconds > 0 {
            let workload = if writer == Side::Old { &reviewed.old } else { &reviewed.new };
            let budget = Duration::from_secs(sample_seconds.into());
            let sampled =
                Box::pin(self.compare_reads(operation, topology, budget, &workload.statements)).await?;
            let again = Wish { top, is_background: true, sampled: Some(sampled), ..Wish::default() };
            reviewed = Box::pin(self.review(operation, topology, again)).await?;
        }
        self.record_review(operation, &reviewed.review).await;
        Ok(CompareStatementsReply {
            old_major: operation.plan.old_major,
            new_major: operation.plan.new_major,
            statements: comparisons(&reviewed, writer, top),
            sql_seconds,
            review: Some(reviewed.review),
        })
    }
}

fn comparisons(reviewed: &Reviewed, writer: Side, top: usize) -> Vec<StatementComparison> {
    let Reviewed { old, new, source, target, .. } = reviewed;
    let totals = [old, new].map(|side| {
        HashMap::<&str, Work>::from_iter(
            side.statements.iter().filter_map(|one| Some((one.id.as_str(), one.total?))),
        )
    });
    let results = if writer == Side::Old { [source, target] } else { [target, source] };
    let compare = |statement: &Statement| {
        let outcomes: [Option<&Outcome>; 2] = results.map(|result| result.statements.get(&statement.id));
        let [mean_ms_before, mean_ms_after] = totals.each_ref().map(|all| {
            all.get(statement.id.as_str())
                .filter(|work| work.calls > 0.0)
                .map_or(0.0, |work| work.ms / work.calls)
        });
        let plans =
            outcomes[0].and_then(|one| one.plan.clone()).zip(outcomes[1].and_then(|one| one.plan.clone()));
        let (before, after) = plans.unwrap_or_default();
        let changed = before.lines != after.lines;
        StatementComparison {
            database: statement.database.clone(),
            role: statement.role.clone(),
            text: pgleap_core::state::audit::shortened(statement.text.clone(), MAX_TEXT_BYTES),
            calls: statement.total.unwrap_or_default().calls,
            mean_ms_before,
            mean_ms_after,
            cost_before: before.cost,
            cost_after: after.cost,
            changed,
            dearer: is_more_expensive(&before, &after) && !after.tables.is_empty(),
            // Equal plans are omitted.
            plan_before: if changed { before.lines } else { Vec::new() },
            plan_after: if changed { after.lines } else { Vec::new() },
            problem: outcomes
                .into_iter()
                .find_map(|one| Some(one?.failure.as_ref()?.message.clone()))
                .unwrap_or_default(),
        }
    };
    let all = &if writer == Side::Old { old } else { new }.statements;
    let unevaluated =
        all.iter().skip(top).filter(|one| !one.is_nested).map(compare).filter(|one| !one.problem.is_empty());
    all.iter().take(top).map(compare).chain(unevaluated.take(MAX_UNEVALUATED)).collect()
}
