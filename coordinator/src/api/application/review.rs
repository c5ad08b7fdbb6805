//! One review during an operation: collects both clusters' workloads, tries the writer's on the other cluster, and compares
//! the traffic.

use std::collections::{BTreeSet, HashSet};

use futures::future::{join_all, try_join};
use pgleap_core::plan::{OnHost, Side, TrafficTopology};
use pgleap_core::state::Operation;
use pgleap_proto::Diagnostic;
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind as Step;
use pgleap_proto::workload::concern::Kind;
use pgleap_proto::workload::{
    CollectRequest, Concern, Plan, Review, SampledResult, Statement, TrialResult, Workload,
};
use pgleap_workload::{report, traffic};
use tokio::time::Instant;

use super::trial::{Questions, retain_applications};
use crate::api::Api;
use crate::driver::wait_until_applied;

/// What a review does besides the usual.
#[derive(Debug, Default)]
pub(in crate::api) struct Wish {
    /// The source may be spared questions that it has answered before.
    pub is_background: bool,
    /// For how many statements the plans are compared.
    pub top: usize,
    /// Statements to add.
    pub given: Vec<Statement>,
    /// First discard what was collected.
    pub forget: bool,
    /// Replaces the result that the agents keep.
    pub sampled: Option<SampledResult>,
}

/// A review with its evidence.
pub(in crate::api) struct Reviewed {
    pub review: Review,
    pub(super) old: Workload,
    pub(super) new: Workload,
    pub(super) source: TrialResult,
    pub(super) target: TrialResult,
    /// The nodes whose agents have sampled values.
    pub(super) with_samples: Vec<OnHost<Node>>,
}

#[derive(Default)]
struct Collected {
    workload: Workload,
    gaps: BTreeSet<String>,
    lacks_a_node: bool,
    sampled: SampledResult,
    with_samples: Vec<OnHost<Node>>,
}

impl Api {
    pub(in crate::api) async fn review(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        wish: Wish,
    ) -> Result<Reviewed, Diagnostic> {
        let memory = self.reviews.of(operation);
        let writer = operation.traffic.writer;
        let collect = |side| Box::pin(self.collect_side(operation, topology, side, &wish));
        let (old, new) = try_join(collect(Side::Old), collect(Side::New)).await?;
        if wish.forget {
            *memory.kept() = Default::default();
        }
        let kept = memory.kept().clone();
        let writers = if writer == Side::Old { &old } else { &new };
        let mut statements = writers.workload.statements.clone();
        if writers.lacks_a_node {
            let known: HashSet<String> = statements.iter().map(|one| one.id.clone()).collect();
            statements.extend(kept.suspects.into_iter().filter(|one| !known.contains(&one.id)));
        }
        let (regressions, in_traffic) = traffic::judge(&old.workload, &new.workload);
        let planned =
            statements.iter().take(wish.top).map(|one| &one.id).chain(regressions.iter().map(|one| &one.id));
        let questions = Questions {
            source: topology.leader(writer),
            to_major: topology.leader(writer.other()).what.major,
            databases: &databases(topology),
            statements: &statements,
            planned: &planned.cloned().collect(),
        };
        let mut source = if wish.is_background { kept.source } else { TrialResult::default() };
        let (mut review, mut target) =
            self.try_all(&questions, topology.leader(writer.other()), &mut source).await?;
        let known = memory.review().unwrap_or_default();
        let is_in = |all: &[Concern], one: &Concern| {
            all.iter().any(|other| (&other.id, other.kind) == (&one.id, one.kind))
        };
        if review.findings.iter().any(|one| report::blocks(one) && !is_in(&known.findings, one)) {
            // The DDL that a statement needs may be on its way. If replication is stuck, the findings stand.
            let subscriber = (operation.id.as_str(), topology, writer.other());
            let _ =
                wait_until_applied(&self.agents, subscriber, (&operation.plan.traffic, &[]), Instant::now())
                    .await;
            source.statements.retain(|id, _| review.findings.iter().all(|one| one.id != *id));
            let first = review.findings;
            (review, target) = self.try_all(&questions, topology.leader(writer.other()), &mut source).await?;
            review.findings.retain(|one| is_in(&first, one));
        }

        let plans = if writer == Side::Old { [&source, &target] } else { [&target, &source] };
        regressions.into_iter().for_each(|one| report::add(&mut review.findings, with_plans(one, plans)));
        review.gaps = old.gaps.union(&new.gaps).cloned().collect();
        let mut kept = memory.kept();
        let suspects: HashSet<&String> = review.findings.iter().map(|one| &one.id).collect();
        kept.suspects = statements.iter().filter(|one| suspects.contains(&one.id)).cloned().collect();
        kept.source = TrialResult { routines: Vec::new(), ..source.clone() };
        kept.source.statements.retain(|id, _| !suspects.contains(id));
        writers.sampled.findings.iter().for_each(|one| report::add(&mut review.findings, one.clone()));
        review.gaps.extend(writers.sampled.gaps.iter().cloned());
        let waiver = self.waivers(operation);
        review.findings.iter_mut().for_each(|one| one.waiver = waiver(one));
        report::sort(&mut review.findings);
        let coverage = review.coverage.get_or_insert_default();
        coverage.in_traffic = in_traffic;
        coverage.reads = writers.sampled.compared;
        memory.publish(&review);
        let with_samples = [old.with_samples, new.with_samples].concat();
        Ok(Reviewed { review, old: old.workload, new: new.workload, source, target, with_samples })
    }

    async fn try_all(
        &self,
        questions: &Questions<'_>,
        target: &OnHost<Node>,
        source: &mut TrialResult,
    ) -> Result<(Review, TrialResult), Diagnostic> {
        let trial = Box::pin(questions.ask_source(self, source)).await?;
        let target = self.try_on(target, trial).await?;
        Ok((Box::pin(questions.conclude(self, source, &target)).await?, target))
    }

    /// A standby that is down must not prevent a rollback, so only the primary has to answer.
    async fn collect_side(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        side: Side,
        wish: &Wish,
    ) -> Result<Collected, Diagnostic> {
        let mut request = CollectRequest {
            operation: operation.id.clone(),
            forget: wish.forget,
            ..CollectRequest::default()
        };
        if side == operation.traffic.writer {
            request.given.clone_from(&wish.given);
            request.sampled.clone_from(&wish.sampled);
        }
        let primary = topology.leader(side);
        let (standbys, down) = self.standbys(operation, topology, side);
        let all = Vec::from_iter(std::iter::once(primary).chain(standbys));
        let replies = join_all(all.iter().map(|at| self.collect(at, request.clone()))).await;
        let having =
            all.iter().zip(&replies).filter(|(_, reply)| reply.as_ref().is_ok_and(|one| one.has_samples));
        let with_samples = having.map(|(at, _)| (*at).clone()).collect();
        let mut replies = replies.into_iter();
        let mut first = replies.next().transpose()?.unwrap_or_default();
        let sampled = first.sampled.take().unwrap_or_default();
        let mut collected = Collected { sampled, with_samples, ..Collected::default() };
        let mut workloads = vec![first];
        let down =
            down.into_iter().map(|at| Err(Diagnostic::unspecified(format!("node {} is down", at.what.name))));
        for reply in replies.chain(down) {
            match reply {
                Ok(workload) => workloads.push(workload),
                Err(error) => {
                    collected.lacks_a_node = true;
                    collected.gaps.insert(format!("statements were not collected: {error}"));
                }
            }
        }
        for Workload { missing_statistics, missing_log, .. } in &workloads {
            let texts = [
                ("statements are not collected", missing_statistics),
                ("clients' errors are not compared", missing_log),
            ];
            let missing = texts.into_iter().filter(|(_, why)| !why.is_empty());
            collected.gaps.extend(missing.map(|(what, why)| format!("{what}: {why}")));
        }
        collected.workload = traffic::merged(workloads);
        retain_applications(
            &mut collected.workload.statements,
            &databases(topology),
            &logins(operation, topology),
        );
        Ok(collected)
    }

    /// Those of a cluster that may be running, and those that the monitor knows to be down.
    pub(super) fn standbys<'t>(
        &self,
        operation: &Operation,
        topology: &'t TrafficTopology,
        side: Side,
    ) -> (Vec<&'t OnHost<Node>>, Vec<&'t OnHost<Node>>) {
        let observed = self.live.traffic_now(&operation.id).nodes;
        let standbys = topology.nodes.iter().filter(|(of, at)| {
            *of == side
                && at.what.name != topology.leader(side).what.name
                && !operation.abandoned.contains(&at.host)
        });
        standbys.map(|(_, at)| at).partition(|at| {
            observed.get(&at.what.name).is_none_or(|one| one.as_ref().is_ok_and(|node| node.running))
        })
    }
}

pub(super) fn databases(topology: &TrafficTopology) -> Vec<String> {
    topology.cluster.databases.iter().map(|one| one.database.clone()).collect()
}

/// Those with which pgleap replicates and dumps. An application may share the superuser, whose statements the agents tell apart.
fn logins(operation: &Operation, topology: &TrafficTopology) -> Vec<String> {
    let dumping = operation.plan.steps.iter().filter_map(|step| match &step.action.kind {
        Some(Step::Rehearse(rehearse)) => Some(&rehearse.upstream.as_ref()?.user),
        _ => None,
    });
    let all = dumping.chain([&topology.cluster.old_login, &topology.cluster.new_login]);
    all.filter(|login| [&topology.old, &topology.new].iter().all(|at| **login != at.what.superuser))
        .cloned()
        .collect()
}

/// `plans` are those of the old cluster and of the new one.
fn with_plans(mut regression: Concern, plans: [&TrialResult; 2]) -> Concern {
    let [before, after] =
        plans.map(|result| result.statements.get(&regression.id).and_then(|outcome| outcome.plan.clone()));
    if regression.kind() == Kind::Slower {
        let labeled = |plan: Plan| [vec!["plan for unknown values:".to_owned()], plan.lines].concat();
        regression.before.extend(before.into_iter().flat_map(labeled));
        regression.after.extend(after.into_iter().flat_map(labeled));
    }
    regression
}
