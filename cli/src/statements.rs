//! `pgleap statements`: the query plans of the most expensive statements on both major versions.

use std::path::PathBuf;

use clap::Args;
use pgleap_common::pg_version::PgVersion;
use pgleap_common::units::count;
use pgleap_proto::fleet::{CompareStatementsReply, CompareStatementsRequest, StatementComparison};
use pgleap_system::text_file;

use super::output::{Out, Tone};
use super::{Connection, Failure, Outcome, format};

/// Statements are truncated to this many characters, except in JSON.
const MAX_STATEMENT_CHARS: usize = 200;

#[derive(Debug, Args)]
pub struct Statements {
    /// Cluster or operation
    name: String,
    #[command(flatten)]
    options: Options,
}

/// The options that `rehearse` shares.
#[derive(Debug, Args)]
pub(super) struct Options {
    /// Number of statements to compare, by total time in `pg_stat_statements` [default: 50]
    #[arg(long, value_name = "N")]
    top: Option<u32>,
    /// First run this SQL file on the subscriber in a read-only transaction, and also compare its run times
    #[arg(long, value_name = "FILE", requires = "database")]
    sql: Option<PathBuf>,
    /// Database for --sql
    #[arg(long, value_name = "NAME")]
    database: Option<String>,
    /// Role for --sql [default: the superuser]
    #[arg(long, value_name = "NAME", requires = "sql")]
    role: Option<String>,
}

impl Options {
    /// Reads the SQL file, so that a wrong name is reported before anything starts.
    pub(super) fn request(self, name: &str) -> Result<CompareStatementsRequest, Failure> {
        Ok(CompareStatementsRequest {
            name: name.to_owned(),
            top: self.top.unwrap_or_default(),
            sql: self.sql.as_deref().map(text_file::read).transpose()?.unwrap_or_default(),
            database: self.database.unwrap_or_default(),
            role: self.role.unwrap_or_default(),
        })
    }
}

impl Statements {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let request = self.options.request(&self.name)?;
        let reply = connection.open().await?.compare_statements(request).await?.into_inner();
        if out.json {
            out.value(&reply)?;
        } else {
            for line in render(&reply, out) {
                out.line(&line)?;
            }
        }
        if has_regression(&reply) { Err(Failure::NeedsAttention) } else { Ok(()) }
    }
}

/// Whether any statement has a more expensive plan on the new major version.
pub(super) fn has_regression(reply: &CompareStatementsReply) -> bool {
    reply.statements.iter().any(|statement| statement.dearer)
}

/// The text output: more expensive plans first, then other changed plans.
pub(super) fn render(reply: &CompareStatementsReply, out: &Out) -> Vec<String> {
    let CompareStatementsReply { old_major, new_major, statements, sql_seconds } = reply;
    let old_major = PgVersion(*old_major);
    let mut lines = Vec::new();
    if *sql_seconds > 0.0 {
        lines.push(format!("the SQL file ran for {}", format::seconds(*sql_seconds)));
    }
    let (regressed, others): (Vec<_>, Vec<_>) = statements.iter().partition(|statement| statement.dearer);
    let others: Vec<_> = others.into_iter().filter(|statement| statement.changed).collect();
    let failed: Vec<_> = statements.iter().filter(|statement| !statement.problem.is_empty()).collect();
    lines.push(format!(
        "{} compared on PostgreSQL {old_major} and {new_major}: {} with a more expensive plan, {} with a \
         different plan",
        count(statements.len() - failed.len(), "statement", "statements"),
        regressed.len(),
        others.len()
    ));
    for (tone, title, group) in
        [(Tone::Warn, "more expensive", regressed), (Tone::Dim, "different plan", others)]
    {
        for statement in group {
            lines.extend([
                String::new(),
                out.paint(tone, &format!("{title}: {}", costs(statement))),
                shortened(statement),
            ]);
            lines.extend(statement.plan_before.iter().map(|line| out.paint(Tone::Bad, &format!("- {line}"))));
            lines.extend(statement.plan_after.iter().map(|line| out.paint(Tone::Good, &format!("+ {line}"))));
        }
    }
    if !failed.is_empty() {
        let text = format!(
            "{} could not be planned without parameter values; use --json for details",
            count(failed.len(), "more statement", "more statements")
        );
        lines.extend([String::new(), out.paint(Tone::Dim, &text)]);
    }
    lines
}

fn costs(statement: &StatementComparison) -> String {
    let mut text = format!(
        "estimated cost {:.0} -> {:.0}, {}",
        statement.cost_before,
        statement.cost_after,
        count(statement.calls.round() as u64, "call", "calls")
    );
    for (ms, word) in [(statement.mean_ms_before, "before"), (statement.mean_ms_after, "after")] {
        if ms > 0.0 {
            text.push_str(&format!(", {ms:.1} ms {word}"));
        }
    }
    text
}

fn shortened(statement: &StatementComparison) -> String {
    let words: Vec<&str> = statement.text.split_whitespace().collect();
    let text = words.join(" ");
    let cut: String = text.chars().take(MAX_STATEMENT_CHARS).collect();
    let more = if cut.len() < text.len() { " …" } else { "" };
    format!("  {}: {cut}{more}", statement.database)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_expensive_plan_comes_first() {
        let statement = |text: &str, dearer: bool, changed: bool| StatementComparison {
            database: "app".into(),
            text: text.into(),
            calls: 7.0,
            mean_ms_before: 1.25,
            changed,
            dearer,
            cost_before: 8.4,
            cost_after: 4000.0,
            plan_before: vec!["Index Scan using t_pkey on t".into()],
            plan_after: vec!["Seq Scan on t".into()],
            ..StatementComparison::default()
        };
        let refused =
            StatementComparison { problem: "no type for $1".into(), ..statement("SELECT $1", false, false) };
        let reply = CompareStatementsReply {
            old_major: 15,
            new_major: 18,
            statements: vec![
                statement("SELECT  a\nFROM t", true, true),
                statement("SELECT 1", false, false),
                refused,
            ],
            sql_seconds: 0.0,
        };
        let expected = "\
2 statements compared on PostgreSQL 15 and 18: 1 with a more expensive plan, 0 with a different plan

more expensive: estimated cost 8 -> 4000, 7 calls, 1.2 ms before
  app: SELECT a FROM t
- Index Scan using t_pkey on t
+ Seq Scan on t

1 more statement could not be planned without parameter values; use --json for details";
        assert_eq!(render(&reply, &Out::captured(false)).join("\n"), expected);
    }
}
