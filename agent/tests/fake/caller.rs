//! The metadata that a coordinator sends with its calls after `Hello`.

use pgleap_proto::agent::agent_client::AgentClient;
use pgleap_proto::agent::{AgentIdentity, HelloRequest};
use pgleap_proto::caller::{Caller, Meant};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

/// The group that tests play.
pub const GROUP: &str = "group of the test";

/// A connection whose calls name the test's group and the agent's identity.
pub type Greeted = InterceptedService<Channel, Caller>;

/// The agent's identity.
pub async fn identity(channel: Channel) -> AgentIdentity {
    let caller = Caller { group: GROUP.into(), meant: None };
    let mut client = AgentClient::with_interceptor(channel, caller);
    client.hello(HelloRequest { known: None, offers: true }).await.unwrap().into_inner().identity.unwrap()
}

/// Greets the agent.
pub async fn greet(channel: Channel) -> Greeted {
    let meant = Meant::from(&identity(channel.clone()).await);
    InterceptedService::new(channel, Caller { group: GROUP.into(), meant: Some(meant) })
}
