//! At the gate: watches that both leaders are still the ones the operation knows, and that only the leader of
//! the write owner lets clients in.
//!
//! The operation stops if a leader failed over, or if somebody removed or restored a fence. A person then
//! decides what can continue and what must be redone. The watch puts the fences right before it stops the
//! operation. One failover is survived: if the old cluster failed over to a node that has every slot and
//! lacks no data, the operation continues with that node.
//!
//! If an agent does not answer, the status shows that, and nothing stops.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use pgleap_common::service;
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{AbortRequest, ObserveReply, ObserveRequest, SlotAt};
use tonic::Response;

use super::agent_handshake::RecordWhen;
use super::failover_check::{FailoverVerdict, observe_all_nodes};
use super::offers;
use super::reads::token;
use super::strays;
use super::task::TaskContext;
use crate::explain::explain_status;
use pgleap_core::plan::{OnHost, Side, TrafficTopology};
use pgleap_core::state::{Command, Operation, Status};

const LOOK: Duration = Duration::from_secs(1);
const ANSWER: Duration = Duration::from_secs(5);
/// How many looks in a row must agree: a single look may have met a server that is starting.
const SURE: u32 = 3;
/// The same while it is not known whether the operation survives a failover. The time is longer than a worker
/// needs to notice that its publisher is gone (`wal_receiver_timeout`, 60 s).
const SURE_UNCLEAR: u32 = 100;
/// The same for a fence on the side that takes the writes. The time is longer than an agent may repeat an old
/// sample, which may come from a pause that has just ended.
const SURE_CLOSED: u32 = 6;

pub(super) struct WatchTask {
    pub(super) context: TaskContext,
    pub(super) topology: TrafficTopology,
}

/// What is wrong with a node, in words.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Wrong {
    /// Its side failed over: what was seen, and what the operator can do.
    FailedOver(String, String),
    /// The old cluster failed over to this node, and the operation can continue with it.
    Survived(String),
    /// The old cluster failed over, and it is not known yet whether the operation can continue. Fields as in
    /// `FailedOver`.
    Unclear(String, String),
    /// It leads the side that follows, and lets clients in.
    Open(String),
    /// It leads the side that follows, and a scheduler inside it launches jobs.
    Jobs(String),
    /// It leads the side that takes the writes, and keeps clients out.
    Closed(String),
    /// It leads the side that follows, and somebody wrote rows there; with the commands to type.
    Strays(String, Vec<String>),
}

impl Wrong {
    /// How many looks in a row must agree.
    fn looks(&self) -> u32 {
        match self {
            Wrong::Closed(_) => SURE_CLOSED,
            Wrong::Unclear(..) => SURE_UNCLEAR,
            _ => SURE,
        }
    }

    /// Whether both looks found the same problem. The texts may differ: what to do after a failover can be
    /// worded differently each time.
    fn is_same(&self, other: &Wrong) -> bool {
        match (self, other) {
            (Wrong::FailedOver(what, _), Wrong::FailedOver(other, _)) => what == other,
            (Wrong::Unclear(..), Wrong::Unclear(..)) | (Wrong::Strays(..), Wrong::Strays(..)) => true,
            _ => self == other,
        }
    }
}

/// The state of one node, as its agent reported it.
struct Look<'n> {
    side: Side,
    at: &'n OnHost<Node>,
    reply: ObserveReply,
}

impl WatchTask {
    /// Runs until the operation leaves the gate; the driver aborts it then.
    pub(super) async fn run(self) {
        // Run both side by side, so that an agent that is away delays only the greetings.
        let watch = async { tokio::join!(self.watch(), self.greet_all()) };
        tokio::select! {
            biased;
            _ = watch => {}
            () = self.keep_offering() => {}
        }
    }

    /// Sends offers to both leaders' agents, so that the agents of other hosts may ask them what they need to
    /// know.
    async fn keep_offering(&self) {
        let offered = offers::of_traffic(&self.topology);
        loop {
            let all = offered
                .iter()
                .map(|offered| self.context.handshake().offer(&self.context.operation, offered));
            // If an agent does not answer, the status shows it, and the next round asks it again.
            join_all(all).await;
            tokio::time::sleep(LOOK).await;
        }
    }

    async fn watch(&self) {
        let mut first: BTreeMap<String, (u64, u32)> = BTreeMap::new();
        let (mut suspicion, mut evidence, mut seen): (Option<Wrong>, _, _) = (None, Vec::new(), 0);
        let mut half_open = BTreeSet::new();
        loop {
            let known = self.context.known().filter(|known| known.status == Status::AtGate);
            let Some(known) = known.filter(|_| self.context.leads()) else { return };
            let writer = known.traffic.writer;
            let looks = join_all(self.topology.nodes.iter().map(|(side, at)| self.look(*side, at))).await;
            let looks: Vec<Look<'_>> = looks.into_iter().flatten().collect();
            half_open = self.open_databases(writer, &looks, &half_open).await;
            let timeline = if known.plan.may_survive() { known.old_timeline() } else { 0 };
            let wrongs = looks.iter().filter_map(|Look { side, at, reply }| {
                let leader = self.topology.leader(*side).what.name == at.what.name;
                let strays = || {
                    let cluster = service::cluster_of(&self.context.operation);
                    strays::written(cluster, (*side, writer), &at.what, reply).filter(|_| leader)
                };
                disturbance((*side, writer), &at.what.name, (leader, timeline), reply, &mut first)
                    .or_else(|| strays().map(|(reason, evidence)| Wrong::Strays(reason, evidence)))
                    .map(|wrong| (*side, wrong))
            });
            let (wrong, goes_on) = self.fate_of(&known, wrongs.collect()).await;
            if wrong
                .as_ref()
                .is_some_and(|wrong| suspicion.as_ref().is_some_and(|before| wrong.is_same(before)))
            {
                (seen, suspicion) = (seen + 1, wrong);
            } else {
                (evidence, seen) = (gap(writer, &looks, &self.topology), u32::from(wrong.is_some()));
                suspicion = wrong;
            }
            if let Some(wrong) = suspicion.clone().filter(|wrong| seen >= wrong.looks()) {
                let (reason, evidence, failover) = match wrong {
                    Wrong::Survived(_) => {
                        if let Some(command) = goes_on {
                            // The log refuses this if the operation has left the gate. The next watch then
                            // looks again.
                            let _ = self.context.raft.propose(&self.context.by, None, command).await;
                        }
                        return;
                    }
                    Wrong::FailedOver(what, so) | Wrong::Unclear(what, so) => {
                        (format!("{what}; {so}"), evidence, true)
                    }
                    Wrong::Open(reason) => (reason, self.put_right(&known, writer.other()).await, false),
                    Wrong::Closed(reason) => (reason, self.put_right(&known, writer).await, false),
                    Wrong::Jobs(reason) => (reason, evidence, false),
                    Wrong::Strays(reason, evidence) => (reason, evidence, false),
                };
                let operation = self.context.operation.clone();
                let command = Command::Disturbed { operation, reason, evidence, failover };
                // The log refuses this if the operation has left the gate. The problem then needs no report.
                let _ = self.context.raft.propose(&self.context.by, None, command).await;
                return;
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Picks the problem to report. If the old cluster failed over and the operation can continue, also
    /// returns the command for that.
    async fn fate_of(
        &self,
        known: &Operation,
        wrongs: Vec<(Side, Wrong)>,
    ) -> (Option<Wrong>, Option<Command>) {
        let survivable = known.traffic.writer == Side::Old && known.plan.may_survive();
        let failed = wrongs.iter().find_map(|(side, wrong)| match wrong {
            Wrong::FailedOver(what, _) if survivable && *side == Side::Old => Some(what.clone()),
            _ => None,
        });
        // If the new side failed over as well, the operation cannot survive.
        let both =
            wrongs.iter().any(|(side, wrong)| *side == Side::New && matches!(wrong, Wrong::FailedOver(..)));
        let Some(what) = failed.filter(|_| !both) else {
            return (wrongs.into_iter().next().map(|(_, wrong)| wrong), None);
        };
        let (raft, agents) = (&self.context.raft, &self.context.agents);
        match observe_all_nodes(raft, agents, &self.context.by, &self.context.operation, &self.topology)
            .await
            .failover_verdict(known)
        {
            FailoverVerdict::GoesOn(to, command) => (Some(Wrong::Survived(to)), Some(command)),
            FailoverVerdict::Lost(why) => (Some(Wrong::FailedOver(what, format!("{why}: {AGAIN}"))), None),
            FailoverVerdict::Unclear(why) => {
                // Until that is known, report any other problem first.
                let other = wrongs.into_iter().map(|(_, wrong)| wrong);
                let other = other.into_iter().find(|wrong| !matches!(wrong, Wrong::FailedOver(..)));
                let so = format!(
                    "whether it lacks anything that the new cluster has applied is not known: {why}: {AGAIN}"
                );
                (Some(other.unwrap_or(Wrong::Unclear(what, so))), None)
            }
        }
    }

    /// Opens databases that are closed to writes although their side takes the writes. They must be closed at
    /// this look and at the one `before`, because a single look may have met a switchover. Returns the nodes
    /// with such databases at this look.
    async fn open_databases(
        &self,
        writer: Side,
        looks: &[Look<'_>],
        before: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        let closed = looks.iter().filter(|look| strays::is_half_open(look.side, writer, &look.reply));
        let closed: Vec<&Look<'_>> = closed.collect();
        for look in closed.iter().filter(|look| before.contains(&look.at.what.name)) {
            for line in self.put_right_at(look.at, look.side, writer).await {
                tracing::warn!(operation = self.context.operation, "{line}");
            }
        }
        closed.iter().map(|look| look.at.what.name.clone()).collect()
    }

    /// Opens or closes the leader of `side` to clients, as the write owner requires. Returns lines that say
    /// what happened.
    async fn put_right(&self, known: &Operation, side: Side) -> Vec<String> {
        self.put_right_at(self.topology.leader(side), side, known.traffic.writer).await
    }

    /// As `put_right`, for a node that may lead its side since a failover.
    async fn put_right_at(&self, at: &OnHost<Node>, side: Side, writer: Side) -> Vec<String> {
        let ask = async {
            let known = self.context.known().ok_or("the operation is over")?;
            let token = token(
                &self.context.raft,
                &self.context.by,
                &self.context.operation,
                &known.traffic,
                self.context.term,
            )
            .await;
            let request = AbortRequest {
                token: Some(token.ok_or("this coordinator leads no more")?),
                cluster: Some(strays::led_by(&self.topology.cluster, side, at)),
                side: side.message(),
                writer: writer.message(),
                unopened: false,
            };
            let client =
                self.context.agents.traffic(&at.host, &at.agent).await.map_err(|error| error.to_string());
            client?.abort(request).await.map(Response::into_inner).map_err(|status| explain_status(&status))
        };
        let node = &at.what.name;
        let (done, not) =
            if side == writer { ("lets clients in", "opened") } else { ("keeps clients out", "closed") };
        match ask.await {
            Ok(reply) => {
                let told = reply.notes.into_iter().map(|note| format!("{node}: {note}"));
                std::iter::once(format!("{node} {done} again")).chain(told).collect()
            }
            Err(why) => vec![format!("{node} could NOT be {not} to clients again: {why}")],
        }
    }

    /// Greets all agents, so that the log knows how far their journals have come (above all the tokens of a
    /// switchover). A later loss of a journal is then noticed. An agent that does not answer is greeted at
    /// the next look or the next switchover.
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

    async fn look<'s>(&self, side: Side, at: &'s OnHost<Node>) -> Option<Look<'s>> {
        let (operation, node) = (self.context.operation.clone(), Some(at.what.clone()));
        let request = ObserveRequest { operation, node, ..ObserveRequest::default() };
        let ask = async {
            let client =
                self.context.agents.traffic(&at.host, &at.agent).await.map_err(|error| error.to_string());
            match client?.observe(request).await {
                Ok(reply) => Ok(reply.into_inner()),
                Err(status) => {
                    self.context.handshake().again(&at.host, &at.agent, &status).await;
                    Err(explain_status(&status))
                }
            }
        };
        let late = || Err(format!("no answer within {} s", ANSWER.as_secs()));
        let answer = tokio::time::timeout(ANSWER, ask).await.unwrap_or_else(|_| late());
        self.context.live.traffic(&self.context.operation, |now| {
            now.nodes.insert(at.what.name.clone(), answer.clone());
        });
        answer.ok().map(|reply| Look { side, at, reply })
    }
}

/// What to do if the operation cannot continue with the old cluster's new leader.
const AGAIN: &str = "cancel and start again, or make the former leader lead again, then retry";

/// Finds out what is wrong with a node. `first` keeps the system identifier and timeline of each leader as
/// first seen. `known` is the old leader's timeline by the log, or 0.
fn disturbance(
    (side, writer): (Side, Side),
    node: &str,
    (leader, known): (bool, u32),
    seen: &ObserveReply,
    first: &mut BTreeMap<String, (u64, u32)>,
) -> Option<Wrong> {
    if !seen.running {
        return None;
    }
    let what = match (leader, seen.in_recovery) {
        (true, true) => format!("{node} was the leader of the {side} cluster and is a standby now"),
        (false, false) => {
            format!("{node} was a standby of the {side} cluster and takes writes of its own now")
        }
        (false, true) => return None,
        (true, false) => {
            let now = (seen.system_identifier, seen.timeline);
            let known = if side == Side::Old && known > 0 { known } else { seen.timeline };
            let before = *first.entry(node.to_owned()).or_insert((seen.system_identifier, known));
            if before == now {
                return fence_astray(side, writer, node, seen);
            }
            format!(
                "{node}, the leader of the {side} cluster, is on timeline {} of system {} and was on timeline {} of system {}",
                now.1, now.0, before.1, before.0
            )
        }
    };
    Some(Wrong::FailedOver(what, redo(side, writer)))
}

/// Reports a leader that is open or closed to clients against the write owner, or that runs scheduled jobs
/// although its side follows.
fn fence_astray(side: Side, writer: Side, node: &str, seen: &ObserveReply) -> Option<Wrong> {
    let there = format!(
        "What was written to {node} meanwhile is nowhere else: look for it there and take it over by hand, then retry"
    );
    if side != writer && seen.open {
        return Some(Wrong::Open(format!(
            "{node}, the leader of the {side} cluster, let clients in although the {writer} cluster takes the writes: its client \
             authentication file was replaced. {there}"
        )));
    }
    if side != writer && !seen.scheduler.is_empty() {
        return Some(Wrong::Jobs(format!(
            "{node}, the leader of the {side} cluster, is to follow the {writer} cluster, but {}. {there}",
            seen.scheduler
        )));
    }
    if side == writer && seen.fenced {
        return Some(Wrong::Closed(format!(
            "{node}, the leader of the {side} cluster, kept clients out although it takes the writes: a fence of an earlier time \
             came back, with an old image of its files perhaps. Make sure that nothing else on that host went back in time, then retry"
        )));
    }
    None
}

/// What a failover of `side` costs, and what the operator can do. Logical slots and origins belong to one
/// server; before PostgreSQL 17 no standby has them.
fn redo(side: Side, writer: Side) -> String {
    let again = "or make the former leader lead again, then retry";
    match (side == writer, writer) {
        (true, Side::Old) => format!(
            "its logical slots, from which the new cluster follows, did not move with it, so nothing tells what the new \
             cluster misses from here on: cancel and start again, {again}"
        ),
        (true, Side::New) => format!(
            "its logical slots, from which the old cluster follows, did not move with it, so there is no way back any more: \
             finish, which keeps the new cluster, {again}"
        ),
        // No look can repair this: the publisher silently skips what was confirmed to it, and mentions that
        // only in its log.
        (false, _) => {
            let way = if writer == Side::Old {
                "cancel and start again"
            } else {
                "finish, which keeps the new cluster"
            };
            format!(
                "the {writer} cluster takes the writes and goes on. What leads the {side} cluster now is closed to clients by the \
                 agent of its own host; it may miss what the former leader had confirmed, and nothing may be moved to it: {way}, \
                 {again}"
            )
        }
    }
}

/// Evidence for a failover of the side that follows: how far its new leader had come when first seen, next to
/// what was confirmed to the slots. (Slots also advance over WAL without changes.)
fn gap(writer: Side, looks: &[Look<'_>], topology: &TrafficTopology) -> Vec<String> {
    let confirmed = looks.iter().find(|look| look.at.what.name == topology.leader(writer).what.name);
    let leads = |look: &&Look<'_>| look.side != writer && look.reply.running && !look.reply.in_recovery;
    let (Some(from), Some(to)) = (confirmed, looks.iter().find(leads)) else { return Vec::new() };
    let line = |slot: &SlotAt| {
        let (node, database) = (&to.at.what.name, &slot.database);
        let origin = to.reply.origins.iter().find(|origin| origin.database == *database);
        let (had, confirmed) = (Lsn(origin.map_or(0, |origin| origin.lsn)), Lsn(slot.lsn));
        let verdict = if had < confirmed {
            "unless that is WAL without changes, it is missing"
        } else {
            "no gap was seen"
        };
        format!(
            "database \"{database}\": {node} had {had} when first seen to lead, {confirmed} is confirmed to slot {}: {verdict}",
            slot.slot
        )
    };
    from.reply.confirmed.iter().map(line).collect()
}

#[cfg(test)]
#[path = "watch_tests.rs"]
mod tests;
