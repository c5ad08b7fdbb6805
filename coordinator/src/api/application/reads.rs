//! `statements --sample`: runs sampled reads on a standby of each cluster. The coordinator knows them only by their ids.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use futures::future::try_join_all;
use pgleap_common::units::count;
use pgleap_core::plan::{OnHost, Side, TrafficTopology};
use pgleap_core::state::Operation;
use pgleap_proto::Diagnostic;
use pgleap_proto::node::Node;
use pgleap_proto::workload::concern::Kind;
use pgleap_proto::workload::reads_request::Stage;
use pgleap_proto::workload::{
    Analyze, Concern, Measurement, Provide, ReadName, ReadsReply, ReadsRequest, Run, Sample, SampledResult,
    Source, Statement,
};
use pgleap_workload::reads::{Round, helpful_settings, is_restored, share};
use tokio::time::Instant;

use super::review::databases;
use crate::api::Api;
use crate::driver::{AgentCalls, greet, wait_until_applied};

/// The budget is cut into this many shares. Sampling takes one, the first round three, and the rest is for its suspects.
const SHARES: u32 = 8;
const MAX_SAMPLING: Duration = Duration::from_secs(10);
const MAX_EXECUTION: Duration = Duration::from_secs(10);
/// What a call may take beyond its share.
const CALL_MARGIN: Duration = Duration::from_secs(120);

/// By the sample's id.
type Measurements = BTreeMap<String, Measurement>;

struct Comparison<'a> {
    api: &'a Api,
    operation: &'a Operation,
    topology: &'a TrafficTopology,
    /// The nodes that are sampled.
    sources: Vec<&'a OnHost<Node>>,
    /// Where the reads run.
    old: &'a OnHost<Node>,
    new: &'a OnHost<Node>,
    share: Duration,
}

/// Sampled reads need agents on the standbys.
pub(super) fn can_sample(topology: &TrafficTopology) -> bool {
    !topology.cluster.has_remote()
}

impl Api {
    /// `workload` has the writer's statements, the most expensive first.
    pub(super) async fn compare_reads(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        budget: Duration,
        workload: &[Statement],
    ) -> Result<SampledResult, Diagnostic> {
        let writer = operation.traffic.writer;
        let standbys = |side| self.standbys(operation, topology, side).0;
        // The subscriber's primary serves no client.
        let place =
            |side| standbys(side).first().copied().or((side != writer).then(|| topology.leader(side)));
        let places = place(Side::Old).zip(place(Side::New)).filter(|_| can_sample(topology));
        let (old, new) = places.ok_or_else(|| {
            Diagnostic::unspecified(format!(
                "cannot run sampled reads: the {writer} cluster has no standby with an agent"
            ))
            .with_detail("They never run on the primary that accepts writes.")
        })?;
        let memory = self.reviews.of(operation);
        let _alone = memory.sampling.lock().await;
        let sources = [vec![topology.leader(writer)], standbys(writer)].concat();
        let comparison =
            Comparison { api: self, operation, topology, sources, old, new, share: budget / SHARES };
        let result = Box::pin(comparison.run(workload)).await;
        let removed = Box::pin(self.remove_samples(operation, topology, &comparison.sources)).await;
        result.and_then(|sampled| removed.map(|()| sampled))
    }

    /// Drops the functions, and then the samples of these nodes, which show that something remains.
    pub(super) async fn remove_samples(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        nodes: &[&OnHost<Node>],
    ) -> Result<(), Diagnostic> {
        let call = |at, stage| Box::pin(self.call_reads(operation, topology, at, stage, Duration::ZERO));
        let no_functions =
            || Stage::Provide(Provide { databases: databases(topology), ..Provide::default() });
        try_join_all([&topology.old, &topology.new].map(|at| call(at, no_functions()))).await?;
        try_join_all(nodes.iter().map(|at| call(at, Stage::Sample(Sample::default())))).await.map(drop)
    }

    async fn call_reads(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        at: &OnHost<Node>,
        stage: Stage,
        budget: Duration,
    ) -> Result<ReadsReply, Diagnostic> {
        greet(&self.raft, &self.agents, "coordinator", at).await.map_err(|error| error.diagnostic())?;
        let request = ReadsRequest {
            node: Some(at.what.clone()),
            operation: operation.id.clone(),
            schema: topology.cluster.tag.clone(),
            stage: Some(stage),
        };
        let call = |mut client: AgentCalls| async move { client.reads(request).await };
        Ok(Box::pin(self.call_node(at, budget + CALL_MARGIN, call)).await?.into_inner())
    }
}

impl Comparison<'_> {
    async fn call(&self, at: &OnHost<Node>, stage: Stage) -> Result<ReadsReply, Diagnostic> {
        Box::pin(self.api.call_reads(self.operation, self.topology, at, stage, self.share)).await
    }

    /// Returns the position that the cluster's standby has to reach.
    async fn provide(&self, side: Side, reads: &[ReadName]) -> Result<u64, Diagnostic> {
        let provide = Provide {
            databases: databases(self.topology),
            reads: reads.to_vec(),
            waits_for_subscriber: false,
        };
        Ok(self.call(self.topology.leader(side), Stage::Provide(provide)).await?.lsn)
    }

    fn timeout_ms(&self) -> u32 {
        milliseconds(self.share.min(MAX_EXECUTION) / 2)
    }

    /// Runs the reads once the cluster's standby has all that the writer had committed before.
    async fn measure(
        &self,
        side: Side,
        reads: &[ReadName],
        tries_settings: bool,
    ) -> Result<Measurements, Diagnostic> {
        if reads.is_empty() {
            return Ok(Measurements::new());
        }
        if side != self.operation.traffic.writer {
            let limits = (&self.operation.plan.traffic, &[][..]);
            let applied = wait_until_applied(
                &self.api.agents,
                (&self.operation.id, self.topology, side),
                limits,
                Instant::now(),
            )
            .await;
            applied.map_err(|problems| {
                let cause = problems.into_iter().next().map(|problem| problem.message).unwrap_or_default();
                Diagnostic::unspecified(format!("cannot compare answers: {cause}"))
            })?;
            let barrier = Provide { waits_for_subscriber: true, ..Provide::default() };
            self.call(self.topology.leader(side.other()), Stage::Provide(barrier)).await?;
        }
        let source = |at: &&OnHost<Node>| Source {
            host: at.host.clone(),
            agent: at.agent.clone(),
            node: at.what.name.clone(),
        };
        let run = Run {
            sources: self.sources.iter().map(source).collect(),
            ids: reads.iter().map(|read| read.id.clone()).collect(),
            after_lsn: self.provide(side, reads).await?,
            budget_ms: milliseconds(self.share),
            timeout_ms: self.timeout_ms(),
            tries_settings,
        };
        Ok(self
            .call(if side == Side::Old { self.old } else { self.new }, Stage::Run(run))
            .await?
            .measurements)
    }

    /// The writer's cluster runs first and last, so that a change of the data shows.
    async fn round(&self, reads: &[ReadName]) -> Result<Measured, Diagnostic> {
        let writer = self.operation.traffic.writer;
        let having = |found: &Measurements| {
            Vec::from_iter(
                reads.iter().filter(|read| found.get(&read.id).is_some_and(|one| !one.is_refused)).cloned(),
            )
        };
        let first = self.measure(writer, reads, false).await?;
        let other = self.measure(writer.other(), &having(&first), false).await?;
        let again = self.measure(writer, &having(&other), false).await?;
        Ok(Measured { writer, first, other, again, timeout_ms: self.timeout_ms() })
    }

    async fn run(&self, workload: &[Statement]) -> Result<SampledResult, Diagnostic> {
        let sample = Sample {
            ms: milliseconds(self.share.min(MAX_SAMPLING)),
            readers: vec![self.old.host.clone(), self.new.host.clone()],
        };
        let replies =
            try_join_all(self.sources.iter().map(|at| self.call(at, Stage::Sample(sample.clone())))).await?;
        let mut reads = Vec::from_iter(replies.into_iter().flat_map(|reply| reply.sampled));
        let databases = databases(self.topology);
        reads.retain(|read| read.statement.as_ref().is_some_and(|one| databases.contains(&one.database)));
        let ranks: HashMap<&str, usize> =
            workload.iter().enumerate().map(|(rank, one)| (one.id.as_str(), rank)).collect();
        reads.sort_by_key(|read| ranks.get(statement_id(read)).copied().unwrap_or(usize::MAX));

        let first = self.round(&reads).await?;
        let distinct = |is_wanted: &dyn Fn(&ReadName) -> bool| {
            BTreeSet::from_iter(reads.iter().filter(|read| is_wanted(read)).map(statement_id)).len()
        };
        let compared = distinct(&|read| first.of(read).is_some_and(|round| round.is_compared()));
        let refused = distinct(&|read| first.first.get(&read.id).is_some_and(|one| one.is_refused));
        let others = distinct(&|_| true).saturating_sub(compared + refused);
        let mut sampled = SampledResult {
            compared: u32::try_from(compared).unwrap_or(u32::MAX),
            ..SampledResult::default()
        };
        for (number, why) in [
            (refused, "may write or act, or run other roles' code as a superuser"),
            (others, "failed, or did not fit into the time"),
        ] {
            sampled.gaps.extend((number > 0).then(|| {
                format!("not compared with real values: {} that {why}", count(number, "read", "reads"))
            }));
        }
        if reads.is_empty() {
            sampled.gaps.push("no read with its values was found: set log_min_duration_sample, or raise track_activity_query_size".to_owned());
        }

        let mut seen = BTreeSet::new();
        reads.retain(|read| first.judge(read).is_some_and(|found| seen.insert((found.id, found.kind))));
        let second = self.round(&reads).await?;
        for read in &reads {
            let repeated = second
                .judge(read)
                .filter(|found| first.judge(read).is_some_and(|before| before.kind == found.kind));
            let (Some(mut found), Some(round), Some(statement)) =
                (repeated, second.of(read), &read.statement)
            else {
                continue;
            };
            if found.kind() == Kind::Slower {
                found.share = share(statement, round.old, round.new, workload);
            }
            sampled.findings.push(found);
        }
        reads.retain(|read| {
            sampled.findings.iter().any(|one| one.kind() == Kind::Slower && one.id == statement_id(read))
        });
        Box::pin(self.add_remedies(&reads, &second, &mut sampled.findings)).await?;
        Ok(sampled)
    }

    async fn add_remedies(
        &self,
        reads: &[ReadName],
        known: &Measured,
        findings: &mut [Concern],
    ) -> Result<(), Diagnostic> {
        let with_settings = self.measure(Side::New, reads, true).await?;
        let mut analyzed = Measurements::new();
        if self.operation.traffic.writer == Side::Old {
            for (read, statement) in reads.iter().filter_map(|read| Some((read, read.statement.as_ref()?))) {
                let tables =
                    known.of(read).and_then(|round| round.new.plan.clone()).unwrap_or_default().tables;
                self.call(
                    &self.topology.new,
                    Stage::Analyze(Analyze { database: statement.database.clone(), tables }),
                )
                .await?;
            }
            analyzed = self.measure(Side::New, reads, false).await?;
        }
        for (read, round) in reads.iter().filter_map(|read| Some((read, known.of(read)?))) {
            let is_about = |one: &&mut Concern| one.kind() == Kind::Slower && one.id == statement_id(read);
            let Some(finding) = findings.iter_mut().find(is_about) else { continue };
            let fixed = analyzed
                .get(&read.id)
                .filter(|one| one.failure.is_none() && is_restored(round.old, one.buffers));
            finding.remedies.extend(fixed.map(|one| {
                format!("ANALYZE, which pgleap has run on the new primary ({:.0} buffers)", one.buffers)
            }));
            finding.remedies.extend(
                with_settings.get(&read.id).into_iter().flat_map(|new| helpful_settings(round.old, new)),
            );
        }
        Ok(())
    }
}

struct Measured {
    writer: Side,
    first: Measurements,
    other: Measurements,
    again: Measurements,
    timeout_ms: u32,
}

impl Measured {
    fn of(&self, read: &ReadName) -> Option<Round<'_>> {
        let [first, other, again] = [&self.first, &self.other, &self.again].map(|all| all.get(&read.id));
        let (old, new) = if self.writer == Side::Old { (first?, other?) } else { (other?, first?) };
        Some(Round {
            old,
            new,
            is_steady: first?.rows == again?.rows && first?.digest == again?.digest,
            timeout_ms: self.timeout_ms,
        })
    }

    fn judge(&self, read: &ReadName) -> Option<Concern> {
        self.of(read)?.judge(read.statement.as_ref()?)
    }
}

fn statement_id(read: &ReadName) -> &str {
    read.statement.as_ref().map_or("", |statement| &statement.id)
}

fn milliseconds(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}
