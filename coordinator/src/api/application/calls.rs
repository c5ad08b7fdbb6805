//! The calls to agents.

use std::time::Duration;

use futures::TryStreamExt;
use pgleap_core::plan::OnHost;
use pgleap_proto::Diagnostic;
use pgleap_proto::caller::Meant;
use pgleap_proto::node::Node;
use pgleap_proto::workload::{CollectRequest, Trial, TrialRequest, TrialResult, Workload};
use pgleap_workload::statement::in_parts;
use tonic::Status;

use crate::api::Api;
use crate::driver::{AgentCalls, status_diagnostic};
use crate::explain::no_response;

const COLLECT_TIMEOUT: Duration = Duration::from_secs(20);
const TRIAL_TIMEOUT: Duration = Duration::from_secs(300);
/// The statements in one call.
const PART_BYTES: usize = 4 << 20;

impl Api {
    pub(super) async fn call_node<T, F: Future<Output = Result<T, Status>>>(
        &self,
        at: &OnHost<Node>,
        limit: Duration,
        call: impl FnOnce(AgentCalls) -> F,
    ) -> Result<T, Diagnostic> {
        // A call that changes something has to name the agent that the log knows.
        let meant = self.raft.latest().state.agents.get(&at.host).map(Meant::from);
        let client = async {
            match &meant {
                Some(meant) => self.agents.client_meaning(&at.host, &at.agent, meant).await,
                None => self.agents.client(&at.host, &at.agent).await,
            }
        };
        let called = async {
            let client = client.await.map_err(|error| error.diagnostic())?;
            call(client).await.map_err(|status| status_diagnostic(&status))
        };
        let result = tokio::time::timeout(limit, called).await;
        let result = result.unwrap_or_else(|_| Err(Diagnostic::unspecified(no_response(limit))));
        result.map_err(|error| error.context(format!("node {} on host {}", at.what.name, at.host)))
    }

    pub(super) async fn collect(
        &self,
        at: &OnHost<Node>,
        request: CollectRequest,
    ) -> Result<Workload, Diagnostic> {
        let request = CollectRequest { node: Some(at.what.clone()), ..request };
        let collect = |mut client: AgentCalls| async move {
            let mut parts = client.collect(request).await?.into_inner();
            let mut whole = parts.try_next().await?.unwrap_or_default();
            while let Some(part) = parts.try_next().await? {
                whole.statements.extend(part.statements);
            }
            Ok(whole)
        };
        Box::pin(self.call_node(at, COLLECT_TIMEOUT, collect)).await
    }

    /// Makes no call for a trial that asks nothing.
    pub(super) async fn try_on(
        &self,
        at: &OnHost<Node>,
        mut trial: Trial,
    ) -> Result<TrialResult, Diagnostic> {
        let size =
            |one: &pgleap_proto::workload::Attempt| one.statement.as_ref().map_or(0, |one| one.text.len());
        let mut parts = in_parts(std::mem::take(&mut trial.statements), size, PART_BYTES).into_iter();
        trial.statements = parts.next().unwrap_or_default();
        let mut whole: Option<TrialResult> = None;
        let more = parts.map(|statements| Trial { statements, ..Trial::default() });
        for trial in std::iter::once(trial).chain(more).filter(|trial| *trial != Trial::default()) {
            let request = TrialRequest { node: Some(at.what.clone()), trial: Some(trial) };
            let call = |mut client: AgentCalls| async move { client.try_workload(request).await };
            let part = Box::pin(self.call_node(at, TRIAL_TIMEOUT, call)).await?.into_inner();
            match &mut whole {
                Some(whole) => whole.statements.extend(part.statements),
                None => whole = Some(part),
            }
        }
        Ok(whole.unwrap_or_default())
    }
}
