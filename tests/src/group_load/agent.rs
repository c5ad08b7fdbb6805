//! The load test's backend of the fake agent. A step only sleeps, and is recorded as done.
//!
//! Stale fencing tokens are rejected by the rules of the real journal. A new attempt at a completed step
//! reports that it was already done, as the probe of a real step does.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pgleap_coordinator::testing::service::{
    Backend, PendingOutcome, SwitchoverCall, log_event, progress_event, stale_token, unsupported,
};
use pgleap_coordinator::testing::steps::{StepJournal, done, token_of};
use pgleap_proto::agent::{AgentIdentity, InspectReply, InspectRequest, LagReply, StepEvent, StepRequest};
use pgleap_proto::traffic::{FencingToken, ObserveReply, ObserveRequest};
use rand::RngExt;
use tonic::{Request, Status};

use super::facts;
use super::layout::SwarmCluster;
use super::recorder::Recorder;

/// The generation of every journal. It is constant, because the benchmark does not measure journals.
const GENERATION: u64 = 1;

/// The agent of one host.
#[derive(Debug, Clone)]
pub(super) struct SwarmAgent {
    host: Arc<str>,
    cluster: Arc<SwarmCluster>,
    recorder: Arc<Recorder>,
    /// Mean duration of a step. Each step takes between half and one and a half times as long.
    work: Duration,
    journal: Arc<Mutex<Journal>>,
}

#[derive(Debug, Default)]
struct Journal {
    /// The newest term, by operation.
    terms: HashMap<String, u64>,
    steps: StepJournal,
}

impl SwarmAgent {
    pub(super) fn new(
        host: &str,
        cluster: Arc<SwarmCluster>,
        recorder: Arc<Recorder>,
        work: Duration,
    ) -> Self {
        SwarmAgent { host: host.into(), cluster, recorder, work, journal: Arc::default() }
    }

    fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[tonic::async_trait]
impl Backend for SwarmAgent {
    fn host(&self) -> &str {
        &self.host
    }

    fn identity(&self) -> AgentIdentity {
        let journal = format!("journal of {}", self.host);
        AgentIdentity { journal, incarnation: "1".into(), generation: GENERATION }
    }

    fn inspect(&self, request: InspectRequest) -> Result<InspectReply, Status> {
        Ok(facts::inspect(&self.cluster, &self.host, &request))
    }

    fn run_step(&self, request: StepRequest) -> Result<PendingOutcome, Status> {
        let (term, attempt) = token_of(&request);
        let key = (request.operation.clone(), request.step.clone());
        let mut journal = self.journal();
        let Journal { terms, steps } = &mut *journal;
        let newest = terms.entry(request.operation.clone()).or_default();
        let latest = steps.latest(&request);
        if term < *newest || latest.as_ref().is_some_and(|run| attempt < run.token.1) {
            self.recorder.rejected();
            return Err(stale_token(format!("attempt {attempt} of term {term} is stale in term {newest}")));
        }
        *newest = term;
        self.recorder.accepted(&key, (term, attempt));
        if let Some(run) = latest.filter(|run| run.verb == request.verb()) {
            let already = run.token.1 != attempt && run.is_finished();
            let outcome = run.join(&request);
            let already = already.then(|| done(request.action.as_ref(), true));
            return Ok(Box::pin(async move { already.or(outcome.await) }));
        }
        let (recorder, outcome) = (self.recorder.clone(), done(request.action.as_ref(), false));
        let duration = self.work.mul_f64(rand::rng().random_range(0.5..1.5));
        Ok(steps.start(&request, async move {
            recorder.started(&key, term);
            tokio::time::sleep(duration).await;
            recorder.ended(&key);
            outcome
        }))
    }

    fn step_reports(&self) -> Vec<StepEvent> {
        vec![log_event("running", GENERATION), progress_event(1, 10, "files", GENERATION)]
    }

    /// The load test switches only reads.
    async fn switchover(&self, _: FencingToken, call: &mut SwitchoverCall) -> Result<(), Status> {
        if matches!(call, SwitchoverCall::RouteReads(..)) { Ok(()) } else { Err(unsupported(call.method())) }
    }

    fn observe(&self, _: Request<ObserveRequest>, healthy: ObserveReply) -> Result<ObserveReply, Status> {
        Ok(ObserveReply { in_recovery: !self.cluster.is_primary(&self.host), ..healthy })
    }

    fn lag(&self) -> Result<LagReply, Status> {
        Ok(self.journal().steps.lag())
    }
}
