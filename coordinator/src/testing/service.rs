//! The two gRPC services of the fake agent. A [`Backend`] supplies what differs between its uses: a script
//! in unit tests, a model of hosts in the simulation, and timed steps in the load test.

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};
use pgleap_common::protocol::{self, Gate, Release};
use pgleap_common::tls::{Peer, Role};
use pgleap_proto::agent::agent_server::{Agent, AgentServer};
use pgleap_proto::agent::{
    AgentIdentity, CompareRequest, DefinitionsReply, DefinitionsRequest, EvidenceReply, EvidenceRequest,
    Finished, ForgetReply, ForgetRequest, HelloReply, HelloRequest, InspectReply, InspectRequest, LagReply,
    LagRequest, LogLine, OfferReply, OfferRequest, PoolerStatsReply, PoolerStatsRequest, Progress, StepEvent,
    StepRequest, WaitingReply, step_event,
};
use pgleap_proto::caller::{Caller, Meant, NOT_MEANT};
use pgleap_proto::step::Rehearse;
use pgleap_proto::traffic::traffic_server::{Traffic, TrafficServer};
use pgleap_proto::traffic::*;
use pgleap_proto::workload::{
    CollectRequest, ReadsReply, ReadsRequest, RunSqlReply, RunSqlRequest, TrialRequest, TrialResult, Workload,
};
use pgleap_proto::{Code, Diagnostic};
use tonic::transport::server::{Router, Server};
use tonic::{Request, Response, Status};
use tower::layer::util::{Identity, Stack};

use super::steps::done;

/// The system identifier of every fake server.
pub const SYSTEM_IDENTIFIER: u64 = 7;

/// The eventual outcome of a step. `None` ends the stream without one.
pub type PendingOutcome = BoxFuture<'static, Option<Finished>>;

type Replies<T> = BoxStream<'static, Result<T, Status>>;

/// The host behind the services.
#[tonic::async_trait]
pub trait Backend: Clone + Send + Sync + 'static {
    /// Whether callers must have a coordinator's certificate and identify their group.
    const AUTHENTICATES: bool = true;

    fn host(&self) -> &str;

    fn identity(&self) -> AgentIdentity;

    /// Handles a handshake, and returns whether `known` is in the journal's history.
    fn handshake(&self, known: Option<AgentIdentity>) -> bool {
        known == Some(self.identity())
    }

    /// Called when a request for another incarnation is rejected.
    fn on_wrong_incarnation(&self) {}

    fn inspect(&self, request: InspectRequest) -> Result<InspectReply, Status>;

    /// Checks the fencing token, and starts or joins the step.
    fn run_step(&self, request: StepRequest) -> Result<PendingOutcome, Status>;

    /// The events that precede the outcome of every step.
    fn step_reports(&self) -> Vec<StepEvent>;

    /// Handles a call of a switchover, and may change its default reply.
    async fn switchover(&self, token: FencingToken, call: &mut SwitchoverCall) -> Result<(), Status>;

    /// Completes `healthy`, the state of a running primary.
    fn observe(
        &self,
        request: Request<ObserveRequest>,
        healthy: ObserveReply,
    ) -> Result<ObserveReply, Status>;

    fn lag(&self) -> Result<LagReply, Status> {
        Err(unsupported("lag"))
    }

    fn offer(&self, _: Request<OfferRequest>) -> Result<(), Status> {
        Ok(())
    }

    fn definitions(&self, _: DefinitionsRequest) -> Result<DefinitionsReply, Status> {
        Err(unsupported("definitions"))
    }

    fn compare(&self, _: CompareRequest) -> Result<Vec<StepEvent>, Status> {
        Err(unsupported("compare"))
    }

    /// Rejects a request that is addressed to another incarnation, as the real agent does.
    fn check_incarnation<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let Caller { group, meant } = Caller::of(request);
        if Self::AUTHENTICATES && (group.is_empty() || meant.is_none()) {
            return Err(incompatible("the request does not identify its coordinator group and this agent"));
        }
        if meant == Some(Meant::from(&self.identity())) {
            return Ok(());
        }
        self.on_wrong_incarnation();
        let message = format!("the agent of host {} was restarted, restored or replaced", self.host());
        Err(Diagnostic::new(Code::AgentRestarted, message).into_status(NOT_MEANT))
    }
}

/// Implements both services on a backend.
pub struct Services<B>(pub B);

/// A server with both services.
pub fn router(backend: impl Backend) -> Router<Stack<Gate, Identity>> {
    router_of(Release::current(), backend)
}

/// As [`router`], for an agent of any release.
pub fn router_of(release: Release, backend: impl Backend) -> Router<Stack<Gate, Identity>> {
    Server::builder()
        .layer(Gate::new(protocol::agent_of(backend.host()), release))
        .add_service(AgentServer::new(Services(backend.clone())))
        .add_service(TrafficServer::new(Services(backend)))
}

pub fn unsupported(method: &str) -> Status {
    Status::unimplemented(format!("this fake agent does not implement \"{method}\""))
}

/// The error for an outdated fencing token.
pub fn stale_token(message: impl Into<String>) -> Status {
    Diagnostic::unspecified(message).into_status(tonic::Code::Aborted)
}

fn incompatible(message: &str) -> Status {
    Diagnostic::new(Code::IncompatibleRequest, message).into_status(tonic::Code::InvalidArgument)
}

pub fn log_event(line: &str, generation: u64) -> StepEvent {
    let line = LogLine { source: "fake".into(), line: line.into() };
    StepEvent { kind: Some(step_event::Kind::Log(line)), generation }
}

pub fn progress_event(done: u64, total: u64, unit: &str, generation: u64) -> StepEvent {
    let progress = Progress { done, total, unit: unit.into(), ..Progress::default() };
    StepEvent { kind: Some(step_event::Kind::Progress(progress)), generation }
}

pub(super) fn finished_event(finished: Finished, generation: u64) -> StepEvent {
    StepEvent { kind: Some(step_event::Kind::Finished(finished)), generation }
}

fn replies<T: Send + 'static>(items: Vec<T>) -> Response<Replies<T>> {
    Response::new(stream::iter(items).map(Ok).boxed())
}

impl<B: Backend> Services<B> {
    fn authenticate<T>(&self, request: &Request<T>, action: &'static str) -> Result<(), Status> {
        if B::AUTHENTICATES {
            Peer::of(request)?.require(&[Role::Coordinator], action)?;
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl<B: Backend> Agent for Services<B> {
    type RunStepStream = Replies<StepEvent>;
    type RehearseStream = Replies<StepEvent>;
    type DefinitionsStream = Replies<DefinitionsReply>;
    type CompareStream = Replies<StepEvent>;
    type CollectStream = Replies<Workload>;

    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        self.authenticate(&request, "perform a handshake")?;
        Ok(Response::new(HelloReply {
            host: self.0.host().to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            remembers: self.0.handshake(request.into_inner().known),
            identity: Some(self.0.identity()),
            operations: Vec::new(),
        }))
    }

    async fn inspect(&self, request: Request<InspectRequest>) -> Result<Response<InspectReply>, Status> {
        self.authenticate(&request, "inspect")?;
        self.0.inspect(request.into_inner()).map(Response::new)
    }

    async fn run_step(&self, request: Request<StepRequest>) -> Result<Response<Replies<StepEvent>>, Status> {
        self.authenticate(&request, "run steps")?;
        self.0.check_incarnation(&request)?;
        if request.get_ref().token.is_none() {
            return Err(incompatible("the request has no fencing token"));
        }
        let outcome = self.0.run_step(request.into_inner())?;
        let backend = self.0.clone();
        let last = stream::once(outcome)
            .flat_map(stream::iter)
            .map(move |finished| finished_event(finished, backend.identity().generation));
        Ok(Response::new(stream::iter(self.0.step_reports()).chain(last).map(Ok).boxed()))
    }

    async fn rehearse(&self, _: Request<Rehearse>) -> Result<Response<Replies<StepEvent>>, Status> {
        Ok(replies(vec![log_event("rehearsing", 0), finished_event(done(None, false), 0)]))
    }

    async fn forget(&self, _: Request<ForgetRequest>) -> Result<Response<ForgetReply>, Status> {
        Ok(Response::new(ForgetReply {}))
    }

    async fn evidence(&self, _: Request<EvidenceRequest>) -> Result<Response<EvidenceReply>, Status> {
        Ok(Response::new(EvidenceReply { lines: vec!["key (5): missing".into()] }))
    }

    async fn offer(&self, request: Request<OfferRequest>) -> Result<Response<OfferReply>, Status> {
        self.0.offer(request).map(|()| Response::new(OfferReply {}))
    }

    async fn collect(&self, _: Request<CollectRequest>) -> Result<Response<Self::CollectStream>, Status> {
        Ok(Response::new(stream::empty().boxed()))
    }

    async fn try_workload(&self, _: Request<TrialRequest>) -> Result<Response<TrialResult>, Status> {
        Ok(Response::new(TrialResult::default()))
    }

    async fn run_sql(&self, _: Request<RunSqlRequest>) -> Result<Response<RunSqlReply>, Status> {
        Err(unsupported("SQL"))
    }

    async fn reads(&self, _: Request<ReadsRequest>) -> Result<Response<ReadsReply>, Status> {
        Err(unsupported("sampled reads"))
    }

    async fn definitions(
        &self,
        request: Request<DefinitionsRequest>,
    ) -> Result<Response<Replies<DefinitionsReply>>, Status> {
        Ok(replies(vec![self.0.definitions(request.into_inner())?]))
    }

    async fn compare(
        &self,
        request: Request<CompareRequest>,
    ) -> Result<Response<Replies<StepEvent>>, Status> {
        self.0.compare(request.into_inner()).map(replies)
    }

    async fn pooler_stats(
        &self,
        _: Request<PoolerStatsRequest>,
    ) -> Result<Response<PoolerStatsReply>, Status> {
        Err(unsupported("pooler_stats"))
    }

    async fn waiting(&self, _: Request<Pooler>) -> Result<Response<WaitingReply>, Status> {
        Err(unsupported("waiting"))
    }

    async fn lag(&self, _: Request<LagRequest>) -> Result<Response<LagReply>, Status> {
        self.0.lag().map(Response::new)
    }
}

/// Defines [`SwitchoverCall`] and the `Traffic` service from the list of calls that carry a fencing token.
macro_rules! switchover_calls {
    ($($method:ident: $variant:ident($request:ty, $reply:ty);)*) => {
        /// A request with its reply.
        #[derive(Debug, Clone)]
        #[allow(clippy::large_enum_variant, reason = "there is one value for each call in progress")]
        pub enum SwitchoverCall {
            $($variant($request, $reply),)*
        }

        impl SwitchoverCall {
            pub fn method(&self) -> &'static str {
                match self {
                    $(SwitchoverCall::$variant(..) => stringify!($method),)*
                }
            }
        }

        #[tonic::async_trait]
        impl<B: Backend> Traffic for Services<B> {
            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$reply>, Status> {
                self.authenticate(&request, stringify!($method))?;
                self.0.check_incarnation(&request)?;
                let request = request.into_inner();
                let token = request.token.clone();
                let token = token.ok_or_else(|| incompatible("the request has no fencing token"))?;
                let mut call = SwitchoverCall::$variant(request, Default::default()).succeeding();
                self.0.switchover(token, &mut call).await?;
                match call {
                    SwitchoverCall::$variant(_, reply) => Ok(Response::new(reply)),
                    other => panic!("the backend replaced the call with {other:?}"),
                }
            })*

            async fn carry(&self, _: Request<CarryRequest>) -> Result<Response<CarryReply>, Status> {
                Err(unsupported("carry"))
            }

            async fn observe(&self, request: Request<ObserveRequest>) -> Result<Response<ObserveReply>, Status> {
                let healthy = ObserveReply {
                    running: true,
                    timeline: 1,
                    system_identifier: SYSTEM_IDENTIFIER,
                    lag_bytes: 10,
                    ..ObserveReply::default()
                };
                self.0.observe(request, healthy).map(Response::new)
            }
        }
    };
}

switchover_calls! {
    arm_pooler: ArmPooler(ArmPoolerRequest, ArmPoolerReply);
    close_idle: CloseIdle(CloseIdleRequest, CloseIdleReply);
    warm_up: WarmUp(WarmUpRequest, WarmUpReply);
    terminate_idle: TerminateIdle(TerminateIdleRequest, TerminateIdleReply);
    in_use: InUse(InUseRequest, InUseReply);
    pause: Pause(PauseRequest, PauseReply);
    resume: Resume(ResumeRequest, ResumeReply);
    arm_source: ArmSource(ArmSourceRequest, ArmSourceReply);
    arm_target: ArmTarget(ArmTargetRequest, ArmTargetReply);
    fence: Fence(FenceRequest, FenceReply);
    settle: Settle(SettleRequest, SettleReply);
    seal: Seal(SealRequest, SealReply);
    probe: Probe(ProbeRequest, ProbeReply);
    lead: Lead(LeadRequest, LeadReply);
    follow: Follow(FollowRequest, FollowReply);
    abort: Abort(AbortRequest, AbortReply);
    blockers: Blockers(BlockersRequest, BlockersReply);
    route_reads: RouteReads(RouteReadsRequest, RouteReadsReply);
}

impl SwitchoverCall {
    /// Fills in the replies whose default value does not mean success.
    fn succeeding(mut self) -> SwitchoverCall {
        match &mut self {
            SwitchoverCall::Pause(_, reply) => reply.paused = true,
            SwitchoverCall::RouteReads(request, reply) => reply.effective_percent = request.percent,
            _ => {}
        }
        self
    }
}
