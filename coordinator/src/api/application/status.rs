//! A review as blockers of a switchover, as problems of the status, and as entries for the report.

use jiff::civil::Date;
use jiff::tz::TimeZone;
use pgleap_common::pg_version::PgVersion;
use pgleap_common::units::count;
use pgleap_core::fleet::{WaiverSpec, parse_cached};
use pgleap_core::observations;
use pgleap_core::plan::{Side, TrafficTopology};
use pgleap_core::state::audit::shortened;
use pgleap_core::state::{Operation, Status};
use pgleap_proto::fleet::suggestion::Subcommand;
use pgleap_proto::fleet::{ApplicationStatus, Blocker, FollowerProblem, OperationStatus};
use pgleap_proto::workload::concern::Kind;
use pgleap_proto::workload::{Concern, Review};
use pgleap_proto::{Code, Diagnostic};
use pgleap_workload::report::{self, ACCEPT_PREFIX, STATEMENTS};

use super::review::Wish;
use super::watch::has_moved_reads_back;
use crate::api::blockers::{MAX_ITEMS, blocker, first_items};
use crate::api::consents::by_name;
use crate::api::{Api, Extent, next};

/// The findings that the status carries.
const MAX_FINDINGS: usize = 50;
const MAX_LINE_BYTES: usize = 400;

/// Only a waiver that names the finding accepts it, or one without a subject.
pub(super) fn is_waived(finding: &Concern, waivers: &[WaiverSpec], today: Date) -> bool {
    let subjects = [finding.id.clone(), report::subject(finding)];
    waivers.iter().any(|waiver| {
        waiver.until >= today && subjects.iter().any(|subject| waiver.covers(STATEMENTS, subject))
    })
}

/// Whether clients' traffic has shown it.
pub(super) fn is_regression(finding: &Concern) -> bool {
    finding.seen_seconds_ago.is_some()
}

impl Api {
    /// Reviews the application now, unless all findings are accepted.
    pub(in crate::api) async fn application_blockers(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        accepted: &[String],
    ) -> Option<Blocker> {
        if accepted.iter().any(|value| value == STATEMENTS) {
            return None;
        }
        match Box::pin(self.review(operation, topology, Wish::default())).await {
            Ok(reviewed) => {
                self.record_review(operation, &reviewed.review).await;
                self.blocker_of(operation, &reviewed.review, accepted)
            }
            Err(error) => {
                let error = error.context("could not try the application's statements and functions");
                Some(blocker(error.with_code(Code::ApplicationFails), Some(STATEMENTS), Vec::new()))
            }
        }
    }

    /// The same from the latest review.
    pub(in crate::api) fn cached_application_blockers(&self, operation: &Operation) -> Option<Blocker> {
        self.blocker_of(operation, &*self.reviews.of(operation).review()?, &[])
    }

    /// The findings that no waiver accepts.
    pub(super) fn open_findings<'r>(&self, operation: &Operation, review: &'r Review) -> Vec<&'r Concern> {
        if review.findings.is_empty() {
            return Vec::new();
        }
        let fleet = self.raft.latest().state.fleet.as_ref().and_then(|fleet| parse_cached(&fleet.toml).ok());
        let cluster = fleet.as_ref().and_then(|fleet| fleet.cluster(&operation.plan.cluster));
        let waivers = cluster.map_or(&[][..], |cluster| &cluster.waivers);
        let today = TimeZone::UTC.to_datetime(self.raft.now()).date();
        review.findings.iter().filter(|one| !is_waived(one, waivers, today)).collect()
    }

    fn blocker_of(&self, operation: &Operation, review: &Review, accepted: &[String]) -> Option<Blocker> {
        let value = |finding: &Concern| format!("{ACCEPT_PREFIX}{}", finding.id);
        let mut open = self.open_findings(operation, review);
        // A rollback is what undoes another answer.
        let is_upgrade = operation.traffic.writer == Side::Old;
        open.retain(|one| {
            (report::blocks(one) || is_upgrade && one.kind() == Kind::OtherAnswer)
                && !accepted.contains(&value(one))
        });
        let lines = open.iter().map(|one| {
            format!("{}   (--accept {})", shortened(report::line(one), MAX_LINE_BYTES), value(one))
        });
        let message = format!(
            "the application may not work on PostgreSQL {}: {}",
            PgVersion(review.to_major),
            count(open.len(), "finding", "findings")
        );
        let error = Diagnostic::new(Code::ApplicationFails, message)
            .with_hint(format!("Run \"pgleap statements {}\" for the details.", operation.plan.cluster));
        let all = blocker(error, Some(STATEMENTS), first_items(lines, open.len()));
        (!open.is_empty()).then(|| by_name(all, open.into_iter().map(value).collect()))
    }

    /// Comes after the other problems, which may be the cause.
    pub(in crate::api) fn add_application(
        &self,
        status: &mut OperationStatus,
        operation: &Operation,
        extent: Extent,
    ) {
        if operation.status != Status::Ready {
            return;
        }
        let latest = self.reviews.of(operation).latest.borrow().clone();
        if extent == Extent::Whole && (latest.review.is_some() || latest.error.is_some()) {
            let first = |review: &Review| Review {
                findings: review.findings.iter().take(MAX_FINDINGS).cloned().collect(),
                ..review.clone()
            };
            status.application = Some(ApplicationStatus {
                review: latest.review.as_ref().map(|(_, review)| first(review)),
                age_seconds: latest.review.as_ref().map_or(0.0, |(at, _)| at.elapsed().as_secs_f64()),
                error: latest.error.unwrap_or_default(),
            });
        }
        let Some((_, review)) = latest.review else { return };
        let mut regressions = self.open_findings(operation, &review);
        regressions.retain(|one| is_regression(one));
        if regressions.is_empty() {
            return;
        }
        let cluster = &operation.plan.cluster;
        let undone =
            if has_moved_reads_back(operation) { ", so pgleap has moved the reads back" } else { "" };
        let problem = FollowerProblem {
            kind: "application".to_owned(),
            code: Code::ApplicationRegressed.to_string(),
            message: format!(
                "{} worse on PostgreSQL {}{undone}",
                count(regressions.len(), "statement of clients does", "statements of clients do"),
                operation.plan.new_major
            ),
            evidence: first_items(
                regressions.iter().map(|one| shortened(report::line(one), MAX_LINE_BYTES)),
                regressions.len(),
            ),
            cure: format!(
                "Run \"pgleap statements {cluster} --sample 1m\" to see the plans, and what helps."
            ),
            needs_attention: true,
            ..FollowerProblem::default()
        };
        if !status.needs_attention {
            status.reason.clone_from(&problem.message);
            status.diagnostic = Some(Diagnostic::new(Code::ApplicationRegressed, &problem.message));
            status.evidence = [problem.evidence.clone(), vec![format!("hint: {}", problem.cure)]].concat();
            let fix = next::after_fixing(cluster);
            status.suggest(match operation.traffic.writer {
                Side::Old => fix,
                Side::New => fix.or("or roll back to the old cluster", Subcommand::Reverse, cluster),
            });
        }
        status.needs_attention = true;
        status.problems.push(problem);
    }

    /// Keeps a review for the report, unless it has the findings of the last one.
    pub(super) async fn record_review(&self, operation: &Operation, review: &Review) {
        let details = |one: &Concern| {
            let details = report::details(review, one);
            let words =
                Vec::from_iter(details.iter().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")));
            [Some(report::line(one)), Some(words.join("; ")).filter(|text| !text.is_empty())]
        };
        let lines = Vec::from_iter(review.findings.iter().take(MAX_ITEMS).flat_map(details).flatten());
        let mut names = Vec::from_iter(review.findings.iter().map(|one| format!("{} {}", one.id, one.kind)));
        names.sort();
        let memory = self.reviews.of(operation);
        if memory.kept().recorded.replace(names.clone()) != Some(names) {
            let observation = observations::of_application(report::summary(review), lines);
            crate::observations::record(&self.raft, &operation.plan.cluster, &operation.id, observation)
                .await;
        }
    }
}
