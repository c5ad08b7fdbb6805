//! Offers: what agents of an operation's hosts may read of each other's nodes. The coordinator sends the
//! offer to the agent that is read before any other agent asks. The offer is active on that host when the
//! call returns. Agents refuse every other reader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use pgleap_proto::agent::{NodeOffer, OfferRequest};
use pgleap_proto::caller::Meant;
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, CatchUp, Validate};

use super::agent_handshake::{Handshake, RecordWhen};
use super::agents::Agents;
use crate::explain::{explain_status, no_response};
use crate::raft::Raft;
use pgleap_core::plan::{OnHost, PlannedStep, Side};
use pgleap_core::state::Operation;

const RPC_TIMEOUT: Duration = Duration::from_secs(5);

/// The offers that a step needs, if its agent reads nodes of other hosts.
pub(super) fn of_step(step: &PlannedStep, action: &Action) -> Vec<OnHost<Vec<NodeOffer>>> {
    let (sources, databases): (Vec<_>, Vec<String>) = match &action.kind {
        Some(
            Kind::CatchUp(CatchUp { publisher_node, publisher_agent, slots, .. })
            | Kind::Validate(Validate { publisher_node, publisher_agent, slots, .. }),
        ) => (
            vec![(publisher_node, publisher_agent)],
            slots.iter().map(|slot| slot.database.clone()).collect(),
        ),
        Some(kind @ (Kind::InitCopy(copy) | Kind::CopySchema(copy) | Kind::CopyRows(copy))) => {
            let standby = copy.standby.iter().filter(|_| matches!(kind, Kind::CopyRows(_)));
            let sources = copy.cluster.iter().flat_map(|cluster| &cluster.old_leader).chain(standby);
            let replicated =
                copy.cluster.iter().flat_map(|cluster| &cluster.databases).map(|one| &one.database);
            (
                sources.map(|at| (&at.node, &at.agent)).collect(),
                replicated.chain(&copy.templates).cloned().collect(),
            )
        }
        _ => return Vec::new(),
    };
    to_reader(&step.host, sources, &databases)
}

/// Lets a validation read the publisher's standbys. One attempt is enough, because it reads the primary otherwise, and
/// reports that.
pub(crate) async fn offer_standbys(
    raft: &Raft,
    agents: &Agents,
    by: &str,
    operation: &str,
    params: &Validate,
) {
    let Some(reader) = &params.node else { return };
    let databases = Vec::from_iter(params.slots.iter().map(|slot| slot.database.clone()));
    let standbys = params.standbys.iter().map(|at| (&at.node, &at.agent)).collect();
    let offered = to_reader(&reader.host, standbys, &databases);
    join_all(offered.iter().map(|offered| Handshake { raft, agents, by }.offer(operation, offered))).await;
}

/// `sources` are nodes with their agents.
fn to_reader(
    reader: &str,
    sources: Vec<(&Option<Node>, &String)>,
    databases: &[String],
) -> Vec<OnHost<Vec<NodeOffer>>> {
    sources
        .into_iter()
        .filter_map(|(node, agent)| {
            let offer = NodeOffer {
                reader: reader.to_owned(),
                schemas: false,
                node: node.clone(),
                databases: databases.to_vec(),
            };
            Some(OnHost { host: node.as_ref()?.host.clone(), agent: agent.clone(), what: vec![offer] })
        })
        .collect()
}

/// The offers needed while a switchover is possible. Each primary's agent may read the databases of the other
/// primary. Agents of all hosts may ask each primary whether it accepts writes, and those of its
/// standbys may copy its schema snapshots.
pub(super) fn of_traffic(operation: &Operation) -> Vec<OnHost<Vec<NodeOffer>>> {
    let Some(topology) = operation.plan.traffic_topology() else { return Vec::new() };
    let pending = operation.traffic.databases.in_progress().map(|one| &one.database);
    let nodes = topology.nodes.iter().map(|(_, at)| at.host.clone());
    let poolers = topology.poolers.iter().map(|at| at.host.clone());
    let balancers = topology.balancers.iter().map(|at| at.host.clone());
    let all: BTreeSet<String> = nodes.chain(poolers).chain(balancers).collect();
    let databases: Vec<String> =
        topology.cluster.databases.iter().chain(pending).map(|database| database.database.clone()).collect();
    [Side::Old, Side::New]
        .map(|side| {
            let (leader, other) = (topology.leader(side), &topology.leader(side.other()).host);
            let node = topology.party(side).and_then(|party| party.node);
            let offers = all.iter().map(|reader| NodeOffer {
                reader: reader.clone(),
                node: node.clone(),
                databases: if reader == other { databases.clone() } else { Vec::new() },
                schemas: topology.nodes.iter().any(|(of, at)| *of == side && at.host == *reader),
            });
            OnHost { host: leader.host.clone(), agent: leader.agent.clone(), what: offers.collect() }
        })
        .into()
}

/// The offers that each agent has accepted, by operation and host.
#[derive(Debug, Default)]
pub(super) struct Offered(BTreeMap<(String, String), (Meant, Vec<NodeOffer>)>);

impl Offered {
    /// Forgets the offers of an operation that is over.
    pub(super) fn forget(&mut self, operation: &str) {
        self.0.retain(|(of, _), _| of != operation);
    }
}

impl Handshake<'_> {
    /// Sends offers to the agent of the host that is read, unless that agent has accepted the same ones
    /// already.
    pub(super) async fn offer(self, operation: &str, to: &OnHost<Vec<NodeOffer>>) -> Result<(), String> {
        let key = (operation.to_owned(), to.host.clone());
        let known = self.raft.latest().state.agents.get(&to.host).map(Meant::from);
        if let Some(meant) = known
            && self.agents.offered().0.get(&key).is_some_and(|taken| *taken == (meant, to.what.clone()))
        {
            return Ok(());
        }
        let ask = async {
            let mut greeted = self
                .greet(&to.host, &to.agent, RecordWhen::Identity)
                .await
                .map_err(|error| error.cause.to_string())?;
            let request = OfferRequest { operation: operation.to_owned(), offers: to.what.clone() };
            greeted.client.offer(request).await.map_err(|status| explain_status(&status))?;
            Ok(greeted.meant)
        };
        let late = || Err(no_response(RPC_TIMEOUT));
        let meant = tokio::time::timeout(RPC_TIMEOUT, ask).await.unwrap_or_else(|_| late())?;
        self.agents.offered().0.insert(key, (meant, to.what.clone()));
        Ok(())
    }
}
