//! A review as blockers of a switchover, as problems of the status, and as entries for the report.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::time::Duration;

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

use super::memory::Latest;
use super::reads::can_sample;
use super::review::Wish;
use super::watch::{has_moved_reads_back, has_traffic};
use crate::api::blockers::{MAX_ITEMS, blocker, first_items};
use crate::api::consents::by_name;
use crate::api::{Api, Extent, next};

/// The findings that the status carries.
const MAX_FINDINGS: usize = 50;
const MAX_LINE_BYTES: usize = 400;
/// How long reviews may fail while clients use the new cluster. A failover takes less.
const MAX_BLIND_TIME: Duration = Duration::from_secs(120);

/// Only a waiver that names the finding accepts it, or one without a subject.
pub(super) fn waiver_of<'w>(
    finding: &Concern,
    waivers: &'w [WaiverSpec],
    today: Date,
) -> Option<&'w WaiverSpec> {
    let subjects = [finding.id.clone(), report::subject(finding)];
    waivers.iter().find(|waiver| {
        waiver.until >= today && subjects.iter().any(|subject| waiver.covers(STATEMENTS, subject))
    })
}

/// Whether clients' traffic has shown it.
pub(super) fn is_regression(finding: &Concern) -> bool {
    finding.seen_seconds_ago.is_some()
}

fn problem(message: String, evidence: Vec<String>, hint: String) -> FollowerProblem {
    FollowerProblem {
        kind: "application".to_owned(),
        code: Code::ApplicationRegressed.to_string(),
        message,
        evidence,
        cure: hint,
        needs_attention: true,
        ..FollowerProblem::default()
    }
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
        let waiver = self.waivers(operation);
        review.findings.iter().filter(|one| waiver(one).is_none()).collect()
    }

    /// Gives the reason of a finding's waiver in the present fleet file.
    pub(super) fn waivers(&self, operation: &Operation) -> impl Fn(&Concern) -> Option<String> {
        let fleet = LazyCell::new(|| {
            self.raft.latest().state.fleet.as_ref().and_then(|fleet| parse_cached(&fleet.toml).ok())
        });
        let today = TimeZone::UTC.to_datetime(self.raft.now()).date();
        move |finding| {
            let cluster = fleet.as_ref()?.cluster(&operation.plan.cluster)?;
            Some(waiver_of(finding, &cluster.waivers, today)?.reason.clone())
        }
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
            let first = |review: &Review| {
                let omitted =
                    review.findings.iter().skip(MAX_FINDINGS).filter(|one| report::counts(one)).count();
                Review {
                    findings: review.findings.iter().take(MAX_FINDINGS).cloned().collect(),
                    omitted_findings: u32::try_from(omitted).unwrap_or(u32::MAX),
                    ..review.clone()
                }
            };
            status.application = Some(ApplicationStatus {
                review: latest.review.as_ref().map(|(_, review)| first(review)),
                age_seconds: latest.review.as_ref().map_or(0.0, |(at, _)| at.elapsed().as_secs_f64()),
                error: latest.error.clone().map(|(_, error)| error).unwrap_or_default(),
            });
        }
        let found = self.regressions(operation, &latest).or_else(|| self.failed_reviews(operation, &latest));
        let Some(problem) = found else { return };
        let cluster = &operation.plan.cluster;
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

    fn regressions(&self, operation: &Operation, latest: &Latest) -> Option<FollowerProblem> {
        let mut regressions = self.open_findings(operation, &latest.review.as_ref()?.1);
        regressions.retain(|one| is_regression(one));
        let undone =
            if has_moved_reads_back(operation) { ", so pgleap has moved the reads back" } else { "" };
        let message = format!(
            "{} worse on PostgreSQL {}{undone}",
            count(regressions.len(), "statement of clients does", "statements of clients do"),
            operation.plan.new_major
        );
        let lines = regressions.iter().map(|one| shortened(report::line(one), MAX_LINE_BYTES));
        let command = format!("pgleap statements {}", operation.plan.cluster);
        let hint = match operation.plan.traffic_topology().is_some_and(|topology| can_sample(&topology)) {
            true => format!("Run \"{command} --sample 1m\" to see the plans, and what helps."),
            false => format!("Run \"{command}\" to see the plans."),
        };
        (!regressions.is_empty()).then(|| problem(message, first_items(lines, regressions.len()), hint))
    }

    /// A regression would go unnoticed. Only a waiver without a subject accepts that.
    fn failed_reviews(&self, operation: &Operation, latest: &Latest) -> Option<FollowerProblem> {
        let (since, error) = latest.error.as_ref()?;
        let is_open = has_traffic(operation)
            && since.elapsed() > MAX_BLIND_TIME
            && self.waivers(operation)(&Concern::default()).is_none();
        let message = "clients' statements cannot be compared with those on the old cluster".to_owned();
        let evidence = vec![shortened(error.clone(), MAX_LINE_BYTES)];
        is_open.then(|| problem(message, evidence, "Fix the cause of that error.".to_owned()))
    }

    /// Keeps a review for the report, with the findings that the last one lacked, unless they are all the same.
    pub(super) async fn record_review(&self, operation: &Operation, review: &Review) {
        let details = |one: &Concern| {
            let details = report::details(review, one);
            let words =
                Vec::from_iter(details.iter().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")));
            [Some(report::line(one)), Some(words.join("; ")).filter(|text| !text.is_empty())]
        };
        let name = |one: &Concern| format!("{} {} {}", one.id, one.kind, one.waiver.is_some());
        let names = BTreeSet::from_iter(review.findings.iter().map(name));
        let former = self.reviews.of(operation).kept().recorded.replace(names.clone());
        if former.as_ref() != Some(&names) {
            let former = former.unwrap_or_default();
            let new = review.findings.iter().filter(|one| !former.contains(&name(one)));
            let lines = Vec::from_iter(new.take(MAX_ITEMS).flat_map(details).flatten());
            let observation = observations::of_application(report::summary(review), lines);
            crate::observations::record(&self.raft, &operation.plan.cluster, &operation.id, observation)
                .await;
        }
    }
}
