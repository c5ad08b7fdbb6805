//! `pgleap check`: every precondition, why it matters, and how to cure it.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::fleet::{CheckRequest, CheckSummary, Finding, FindingItem, check_event};

use super::output::{Out, Tone};
use super::{Connection, Failure, Outcome};

#[derive(Debug, Args)]
pub struct Check {
    /// Cluster name in the fleet file
    cluster: String,
    /// Skip the test restore of the schema with the new binaries, which can take minutes
    #[arg(long)]
    quick: bool,
    /// Also print the checks that passed
    #[arg(long, short)]
    all: bool,
    /// Print only the SQL statements that fix the findings, as a script for psql
    #[arg(long)]
    cures: bool,
}

impl Check {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let request = CheckRequest { cluster: self.cluster.clone(), quick: self.quick };
        let mut stream = connection.open().await?.check(request).await?.into_inner();
        let spinner =
            if out.terminal && !out.json { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
        spinner.enable_steady_tick(Duration::from_millis(120));
        spinner.set_message("asking the agents");
        let (mut summary, mut cures) = (None, Cures::default());
        while let Some(event) = stream.message().await? {
            if out.json {
                out.value(&event)?;
            }
            match event.kind {
                Some(check_event::Kind::Finding(finding)) if self.cures && !out.json => cures.add(&finding),
                Some(check_event::Kind::Finding(finding))
                    if !out.json && (self.all || finding.severity() != Severity::Ok) =>
                {
                    let text = render(out, &finding);
                    spinner.suspend(|| out.line(&text))?;
                }
                Some(check_event::Kind::Log(log)) => {
                    spinner.set_message(format!("{}: {}", log.source, log.line))
                }
                Some(check_event::Kind::Summary(found)) => summary = Some(found),
                _ => {}
            }
        }
        spinner.finish_and_clear();
        if self.cures && !out.json {
            out.line(&cures.script(&self.cluster))?;
        }
        let summary =
            summary.ok_or_else(|| Failure::Refused("the check was cut off; run it again".to_owned()))?;
        self.conclude(out, &summary)
    }

    fn conclude(&self, out: &Out, summary: &CheckSummary) -> Outcome {
        let CheckSummary { ok, notes, warnings, errors, next } = summary;
        out.talk(&format!("{ok} ok, {notes} notes, {warnings} warnings, {errors} errors"));
        if *errors > 0 {
            out.talk(&format!("nothing was changed; cure the errors, then: pgleap check {}", self.cluster));
            return Err(Failure::CheckFailed);
        }
        let plan = format!("pgleap plan {}", self.cluster);
        out.talk(&format!("next: {}", if next.is_empty() { &plan } else { next }));
        Ok(())
    }
}

/// Statements by database.
#[derive(Debug, Default)]
struct Cures(BTreeMap<String, Vec<String>>);

impl Cures {
    fn add(&mut self, finding: &Finding) {
        let cured = finding.items.iter().filter(|item| !item.statement.is_empty());
        let line = |item: &FindingItem| {
            let statement = format!("-- {}\n{}", comment(&item.name), item.statement);
            if item.rewrites { format!("\\if :{{?rewrite}}\n{statement}\n\\endif") } else { statement }
        };
        let lines: Vec<String> = cured.map(line).collect();
        if !lines.is_empty() {
            self.0.entry(finding.database.clone()).or_default().extend(lines);
        }
    }

    /// A file for psql. Each statement waits for its lock for a moment only, and can be run again.
    fn script(&self, cluster: &str) -> String {
        if self.0.is_empty() {
            return "-- nothing was found that a statement could cure".to_owned();
        }
        let mut text = format!(
            "-- For the leader of {}: psql -f FILE, then check again. Each statement locks its table for a moment, or gives up\n\
             -- after 3 s: then run the file again.\n\
             -- Between \\if and \\endif stands what writes a whole table anew, and keeps everybody out of it as long as that takes.\n\
             -- That runs only with: psql -v rewrite=on -f FILE",
            comment(cluster)
        );
        for (database, statements) in &self.0 {
            let connect = format!("\\connect -reuse-previous=on {}", conninfo(database));
            text += &format!("\n\n{connect}\nSET lock_timeout = '3s';\n{}", statements.join("\n"));
        }
        text
    }
}

/// A name cannot end the comment that it stands in.
fn comment(name: &str) -> String {
    name.replace(['\n', '\r'], " ")
}

/// A connection string that names only the database, as an argument of psql's own commands. libpq escapes by backslashes, and
/// so does psql in single quotes; from the result it takes the double quotes away, as if it were an identifier.
fn conninfo(database: &str) -> String {
    let escaped = |text: &str, quote: &str| text.replace('\\', r"\\").replace('\'', quote);
    let value = format!("dbname='{}'", escaped(database, r"\'")).replace('"', &"\"".repeat(4));
    format!("'{}'", escaped(&value, "''").replace('\n', r"\n"))
}

/// More names than this stand in lines of their own.
const IN_ONE_LINE: usize = 5;

fn render(out: &Out, finding: &Finding) -> String {
    let label = match finding.severity() {
        Severity::Ok => out.paint(Tone::Good, "ok     "),
        Severity::Note => out.paint(Tone::Dim, "note   "),
        Severity::Warning => out.paint(Tone::Warn, "warning"),
        Severity::Error => out.paint(Tone::Bad, "ERROR  "),
    };
    let mut message = finding.message.clone();
    if let Some(first) = finding.items.first().filter(|_| finding.items.len() > IN_ONE_LINE) {
        // The message names the first few.
        if let Some(at) = message.find(&first.name) {
            message.truncate(at);
            message += &finding.items.len().to_string();
        }
        message.extend(finding.items.iter().map(|item| format!("\n           {}", item.name)));
    }
    let mut text = format!("{label}  {}: {}: {message}", finding.check, finding.subject);
    for (name, value) in [("why", &finding.why), ("cure", &finding.cure), ("code", &finding.code)] {
        if !value.is_empty() && finding.severity() != Severity::Ok {
            // Start a new line for each statement that a person has to type.
            let value = value.replace('\n', "\n           ");
            text.push_str(&format!("\n         {} {value}", out.paint(Tone::Dim, &format!("{name}:"))));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(database: &str, names: &[&str]) -> Finding {
        let item = |name: &&str| FindingItem {
            name: (*name).into(),
            statement: format!("CURE {};", name.len()),
            rewrites: *name == "large",
        };
        Finding {
            check: "replica-identity".into(),
            severity: Severity::Error.into(),
            subject: "here".into(),
            message: format!("tables: {}, and so on", names.first().unwrap_or(&"none")),
            items: names.iter().map(item).collect(),
            database: database.into(),
            ..Finding::default()
        }
    }

    #[test]
    fn every_name_has_a_line_when_they_are_many() {
        let out = Out::kept(false);
        let few = render(&out, &finding("app", &["a", "b"]));
        assert!(few.ends_with("here: tables: a, and so on"), "{few}");
        let many = render(&out, &finding("app", &["t1", "t2", "t3", "t4", "t5", "t6"]));
        assert!(many.contains("here: tables: 6\n           t1\n"), "{many}");
        assert_eq!(many.lines().count(), 7);
    }

    #[test]
    fn cures_are_a_file_for_psql() {
        let mut cures = Cures::default();
        assert!(cures.script("ledger").starts_with("-- nothing"));
        cures.add(&finding("app", &["a\nb"]));
        cures.add(&finding(r"it's \", &["c"]));
        cures.add(&finding("app", &["large"]));
        let text = cures.script("ledger");
        assert!(text.contains("\n\\if :{?rewrite}\n-- large\nCURE 5;\n\\endif"), "{text}");
        let app = "\n\\connect -reuse-previous=on 'dbname=\\'\\'app\\'\\''\nSET lock_timeout = '3s';\n-- a b\nCURE 3;\n";
        assert!(text.contains(&app.replace("\\'\\'", "''")), "{text}");
        assert!(text.contains(r"'dbname=''it\\''s \\\\'''"), "{text}");
    }
}
