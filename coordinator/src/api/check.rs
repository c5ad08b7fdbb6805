//! `check`: collects facts from every agent and evaluates them. Unless `quick` is set, it then runs the schema
//! rehearsal on the new primary's host and streams its log. If the cluster has an operation, `check` evaluates
//! that operation instead.

use std::sync::Arc;

use jiff::tz::TimeZone;
use pgleap_core::codes::tally;
use pgleap_proto::Diagnostic;
use pgleap_proto::agent::{Finished, finished, step_event};
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::fleet::{CheckEvent, CheckRequest, CheckSummary, Finding, check_event};
use pgleap_proto::step::{Rehearse, output};
use pgleap_proto::workload::Review;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::application::{self, BeforeStart, Wish};
use super::error::{cluster, refused, spec};
use super::operation_check::{Inputs, evaluate};
use super::{Api, Events};
use crate::explain::explain_status;
use pgleap_core::check::owners::Owners;
use pgleap_core::check::{Facts, rehearsal, run};
use pgleap_core::fleet::ClusterSpec;
use pgleap_core::state::{Operation, Status as Lifecycle};

/// The rehearsal's name among the checks.
pub(super) const REHEARSAL: &str = "rehearsal";

impl Api {
    pub(super) async fn run_check(&self, request: CheckRequest) -> Result<Events<CheckEvent>, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let fleet = spec(&state)?;
        let cluster = cluster(&fleet, &request.cluster)?.clone();
        let (out, events) = mpsc::channel(64);
        // An operation that is queued, or stopped before it was admitted, has touched nothing: check the
        // cluster as if there were none.
        let untouched =
            |operation: &Operation| operation.status == Lifecycle::Queued || operation.place.queue.is_some();
        let operation = state.active().find(|operation| operation.plan.cluster == cluster.name);
        let operation = operation.filter(|operation| !untouched(operation)).cloned();
        let owners = state.owners(&fleet);
        let run =
            Run { api: self.clone(), cluster, operation, owners, out, summary: CheckSummary::default() };
        let stop = self.stop.clone();
        tokio::spawn(async move {
            let closed = run.out.clone();
            tokio::select! {
                // The caller has disconnected. The agents clean up automatically.
                () = closed.closed() => {}
                () = stop.cancelled() => {}
                _ = run.execute(request.quick) => {}
            }
        });
        Ok(Box::pin(ReceiverStream::new(events)))
    }
}

struct Run {
    api: Api,
    cluster: ClusterSpec,
    /// The cluster's operation. None: it is in none.
    operation: Option<Arc<Operation>>,
    owners: Owners,
    out: mpsc::Sender<Result<CheckEvent, Status>>,
    summary: CheckSummary,
}

impl Run {
    async fn execute(mut self, quick: bool) -> Option<()> {
        let facts = self.api.agents.facts_with(&self.cluster, self.operation.is_none()).await;
        if let Some(operation) = self.operation.clone() {
            let traffic = self.api.live.traffic_now(&operation.id);
            let inputs =
                Inputs { cluster: &self.cluster, facts: &facts, traffic: &traffic, owners: &self.owners };
            for finding in evaluate(&operation, &inputs) {
                self.finding(finding).await?;
            }
            let is_ready = !quick && operation.status == Lifecycle::Ready;
            if let Some(topology) = operation.plan.traffic_topology().filter(|_| is_ready) {
                let reviewed = Box::pin(self.api.review(&operation, &topology, Wish::default())).await;
                self.application(reviewed.map(|reviewed| reviewed.review)).await?;
            }
            self.summary.next = format!("pgleap status {}", self.cluster.name);
            return self.send(check_event::Kind::Summary(self.summary.clone())).await;
        }
        for finding in run(&self.cluster, &facts, &self.owners, self.api.raft.now()) {
            self.finding(finding).await?;
        }
        if !quick && self.cluster.restores_schema() {
            self.rehearse(&facts).await?;
        }
        self.summary.next = format!("pgleap plan {}", self.cluster.name);
        self.send(check_event::Kind::Summary(self.summary.clone())).await
    }

    async fn rehearse(&mut self, facts: &Facts) -> Option<()> {
        let Some((host, mut rehearse)) = rehearsal(&self.cluster, facts) else {
            let message = "the schema restore was not rehearsed because its source is unknown".to_owned();
            let hint = "Fix the errors of the other checks, and run the check again.".to_owned();
            return self.rehearsal_finding(Severity::Note, self.cluster.name.clone(), message, hint).await;
        };
        let subject = format!("host {host}");
        let begun =
            Box::pin(BeforeStart::begin(&self.api, &self.cluster, facts)).await.map(|(begun, trial)| {
                rehearse.trial = Some(Box::new(trial));
                begun
            });
        match self.run_rehearsal(&host, rehearse).await? {
            Ok(Finished { outcome: Some(finished::Outcome::Done(done)) }) => {
                self.rehearsal_finding(Severity::Ok, subject, String::new(), String::new()).await?;
                let tried = match done.output.and_then(|output| output.kind) {
                    Some(output::Kind::Rehearsed(output)) => output.trial,
                    _ => None,
                };
                let review = match (begun, tried) {
                    (Ok(begun), Some(tried)) => Box::pin(begun.end(&self.api, &tried)).await,
                    (Ok(_), None) => Err(Diagnostic::unspecified("the agent was running another rehearsal")),
                    (Err(error), _) => Err(error),
                };
                self.application(review).await
            }
            Ok(Finished { outcome: Some(finished::Outcome::Failed(failed)) }) => {
                let message = [vec![failed.message], failed.evidence].concat().join("\n    ");
                let hint = "Correct the objects that the error names, and run the check again.".to_owned();
                self.rehearsal_finding(Severity::Error, subject, message, hint).await
            }
            Ok(Finished { outcome: Some(finished::Outcome::Blocked(blocked)) }) => {
                let hint = "Run the check again later.".to_owned();
                self.rehearsal_finding(Severity::Error, subject, blocked.reason, hint).await
            }
            Ok(Finished { outcome: None }) => {
                let message = "the rehearsal ended without a result".to_owned();
                self.rehearsal_finding(Severity::Error, subject, message, "Run the check again.".to_owned())
                    .await
            }
            Err(why) => {
                let message = format!("could not run the rehearsal: {why}");
                let hint =
                    "Make sure that the agent is running on that host, and run the check again.".to_owned();
                self.rehearsal_finding(Severity::Error, subject, message, hint).await
            }
        }
    }

    async fn application(&mut self, review: Result<Review, Diagnostic>) -> Option<()> {
        let today = TimeZone::UTC.to_datetime(self.api.raft.now()).date();
        for finding in application::findings(&self.cluster, &review, today) {
            self.finding(finding).await?;
        }
        Some(())
    }

    /// Runs the rehearsal and streams its log. The outer None: the caller has disconnected.
    async fn run_rehearsal(&self, host: &str, rehearse: Rehearse) -> Option<Result<Finished, String>> {
        let address = self.cluster.agents().get(host).cloned().unwrap_or_default();
        let mut client = match self.api.agents.client(host, &address).await {
            Ok(client) => client,
            Err(error) => return Some(Err(error.to_string())),
        };
        let mut events = match client.rehearse(rehearse).await {
            Ok(events) => events.into_inner(),
            Err(status) => return Some(Err(explain_status(&status))),
        };
        loop {
            match events.message().await.map(|event| event.map(|event| event.kind)) {
                Ok(Some(Some(step_event::Kind::Log(line)))) => {
                    self.send(check_event::Kind::Log(line)).await?
                }
                Ok(Some(Some(step_event::Kind::Finished(finished)))) => return Some(Ok(finished)),
                Ok(Some(_)) => {}
                Ok(None) => return Some(Err("the agent closed the stream without a result".to_owned())),
                Err(status) => return Some(Err(explain_status(&status))),
            }
        }
    }

    async fn rehearsal_finding(
        &mut self,
        severity: Severity,
        subject: String,
        message: String,
        hint: String,
    ) -> Option<()> {
        let why =
            "The operation restores the schema on the new major version. An error there stops it midway.";
        self.finding(Finding {
            check: REHEARSAL.to_owned(),
            severity: severity.into(),
            subject,
            message,
            why: why.to_owned(),
            cure: hint,
            ..Finding::default()
        })
        .await
    }

    async fn finding(&mut self, mut finding: Finding) -> Option<()> {
        tally(&mut self.summary, &mut finding);
        self.send(check_event::Kind::Finding(finding)).await
    }

    /// None: the caller has disconnected.
    async fn send(&self, kind: check_event::Kind) -> Option<()> {
        self.out.send(Ok(CheckEvent { kind: Some(kind) })).await.ok()
    }
}
