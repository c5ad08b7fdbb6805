//! The trial of `check`, whose target is the scratch cluster of the rehearsal, and a review as findings.

use std::collections::HashSet;

use futures::future::join_all;
use jiff::civil::Date;
use pgleap_core::check::{Facts, View, replicated};
use pgleap_core::fleet::{ClusterSpec, OldNodeSpec};
use pgleap_core::plan::OnHost;
use pgleap_proto::Diagnostic;
use pgleap_proto::fleet::Finding;
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::node::Node;
use pgleap_proto::workload::{CollectRequest, Review, Statement, Trial, TrialResult};
use pgleap_workload::report::{self, STATEMENTS};
use pgleap_workload::statement::in_parts;
use pgleap_workload::traffic::merged;

use super::trial::{Questions, retain_applications};
use crate::api::Api;

/// The rehearsal gets its statements in one message.
const MAX_BYTES: usize = 14 << 20;

/// What the old cluster has said.
pub(in crate::api) struct BeforeStart {
    primary: OnHost<Node>,
    to_major: u32,
    databases: Vec<String>,
    statements: Vec<Statement>,
    planned: HashSet<String>,
    answers: TrialResult,
    gaps: Vec<String>,
}

impl BeforeStart {
    /// Collects the statements of all old nodes, and prepares them on the primary. Also returns what the rehearsal is to try.
    pub async fn begin(
        api: &Api,
        cluster: &ClusterSpec,
        facts: &Facts,
    ) -> Result<(BeforeStart, Trial), Diagnostic> {
        let view = View::new(cluster, facts);
        let (leader, server) = view
            .leader()
            .zip(view.leader_server())
            .ok_or_else(|| Diagnostic::unspecified("the old primary is unknown"))?;
        let place = |spec: &OldNodeSpec| OnHost {
            host: spec.host.clone(),
            agent: spec.agent.clone(),
            what: cluster.old_node(spec),
        };
        let nodes = Vec::from_iter(cluster.old.nodes.iter().map(place));
        let mut gaps = Vec::new();
        let mut workloads = Vec::new();
        for found in join_all(nodes.iter().map(|at| api.collect(at, CollectRequest::default()))).await {
            match found {
                Ok(workload) => workloads.push(workload),
                Err(error) => gaps.push(format!("statements were not collected: {error}")),
            }
        }
        let primary = place(leader.spec);
        let databases = Vec::from_iter(replicated(server).map(|database| database.name.clone()));
        let logins = [cluster.old.replication.user.clone(), cluster.rehearse_old(leader.spec).user];
        let logins = Vec::from_iter(logins.into_iter().filter(|login| *login != primary.what.superuser));
        let mut statements = merged(workloads).statements;
        retain_applications(&mut statements, &databases, &logins);
        let mut begun = BeforeStart {
            primary,
            to_major: cluster.new.version,
            databases,
            statements,
            planned: HashSet::new(),
            answers: TrialResult::default(),
            gaps,
        };
        let mut answers = TrialResult::default();
        let mut trial = begun.questions().ask_source(api, &mut answers).await?;
        trial.search_paths = std::mem::take(&mut answers.search_paths);
        begun.answers = answers;
        let size =
            |one: &pgleap_proto::workload::Attempt| one.statement.as_ref().map_or(0, |one| one.text.len());
        let mut parts = in_parts(trial.statements, size, MAX_BYTES).into_iter();
        trial.statements = parts.next().unwrap_or_default();
        begun.gaps.extend(parts.next().map(|_| {
            "the statements that took the least time are tried only during the operation".to_owned()
        }));
        Ok((begun, trial))
    }

    fn questions(&self) -> Questions<'_> {
        Questions {
            source: &self.primary,
            to_major: self.to_major,
            databases: &self.databases,
            statements: &self.statements,
            planned: &self.planned,
        }
    }

    /// The review, given the rehearsal's result.
    pub async fn end(mut self, api: &Api, target: &TrialResult) -> Result<Review, Diagnostic> {
        let mut answers = std::mem::take(&mut self.answers);
        let mut review = self.questions().conclude(api, &mut answers, target).await?;
        report::sort(&mut review.findings);
        Ok(Review { gaps: self.gaps, ..review })
    }
}

/// What `check` prints of a review.
pub(in crate::api) fn findings(
    cluster: &ClusterSpec,
    review: &Result<Review, Diagnostic>,
    today: Date,
) -> Vec<Finding> {
    let finding = |severity: Severity, subject: &str, message: String, hint: String| Finding {
        check: STATEMENTS.to_owned(),
        severity: severity.into(),
        subject: subject.to_owned(),
        message,
        cure: hint,
        ..Finding::default()
    };
    let note = |message: String, hint: &str| finding(Severity::Note, &cluster.name, message, hint.to_owned());
    let review = match review {
        Ok(review) => review,
        Err(error) => {
            let message = format!("could not try the application's statements and functions: {error}");
            return vec![finding(
                Severity::Warning,
                &cluster.name,
                message,
                "Fix that, and run the check again.".to_owned(),
            )];
        }
    };
    let mut found = vec![note(report::summary(review), "")];
    found.extend(review.gaps.iter().map(|gap| note(gap.clone(), "")));
    found.extend(review.findings.iter().map(|one| {
        let is_open = !one.is_tools && super::status::waiver_of(one, &cluster.waivers, today).is_none();
        let hint = match is_open && report::blocks(one) {
            true => format!(
                "Fix it before writes move, or accept it then with \"--accept {}{}\".",
                report::ACCEPT_PREFIX,
                one.id
            ),
            false => String::new(),
        };
        let text = Some(&one.text)
            .filter(|text| !text.is_empty())
            .map(|text| format!(": {}", report::shortened(text)));
        let message = format!("{}{}", one.message, text.unwrap_or_default());
        Finding {
            why: report::details(review, one).join("\n"),
            database: one.database.clone(),
            ..finding(
                if is_open { Severity::Warning } else { Severity::Note },
                &report::subject(one),
                message,
                hint,
            )
        }
    }));
    if !review.changed_defaults.is_empty() {
        let message = format!(
            "settings that nobody has set get another default: {}",
            review.changed_defaults.join(", ")
        );
        found.push(note(message, "To keep a value, set it on both clusters."));
    }
    found
}
