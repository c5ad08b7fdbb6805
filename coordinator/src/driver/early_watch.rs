//! From the conversion until an operation is first ready for switchover: adopts a failover of either cluster. It
//! never stops the operation, so that it can still adopt the failover later. The status shows what prevents that.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use pgleap_core::plan::{NodeReport, TrafficTopology};
use pgleap_core::state::{Command, Operation, Status};
use pgleap_proto::traffic::ObserveRequest;
use pgleap_proto::{Code, Diagnostic};

use super::failover_check::{AdoptionReport, FailoverVerdict, has_changed_role, observe_all_nodes};
use super::task::TaskContext;

/// No monitor runs yet, so each poll opens a session with every node.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How many polls in a row must find a failover.
const CONFIRMATIONS: u32 = 3;

/// Runs until the driver aborts it.
pub(super) async fn run(context: TaskContext, topology: TrafficTopology) {
    let operation = &context.operation;
    // Nodes that ran as primaries beside the plan's. That the latter stops responding does not make them right.
    let mut rivals = BTreeSet::new();
    let (mut polls, mut report) = (0, AdoptionReport::new(&context));
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(known) = context.known().filter(|_| context.leads()) else { return };
        let nodes = || topology.nodes.iter().filter(|(side, _)| known.may_fail_over(*side));
        let replies = join_all(nodes().map(|(_, at)| {
            let (operation, node) = (operation.clone(), Some(at.what.clone()));
            context.handshake().observe(at, ObserveRequest { operation, node, ..ObserveRequest::default() })
        }))
        .await;
        let seen = nodes().zip(&replies).filter_map(|((side, at), reply)| {
            Some(NodeReport { side: *side, at, reply: reply.as_ref().filter(|reply| reply.running)? })
        });
        let seen: Vec<NodeReport<'_>> = seen.collect();
        for planned in seen.iter().filter(|node| node.at == topology.leader(node.side)) {
            for other in seen.iter().filter(|node| node.side == planned.side && node.at != planned.at) {
                if planned.reply.in_recovery || other.reply.in_recovery {
                    rivals.remove(&other.at.what.name);
                } else {
                    rivals.insert(other.at.what.name.clone());
                }
            }
        }
        let rival = seen.iter().find(|node| rivals.contains(&node.at.what.name));
        let has_failed_over =
            rival.is_none() && seen.iter().any(|node| has_changed_role(&known, &topology, node));
        polls = if has_failed_over { polls + 1 } else { 0 };
        let error = if polls >= CONFIRMATIONS {
            adopt(&context, &known, &topology).await.err()
        } else {
            rival.map(|node| second_primary(&topology, node))
        };
        report.record(&known, error);
    }
}

async fn adopt(
    context: &TaskContext,
    known: &Operation,
    topology: &TrafficTopology,
) -> Result<(), Diagnostic> {
    let TaskContext { raft, agents, by, operation, .. } = context;
    let observations = observe_all_nodes(raft, agents, by, operation, topology).await;
    let error = |message: &str| Diagnostic::new(Code::FailoverNotAdopted, message);
    let hint = "Make the former primary the primary again, or cancel the operation and start again.";
    match observations.failover_verdict(known, false) {
        Some(FailoverVerdict::Continues(_, command)) if needs_review(known, &command) => {
            Err(error("the operation has stopped for another reason").with_hint("Fix that, and retry."))
        }
        Some(FailoverVerdict::Continues(_, command)) => {
            raft.propose(by, None, command).await.map(drop).map_err(|rejected| rejected.diagnostic())
        }
        Some(FailoverVerdict::Unclear(why)) => Err(why),
        Some(FailoverVerdict::Lost(why)) => Err(why.with_hint(hint)),
        None if known.plan.uses_pglogical() => {
            Err(error("an upgrade from PostgreSQL 9.6 does not survive a failover")
                .with_hint("Cancel the operation, and start again."))
        }
        None => {
            Err(error("an agent does not respond, or the operation has no trailing slots").with_hint(hint))
        }
    }
}

fn second_primary(topology: &TrafficTopology, rival: &NodeReport<'_>) -> Diagnostic {
    let (name, planned) = (&rival.at.what.name, &topology.leader(rival.side).what.name);
    let message =
        format!("nodes \"{planned}\" and \"{name}\" both ran as primaries of the {} cluster", rival.side);
    Diagnostic::new(Code::FailoverUnverified, message).with_hint("Run both nodes, one of them as a standby.")
}

/// Whether the operation has stopped for something that the failover does not explain. `pgleap retry` adopts it then.
fn needs_review(operation: &Operation, command: &Command) -> bool {
    let Status::Stopped(stop) = &operation.status else { return false };
    stop.step.as_ref().is_none_or(|id| match command {
        Command::FailoverAdopted { plan, .. } => !plan.step(id).is_some_and(|step| operation.repeats(step)),
        _ => false,
    })
}
