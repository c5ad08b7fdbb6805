//! Calls an agent directly, with the certificate of any holder. Scenarios use this to run single steps, and
//! to check which calls an agent refuses.

use anyhow::{Context, Result, bail};
use pgleap_common::tls::{self, Role, TlsFiles};
use pgleap_proto::agent::agent_client::AgentClient;
use pgleap_proto::agent::{
    FencingToken, Finished, HelloRequest, NodeOffer, OfferRequest, StepRequest, Verb, finished, step_event,
};
use pgleap_proto::caller::{Caller, Meant};
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, CatchUp, Output, Validate};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use super::fleet::Fleet;

/// Name of the coordinator group that the harness pretends to be, in fleets without a coordinator.
pub const GROUP: &str = "harness";

/// A client of an agent that names the caller in each call.
pub type AgentCalls = AgentClient<InterceptedService<Channel, Caller>>;

impl Fleet {
    /// Connects to the agent of a host. `holder` names the TLS directory below `pki` whose certificate is
    /// used.
    pub async fn agent(&self, host: &str, holder: &str) -> Result<AgentCalls> {
        let caller = Caller { group: GROUP.to_owned(), meant: None };
        Ok(AgentClient::with_interceptor(self.agent_channel(host, holder).await?, caller))
    }

    async fn agent_channel(&self, host: &str, holder: &str) -> Result<Channel> {
        let identity = TlsFiles::in_directory(&self.base.join("pki").join(holder)).load()?;
        let address = self.agent_address(host).with_context(|| format!("no host {host}"))?;
        let endpoint = tls::endpoint(&address)?;
        Ok(identity.connect(&endpoint, Role::Agent, host).await?)
    }

    /// Like [`Fleet::agent`], but addresses the calls to the agent that responds now. Calls that change
    /// something need this.
    async fn greeted_agent(&self, host: &str) -> Result<AgentCalls> {
        let hello = self.agent(host, "coordinator").await?.hello(HelloRequest::default()).await?.into_inner();
        let identity =
            hello.identity.with_context(|| format!("the agent of {host} did not send its identity"))?;
        let caller = Caller { group: GROUP.to_owned(), meant: Some(Meant::from(&identity)) };
        Ok(AgentClient::with_interceptor(self.agent_channel(host, "coordinator").await?, caller))
    }

    /// Runs one step to completion, as the coordinator would. Returns its outcome.
    pub async fn step(&self, host: &str, call: StepCall<'_>) -> Result<Finished> {
        self.offer_publisher(host, &call).await?;
        let request = StepRequest {
            finishing: false,
            guard: None,
            operation: call.operation.to_owned(),
            step: call.step.to_owned(),
            token: Some(FencingToken { term: 1, attempt: call.attempt }),
            verb: call.verb.into(),
            action: Some(Action { kind: Some(call.action) }),
        };
        let mut events = self.greeted_agent(host).await?.run_step(request).await?.into_inner();
        while let Some(event) = events.message().await? {
            if let Some(step_event::Kind::Finished(finished)) = event.kind {
                return Ok(finished);
            }
        }
        bail!("the agent of {host} disconnected during step {}", call.step)
    }

    /// Lets the host's agent read the publisher, if the step needs that.
    async fn offer_publisher(&self, reader: &str, call: &StepCall<'_>) -> Result<()> {
        let (Kind::CatchUp(CatchUp { publisher_node: Some(node), slots, .. })
        | Kind::Validate(Validate { publisher_node: Some(node), slots, .. })) = &call.action
        else {
            return Ok(());
        };
        if call.verb == Verb::Do {
            let databases = slots.iter().map(|slot| slot.database.clone()).collect();
            let offer =
                NodeOffer { reader: reader.to_owned(), node: Some(node.clone()), databases, schemas: false };
            let request = OfferRequest { operation: call.operation.to_owned(), offers: vec![offer] };
            self.greeted_agent(&node.host).await?.offer(request).await?;
        }
        Ok(())
    }

    /// Runs one step that must succeed, and returns its output.
    pub async fn step_done(&self, host: &str, call: StepCall<'_>) -> Result<Option<Output>> {
        let name = format!("{} on {host}", call.step);
        match self.step(host, call).await?.outcome {
            Some(finished::Outcome::Done(done)) => Ok(done.output),
            Some(finished::Outcome::Blocked(blocked)) => bail!("{name} is blocked: {}", blocked.reason),
            Some(finished::Outcome::Failed(failed)) => {
                bail!("{name} failed: {}\n{}", failed.message, failed.evidence.join("\n"))
            }
            None => bail!("{name} ended without an outcome"),
        }
    }
}

/// One call of a step.
#[derive(Debug, Clone)]
pub struct StepCall<'a> {
    /// Operation to which the step belongs.
    pub operation: &'a str,
    /// Name of the step.
    pub step: &'a str,
    /// Number of the attempt. It must rise from call to call on one host.
    pub attempt: u64,
    /// Whether to do or to undo the step.
    pub verb: Verb,
    /// What the step does.
    pub action: Kind,
}
