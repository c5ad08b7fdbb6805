//! An agent behind real mutual TLS, whose steps follow a script.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use futures::Stream;
use pgleap_common::tls::{Peer, Role, TlsIdentity};
use pgleap_proto::agent::agent_server::{Agent, AgentServer};
use pgleap_proto::agent::{
    AgentIdentity, Blocked, CompareRequest, Definition, DefinitionsReply, DefinitionsRequest, Done,
    EvidenceReply, EvidenceRequest, Failed, FencingToken, Finished, ForgetReply, ForgetRequest, HelloReply,
    HelloRequest, InspectReply, InspectRequest, LagReply, LagRequest, LogLine, NodeFacts, OfferReply,
    OfferRequest, Progress, SlotPosition, StatementsReply, StatementsRequest, StepEvent, StepRequest, Verb,
    WaitingReply, definitions_request, finished, step_event,
};
use pgleap_proto::caller::{Caller, Meant, NOT_MEANT};
use pgleap_proto::node::ControlData;
use pgleap_proto::step::{
    Action, DatabaseSlot, Output, RecoveredOutput, Rehearse, SlotsOutput, StandbyOutput, StoppedOutput,
    TableDifference, ValidatedOutput, VerifiedOutput, action, output,
};
use pgleap_proto::traffic::traffic_server::TrafficServer;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::traffic::Traffics;

/// What the next run of a step does.
#[derive(Debug, Clone)]
pub enum Behaviour {
    Fail(&'static str),
    /// Fails when the sender sends true.
    FailAfter(watch::Receiver<bool>, &'static str),
    Block(&'static str),
    /// Runs until the sender sends true.
    Hold(watch::Receiver<bool>),
    /// Breaks off the first stream, then continues.
    Break(watch::Receiver<bool>),
    /// Answers that it does not know the step.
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

#[derive(Default)]
struct Inner {
    host: String,
    /// Every point of the agent's past. The last one is the present.
    past: Mutex<Vec<AgentIdentity>>,
    /// The number of greetings it has answered.
    greeted: Mutex<usize>,
    calls: Mutex<Vec<Call>>,
    script: Mutex<HashMap<String, VecDeque<Behaviour>>>,
    /// Runs, by operation and step.
    runs: Mutex<HashMap<(String, String), Run>>,
    inspect: Mutex<InspectReply>,
    /// Slots that steps have asked for.
    slots: Mutex<Vec<DatabaseSlot>>,
    traffics: Traffics,
    offers: Mutex<Vec<OfferRequest>>,
    /// Definitions, by their time (`definitions_request::State`).
    definitions: Mutex<HashMap<i32, Vec<Definition>>>,
    /// The error with which it answers every request for definitions.
    definitions_error: Mutex<Option<Status>>,
    compared: Mutex<Vec<CompareRequest>>,
}

struct Run {
    verb: Verb,
    token: (u64, u64),
    finished: watch::Receiver<Option<Finished>>,
    task: tokio::task::AbortHandle,
}

/// The handle by which a test scripts the agent and reads what it received.
#[derive(Clone, Default)]
pub struct FakeAgent(Arc<Inner>);

impl FakeAgent {
    pub fn new(host: &str) -> FakeAgent {
        let journal = format!("journal of {host}");
        let past = Mutex::new(vec![AgentIdentity { journal, incarnation: "first".into(), generation: 1 }]);
        FakeAgent(Arc::new(Inner { host: host.into(), past, ..Inner::default() }))
    }

    /// Serves on a listener until the test ends. Returns the address.
    pub fn serve(&self, identity: &TlsIdentity, listener: TcpListener) -> SocketAddr {
        let address = listener.local_addr().unwrap();
        let server = Server::builder()
            .add_service(AgentServer::new(self.clone()))
            .add_service(TrafficServer::new(self.clone()))
            .serve_with_incoming(identity.incoming(listener));
        tokio::spawn(server);
        address
    }

    pub(super) fn host(&self) -> &str {
        &self.0.host
    }

    pub(super) fn traffics(&self) -> &Traffics {
        &self.0.traffics
    }

    /// The comparisons that it was asked for.
    pub fn compared(&self) -> Vec<CompareRequest> {
        self.0.compared.lock().unwrap().clone()
    }

    /// Sets the definitions of one time, with their parts.
    pub fn defines(&self, state: definitions_request::State, definitions: Vec<Definition>) {
        self.0.definitions.lock().unwrap().insert(state.into(), definitions);
    }

    /// Fails every request for definitions from now on.
    pub fn fails_definitions(&self, error: Status) {
        *self.0.definitions_error.lock().unwrap() = Some(error);
    }

    /// Adds what the next runs of this step do.
    pub fn script(&self, step: &str, behaviours: impl IntoIterator<Item = Behaviour>) {
        self.0.script.lock().unwrap().entry(step.into()).or_default().extend(behaviours);
    }

    pub fn calls(&self) -> Vec<Call> {
        self.0.calls.lock().unwrap().clone()
    }

    /// The steps that began to act with this verb, in order.
    pub fn acts(&self, verb: Verb) -> Vec<String> {
        let calls = self.calls().into_iter().filter(|call| call.verb == verb && !call.joined);
        calls.map(|call| call.step).collect()
    }

    /// Pretends that a coordinator of a later term has started this step.
    pub fn remember_token(&self, operation: &str, step: &str, token: (u64, u64)) {
        let (_, finished) = watch::channel(None);
        let task = tokio::spawn(async {}).abort_handle();
        let key = (operation.into(), step.into());
        self.0.runs.lock().unwrap().insert(key, Run { verb: Verb::Do, token, finished, task });
    }

    pub fn lose_journal(&self) {
        let (journal, incarnation) = ("another".into(), "first again".into());
        *self.0.past.lock().unwrap() = vec![AgentIdentity { journal, incarnation, generation: 1 }];
    }

    /// Pretends that the agent was killed and started again with its journal.
    pub fn restart(&self, incarnation: &str) {
        self.wrote(Some(incarnation));
    }

    /// Pretends that the agent was started on an image of its disk from before the last `writes`.
    pub fn restore(&self, writes: usize, incarnation: &str) {
        let mut past = self.0.past.lock().unwrap();
        let left = past.len() - writes;
        past.truncate(left);
        drop(past);
        self.wrote(Some(incarnation));
    }

    /// Records a write to the journal, by a new start if `start` names one.
    fn wrote(&self, start: Option<&str>) {
        let mut past = self.0.past.lock().unwrap();
        let mut next = past.last().unwrap().clone();
        next.generation += 1;
        if let Some(incarnation) = start {
            next.incarnation = incarnation.to_owned();
        }
        past.push(next);
    }

    pub fn identity(&self) -> AgentIdentity {
        self.0.past.lock().unwrap().last().unwrap().clone()
    }

    /// The offers that it has received.
    pub fn offers(&self) -> Vec<OfferRequest> {
        self.0.offers.lock().unwrap().clone()
    }

    pub fn greetings(&self) -> usize {
        *self.0.greeted.lock().unwrap()
    }

    /// Refuses calls that are meant for another agent, as the real one does.
    pub(super) fn is_meant<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let Caller { group, meant } = Caller::of(request);
        if group.is_empty() {
            return Err(Status::invalid_argument("no group"));
        }
        let meant = meant.ok_or_else(|| Status::invalid_argument("nobody is meant"))?;
        if meant != Meant::from(&self.identity()) {
            return Err(Status::new(NOT_MEANT, "another agent is meant"));
        }
        Ok(())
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

type Events = Pin<Box<dyn Stream<Item = Result<StepEvent, Status>> + Send>>;

fn event(kind: step_event::Kind) -> StepEvent {
    StepEvent { kind: Some(kind), generation: 0 }
}

fn log(line: &str) -> step_event::Kind {
    step_event::Kind::Log(LogLine { source: "fake".into(), line: line.into() })
}

/// What a step of this kind reports when it succeeds.
pub fn done(action: Option<&Action>) -> finished::Outcome {
    let control = ControlData { system_identifier: 7, timeline: 2, ..ControlData::default() };
    let kind = match action.and_then(|action| action.kind.clone()) {
        Some(action::Kind::CreateSlots(create)) => {
            let slots = create.slots.into_iter().map(|slot| DatabaseSlot { lsn: 0x100, ..slot }).collect();
            output::Kind::Slots(SlotsOutput { slots, timeline: 1 })
        }
        Some(action::Kind::RecoverTo(to)) => {
            let (lsn, timeline) = (to.target_lsn, 2);
            output::Kind::Recovered(RecoveredOutput { lsn, timeline, evidence: String::new() })
        }
        Some(action::Kind::StopLeader(_) | action::Kind::StopReplica(_)) => {
            output::Kind::Stopped(StoppedOutput {
                control: Some(control),
                same_checkpoint: true,
                difference: String::new(),
            })
        }
        Some(action::Kind::VerifyRelink(_)) => {
            output::Kind::Verified(VerifiedOutput { equal: true, ..VerifiedOutput::default() })
        }
        _ => output::Kind::Standby(StandbyOutput::default()),
    };
    finished::Outcome::Done(Done { output: Some(Output { kind: Some(kind) }), already: false })
}

async fn act(behaviour: Option<Behaviour>, action: Option<Action>) -> Finished {
    let behaviour = match behaviour {
        Some(Behaviour::FailAfter(mut go, message)) => {
            let _ = go.wait_for(|go| *go).await;
            Some(Behaviour::Fail(message))
        }
        other => other,
    };
    let outcome = match behaviour {
        None | Some(Behaviour::Unknown | Behaviour::FailAfter(..)) => done(action.as_ref()),
        Some(Behaviour::Fail(message)) => finished::Outcome::Failed(Failed {
            message: message.into(),
            evidence: vec!["FATAL:  it broke".into()],
            diagnostic: None,
        }),
        Some(Behaviour::Block(reason)) => finished::Outcome::Blocked(Blocked { reason: reason.into(), diagnostic: None }),
        Some(Behaviour::Hold(mut go) | Behaviour::Break(mut go)) => {
            let _ = go.wait_for(|go| *go).await;
            done(action.as_ref())
        }
    };
    Finished { outcome: Some(outcome) }
}

#[tonic::async_trait]
impl Agent for FakeAgent {
    type RunStepStream = Events;
    type RehearseStream = Events;
    type DefinitionsStream = Pin<Box<dyn Stream<Item = Result<DefinitionsReply, Status>> + Send>>;
    type CompareStream = Events;

    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloReply>, Status> {
        Peer::of(&request)?.require(&[Role::Coordinator], "greet")?;
        *self.0.greeted.lock().unwrap() += 1;
        let past = self.0.past.lock().unwrap().clone();
        let remembers = request.into_inner().known.is_some_and(|known| past.contains(&known));
        let (host, version) = (self.0.host.clone(), "0.1.0".to_owned());
        Ok(Response::new(HelloReply {
            host,
            version,
            identity: past.last().cloned(),
            remembers,
            operations: Vec::new(),
        }))
    }

    async fn inspect(&self, request: Request<InspectRequest>) -> Result<Response<InspectReply>, Status> {
        let known = self.0.inspect.lock().unwrap().clone();
        let asked = request.into_inner().nodes.into_iter().filter_map(|query| query.node);
        let found = asked.map(|node| {
            let is_it = |facts: &&NodeFacts| {
                let path = facts.data_dir.as_ref().map(|directory| directory.path.as_str());
                facts.name == node.name && path == Some(node.data_dir.as_str())
            };
            known.nodes.iter().find(is_it).cloned()
        });
        // Scripted facts about other nodes go to every caller.
        let nodes = found.collect::<Option<Vec<_>>>().filter(|nodes| !nodes.is_empty());
        Ok(Response::new(InspectReply { nodes: nodes.unwrap_or(known.nodes), ..known }))
    }

    async fn run_step(&self, request: Request<StepRequest>) -> Result<Response<Events>, Status> {
        Peer::of(&request)?.require(&[Role::Coordinator], "run steps")?;
        self.is_meant(&request)?;
        let request = request.into_inner();
        let (step, verb) = (request.step.clone(), request.verb());
        let token = request.token.as_ref().map(FencingToken::order).unwrap_or_default();
        let mut runs = self.0.runs.lock().unwrap();
        let key = (request.operation.clone(), step.clone());
        let known = runs.get(&key);
        if known.is_some_and(|run| run.token > token) {
            return Err(Status::aborted("the fence is old"));
        }
        let joined = known
            .is_some_and(|run| run.verb == verb && (run.token == token || run.finished.borrow().is_none()));
        self.0.calls.lock().unwrap().push(Call { step: step.clone(), verb, token, joined });
        let mut cut = false;
        self.wrote(None);
        if !joined {
            if let Some(run) = runs.remove(&key) {
                run.task.abort();
            }
            let behaviour = self.0.script.lock().unwrap().get_mut(&step).and_then(VecDeque::pop_front);
            if matches!(behaviour, Some(Behaviour::Unknown)) {
                return Err(Status::invalid_argument("this agent knows no such step; update pgleap-agent"));
            }
            cut = matches!(behaviour, Some(Behaviour::Break(_)));
            if let Some(action::Kind::CreateSlots(create)) =
                request.action.as_ref().and_then(|a| a.kind.as_ref())
            {
                *self.0.slots.lock().unwrap() = create.slots.clone();
            }
            let (send, finished) = watch::channel(None);
            let task = tokio::spawn(async move {
                let outcome = act(behaviour, request.action).await;
                let _ = send.send(Some(outcome));
            });
            runs.insert(key.clone(), Run { verb, token, finished, task: task.abort_handle() });
        }
        let run = runs.get_mut(&key).unwrap();
        run.token = token;
        let mut finished = run.finished.clone();
        let (send, receive) = mpsc::channel(16);
        let agent = self.clone();
        tokio::spawn(async move {
            let progress = Progress { done: 5, total: 10, unit: "files".into(), ..Progress::default() };
            for kind in [log("one"), log("two"), step_event::Kind::Progress(progress)] {
                let _ = send.send(Ok(event(kind))).await;
            }
            if cut {
                return;
            }
            let ended = finished.wait_for(Option::is_some).await.is_ok();
            let outcome = finished.borrow().clone();
            if let Some(outcome) = outcome.filter(|_| ended) {
                agent.wrote(None);
                let generation = agent.identity().generation;
                let last = StepEvent { generation, ..event(step_event::Kind::Finished(outcome)) };
                let _ = send.send(Ok(last)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receive))))
    }

    async fn rehearse(&self, _: Request<Rehearse>) -> Result<Response<Events>, Status> {
        let finished = Finished { outcome: Some(done(None)) };
        let events = [event(log("rehearsing")), event(step_event::Kind::Finished(finished))];
        Ok(Response::new(Box::pin(futures::stream::iter(events.map(Ok)))))
    }

    async fn forget(&self, _: Request<ForgetRequest>) -> Result<Response<ForgetReply>, Status> {
        Ok(Response::new(ForgetReply {}))
    }

    async fn evidence(&self, _: Request<EvidenceRequest>) -> Result<Response<EvidenceReply>, Status> {
        Ok(Response::new(EvidenceReply { lines: vec!["key (5): missing".into()] }))
    }

    async fn offer(&self, request: Request<OfferRequest>) -> Result<Response<OfferReply>, Status> {
        self.is_meant(&request)?;
        self.0.offers.lock().unwrap().push(request.into_inner());
        Ok(Response::new(OfferReply {}))
    }

    async fn statements(&self, _: Request<StatementsRequest>) -> Result<Response<StatementsReply>, Status> {
        Err(Status::unimplemented("nobody asks for them here"))
    }

    async fn definitions(
        &self,
        request: Request<DefinitionsRequest>,
    ) -> Result<Response<Self::DefinitionsStream>, Status> {
        if let Some(error) = self.0.definitions_error.lock().unwrap().clone() {
            return Err(error);
        }
        let DefinitionsRequest { state, objects, .. } = request.into_inner();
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
        let reply = DefinitionsReply { missing, definitions };
        Ok(Response::new(Box::pin(futures::stream::iter([Ok(reply)]))))
    }

    async fn compare(&self, request: Request<CompareRequest>) -> Result<Response<Events>, Status> {
        self.0.compared.lock().unwrap().push(request.into_inner());
        let (database, table) = ("app".to_owned(), "public.orders".to_owned());
        let examples = vec!["key (…): missing on n1".to_owned()];
        let differing = vec![TableDifference { database, table, rows: 1, examples }];
        let found = ValidatedOutput { tables: 2, rows: 90, differing, ..ValidatedOutput::default() };
        let output = Some(Output { kind: Some(output::Kind::Validated(found)) });
        let outcome = Some(finished::Outcome::Done(Done { output, already: false }));
        let progress = Progress { done: 50, total: 90, unit: "rows".into(), ..Progress::default() };
        let kinds = [step_event::Kind::Progress(progress), step_event::Kind::Finished(Finished { outcome })];
        Ok(Response::new(Box::pin(futures::stream::iter(kinds.map(|kind| Ok(event(kind)))))))
    }

    async fn waiting(
        &self,
        _: Request<pgleap_proto::traffic::Pooler>,
    ) -> Result<Response<WaitingReply>, Status> {
        Err(Status::unimplemented("there are no clients here"))
    }

    async fn lag(&self, _: Request<LagRequest>) -> Result<Response<LagReply>, Status> {
        let slots = self.0.slots.lock().unwrap().clone().into_iter().map(|slot| SlotPosition {
            slot: slot.slot,
            database: slot.database,
            confirmed_lsn: 900,
            active: true,
            ..SlotPosition::default()
        });
        let slots = slots.collect();
        Ok(Response::new(LagReply { running: true, lsn: 1000, slots, ..LagReply::default() }))
    }
}
