//! From the time that an operation is ready for switchover: monitors that both primaries are still the ones that
//! the operation knows, and that only the write owner's primary accepts connections.
//!
//! After a failover the operation continues with the promoted node, or stops if that cannot be verified. It also
//! stops if a fence was removed or restored, after the fence is repaired. A stopped operation is still observed.
//!
//! If an agent is unreachable, the status shows that, and nothing stops.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use pgleap_common::service;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{AbortRequest, ObserveReply, ObserveRequest, SlotAt};
use pgleap_proto::{Code, Diagnostic, Lsn};
use tonic::Response;

use super::agent_handshake::RecordWhen;
use super::failover_check::{AdoptionReport, FailoverVerdict, has_changed_role, observe_all_nodes};
use super::local_writes;
use super::offers;
use super::reads::token;
use super::task::TaskContext;
use crate::explain::{explain_status, no_response};
use pgleap_core::plan::{NodeReport, OnHost, Side, TrafficTopology};
use pgleap_core::state::{Command, Operation, Status};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// How many polls in a row must agree: a single one may have met a server that is starting.
const CONFIRMATIONS: u32 = 3;
/// The same while it is not known whether the operation survives a failover. The time is longer than a worker
/// needs to notice that its publisher is gone (`wal_receiver_timeout`, 60 s).
const CONFIRMATIONS_IF_UNCLEAR: u32 = 100;
/// The same for a fence on the cluster that accepts writes. The time is longer than an agent may repeat an old
/// sample, which may come from a pause that has just ended.
const CONFIRMATIONS_IF_FENCED: u32 = 6;

pub(super) struct WatchTask {
    pub(super) context: TaskContext,
    pub(super) topology: TrafficTopology,
}

/// What is wrong with a node.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Disturbance {
    /// Its cluster failed over. The message says what was observed.
    FailedOver(Diagnostic),
    /// A cluster failed over, and the operation can continue with the primaries that the text names.
    Survived(String),
    /// A cluster failed over, and it is not known yet whether the operation can continue.
    Unclear(Diagnostic),
    /// It is the subscriber, and accepts connections.
    Open(Diagnostic),
    /// It is the subscriber, and a scheduler inside it launches jobs.
    Jobs(Diagnostic),
    /// It should accept writes, and is fenced.
    Closed(Diagnostic),
    /// It is the subscriber, and has local writes; with the commands to run.
    LocalWrites(Diagnostic, Vec<String>),
}

impl Disturbance {
    /// How many polls in a row must agree.
    fn confirmations(&self) -> u32 {
        match self {
            Disturbance::Closed(_) => CONFIRMATIONS_IF_FENCED,
            Disturbance::Unclear(..) => CONFIRMATIONS_IF_UNCLEAR,
            _ => CONFIRMATIONS,
        }
    }

    /// Whether both polls found the same problem. The detail and hint of a failover can differ each time.
    fn is_same(&self, other: &Disturbance) -> bool {
        match (self, other) {
            (Disturbance::FailedOver(error), Disturbance::FailedOver(other)) => {
                error.message == other.message
            }
            (Disturbance::Unclear(..), Disturbance::Unclear(..))
            | (Disturbance::LocalWrites(..), Disturbance::LocalWrites(..)) => true,
            _ => self == other,
        }
    }
}

/// The state of one node, as its agent reported it.
struct Observation<'n> {
    side: Side,
    at: &'n OnHost<Node>,
    reply: ObserveReply,
}

impl WatchTask {
    /// Runs until the operation's status changes.
    pub(super) async fn run(self) {
        // Run both concurrently, so that an unreachable agent delays only the handshakes.
        let watch = async { tokio::join!(self.watch(), self.greet_all()) };
        tokio::select! {
            biased;
            _ = watch => {}
            () = self.keep_offering() => {}
        }
    }

    /// Sends offers to both primaries' agents, so that the agents of other hosts may ask them what they need to
    /// know.
    async fn keep_offering(&self) {
        loop {
            let offered = self.context.known().as_deref().map(offers::of_traffic).unwrap_or_default();
            let all = offered
                .iter()
                .map(|offered| self.context.handshake().offer(&self.context.operation, offered));
            // If an agent is unreachable, the status shows it, and the next round calls it again.
            join_all(all).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn watch(&self) {
        let mut first: BTreeMap<String, (u64, u32)> = BTreeMap::new();
        let (mut suspicion, mut evidence, mut seen): (Option<Disturbance>, _, _) = (None, Vec::new(), 0);
        let (mut half_open, mut was_equal) = (BTreeSet::new(), false);
        let since = self.context.known().map(|known| known.status_since);
        let mut report = AdoptionReport::new(&self.context);
        loop {
            let known = self.context.known().filter(|known| Some(known.status_since) == since);
            let Some(known) = known.filter(|_| self.context.leads()) else { return };
            // A member has been converted, or a pooler or balancer has joined or left.
            if known.plan.traffic_topology().is_some_and(|now| {
                known.plan.borrows() && now.nodes != self.topology.nodes
                    || (&now.poolers, &now.balancers) != (&self.topology.poolers, &self.topology.balancers)
            }) {
                return;
            }
            let writer = known.traffic.writer;
            let observations =
                join_all(self.topology.nodes.iter().map(|(side, at)| self.observation(*side, at))).await;
            let observations: Vec<Observation<'_>> = observations.into_iter().flatten().collect();
            // The agent reports its comparisons even if the server is down.
            if let Some(subscriber) =
                observations.iter().find(|node| node.at == self.topology.leader(writer.other()))
            {
                was_equal = subscriber
                    .reply
                    .comparisons
                    .iter()
                    .all(|one| one.unresolved.unwrap_or(one.differing) == 0);
            }
            if known.status != Status::Ready {
                let outcome = self.continue_after_failover(&known, &observations, was_equal).await;
                report.record(&known, outcome.err());
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            half_open = self.open_databases(writer, &observations, &half_open).await;
            let disturbances = observations.iter().filter_map(|Observation { side, at, reply }| {
                let leader = self.topology.leader(*side).what.name == at.what.name;
                let timeline = known.timeline(*side);
                let local_writes = || {
                    let cluster = service::cluster_of(&self.context.operation);
                    let node = Node { port: self.topology.port(&at.what, writer), ..at.what.clone() };
                    let names = &self.topology.cluster;
                    let publication = if *side == Side::Old { &names.tag } else { &names.reverse_tag };
                    local_writes::written(cluster, (*side, writer), (&node, publication), reply)
                        .filter(|_| leader)
                };
                disturbance((*side, writer), &at.what.name, (leader, timeline), reply, &mut first)
                    .or_else(|| {
                        local_writes().map(|(reason, evidence)| Disturbance::LocalWrites(reason, evidence))
                    })
                    .map(|wrong| (*side, wrong))
            });
            let (wrong, redirect) = self.choose_disturbance(&known, disturbances.collect(), was_equal).await;
            if wrong
                .as_ref()
                .is_some_and(|wrong| suspicion.as_ref().is_some_and(|before| wrong.is_same(before)))
            {
                (seen, suspicion) = (seen + 1, wrong);
            } else {
                (evidence, seen) = (gap(writer, &observations, &self.topology), u32::from(wrong.is_some()));
                suspicion = wrong;
            }
            if let Some(wrong) = suspicion.clone().filter(|wrong| seen >= wrong.confirmations()) {
                let (reason, evidence, failover) = match wrong {
                    Disturbance::Survived(_) => {
                        if let Some(command) = redirect {
                            // The log rejects this if the status has changed. The next task then polls again.
                            let _ = self.context.raft.propose(&self.context.by, None, command).await;
                        }
                        return;
                    }
                    Disturbance::FailedOver(reason) | Disturbance::Unclear(reason) => {
                        (reason, evidence, true)
                    }
                    Disturbance::Open(reason) => {
                        (reason, self.repair_fence(&known, writer.other()).await, false)
                    }
                    Disturbance::Closed(reason) => (reason, self.repair_fence(&known, writer).await, false),
                    Disturbance::Jobs(reason) => (reason, evidence, false),
                    Disturbance::LocalWrites(reason, evidence) => (reason, evidence, false),
                };
                let operation = self.context.operation.clone();
                let command = Command::Disturbed { operation, reason: reason.into(), evidence, failover };
                // The log rejects this if the status has changed. The problem then needs no report.
                let _ = self.context.raft.propose(&self.context.by, None, command).await;
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn verdict(&self, known: &Operation, was_equal: bool) -> Option<FailoverVerdict> {
        let TaskContext { raft, agents, by, operation, .. } = &self.context;
        observe_all_nodes(raft, agents, by, operation, &self.topology)
            .await
            .failover_verdict(known, was_equal)
    }

    /// Continues an operation that is not ready for switchover after a failover, unless it has stopped for
    /// something that the operator has to review.
    async fn continue_after_failover(
        &self,
        known: &Operation,
        observations: &[Observation<'_>],
        was_equal: bool,
    ) -> Result<(), Diagnostic> {
        // After a stop for two primaries, the right one may only be restarting.
        let is_running = |side| {
            observations.iter().any(|node| node.at == self.topology.leader(side) && node.reply.running)
        };
        let is_unambiguous = is_running(Side::Old) && is_running(Side::New);
        let needs_review = matches!(&known.status, Status::Stopped(stop) if stop.step.is_none() && !(stop.failover && is_unambiguous));
        let has_changed = |Observation { side, at, reply }: &Observation<'_>| {
            has_changed_role(known, &self.topology, &NodeReport { side: *side, at, reply })
        };
        if needs_review || !observations.iter().any(has_changed) {
            return Ok(());
        }
        match self.verdict(known, was_equal).await {
            Some(FailoverVerdict::Continues(_, command)) => {
                let adopted = self.context.raft.propose(&self.context.by, None, command).await;
                adopted.map(drop).map_err(|rejected| rejected.diagnostic())
            }
            Some(FailoverVerdict::Unclear(why)) => Err(why),
            Some(FailoverVerdict::Lost(why)) => Err(why.with_hint(recovery_hint(known.traffic.writer))),
            None => Ok(()),
        }
    }

    /// Picks the problem to report. If a cluster failed over and the operation can continue, also
    /// returns the command for that.
    async fn choose_disturbance(
        &self,
        known: &Operation,
        disturbances: Vec<(Side, Disturbance)>,
        was_equal: bool,
    ) -> (Option<Disturbance>, Option<Command>) {
        let failed = disturbances.iter().find_map(|(_, wrong)| match wrong {
            Disturbance::FailedOver(error) => Some(error.message.clone()),
            _ => None,
        });
        let verdict = if failed.is_some() { self.verdict(known, was_equal).await } else { None };
        let Some((what, verdict)) = failed.zip(verdict) else {
            return (disturbances.into_iter().next().map(|(_, wrong)| wrong), None);
        };
        let writer = known.traffic.writer;
        match verdict {
            FailoverVerdict::Continues(to, command) => (Some(Disturbance::Survived(to)), Some(command)),
            FailoverVerdict::Lost(why) => {
                let code = if why.is(Code::SubscriberAhead) {
                    Code::SubscriberAhead
                } else {
                    Code::FailoverNotAdopted
                };
                let error =
                    not_survived(Diagnostic::new(code, what), "The operation cannot continue", why, writer);
                (Some(Disturbance::FailedOver(error)), None)
            }
            FailoverVerdict::Unclear(why) => {
                // Until that is known, report any other problem first.
                let other = disturbances.into_iter().map(|(_, wrong)| wrong);
                let other = other.into_iter().find(|wrong| !matches!(wrong, Disturbance::FailedOver(..)));
                let unknown = "The operation cannot continue yet";
                let error =
                    not_survived(Diagnostic::new(Code::FailoverUnverified, what), unknown, why, writer);
                (Some(other.unwrap_or(Disturbance::Unclear(error))), None)
            }
        }
    }

    /// Opens databases that are read-only although their cluster accepts writes. They must be so at this poll
    /// and at the one `before`, because a single poll may have met a switchover. Returns the nodes with such
    /// databases at this poll.
    async fn open_databases(
        &self,
        writer: Side,
        observations: &[Observation<'_>],
        before: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        let closed = observations
            .iter()
            .filter(|observation| local_writes::is_half_open(observation.side, writer, &observation.reply));
        let closed: Vec<&Observation<'_>> = closed.collect();
        for observation in closed.iter().filter(|observation| before.contains(&observation.at.what.name)) {
            for line in self.repair_fence_at(observation.at, observation.side, writer).await {
                tracing::warn!(operation = self.context.operation, "{line}");
            }
        }
        closed.iter().map(|observation| observation.at.what.name.clone()).collect()
    }

    /// Unfences or fences the primary of `side`, as the write owner requires. Returns lines that say
    /// what happened.
    async fn repair_fence(&self, known: &Operation, side: Side) -> Vec<String> {
        self.repair_fence_at(self.topology.leader(side), side, known.traffic.writer).await
    }

    /// As `repair_fence`, for a node that may be the primary since a failover.
    async fn repair_fence_at(&self, at: &OnHost<Node>, side: Side, writer: Side) -> Vec<String> {
        let ask = async {
            let known = self.context.known().ok_or("the operation has ended")?;
            let token = token(
                &self.context.raft,
                &self.context.by,
                &self.context.operation,
                &known.traffic,
                self.context.term,
            )
            .await;
            let request = AbortRequest {
                token: Some(token.ok_or("this coordinator is no longer the leader")?),
                cluster: Some(local_writes::led_by(&self.topology.cluster, side, at)),
                side: side.message(),
                writer: writer.message(),
                unopened: false,
            };
            let client =
                self.context.agents.traffic(&at.host, &at.agent).await.map_err(|error| error.to_string());
            client?.abort(request).await.map(Response::into_inner).map_err(|status| explain_status(&status))
        };
        let node = &at.what.name;
        let (state, verb) =
            if side == writer { ("accepts connections", "unfence") } else { ("is fenced", "fence") };
        match ask.await {
            Ok(reply) => {
                let notes = reply.notes.into_iter().map(|note| format!("{node}: {note}"));
                std::iter::once(format!("{node} {state} again")).chain(notes).collect()
            }
            Err(why) => vec![format!("could not {verb} {node} again: {why}")],
        }
    }

    /// Makes a handshake with all agents, so that the log knows how far their journals have come (above all the
    /// tokens of a switchover). A later loss of a journal is then noticed. An unreachable agent gets its
    /// handshake at the next poll or the next switchover.
    async fn greet_all(&self) {
        let nodes = self.topology.nodes.iter().map(|(_, at)| (&at.host, &at.agent));
        let poolers = self.topology.poolers.iter().map(|at| (&at.host, &at.agent));
        let balancers = self.topology.balancers.iter().map(|at| (&at.host, &at.agent));
        let all: BTreeSet<_> = nodes.chain(poolers).chain(balancers).collect();
        let greeted = all
            .into_iter()
            .map(|(host, agent)| self.context.handshake().greet(host, agent, RecordWhen::Generation));
        join_all(greeted).await;
    }

    async fn observation<'s>(&self, side: Side, at: &'s OnHost<Node>) -> Option<Observation<'s>> {
        let (operation, node) = (self.context.operation.clone(), Some(at.what.clone()));
        let request = ObserveRequest { operation, node, ..ObserveRequest::default() };
        let mut is_hung = false;
        let ask = async {
            let client =
                self.context.agents.traffic(&at.host, &at.agent).await.map_err(|error| error.to_string());
            match client?.observe(request).await {
                Ok(reply) => Ok(reply.into_inner()),
                Err(status) => {
                    is_hung =
                        Diagnostic::from_status(&status).is_some_and(|error| error.is(Code::ServerDown));
                    self.context.handshake().again(&at.host, &at.agent, &status).await;
                    Err(explain_status(&status))
                }
            }
        };
        let late = || Err(no_response(RPC_TIMEOUT));
        let answer = tokio::time::timeout(RPC_TIMEOUT, ask).await.unwrap_or_else(|_| late());
        self.context.live.traffic(&self.context.operation, |now| {
            now.record_node(&at.what.name, answer.clone(), tokio::time::Instant::now());
            now.hung.remove(&at.what.name);
            now.hung.extend(is_hung.then(|| at.what.name.clone()));
        });
        answer.ok().map(|reply| Observation { side, at, reply })
    }
}

/// Adds to the report of a failover why the operation does not continue with the promoted node.
fn not_survived(failover: Diagnostic, verdict: &str, why: Diagnostic, writer: Side) -> Diagnostic {
    failover
        .with_detail(format!("{verdict}: {}.", why.message))
        .with_detail(why.detail)
        .with_hint(recovery_hint(writer))
        .with_hint(why.hint)
}

/// Finds out what is wrong with a node. `first` keeps the system identifier and timeline of each primary as
/// first seen. `known` is the primary's timeline according to the log, or 0.
fn disturbance(
    (side, writer): (Side, Side),
    node: &str,
    (leader, known): (bool, u32),
    seen: &ObserveReply,
    first: &mut BTreeMap<String, (u64, u32)>,
) -> Option<Disturbance> {
    if !seen.running {
        return None;
    }
    let what = match (leader, seen.in_recovery) {
        (true, true) => format!("node \"{node}\" was the primary of the {side} cluster and is a standby now"),
        (false, false) => {
            format!("node \"{node}\" was a standby of the {side} cluster and has been promoted")
        }
        (false, true) => return None,
        (true, false) => {
            let now = (seen.system_identifier, seen.timeline);
            let known = if known > 0 { known } else { seen.timeline };
            let before = *first.entry(node.to_owned()).or_insert((seen.system_identifier, known));
            if before == now {
                return wrong_fence(side, writer, node, seen);
            }
            format!(
                "node \"{node}\", the primary of the {side} cluster, is on timeline {} of system {} and was on \
                 timeline {} of system {}",
                now.1, now.0, before.1, before.0
            )
        }
    };
    let error = Diagnostic::new(Code::FailoverNotAdopted, what);
    Some(Disturbance::FailedOver(
        error.with_detail(consequence(side, writer)).with_hint(recovery_hint(writer)),
    ))
}

/// Reports a primary whose fence contradicts the write owner, or a subscriber that runs scheduled jobs.
fn wrong_fence(side: Side, writer: Side, node: &str, seen: &ObserveReply) -> Option<Disturbance> {
    let error = |code, what: String| {
        Diagnostic::new(code, format!("node \"{node}\", the primary of the {side} cluster, {what}"))
    };
    let local_writes = |error: Diagnostic| {
        error
            .with_detail(format!("Anything written to \"{node}\" in the meantime exists only there."))
            .with_hint("Find those writes and copy them manually, then retry.")
    };
    if side != writer && seen.open {
        let what = format!("accepted connections although the {writer} cluster accepts writes");
        let error =
            error(Code::FenceRestored, what).with_detail("Its client authentication file was replaced.");
        return Some(Disturbance::Open(local_writes(error)));
    }
    if side != writer && !seen.scheduler.is_empty() {
        let what = format!("is a subscriber of the {writer} cluster, but {}", seen.scheduler);
        return Some(Disturbance::Jobs(local_writes(error(Code::SubscriberSchedulerEnabled, what))));
    }
    if side == writer && seen.fenced {
        let error = error(Code::PrimaryWasFenced, "was fenced although it should accept writes".to_owned())
            .with_detail(
                "An earlier fence reappeared, possibly because an old image of its files was restored.",
            )
            .with_hint(
                "Make sure that nothing else on that host was restored to an earlier state, then retry.",
            );
        return Some(Disturbance::Closed(error));
    }
    None
}

/// What a failover of `side` means for the operation. Logical slots and origins belong to one server; before
/// PostgreSQL 17 no standby has them.
fn consequence(side: Side, writer: Side) -> String {
    match (side == writer, writer) {
        (true, Side::Old) => {
            "The logical slots from which the new cluster replicates did not fail over, so it \
                              is unknown which changes the new cluster misses."
                .to_owned()
        }
        (true, Side::New) => "The logical slots from which the old cluster replicates did not fail over, so \
                              rollback is no longer possible."
            .to_owned(),
        // This cannot be repaired: the publisher skips what was confirmed to it, and mentions that only in its
        // log.
        (false, _) => format!(
            "The {writer} cluster continues to accept writes. The current primary of the {side} cluster is fenced \
             by the agent on its own host. It may lack changes that the former primary had confirmed, so no \
             traffic can be switched to it."
        ),
    }
}

/// What the operator can do after a failover that the operation does not survive.
fn recovery_hint(writer: Side) -> String {
    let end = match writer {
        Side::Old => "Cancel the operation and start again",
        Side::New => "Finish the operation, which keeps the new cluster",
    };
    format!("{end}, or make the former primary the primary again and retry.")
}

/// Evidence for a failover of the subscriber: how far its new primary had come when first seen, next to
/// what was confirmed to the slots. (Slots also advance over WAL without changes.)
fn gap(writer: Side, observations: &[Observation<'_>], topology: &TrafficTopology) -> Vec<String> {
    let confirmed =
        observations.iter().find(|observation| observation.at.what.name == topology.leader(writer).what.name);
    let leads = |observation: &&Observation<'_>| {
        observation.side != writer && observation.reply.running && !observation.reply.in_recovery
    };
    let (Some(from), Some(to)) = (confirmed, observations.iter().find(leads)) else { return Vec::new() };
    let line = |slot: &SlotAt| {
        let (node, database) = (&to.at.what.name, &slot.database);
        let origin = to.reply.origins.iter().find(|origin| origin.database == *database);
        let (had, confirmed) = (Lsn(origin.map_or(0, |origin| origin.lsn)), Lsn(slot.lsn));
        let verdict = if had < confirmed {
            "any changes between these positions are missing"
        } else {
            "no gap was detected"
        };
        format!(
            "database \"{database}\": {node} had applied up to {had} when its promotion was detected, and \
             slot {} has confirmed {confirmed}: {verdict}",
            slot.slot
        )
    };
    from.reply.confirmed.iter().map(line).collect()
}

#[cfg(test)]
#[path = "watch_tests.rs"]
mod tests;
