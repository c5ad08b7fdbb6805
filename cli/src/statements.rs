//! `pgleap statements`: the plans of the most expensive statements on both majors.

use std::path::PathBuf;

use clap::Args;
use pgleap_proto::fleet::{CompareStatementsReply, CompareStatementsRequest, StatementComparison};

use super::output::{Out, Tone};
use super::{Connection, Failure, Outcome, format, text_file};

/// The longest text of a statement on the screen. JSON has all of it.
const SHOWN: usize = 200;

#[derive(Debug, Args)]
pub struct Statements {
    /// Cluster or operation
    name: String,
    #[command(flatten)]
    options: Options,
}

/// What is compared, also for `rehearse`.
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
    /// Reads the file, so that a mistake in its name is told before anything begins.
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
            for line in screen(&reply, out) {
                out.line(&line)?;
            }
        }
        if reply.statements.iter().any(|one| one.dearer) { Err(Failure::NeedsAttention) } else { Ok(()) }
    }
}

/// The lines for people: dearer plans first, then other ones.
pub(super) fn screen(reply: &CompareStatementsReply, out: &Out) -> Vec<String> {
    let CompareStatementsReply { old_major, new_major, statements, sql_seconds } = reply;
    let mut lines = Vec::new();
    if *sql_seconds > 0.0 {
        lines.push(format!("the given SQL ran for {}", format::seconds(*sql_seconds)));
    }
    let (dearer, others): (Vec<_>, Vec<_>) = statements.iter().partition(|one| one.dearer);
    let others: Vec<_> = others.into_iter().filter(|one| one.changed).collect();
    let failed: Vec<_> = statements.iter().filter(|one| !one.problem.is_empty()).collect();
    lines.push(format!(
        "{} statements compared on PostgreSQL {old_major} and {new_major}: {} with a dearer plan, {} with another one",
        statements.len() - failed.len(),
        dearer.len(),
        others.len()
    ));
    for (tone, title, some) in [(Tone::Warn, "dearer", dearer), (Tone::Dim, "another plan", others)] {
        for one in some {
            lines.extend([
                String::new(),
                out.paint(tone, &format!("{title}: {}", costs(one))),
                shortened(one),
            ]);
            lines.extend(one.plan_before.iter().map(|line| out.paint(Tone::Bad, &format!("- {line}"))));
            lines.extend(one.plan_after.iter().map(|line| out.paint(Tone::Good, &format!("+ {line}"))));
        }
    }
    if !failed.is_empty() {
        let told = format!(
            "{} more cannot be planned without their parameters; --json has them, and why",
            failed.len()
        );
        lines.extend([String::new(), out.paint(Tone::Dim, &told)]);
    }
    lines
}

fn costs(one: &StatementComparison) -> String {
    let mut text =
        format!("estimated cost {:.0} -> {:.0}, {:.0} calls", one.cost_before, one.cost_after, one.calls);
    for (ms, word) in [(one.mean_ms_before, "before"), (one.mean_ms_after, "after")] {
        if ms > 0.0 {
            text.push_str(&format!(", {ms:.1} ms {word}"));
        }
    }
    text
}

fn shortened(one: &StatementComparison) -> String {
    let words: Vec<&str> = one.text.split_whitespace().collect();
    let text = words.join(" ");
    let cut: String = text.chars().take(SHOWN).collect();
    let more = if cut.len() < text.len() { " …" } else { "" };
    format!("  {}: {cut}{more}", one.database)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dearer_plan_comes_first() {
        let one = |text: &str, dearer: bool, changed: bool| StatementComparison {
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
            StatementComparison { problem: "no type for $1".into(), ..one("SELECT $1", false, false) };
        let reply = CompareStatementsReply {
            old_major: 15,
            new_major: 18,
            statements: vec![one("SELECT  a\nFROM t", true, true), one("SELECT 1", false, false), refused],
            sql_seconds: 0.0,
        };
        let expected = "\
2 statements compared on PostgreSQL 15 and 18: 1 with a dearer plan, 0 with another one

dearer: estimated cost 8 -> 4000, 7 calls, 1.2 ms before
  app: SELECT a FROM t
- Index Scan using t_pkey on t
+ Seq Scan on t

1 more cannot be planned without their parameters; --json has them, and why";
        assert_eq!(screen(&reply, &Out::kept(false)).join("\n"), expected);
    }
}
