//! The service by which coordinators move traffic. It checks the fencing token and passes each call on to
//! another module.

use std::sync::Arc;

use pgleap_host::pooler::Poolers;
use pgleap_host::state::fencing_tokens::{FencingTokens, TokenError};
use pgleap_host::state::journal::JournalError;
use pgleap_proto::traffic::traffic_server::Traffic;
use pgleap_proto::traffic::{
    AbortReply, AbortRequest, ArmPoolerReply, ArmPoolerRequest, ArmSourceReply, ArmSourceRequest,
    ArmTargetReply, ArmTargetRequest, BlockersReply, BlockersRequest, CarryReply, CarryRequest,
    CloseIdleReply, CloseIdleRequest, FenceReply, FenceRequest, FencingToken, FollowReply, FollowRequest,
    InUseReply, InUseRequest, LeadReply, LeadRequest, ObserveReply, ObserveRequest, PauseReply, PauseRequest,
    ProbeReply, ProbeRequest, ResumeReply, ResumeRequest, RouteReadsReply, RouteReadsRequest, SealReply,
    SealRequest, SettleReply, SettleRequest, TerminateIdleReply, TerminateIdleRequest, WarmUpReply,
    WarmUpRequest,
};
use pgleap_system::error::StepError;
use tonic::{Code, Request, Response, Status};

use super::callers::Callers;
use crate::monitor::Monitor;
use crate::switchover::SwitchoverService;

pub(super) struct TrafficService {
    pub(super) callers: Callers,
    pub(super) tokens: Arc<FencingTokens>,
    pub(super) poolers: Arc<Poolers>,
    pub(super) sides: Arc<SwitchoverService>,
    pub(super) reads: Arc<Monitor>,
}

impl TrafficService {
    /// Accepts only coordinators that name this agent, and only fencing tokens that are not older than the
    /// newest one seen.
    async fn admit<T>(
        &self,
        request: Request<T>,
        what: &str,
        token: impl Fn(&T) -> Option<&FencingToken>,
    ) -> Result<(FencingToken, T), Status> {
        self.callers.acts(&request, what).await?;
        let request = request.into_inner();
        let admitted = self.tokens.admit(token(&request)).await.map_err(refused)?;
        Ok((admitted, request))
    }
}

/// The codes are the same as for steps. `aborted`: the caller is out of date. `internal`: the journal cannot
/// be used.
pub(super) fn refused(error: TokenError) -> Status {
    let code = match error {
        TokenError::Missing => Code::InvalidArgument,
        TokenError::Journal(JournalError::Refused(_)) => Code::Aborted,
        TokenError::Journal(_) => Code::Internal,
    };
    error.diagnostic().into_status(code)
}

/// Converts a failure: `deadline_exceeded` if another attempt may succeed, otherwise `failed_precondition`. The
/// evidence follows below the message.
fn failed(error: StepError) -> Status {
    let code = if error.timed_out || error.is_concurrent_ddl() {
        Code::DeadlineExceeded
    } else {
        Code::FailedPrecondition
    };
    error.into_status(code)
}

/// Defines the whole trait: each method checks the caller, forwards the call and replies. The macro
/// surrounds the impl, because `async_trait` has to see the finished methods.
macro_rules! service {
    ($($name:ident($request:ty) -> $reply:ty: $part:ident.$call:ident, $what:literal;)*) => {
        #[tonic::async_trait]
        impl Traffic for TrafficService {
            $(async fn $name(&self, request: Request<$request>) -> Result<Response<$reply>, Status> {
                let (token, request) = self.admit(request, $what, |r| r.token.as_ref()).await?;
                self.$part.$call(token, request).await.map(Response::new).map_err(failed)
            })*

            async fn observe(
                &self,
                request: Request<ObserveRequest>,
            ) -> Result<Response<ObserveReply>, Status> {
                // Needs the same check as a change: the agent then keeps measuring the node's lag, and a
                // coordinator that waits for the switchover learns that the agent has changed.
                self.callers.acts(&request, "observe a node").await?;
                self.reads.observe(request.into_inner()).await.map(Response::new).map_err(failed)
            }

            async fn carry(&self, request: Request<CarryRequest>) -> Result<Response<CarryReply>, Status> {
                self.callers.acts(&request, "copy local writes").await?;
                self.sides.carry(request.into_inner()).await.map(Response::new).map_err(failed)
            }
        }
    };
}

service! {
    arm_pooler(ArmPoolerRequest) -> ArmPoolerReply: poolers.arm, "prepare a pooler";
    close_idle(CloseIdleRequest) -> CloseIdleReply: poolers.close_idle, "close idle server connections";
    in_use(InUseRequest) -> InUseReply: poolers.in_use, "list connections in use";
    pause(PauseRequest) -> PauseReply: poolers.pause, "pause a pooler";
    resume(ResumeRequest) -> ResumeReply: poolers.resume, "resume a pooler";
    arm_source(ArmSourceRequest) -> ArmSourceReply: sides.arm_source, "prepare a primary";
    arm_target(ArmTargetRequest) -> ArmTargetReply: sides.arm_target, "prepare a primary";
    warm_up(WarmUpRequest) -> WarmUpReply: sides.warm_up, "warm up a primary";
    terminate_idle(TerminateIdleRequest) -> TerminateIdleReply: sides.terminate_idle, "terminate idle sessions";
    fence(FenceRequest) -> FenceReply: sides.fence, "fence a primary";
    settle(SettleRequest) -> SettleReply: sides.settle, "wait for a subscriber to catch up";
    seal(SealRequest) -> SealReply: sides.seal, "confirm a fence";
    probe(ProbeRequest) -> ProbeReply: sides.probe, "probe a primary";
    lead(LeadRequest) -> LeadReply: sides.lead, "open a primary to clients";
    follow(FollowRequest) -> FollowReply: sides.follow, "reverse replication";
    abort(AbortRequest) -> AbortReply: sides.abort, "abort a switchover attempt";
    blockers(BlockersRequest) -> BlockersReply: sides.blockers, "list sessions that block a pause";
    route_reads(RouteReadsRequest) -> RouteReadsReply: reads.route, "route reads";
}
