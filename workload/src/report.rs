//! A review in words, for the command line, the status, the page and the report.

use pgleap_common::pg_version::PgVersion;
use pgleap_common::units::count;
use pgleap_proto::workload::concern::Kind;
use pgleap_proto::workload::{Concern, Review};

/// The name of the check, and the value of `--accept` for all findings.
pub const STATEMENTS: &str = "statements";
/// How the value for one finding begins.
pub const ACCEPT_PREFIX: &str = "statements:";

/// Of a statement in a list.
const MAX_STATEMENT_CHARS: usize = 200;

/// Whether a switchover needs it fixed or accepted.
pub fn blocks(finding: &Concern) -> bool {
    matches!(finding.kind(), Kind::Fails | Kind::OtherMeaning | Kind::OtherTypes | Kind::NotTried)
        && !finding.is_tools
}

/// Whether it is more than listed.
pub fn counts(finding: &Concern) -> bool {
    !finding.is_tools && finding.waiver.is_none()
}

/// Adds a finding about work, and joins it with what is known of that statement. A measurement replaces an estimate.
pub fn add(findings: &mut Vec<Concern>, new: Concern) {
    findings
        .retain(|one| one.id != new.id || one.kind() != Kind::MoreExpensive || new.kind() != Kind::Slower);
    let Some(known) = findings.iter_mut().find(|one| (&one.id, one.kind) == (&new.id, new.kind)) else {
        return findings.push(new);
    };
    // The figures stay. The plan for real values is closer to what clients get.
    for (lines, more) in [(&mut known.before, new.before), (&mut known.after, new.after)] {
        lines.truncate(1);
        lines.extend(more);
    }
    known.remedies.extend(new.remedies);
}

/// Puts failures first, then other answers, then regressions, each by their effect on the workload.
pub fn sort(findings: &mut [Concern]) {
    findings
        .sort_by(|a, b| (!counts(a), a.kind).cmp(&(!counts(b), b.kind)).then(b.share.total_cmp(&a.share)));
}

/// How much was tried.
pub fn coverage(review: &Review) -> String {
    let coverage = review.coverage.unwrap_or_default();
    let time = coverage
        .time_share
        .map(|share| format!(" ({:.0}% of the execution time)", (share * 100.0 + 1e-6).floor()));
    let mut text = format!(
        "{} of {}{} and {} of PostgreSQL {} tried on {}",
        coverage.evaluated,
        count(coverage.statements, "statement", "statements"),
        time.unwrap_or_default(),
        count(coverage.functions, "function", "functions"),
        PgVersion(review.from_major),
        PgVersion(review.to_major)
    );
    if coverage.in_traffic > 0 {
        text += &format!("; {} compared in clients' traffic", coverage.in_traffic);
    }
    if coverage.reads > 0 {
        text += &format!("; {} run with real values", coverage.reads);
    }
    text
}

/// The coverage, and the number of findings.
pub fn summary(review: &Review) -> String {
    let findings =
        review.findings.iter().filter(|finding| counts(finding)).count() + review.omitted_findings as usize;
    format!("{}: {}", coverage(review), count(findings, "finding", "findings"))
}

/// What it is about, and what is wrong.
pub fn title(finding: &Concern) -> String {
    format!("{} {}", subject(finding), finding.message)
}

/// What it is about.
pub fn subject(finding: &Concern) -> String {
    let mut text = finding.subject.clone();
    if !finding.id.contains('.') {
        text += &format!(" {}", finding.id);
    }
    if !finding.role.is_empty() {
        text += &format!(" of role {:?}", finding.role);
    }
    if !finding.database.is_empty() {
        text += &format!(" in database {:?}", finding.database);
    }
    text
}

/// The start of a statement.
pub fn shortened(text: &str) -> String {
    let cut: String = text.chars().take(MAX_STATEMENT_CHARS).collect();
    if cut.len() < text.len() { cut + " …" } else { cut }
}

/// The title with the start of the statement.
pub fn line(finding: &Concern) -> String {
    match finding.text.as_str() {
        "" => title(finding),
        text => format!("{}: {}", title(finding), shortened(text)),
    }
}

/// What follows the title and the statement: both plans or errors, the effect, and what helps.
pub fn details(review: &Review, finding: &Concern) -> Vec<String> {
    let mut majors = [review.from_major, review.to_major];
    // Work is always compared from the old cluster to the new one.
    if finding.kind >= Kind::OtherAnswer.into() {
        majors.sort_unstable();
    }
    let mut lines = Vec::new();
    for (major, side) in majors.into_iter().zip([&finding.before, &finding.after]) {
        let label = format!("on {}:", PgVersion(major));
        let labels = std::iter::once(label.as_str()).chain(std::iter::repeat(""));
        lines.extend(side.iter().zip(labels).map(|(line, label)| format!("{label:<7} {line}")));
    }
    if finding.share >= 0.005 {
        let percent = finding.share * 100.0;
        lines.push(match finding.kind() {
            Kind::Slower => format!("adds {percent:.0}% to the work of all statements"),
            _ => format!("{percent:.0}% of the execution time"),
        });
    }
    lines.extend(finding.remedies.iter().map(|remedy| format!("helps: {remedy}")));
    lines.extend(finding.waiver.iter().map(|reason| format!("waived: {reason}")));
    if finding.is_tools {
        lines
            .push("does not block: it seems to adapt to the version, as tools such as pg_dump do".to_owned());
    }
    lines
}
