//! The fleet service. It authorizes and validates requests, proposes commands and streams replies. The modules
//! `check`, `plan` and `state` of `pgleap_core` make the decisions.

mod acceptance;
mod application;
mod audit;
mod blockers;
mod check;
mod client_path;
mod comparisons;
mod configuration;
mod consents;
mod control;
mod costs;
mod databases;
mod ddl;
mod deletions;
mod dependents;
mod diff;
mod error;
mod events;
mod evidence;
mod failover_status;
mod fleet;
mod fleet_status;
mod follower_status;
mod forecast;
mod headline;
mod hold;
mod inspection;
mod lag;
mod members;
mod metrics;
mod next;
mod operation_check;
mod over;
mod poolers;
mod propose;
mod recent;
mod release_status;
mod rollout;
mod routes;
mod start;
mod status;
mod task_status;
mod throughput;
mod traffic;
mod traffic_status;
mod unknown_status;
mod unreplicated;
mod validate;
mod wal_status;

#[cfg(test)]
mod audit_tests;
#[cfg(test)]
pub(crate) mod queue_tests;
#[cfg(test)]
mod release_tests;
#[cfg(test)]
pub(crate) mod tests;
#[cfg(test)]
mod traffic_tests;

pub use costs::acceptable;
pub(crate) use error::find;
pub use forecast::seconds_left;
pub use members::MembersApi;
pub(crate) use status::Extent;

use std::pin::Pin;
use std::sync::Arc;

use futures::Stream;
use pgleap_proto::fleet::fleet_server::Fleet;
use pgleap_proto::fleet::{
    AbandonReply, AbandonRequest, ApplyFleetReply, ApplyFleetRequest, AuditReply, AuditRequest, Blocker,
    CancelReply, CancelRequest, CheckEvent, CheckRequest, CompareStatementsReply, CompareStatementsRequest,
    ConvertReply, ConvertRequest, DdlRequest, DiffReply, DiffRequest, EventsRequest, EvidenceReply,
    EvidenceRequest, FinishReply, FinishRequest, HeldClients, HoldReply, HoldRequest, LagStatus,
    ListDeletionsReply, ListDeletionsRequest, OperationEvent, PlanReply, PlanRequest, ProceedReply,
    ProceedRequest, ResyncRequest, RetryReply, RetryRequest, SetDatabaseReply, SetDatabaseRequest,
    ShowFleetReply, ShowFleetRequest, StartReply, StartRequest, StartRolloutReply, StartRolloutRequest,
    StatusReply, StatusRequest, SwitchReadsReply, SwitchReadsRequest, SwitchoverReply, SwitchoverRequest,
    ThrottleReply, ThrottleRequest, TrySwitchoverReply, TrySwitchoverRequest, ValidateEvent, ValidateRequest,
};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::driver::{Agents, Live};
use crate::raft::Raft;
use crate::raft::audit::{Auditor, CHANGE, READ};
use inspection::Inspections;
use recent::Recent;

/// The fleet service of one coordinator.
#[derive(Debug, Clone)]
pub struct Api {
    raft: Raft,
    audit: Auditor,
    agents: Arc<Agents>,
    live: Arc<Live>,
    lag: Arc<Recent<Vec<LagStatus>>>,
    held: Arc<Recent<Vec<HeldClients>>>,
    inspections: Arc<Inspections>,
    tested: Arc<Recent<acceptance::Tested>>,
    reviews: Arc<application::Reviews>,
    /// The blockers that the latest schema comparison has found.
    schemas: Arc<Recent<Vec<Blocker>>>,
    /// Ends the streams when the coordinator stops.
    stop: CancellationToken,
}

impl Api {
    /// The service over these parts.
    pub fn new(
        raft: Raft,
        audit: Auditor,
        agents: Arc<Agents>,
        live: Arc<Live>,
        stop: CancellationToken,
    ) -> Api {
        let lag = Arc::new(Recent::new(lag::CACHE_TTL));
        let inspections = Arc::default();
        let held = Arc::new(Recent::new(poolers::CACHE_TTL));
        let schemas = Arc::new(Recent::new(comparisons::SCHEMA_TTL));
        let tested = Arc::new(Recent::new(acceptance::CACHE_TTL));
        Api {
            raft,
            audit,
            agents,
            live,
            lag,
            held,
            inspections,
            tested,
            reviews: Arc::default(),
            schemas,
            stop,
        }
    }
}

type Events<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl Fleet for Api {
    type CheckStream = Events<CheckEvent>;
    type EventsStream = Events<OperationEvent>;
    type ValidateStream = Events<ValidateEvent>;
    type ResyncStream = Events<ValidateEvent>;

    async fn apply_fleet(
        &self,
        request: Request<ApplyFleetRequest>,
    ) -> Result<Response<ApplyFleetReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "apply a fleet file").await?;
        let result = self.apply(&caller.peer, request).await;
        caller.answer(result).await
    }

    async fn show_fleet(
        &self,
        request: Request<ShowFleetRequest>,
    ) -> Result<Response<ShowFleetReply>, Status> {
        self.audit.admit(request, READ, "show the fleet file").await?;
        self.show().await.map(Response::new)
    }

    async fn check(&self, request: Request<CheckRequest>) -> Result<Response<Self::CheckStream>, Status> {
        // The rehearsal keeps a host busy for minutes, so a viewer may not start it.
        let roles = if request.get_ref().quick { READ } else { CHANGE };
        let (caller, request) =
            self.audit.admit(request, roles, "run the full check (a viewer can use --quick)").await?;
        if request.quick {
            return self.run_check(request).await.map(Response::new);
        }
        let result = self.run_check(request).await;
        caller.answer(result).await
    }

    async fn plan(&self, request: Request<PlanRequest>) -> Result<Response<PlanReply>, Status> {
        let (_, request) = self.audit.admit(request, READ, "show a plan").await?;
        self.show_plan(request).await.map(Response::new)
    }

    async fn start(&self, request: Request<StartRequest>) -> Result<Response<StartReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "start an operation").await?;
        let result = self.start_operation(&caller.peer, request).await;
        caller.answer(result).await
    }

    async fn start_rollout(
        &self,
        request: Request<StartRolloutRequest>,
    ) -> Result<Response<StartRolloutReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "start operations").await?;
        let result = self.start_many(&caller.peer, request).await;
        caller.answer(result).await
    }

    async fn hold(&self, request: Request<HoldRequest>) -> Result<Response<HoldReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "hold an operation").await?;
        let result = self.hold_operation(&caller.peer, request).await;
        caller.answer(result).await
    }

    async fn proceed(&self, request: Request<ProceedRequest>) -> Result<Response<ProceedReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "resume an operation").await?;
        let result = self.let_proceed(&caller.peer, request).await;
        caller.answer(result).await
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        let (_, request) = self.audit.admit(request, READ, "show the status").await?;
        self.show_status(request).await.map(Response::new)
    }

    async fn events(&self, request: Request<EventsRequest>) -> Result<Response<Self::EventsStream>, Status> {
        let (_, request) = self.audit.admit(request, READ, "show events").await?;
        self.stream_events(request).await.map(Response::new)
    }

    async fn cancel(&self, request: Request<CancelRequest>) -> Result<Response<CancelReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "cancel an operation").await?;
        let result = self.cancel_operation(&caller.peer, request).await;
        caller.answer(result).await
    }

    async fn retry(&self, request: Request<RetryRequest>) -> Result<Response<RetryReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "retry an operation").await?;
        let result = self.retry_operation(&caller.peer, request).await;
        caller.answer(result).await
    }

    async fn ddl(
        &self,
        request: Request<DdlRequest>,
    ) -> Result<Response<pgleap_proto::agent::DdlReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "show or resolve DDL").await?;
        let result = self.resolve_ddl(&caller, request).await;
        caller.answer(result).await
    }

    async fn throttle(&self, request: Request<ThrottleRequest>) -> Result<Response<ThrottleReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "limit a copy").await?;
        let result = self.limit_copy(&caller, request).await;
        caller.answer(result).await
    }

    async fn evidence(&self, request: Request<EvidenceRequest>) -> Result<Response<EvidenceReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "show row data").await?;
        let result = self.show_evidence(&caller, request).await;
        caller.answer(result).await
    }

    async fn diff(&self, request: Request<DiffRequest>) -> Result<Response<DiffReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "compare schemas").await?;
        let result = self.show_diff(&caller, request).await;
        caller.answer(result).await
    }

    async fn compare_statements(
        &self,
        request: Request<CompareStatementsRequest>,
    ) -> Result<Response<CompareStatementsReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "compare statements").await?;
        let result = self.show_statements(&caller, request).await;
        caller.answer(result).await
    }

    async fn validate(
        &self,
        request: Request<ValidateRequest>,
    ) -> Result<Response<Self::ValidateStream>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "compare rows").await?;
        let result = self.run_validate(&caller, request).await;
        caller.answer(result).await
    }

    async fn resync(&self, request: Request<ResyncRequest>) -> Result<Response<Self::ResyncStream>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "resynchronize tables").await?;
        let result = self.run_resync(&caller, request).await;
        caller.answer(result).await
    }

    async fn set_database(
        &self,
        request: Request<SetDatabaseRequest>,
    ) -> Result<Response<SetDatabaseReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "change the replicated databases").await?;
        let result = self.change_database(&caller, request).await;
        caller.answer(result).await
    }

    async fn convert(&self, request: Request<ConvertRequest>) -> Result<Response<ConvertReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "convert a member").await?;
        let result = self.convert_member(&caller.peer, request).await;
        caller.answer(result).await
    }

    async fn abandon(&self, request: Request<AbandonRequest>) -> Result<Response<AbandonReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "abandon a host").await?;
        let result = self.abandon_host(&caller.peer, request).await;
        caller.answer(result).await
    }

    async fn switch_reads(
        &self,
        request: Request<SwitchReadsRequest>,
    ) -> Result<Response<SwitchReadsReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "switch reads").await?;
        let result = self.move_reads(&caller.peer, request).await;
        caller.answer(result).await
    }

    async fn try_switchover(
        &self,
        request: Request<TrySwitchoverRequest>,
    ) -> Result<Response<TrySwitchoverReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "run a dry run").await?;
        let result = self.try_switch_writes(&caller.peer, request).await;
        caller.answer(result).await
    }

    async fn switchover(
        &self,
        request: Request<SwitchoverRequest>,
    ) -> Result<Response<SwitchoverReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "switch writes").await?;
        let result = self.switch_writes(&caller.peer, request).await;
        caller.answer(result).await
    }

    async fn finish(&self, request: Request<FinishRequest>) -> Result<Response<FinishReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "finish an operation").await?;
        let result = self.finish_operation(&caller.peer, request).await;
        caller.answer(result).await
    }

    async fn list_deletions(
        &self,
        request: Request<ListDeletionsRequest>,
    ) -> Result<Response<ListDeletionsReply>, Status> {
        let (caller, request) = self.audit.admit(request, CHANGE, "run a dry run").await?;
        let result = self.show_deletions(request).await;
        caller.answer(result).await
    }

    async fn audit(&self, request: Request<AuditRequest>) -> Result<Response<AuditReply>, Status> {
        let (_, request) = self.audit.admit(request, READ, "show the audit log").await?;
        self.show_audit(request).await.map(Response::new)
    }
}
