//! The service for coordinators.

use std::sync::Arc;

use pgleap_common::tls::TlsIdentity;
use pgleap_host::pooler::Ends;
use pgleap_host::state::evidence;
use pgleap_host::state::journal::JournalError;
use pgleap_host::state::readers;
use pgleap_proto::agent::agent_server::Agent;
use pgleap_proto::agent::compare_request::What;
use pgleap_proto::agent::{
    CompareRequest, DefinitionsReply, DefinitionsRequest, EvidenceReply, EvidenceRequest, ForgetReply,
    ForgetRequest, HelloReply, HelloRequest, InspectReply, InspectRequest, LagReply, LagRequest, OfferReply,
    OfferRequest, PoolerStatsReply, PoolerStatsRequest, StepEvent, StepRequest, WaitingReply,
};
use pgleap_proto::step::Rehearse;
use pgleap_proto::traffic::Pooler;
use pgleap_proto::workload::{
    CollectRequest, ReadsReply, ReadsRequest, RunSqlReply, RunSqlRequest, TrialRequest, TrialResult, Workload,
};
use pgleap_system::error::required;
use pgleap_system::jobs;
use tonic::{Request, Response, Status};

use super::callers::Callers;
use super::{Host, ReplyStream, comparison, events, facts, journal_failure, task_failure, workload};
use crate::replication::definitions;
use crate::replication::validate;
use crate::run::{RunError, Runner};
use crate::step::convert::halt_standby;
use crate::workload::collect::{Collected, Collector};
use crate::workload::samples::Sampled;
use crate::workload::{run_sql, trial};

pub(super) struct AgentService {
    pub(super) host: Arc<Host>,
    pub(super) runner: Arc<Runner>,
    pub(super) callers: Callers,
    pub(super) definitions: Arc<definitions::Recent>,
    pub(super) collector: Collector,
    pub(super) tls: TlsIdentity,
    pub(super) tasks: pgleap_host::task::Scope,
}

#[tonic::async_trait]
impl Agent for AgentService {
    type RunStepStream = ReplyStream<StepEvent>;
    type RehearseStream = ReplyStream<StepEvent>;
    type DefinitionsStream = ReplyStream<DefinitionsReply>;
    type CompareStream = ReplyStream<StepEvent>;
    type CollectStream = ReplyStream<Workload>;

    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        self.callers.reads(&request, "connect to an agent")?;
        let journal = &self.host.journal;
        let known = request.into_inner().known;
        let identity = journal.identity();
        let remembers = known.is_some_and(|known| journal.remembers(&known));
        let operations = journal.operations().map_err(journal_failure)?;
        Ok(Response::new(HelloReply {
            host: self.host.config.host.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            identity: Some(identity),
            remembers,
            operations,
        }))
    }

    async fn inspect(&self, request: Request<InspectRequest>) -> Result<Response<InspectReply>, Status> {
        self.callers.reads(&request, "inspect a host")?;
        facts::inspect(&self.host, request.into_inner()).await.map(Response::new)
    }

    async fn run_step(&self, request: Request<StepRequest>) -> Result<Response<Self::RunStepStream>, Status> {
        let who = self.callers.acts(&request, "run a step").await?;
        let request = request.into_inner();
        let (operation, step, token) = (&request.operation, &request.step, request.token);
        tracing::info!(%who, operation, step, verb = request.verb, ?token, "step requested");
        let watch = self.runner.run(request).await.map_err(status)?;
        Ok(Response::new(events::stream(watch, Some(self.host.journal.clone()))))
    }

    async fn rehearse(&self, request: Request<Rehearse>) -> Result<Response<Self::RehearseStream>, Status> {
        let who = self.callers.reads(&request, "rehearse an upgrade")?;
        tracing::info!(%who, "rehearsal requested");
        let watch = self.runner.rehearse(request.into_inner()).await.map_err(status)?;
        Ok(Response::new(events::stream(watch, None)))
    }

    async fn lag(&self, request: Request<LagRequest>) -> Result<Response<LagReply>, Status> {
        self.callers.reads(&request, "read replication lag")?;
        facts::lag(request.into_inner()).await.map(Response::new)
    }

    async fn pooler_stats(
        &self,
        request: Request<PoolerStatsRequest>,
    ) -> Result<Response<PoolerStatsReply>, Status> {
        self.callers.reads(&request, "read the statistics of a pooler")?;
        let request = request.into_inner();
        let stats = async {
            let pooler = required(&request.pooler, "pooler")?;
            let (old, new) = (
                required(&request.old_primary, "old_primary")?,
                required(&request.new_primary, "new_primary")?,
            );
            let (operation, ends) =
                (&request.checked_operation, Ends::toward(request.subscriber(), pooler, old, new));
            let mut driver = pgleap_host::pooler::of(&self.host.config, operation, pooler)?;
            if operation.is_empty() {
                return driver.stats(&ends).await;
            }
            driver.check_client_path(&ends).await?;
            pgleap_host::pooler::member::check(&self.tasks, operation, pooler)
                .map(|()| PoolerStatsReply::default())
        };
        stats.await.map(Response::new).map_err(|error| error.into_status(tonic::Code::FailedPrecondition))
    }

    async fn waiting(&self, request: Request<Pooler>) -> Result<Response<WaitingReply>, Status> {
        self.callers.reads(&request, "count waiting clients")?;
        let counted =
            async { pgleap_host::pooler::of(&self.host.config, "", request.get_ref())?.waiting().await };
        let clients = counted.await.map_err(|error| error.into_status(tonic::Code::FailedPrecondition))?;
        Ok(Response::new(WaitingReply { clients }))
    }

    async fn forget(&self, request: Request<ForgetRequest>) -> Result<Response<ForgetReply>, Status> {
        self.callers.acts(&request, "remove the records of operations").await?;
        let host = self.host.clone();
        let forgotten = tokio::task::spawn_blocking(move || {
            let forgotten = host.journal.forget(&request.get_ref().operations)?;
            for operation in &forgotten {
                let state_dir = &host.config.state_dir;
                jobs::forget(state_dir, operation);
                let removals = [
                    readers::forget(state_dir, operation),
                    pgleap_host::state::records::forget::<crate::step::replicate::analyze::Analysis>(
                        state_dir, operation,
                    ),
                    pgleap_host::state::records::forget::<crate::replication::copy::meter::MaxRate>(
                        state_dir, operation,
                    ),
                    pgleap_host::state::records::forget::<pgleap_proto::agent::AgentEvent>(
                        state_dir, operation,
                    ),
                    pgleap_host::state::records::forget::<crate::step::upgrade::refresh_collations::Record>(
                        state_dir, operation,
                    ),
                    pgleap_host::state::records::forget::<Collected>(state_dir, operation),
                    pgleap_host::state::records::forget::<Sampled>(state_dir, operation),
                    crate::replication::globals::forget(state_dir, operation),
                    crate::switchover::forget(state_dir, operation),
                    crate::certificates::forget(state_dir, operation),
                    evidence::forget(state_dir, operation),
                    halt_standby::forget(state_dir, operation),
                    definitions::forget(state_dir, operation),
                    validate::record::forget(state_dir, operation),
                ];
                for removal in removals {
                    if let Err(error) = removal {
                        tracing::warn!(operation, %error, "could not remove the records of an operation");
                    }
                }
            }
            Ok::<_, JournalError>(forgotten)
        });
        let forgotten = forgotten.await.map_err(task_failure)?.map_err(journal_failure)?;
        if !forgotten.is_empty() {
            tracing::info!(?forgotten, "removed the records of finished operations");
        }
        Ok(Response::new(ForgetReply {}))
    }

    async fn evidence(&self, request: Request<EvidenceRequest>) -> Result<Response<EvidenceReply>, Status> {
        let who = self.callers.reads(&request, "read evidence")?;
        tracing::info!(%who, operation = request.get_ref().operation, "evidence requested by an operator");
        let shown = evidence::read(&self.host.config.state_dir, request.get_ref());
        shown.map(Response::new).map_err(|error| error.into_status(tonic::Code::Internal))
    }

    async fn collect(
        &self,
        request: Request<CollectRequest>,
    ) -> Result<Response<Self::CollectStream>, Status> {
        self.callers.reads(&request, "collect statements")?;
        let parts = Box::pin(self.collector.collect(&self.host.config, request.into_inner())).await;
        let parts = parts.map_err(|error| error.into_status(tonic::Code::FailedPrecondition))?;
        Ok(Response::new(Box::pin(tokio_stream::iter(parts.into_iter().map(Ok)))))
    }

    async fn try_workload(&self, request: Request<TrialRequest>) -> Result<Response<TrialResult>, Status> {
        self.callers.reads(&request, "try statements")?;
        let TrialRequest { node, trial } = request.get_ref();
        let result = async { Box::pin(trial::run(required(node, "node")?, required(trial, "trial")?)).await };
        result.await.map(Response::new).map_err(|error| error.into_status(tonic::Code::FailedPrecondition))
    }

    async fn run_sql(&self, request: Request<RunSqlRequest>) -> Result<Response<RunSqlReply>, Status> {
        let who = self.callers.reads(&request, "run SQL")?;
        tracing::info!(%who, "SQL of an operator requested");
        let reply = run_sql::run(request.get_ref()).await.map(|seconds| RunSqlReply { seconds });
        reply.map(Response::new).map_err(|error| error.into_status(tonic::Code::FailedPrecondition))
    }

    async fn reads(&self, request: Request<ReadsRequest>) -> Result<Response<ReadsReply>, Status> {
        self.callers.acts(&request, "compare reads").await?;
        let reply = Box::pin(workload::reads(&self.host, &self.tls, request.into_inner())).await;
        reply.map(Response::new).map_err(|error| error.into_status(tonic::Code::FailedPrecondition))
    }

    async fn definitions(
        &self,
        request: Request<DefinitionsRequest>,
    ) -> Result<Response<Self::DefinitionsStream>, Status> {
        self.callers.reads(&request, "read the schema")?;
        let replies =
            definitions::answer(&self.host.config.state_dir, &self.definitions, request.into_inner()).await;
        let replies = replies.map_err(|error| error.into_status(tonic::Code::FailedPrecondition))?;
        Ok(Response::new(Box::pin(tokio_stream::iter(replies.into_iter().map(Ok)))))
    }

    async fn compare(
        &self,
        request: Request<CompareRequest>,
    ) -> Result<Response<Self::CompareStream>, Status> {
        let who = match request.get_ref().what {
            Some(What::Resync(_)) => self.callers.acts(&request, "resynchronize tables").await?,
            _ => self.callers.reads(&request, "compare rows")?,
        };
        let request = request.into_inner();
        tracing::info!(%who, operation = request.operation, "comparison requested");
        let watch = comparison::run(&self.host, &self.tls, request);
        Ok(Response::new(events::stream(watch, None)))
    }

    async fn offer(&self, request: Request<OfferRequest>) -> Result<Response<OfferReply>, Status> {
        self.callers.acts(&request, "offer nodes to other agents").await?;
        let OfferRequest { operation, offers } = request.into_inner();
        let offered = readers::offer(&self.host.config.state_dir, &operation, &offers);
        offered.map_err(|error| error.into_status(tonic::Code::InvalidArgument))?;
        Ok(Response::new(OfferReply {}))
    }
}

/// Converts the reason why a step was not started to a gRPC code. `aborted`: the coordinator is out of date.
/// `failed_precondition`: it has to wait. `unavailable`: it may retry. `invalid_argument` and `internal`: a retry
/// does not help.
fn status(error: RunError) -> Status {
    tracing::warn!(%error, "step refused");
    let code = match error {
        RunError::Invalid(_) => tonic::Code::InvalidArgument,
        RunError::Busy(_) => tonic::Code::FailedPrecondition,
        RunError::Journal(JournalError::Refused(_)) => tonic::Code::Aborted,
        RunError::Journal(_) => tonic::Code::Internal,
        RunError::ShuttingDown | RunError::Failpoint(_) => tonic::Code::Unavailable,
    };
    error.diagnostic().into_status(code)
}
