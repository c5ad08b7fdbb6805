//! `pgleap statements`: whether the application works on the other major version, and as well.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use pgleap_common::units::count;
use pgleap_proto::fleet::{CompareStatementsReply, CompareStatementsRequest};
use pgleap_system::text_file;
use pgleap_workload::report;

use super::output::{Out, Tone};
use super::{Connection, Failure, Outcome, format, statement_file};

/// The statements that were not evaluated are named up to this number, except in JSON.
const MAX_UNEVALUATED: usize = 3;

#[derive(Debug, Args)]
pub struct Statements {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
    #[command(flatten)]
    options: Options,
    /// First discard the statements and figures that pgleap has collected. Those in `pg_stat_statements` come back
    #[arg(long)]
    forget: bool,
}

/// The options that `rehearse` shares.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("file").multiple(true))]
pub(super) struct Options {
    /// Number of statements whose plans are compared, by total time in `pg_stat_statements` [default: 50]
    #[arg(long, value_name = "N")]
    top: Option<u32>,
    /// Also sample reads with their values, and run them on a standby of each cluster, for about this long
    #[arg(long, value_name = "DURATION", value_parser = super::values::sample)]
    sample: Option<u32>,
    /// Also try the statements of this SQL file or server log, until the operation ends. They are not executed
    #[arg(long, value_name = "FILE", group = "file")]
    from: Option<PathBuf>,
    /// First run this SQL file on the subscriber in a read-only transaction, and also compare its run times
    #[arg(long, value_name = "FILE", requires = "database", group = "file")]
    sql: Option<PathBuf>,
    /// Database for --sql, and for --from if the file names none
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
    /// Role for them [default: the superuser]
    #[arg(long, value_name = "NAME", requires = "file")]
    role: Option<String>,
}

impl Options {
    /// Reads the files, so that a wrong name is reported before anything starts.
    pub(super) fn request(self, name: &str) -> Result<CompareStatementsRequest, Failure> {
        let database = self.database.unwrap_or_default();
        let role = self.role.unwrap_or_default();
        Ok(CompareStatementsRequest {
            name: name.to_owned(),
            top: self.top.unwrap_or_default(),
            sql: self.sql.as_deref().map(text_file::read).transpose()?.unwrap_or_default(),
            given: self
                .from
                .map(|path| statement_file::read(&path, &database, &role))
                .transpose()?
                .unwrap_or_default(),
            sample_seconds: self.sample.unwrap_or_default(),
            forget: false,
            database,
            role,
        })
    }
}

impl Statements {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let request = CompareStatementsRequest { forget: self.forget, ..self.options.request(&self.name)? };
        if request.sample_seconds > 0 {
            out.notice(&format!(
                "sampling and running reads for up to {}",
                format::seconds(request.sample_seconds.into())
            ));
        }
        let reply = connection.open().await?.compare_statements(request).await?.into_inner();
        if out.json {
            out.value(&reply)?;
        } else {
            for line in render(&reply, out) {
                out.line(&line)?;
            }
        }
        if has_findings(&reply) { Err(Failure::NeedsAttention) } else { Ok(()) }
    }
}

/// Whether anything fails, differs or is slower.
pub(super) fn has_findings(reply: &CompareStatementsReply) -> bool {
    reply.review.iter().flat_map(|review| &review.findings).any(report::counts)
}

/// The text output: the coverage, the findings, other changed plans, and what was left out.
pub(super) fn render(reply: &CompareStatementsReply, out: &Out) -> Vec<String> {
    let Some(review) = &reply.review else { return Vec::new() };
    let mut lines = vec![out.paint(Tone::Strong, &report::summary(review))];
    if reply.sql_seconds > 0.0 {
        lines.push(format!("the SQL file ran for {}", format::seconds(reply.sql_seconds)));
    }
    for finding in &review.findings {
        let tone = match () {
            () if !report::counts(finding) => Tone::Dim,
            () if report::blocks(finding) => Tone::Bad,
            () => Tone::Warn,
        };
        lines.extend([String::new(), out.paint(tone, &report::title(finding))]);
        let text = Some(finding.text.clone()).filter(|text| !text.is_empty());
        let accept = (report::blocks(finding) && report::counts(finding))
            .then(|| format!("to accept it: --accept {}{}", report::ACCEPT_PREFIX, finding.id));
        lines.extend(
            text.into_iter()
                .chain(report::details(review, finding))
                .chain(accept)
                .map(|line| format!("  {line}")),
        );
    }
    let is_reported = |text: &str| review.findings.iter().any(|finding| finding.text == text);
    let others = reply.statements.iter().filter(|one| !is_reported(&one.text));
    for one in others.clone().filter(|one| one.changed) {
        let title = format!(
            "different plan: estimated cost {:.0} -> {:.0}, {}",
            one.cost_before,
            one.cost_after,
            count(one.calls.round() as u64, "call", "calls")
        );
        lines.extend([
            String::new(),
            out.paint(Tone::Dim, &title),
            format!("  {}: {}", one.database, report::shortened(&one.text)),
        ]);
        lines.extend(one.plan_before.iter().map(|line| out.paint(Tone::Bad, &format!("- {line}"))));
        lines.extend(one.plan_after.iter().map(|line| out.paint(Tone::Good, &format!("+ {line}"))));
    }
    let coverage = review.coverage.unwrap_or_default();
    let mut notes = review.gaps.clone();
    if review.findings.iter().any(|finding| report::blocks(finding) && !finding.role.is_empty()) {
        notes.push(
            "to remove statements that are no longer sent: SELECT pg_stat_statements_reset(), then --forget"
                .to_owned(),
        );
    }
    if coverage.evaluated < coverage.statements {
        let number = count(coverage.statements - coverage.evaluated, "statement", "statements");
        notes.push(format!(
            "not evaluated: {number} that could not be prepared on the present version; --json lists more"
        ));
        let first = others.filter(|one| !one.problem.is_empty()).take(MAX_UNEVALUATED);
        notes.extend(first.map(|one| format!("  {}: {}", one.problem, report::shortened(&one.text))));
    }
    lines.extend((!notes.is_empty()).then(String::new));
    lines.extend(notes.iter().map(|note| out.paint(Tone::Dim, note)));
    lines
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::StatementComparison;
    use pgleap_proto::workload::{Concern, Coverage, Review};

    use super::*;

    #[test]
    fn coverage_comes_first_and_then_the_failures() {
        let failure = Concern {
            id: "0123456789".into(),
            database: "shop".into(),
            role: "app".into(),
            subject: "statement".into(),
            text: "SELECT adsrc FROM pg_attrdef".into(),
            message: "fails on 18: no column".into(),
            before: vec!["works".into()],
            after: vec!["ERROR: no column".into()],
            share: 0.25,
            ..Concern::default()
        };
        let coverage = Coverage {
            statements: 3,
            evaluated: 2,
            time_share: Some(0.999),
            functions: 1,
            ..Coverage::default()
        };
        let review = Review {
            from_major: 11,
            to_major: 18,
            coverage: Some(coverage),
            findings: vec![failure],
            ..Review::default()
        };
        let temporary = StatementComparison {
            text: "TABLE t".into(),
            problem: "no table".into(),
            ..StatementComparison::default()
        };
        let reply = CompareStatementsReply {
            review: Some(review),
            statements: vec![temporary],
            ..CompareStatementsReply::default()
        };
        let expected = "\
2 of 3 statements (99% of the execution time) and 1 function of PostgreSQL 11 tried on 18: 1 finding

statement 0123456789 of role \"app\" in database \"shop\" fails on 18: no column
  SELECT adsrc FROM pg_attrdef
  on 11:  works
  on 18:  ERROR: no column
  25% of the execution time
  to accept it: --accept statements:0123456789

to remove statements that are no longer sent: SELECT pg_stat_statements_reset(), then --forget
not evaluated: 1 statement that could not be prepared on the present version; --json lists more
  no table: TABLE t";
        assert_eq!(render(&reply, &Out::captured(false)).join("\n"), expected);
        assert!(has_findings(&reply));
    }
}
