//! The model as the backend of the fake agent.

use pgleap_common::statements::ddl::GAP;
use pgleap_proto::Diagnostic;
use pgleap_proto::agent::{AgentIdentity, InspectReply, InspectRequest, StepEvent, StepRequest};
use pgleap_proto::traffic::{Condition, FencingToken, Fork, ObserveReply, ObserveRequest, SlotAt};
use tonic::{Request, Status};

use super::AgentModel;
use super::primaries::Call;
use crate::simulation::failovers;
use crate::simulation::invariants::tokens_from_log;
use crate::simulation::world::cluster_of;
use crate::testing::service::{Backend, PendingOutcome, SwitchoverCall, log_event, stale_token};

#[tonic::async_trait]
impl Backend for AgentModel {
    const AUTHENTICATES: bool = false;

    fn host(&self) -> &str {
        &self.host
    }

    fn identity(&self) -> AgentIdentity {
        self.journal(|journal| journal.identity())
    }

    fn handshake(&self, known: Option<AgentIdentity>) -> bool {
        known.is_some_and(|known| self.journal(|journal| journal.remembers(&known)))
    }

    fn on_wrong_incarnation(&self) {
        self.sim().count("calls for another incarnation", format_args!("{}: wrong incarnation", self.host));
    }

    fn inspect(&self, _: InspectRequest) -> Result<InspectReply, Status> {
        let sim = self.sim();
        let world = sim.world.lock().unwrap();
        let facts = world.clusters.values().find_map(|cluster| cluster.facts(&self.host));
        facts.ok_or_else(|| Diagnostic::unspecified("unknown host").into_status(tonic::Code::NotFound))
    }

    fn run_step(&self, request: StepRequest) -> Result<PendingOutcome, Status> {
        Ok(Box::pin(self.run(request)?.wait()))
    }

    fn step_reports(&self) -> Vec<StepEvent> {
        vec![log_event("running", self.identity().generation)]
    }

    /// The call runs to completion even if the caller disconnects.
    async fn switchover(&self, token: FencingToken, call: &mut SwitchoverCall) -> Result<(), Status> {
        let result = self.spawn(self.accept(token)?.dispatch(call.clone())).await;
        let stopping =
            || Diagnostic::unspecified("the agent is stopping").into_status(tonic::Code::Unavailable);
        *call = result
            .ok_or_else(stopping)?
            .map_err(|error| error.into_status(tonic::Code::FailedPrecondition))?;
        Ok(())
    }

    fn observe(
        &self,
        request: Request<ObserveRequest>,
        healthy: ObserveReply,
    ) -> Result<ObserveReply, Status> {
        let ObserveRequest { operation, node, .. } = request.into_inner();
        let node = node.map(|node| node.name).unwrap_or_default();
        let sim = self.sim();
        let world = sim.world.lock().unwrap();
        let cluster = &world.clusters[cluster_of(&operation)];
        let state = if node.contains("-new-") { &cluster.new } else { &cluster.old };
        let has_gap = state.is_primary(&node) && state.applying && cluster.replication.has_recorded_gap();
        Ok(ObserveReply {
            in_recovery: !state.is_primary(&node),
            timeline: state.timeline(),
            forks: state.forks.iter().zip(1..).map(|(&lsn, parent)| Fork { parent, lsn }).collect(),
            conditions: Vec::from_iter(
                has_gap.then(|| Condition::of_command("", GAP, String::new(), String::new(), true)),
            ),
            fenced: !state.open,
            open: state.is_half_open,
            origins: vec![SlotAt {
                database: "app".into(),
                lsn: cluster.replication.marker,
                ..SlotAt::default()
            }],
            lag_bytes: (cluster.rows - state.row_count) as i64,
            ..healthy
        })
    }
}

impl AgentModel {
    /// Rejects a stale token, and makes any other durable.
    fn accept(&self, token: FencingToken) -> Result<Call, Status> {
        let FencingToken { operation, term, attempt } = token;
        let sim = self.sim();
        let accepted = self.journal(|journal| journal.accept(&operation, "traffic", (term, attempt), false));
        if let Err(reason) = accepted {
            sim.count("stale switchover tokens rejected", format_args!("{}: rejected: {reason}", self.host));
            return Err(stale_token(reason));
        }
        let issued = tokens_from_log::token(&sim.ledger.lock().unwrap(), &operation, (term, attempt));
        sim.check("tokens come from the log", issued);
        Ok(Call { agent: self.clone(), operation, token: (term, attempt) })
    }
}

impl Call {
    async fn dispatch(self, mut call: SwitchoverCall) -> Result<SwitchoverCall, Diagnostic> {
        use SwitchoverCall::{Follow, Lead, Seal, Settle};
        if matches!(call, Settle(..) | Seal(..) | Lead(..) | Follow(..)) {
            failovers::inject_during_attempt(&self.agent.sim());
        }
        match &mut call {
            SwitchoverCall::ArmPooler(request, _) => self.arm_pooler(request.clone()).await?,
            SwitchoverCall::Pause(request, reply) => *reply = self.pause(request).await?,
            SwitchoverCall::Resume(request, _) => self.resume(request).await?,
            SwitchoverCall::ArmSource(request, _) => self.arm_source(request).await?,
            SwitchoverCall::ArmTarget(request, _) => self.arm_target(request).await?,
            SwitchoverCall::Fence(request, reply) => *reply = self.fence(request).await?,
            SwitchoverCall::Settle(request, reply) => *reply = self.settle(request).await?,
            SwitchoverCall::Seal(request, _) => self.seal(request).await?,
            SwitchoverCall::Probe(..) => self.probe().await?,
            SwitchoverCall::Lead(request, _) => self.lead(request).await?,
            SwitchoverCall::Follow(request, _) => self.follow(request).await?,
            SwitchoverCall::Abort(request, _) => self.abort(request).await?,
            _ => {}
        }
        Ok(call)
    }
}
