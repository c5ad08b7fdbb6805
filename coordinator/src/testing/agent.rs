//! The unit tests' backend of the fake agent. It follows a script and records the calls.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use pgleap_common::protocol::Release;
use pgleap_common::tls::TlsIdentity;
use pgleap_proto::Diagnostic;
use pgleap_proto::agent::{
    AgentIdentity, CompareRequest, Definition, DefinitionsReply, DefinitionsRequest, FencingToken, Finished,
    InspectReply, InspectRequest, LagReply, NodeFacts, OfferRequest, StepEvent, StepRequest, Verb,
    definitions_request,
};
use pgleap_proto::step::{Action, TableDifference, ValidatedOutput, output};
use pgleap_proto::traffic::{self, ObserveReply, ObserveRequest};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::{Request, Status};

use super::service::{
    Backend, PendingOutcome, SwitchoverCall, finished_event, log_event, progress_event, router_of,
    stale_token,
};
use super::steps::{StepJournal, blocked, done, done_with, failed, token_of};
use super::traffic::TrafficScript;

/// What the next run of a step does.
#[derive(Debug, Clone)]
pub enum Behaviour {
    Fail(&'static str),
    /// Fails when the sender sends true.
    FailAfter(watch::Receiver<bool>, &'static str),
    Block(&'static str),
    /// Runs until the sender sends true.
    Hold(watch::Receiver<bool>),
    /// Like `Hold`, but the first stream ends without an outcome.
    Break(watch::Receiver<bool>),
    /// Rejects the step as unknown.
    Unknown,
}

/// One call of RunStep.
#[derive(Debug, Clone, PartialEq)]
pub struct Call {
    pub step: String,
    pub verb: Verb,
    pub token: (u64, u64),
    pub joined: bool,
}

/// What listens at the agent's address.
#[derive(Clone, Default)]
enum Program {
    #[default]
    Current,
    Other(Release),
    /// It accepts no connection.
    Stalled,
}

#[derive(Default)]
struct Inner {
    host: String,
    program: watch::Sender<Program>,
    /// Every identity that the journal has had. The last one is current.
    history: Mutex<Vec<AgentIdentity>>,
    handshakes: Mutex<usize>,
    calls: Mutex<Vec<Call>>,
    script: Mutex<HashMap<String, VecDeque<Behaviour>>>,
    steps: Mutex<StepJournal>,
    inspect: Mutex<InspectReply>,
    traffic: TrafficScript,
    offers: Mutex<Vec<OfferRequest>>,
    /// Definitions, by `definitions_request::State`.
    definitions: Mutex<HashMap<i32, Vec<Definition>>>,
    definitions_error: Mutex<Option<Status>>,
    observe_error: Mutex<Option<Status>>,
    compared: Mutex<Vec<CompareRequest>>,
    compare_error: Mutex<Option<Status>>,
}

/// The handle through which a test scripts the agent and reads what it received.
#[derive(Clone, Default)]
pub struct FakeAgent(Arc<Inner>);

impl FakeAgent {
    pub fn new(host: &str) -> FakeAgent {
        let journal = format!("journal of {host}");
        let history = Mutex::new(vec![AgentIdentity { journal, incarnation: "first".into(), generation: 1 }]);
        FakeAgent(Arc::new(Inner { host: host.into(), history, ..Inner::default() }))
    }

    /// Serves on a listener until the test ends. Returns the address.
    pub fn serve(&self, identity: &TlsIdentity, listener: TcpListener) -> SocketAddr {
        let address = listener.local_addr().unwrap();
        let listener = listener.into_std().unwrap();
        let identity = identity.clone();
        let agent = self.clone();
        tokio::spawn(async move {
            let mut installed = agent.0.program.subscribe();
            loop {
                let program = installed.borrow_and_update().clone();
                let release = match program {
                    Program::Current => Release::current(),
                    Program::Other(release) => release,
                    Program::Stalled => {
                        installed.changed().await.unwrap();
                        continue;
                    }
                };
                let incoming =
                    identity.incoming(TcpListener::from_std(listener.try_clone().unwrap()).unwrap());
                let replaced = async { installed.changed().await.unwrap() };
                router_of(release, agent.clone())
                    .serve_with_incoming_shutdown(incoming, replaced)
                    .await
                    .unwrap();
            }
        });
        address
    }

    /// Closes the connections, and continues as an agent of another release.
    pub fn run_other_release(&self) {
        self.0.program.send_replace(Program::Other(Release { version: "9.9.9".into(), protocol: 99 }));
    }

    /// Closes the connections, and lets new ones time out.
    pub fn stall(&self) {
        self.0.program.send_replace(Program::Stalled);
    }

    /// Closes the connections, and continues as an agent of the coordinator's release.
    pub fn update(&self) {
        self.0.program.send_replace(Program::Current);
    }

    pub(super) fn traffic(&self) -> &TrafficScript {
        &self.0.traffic
    }

    /// The comparison requests received.
    pub fn compared(&self) -> Vec<CompareRequest> {
        self.0.compared.lock().unwrap().clone()
    }

    /// Sets the definitions of one state, with their parts.
    pub fn defines(&self, state: definitions_request::State, definitions: Vec<Definition>) {
        self.0.definitions.lock().unwrap().insert(state.into(), definitions);
    }

    /// Sets the error with which every request for definitions fails. None: they succeed.
    pub fn fails_definitions(&self, error: Option<Status>) {
        *self.0.definitions_error.lock().unwrap() = error;
    }

    /// Fails every comparison of rows from now on.
    pub fn fails_comparisons(&self, error: Status) {
        *self.0.compare_error.lock().unwrap() = Some(error);
    }

    /// Sets the error with which every observation fails. None: they succeed.
    pub fn fails_observations(&self, error: Option<Status>) {
        *self.0.observe_error.lock().unwrap() = error;
    }

    /// Adds what the next runs of this step do.
    pub fn script(&self, step: &str, behaviours: impl IntoIterator<Item = Behaviour>) {
        self.0.script.lock().unwrap().entry(step.into()).or_default().extend(behaviours);
    }

    pub fn calls(&self) -> Vec<Call> {
        self.0.calls.lock().unwrap().clone()
    }

    /// The steps that were started (not joined) with this verb, in order.
    pub fn acts(&self, verb: Verb) -> Vec<String> {
        let calls = self.calls().into_iter().filter(|call| call.verb == verb && !call.joined);
        calls.map(|call| call.step).collect()
    }

    /// Pretends that a coordinator of a later term has started this step.
    pub fn remember_token(&self, operation: &str, step: &str, (term, attempt): (u64, u64)) {
        let (operation, step, token) = (operation.into(), step.into(), Some(FencingToken { term, attempt }));
        let request = StepRequest { operation, step, token, verb: Verb::Do.into(), ..StepRequest::default() };
        drop(self.0.steps.lock().unwrap().start(&request, std::future::pending()));
    }

    pub fn lose_journal(&self) {
        let (journal, incarnation) = ("another".into(), "first again".into());
        *self.0.history.lock().unwrap() = vec![AgentIdentity { journal, incarnation, generation: 1 }];
    }

    /// Pretends that the agent was killed and started again with its journal.
    pub fn restart(&self, incarnation: &str) {
        self.record_write(Some(incarnation));
    }

    /// Pretends that the agent was started on an image of its disk from before the last `writes`.
    pub fn restore(&self, writes: usize, incarnation: &str) {
        let mut history = self.0.history.lock().unwrap();
        let left = history.len() - writes;
        history.truncate(left);
        drop(history);
        self.record_write(Some(incarnation));
    }

    /// Records a write to the journal, by a new incarnation if `start` is given.
    fn record_write(&self, start: Option<&str>) {
        let mut history = self.0.history.lock().unwrap();
        let mut next = history.last().unwrap().clone();
        next.generation += 1;
        if let Some(incarnation) = start {
            next.incarnation = incarnation.to_owned();
        }
        history.push(next);
    }

    pub fn identity(&self) -> AgentIdentity {
        self.0.history.lock().unwrap().last().unwrap().clone()
    }

    /// The offers received.
    pub fn offers(&self) -> Vec<OfferRequest> {
        self.0.offers.lock().unwrap().clone()
    }

    /// The number of handshakes.
    pub fn greetings(&self) -> usize {
        *self.0.handshakes.lock().unwrap()
    }

    pub fn inspected(&self, reply: InspectReply) {
        *self.0.inspect.lock().unwrap() = reply;
    }

    /// Adds facts about nodes of another cluster on the same host.
    pub fn also_inspected(&self, reply: InspectReply) {
        let mut known = self.0.inspect.lock().unwrap();
        known.host = reply.host;
        known.nodes.extend(reply.nodes);
    }
}

async fn run(behaviour: Option<Behaviour>, action: Option<Action>) -> Finished {
    let evidence = vec!["FATAL:  it broke".to_owned()];
    match behaviour {
        None | Some(Behaviour::Unknown) => done(action.as_ref(), false),
        Some(Behaviour::Fail(message)) => failed(message, evidence),
        Some(Behaviour::FailAfter(mut go, message)) => {
            let _ = go.wait_for(|go| *go).await;
            failed(message, evidence)
        }
        Some(Behaviour::Block(reason)) => blocked(reason),
        Some(Behaviour::Hold(mut go) | Behaviour::Break(mut go)) => {
            let _ = go.wait_for(|go| *go).await;
            done(action.as_ref(), false)
        }
    }
}

#[tonic::async_trait]
impl Backend for FakeAgent {
    fn host(&self) -> &str {
        &self.0.host
    }

    fn identity(&self) -> AgentIdentity {
        FakeAgent::identity(self)
    }

    fn handshake(&self, known: Option<AgentIdentity>) -> bool {
        *self.0.handshakes.lock().unwrap() += 1;
        known.is_some_and(|known| self.0.history.lock().unwrap().contains(&known))
    }

    fn inspect(&self, request: InspectRequest) -> Result<InspectReply, Status> {
        let known = self.0.inspect.lock().unwrap().clone();
        let requested = request.nodes.into_iter().filter_map(|query| query.node);
        let found = requested.map(|node| {
            let matches = |facts: &&NodeFacts| {
                let path = facts.data_dir.as_ref().map(|directory| directory.path.as_str());
                facts.name == node.name && path == Some(node.data_dir.as_str())
            };
            known.nodes.iter().find(matches).cloned()
        });
        // Scripted facts about other nodes go to every caller.
        let nodes = found.collect::<Option<Vec<_>>>().filter(|nodes| !nodes.is_empty());
        let only_copies = request.only_copies.map(|_| Default::default());
        let neighbors = request.neighbors_of.map(|_| self.0.traffic.neighbors());
        Ok(InspectReply { nodes: nodes.unwrap_or(known.nodes), only_copies, neighbors, ..known })
    }

    fn run_step(&self, request: StepRequest) -> Result<PendingOutcome, Status> {
        let (verb, token) = (request.verb(), token_of(&request));
        let mut steps = self.0.steps.lock().unwrap();
        let latest = steps.latest(&request);
        if latest.as_ref().is_some_and(|run| run.token > token) {
            return Err(stale_token("the fencing token is stale"));
        }
        let joined = latest.filter(|run| run.verb == verb && (run.token == token || !run.is_finished()));
        let call = Call { step: request.step.clone(), verb, token, joined: joined.is_some() };
        self.0.calls.lock().unwrap().push(call);
        self.record_write(None);
        let outcome = if let Some(run) = joined {
            run.join(&request)
        } else {
            let behaviour =
                self.0.script.lock().unwrap().get_mut(&request.step).and_then(VecDeque::pop_front);
            if matches!(behaviour, Some(Behaviour::Unknown)) {
                let error = Diagnostic::unspecified("unknown step");
                return Err(error.into_status(tonic::Code::InvalidArgument));
            }
            let breaks = matches!(behaviour, Some(Behaviour::Break(_)));
            let outcome = steps.start(&request, run(behaviour, request.action.clone()));
            if breaks {
                return Ok(Box::pin(async { None }));
            }
            outcome
        };
        let agent = self.clone();
        Ok(Box::pin(async move { outcome.await.inspect(|_| agent.record_write(None)) }))
    }

    fn step_reports(&self) -> Vec<StepEvent> {
        vec![log_event("one", 0), log_event("two", 0), progress_event(5, 10, "files", 0)]
    }

    async fn switchover(
        &self,
        token: traffic::FencingToken,
        call: &mut SwitchoverCall,
    ) -> Result<(), Status> {
        self.0.traffic.handle(&self.0.host, token, call).await
    }

    fn observe(
        &self,
        request: Request<ObserveRequest>,
        healthy: ObserveReply,
    ) -> Result<ObserveReply, Status> {
        self.check_incarnation(&request)?;
        if let Some(error) = self.0.observe_error.lock().unwrap().clone() {
            return Err(error);
        }
        Ok(self.0.traffic.observe(healthy))
    }

    fn offer(&self, request: Request<OfferRequest>) -> Result<(), Status> {
        self.check_incarnation(&request)?;
        self.0.offers.lock().unwrap().push(request.into_inner());
        Ok(())
    }

    fn definitions(&self, request: DefinitionsRequest) -> Result<DefinitionsReply, Status> {
        if let Some(error) = self.0.definitions_error.lock().unwrap().clone() {
            return Err(error);
        }
        let DefinitionsRequest { state, objects, .. } = request;
        let known = self.0.definitions.lock().unwrap().get(&state).cloned();
        let missing = known.is_none() && state != i32::from(definitions_request::State::Now);
        let mut definitions = known.unwrap_or_default();
        if objects.is_empty() {
            definitions.iter_mut().for_each(|definition| definition.parts.clear());
        } else {
            definitions.retain(|definition| {
                definition.object.as_ref().is_some_and(|object| objects.contains(object))
            });
        }
        Ok(DefinitionsReply { missing, definitions })
    }

    fn compare(&self, request: CompareRequest) -> Result<Vec<StepEvent>, Status> {
        self.0.compared.lock().unwrap().push(request);
        if let Some(error) = self.0.compare_error.lock().unwrap().clone() {
            return Err(error);
        }
        let (database, table) = ("app".to_owned(), "public.orders".to_owned());
        let examples = vec!["key (…): missing on n1".to_owned()];
        let differing = vec![TableDifference { database, table, rows: 1, examples }];
        let found = ValidatedOutput { tables: 2, rows: 90, differing, ..ValidatedOutput::default() };
        let outcome = done_with(output::Kind::Validated(found), false);
        Ok(vec![progress_event(50, 90, "rows", 0), finished_event(outcome, 0)])
    }

    fn lag(&self) -> Result<LagReply, Status> {
        Ok(self.0.steps.lock().unwrap().lag())
    }
}
